"""Builds the elements of SVG charts, in which everything is escaped unless it is `Markup`."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from markupsafe import Markup, escape

WIDTH = 960.0
LEFT = 64.0
RIGHT = 16.0


def el(name: str, *children: str, **attributes: object) -> Markup:
    """Return an element with these children and attributes. `class_` stands for class; None omits an attribute."""
    shown = ""
    for key, value in attributes.items():
        if value is not None:
            text = f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
            shown += f' {key.rstrip("_")}="{escape(text)}"'
    return Markup(f"<{name}{shown}>{join(children)}</{name}>")


def join(children: Iterable[str]) -> Markup:
    """Join pieces of a picture, escaping those that are not `Markup` already."""
    return Markup().join(children)


@dataclass(frozen=True, slots=True)
class Axis:
    """A linear scale from values between `low` and `high` to coordinates between `start` and `end`."""

    low: float
    high: float
    start: float
    end: float

    def __call__(self, value: float) -> float:
        share = (value - self.low) / (self.high - self.low) if self.high > self.low else 0.5
        return self.start + share * (self.end - self.start)


def nice_ticks(low: float, high: float, count: int = 5) -> list[float]:
    """Return about `count` round numbers within a range; only `low` if the range is empty or infinite."""
    if not high > low or math.isinf(high - low):
        return [low]
    raw = (high - low) / max(1, count)
    power = 10.0 ** math.floor(math.log10(raw))
    step = next((m * power for m in (1, 2, 2.5, 5) if m * power >= raw), 10 * power)
    first = math.ceil(low / step - 1e-9)
    return [i * step for i in range(first, math.floor(high / step + 1e-9) + 1)]


def path(points: Sequence[tuple[float, float]]) -> str:
    """Return the SVG path data of a line through these points."""
    return "M" + "L".join(f"{x:.1f},{y:.1f}" for x, y in points) if points else ""


def figure(height: float, *children: str) -> Markup:
    return el("svg", *children, viewBox=f"0 0 {WIDTH:g} {height:g}", role="img")


def y_grid(x: Axis, y: Axis, show: Callable[[float], str], count: int = 4) -> Markup:
    """Draw lines across a chart at about `count` round values, labelled at its left."""
    pieces = []
    for v in nice_ticks(y.low, y.high, count):
        pieces.append(el("line", x1=x.start, x2=x.end, y1=y(v), y2=y(v), class_="grid"))
        pieces.append(el("text", show(v), x=x.start - 10, y=y(v) + 4, class_="tick end"))
    return join(pieces)


def x_labels(
    x: Axis, bottom: float, show: Callable[[float], str], count: int, *, first: str = "", whole: bool = False
) -> Markup:
    """Draw labels of about `count` round values below a chart.

    `first` precedes the first label, and `whole` leaves out fractions.
    """
    ticks = [v for v in nice_ticks(x.low, x.high, count) if not whole or v == int(v)]
    names = [first * (i == 0) + show(v) for i, v in enumerate(ticks)]
    return join(
        [el("text", name, x=x(v), y=bottom + 20, class_="tick mid") for v, name in zip(ticks, names, strict=True)]
    )


def cross(x: float, y: float, size: float) -> Markup:
    """Draw an X with its centre at (`x`, `y`), reaching `size` in each direction."""
    ends = [path([(x - size, y + way * size), (x + size, y - way * size)]) for way in (-1, 1)]
    return el("path", d="".join(ends), class_="cross")


def empty(why: str) -> Markup:
    """Return the paragraph that stands in for a chart without data, and says why."""
    return el("p", why, class_="empty")
