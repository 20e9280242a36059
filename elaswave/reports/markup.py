"""Builds HTML and SVG in which everything is escaped unless it was built here too."""

import html
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

STYLE = Path(__file__).with_name("page.css")


class Markup(str):
    """Text that is markup already; plain `str` is escaped wherever it is put."""

    __slots__ = ()


def el(name: str, *children: str, **attributes: object) -> Markup:
    """Return an element with these children and attributes. `class_` stands for class; None omits an attribute."""
    shown = ""
    for key, value in attributes.items():
        if value is not None:
            text = f"{value:.2f}".rstrip("0").rstrip(".") if isinstance(value, float) else str(value)
            shown += f' {key.rstrip("_")}="{html.escape(text)}"'
    return Markup(f"<{name}{shown}>{join(children)}</{name}>")


def join(children: Sequence[str], between: str = "") -> Markup:
    """Join pieces of a page, escaping those that are not `Markup` already."""
    return Markup(between.join(c if isinstance(c, Markup) else html.escape(c) for c in children))


UNWRAPPED_MAX = 22  # characters of a cell that stays on one line
ROWS_MAX = 200  # rows of a table on the page; `report.json` has all


def document(title: str, *body: str) -> str:
    """Return a whole page as HTML text that needs no other file."""
    head = el(
        "head",
        Markup('<meta charset="utf-8"><meta name="viewport" content="width=device-width, initial-scale=1">'),
        el("title", title),
        el("style", Markup(STYLE.read_text(encoding="utf-8"))),
    )
    return f"<!doctype html>\n{el('html', head, el('body', *body), lang='en')}\n"


def section(title: str, note: str, *children: str) -> Markup:
    return el("section", el("h2", title), *([el("p", note, class_="note")] if note else []), *children)


def collapsible(title: str, *children: str) -> Markup:
    return el("details", el("summary", title), *children)


def legend(prefix: str, names: Mapping[str, str]) -> Markup:
    """Return a legend of names with their colours. Each key of `names`, after `prefix`, is the colour's CSS class."""
    keys = (el("li", el("i", class_=f"{prefix}{key}"), name) for key, name in names.items())
    return el("ul", *keys, class_="legend")


def tile(name: str, value: str, about: str, tone: str = "") -> Markup:
    """Return a tile that shows a value with its name and a remark; the tone is `good`, `bad` or empty."""
    return el("div", el("dt", name), el("dd", value), el("p", about), class_=f"tile {tone}".strip())


def table(
    header: Sequence[str], rows: Sequence[Sequence[str]], left: Sequence[int] = (), strong: Sequence[int] = ()
) -> Markup:
    """Make a table. `left`: columns whose text begins at the left; `strong`: columns in bold.

    Long cells wrap. On a narrow screen each row is a card, whose cells are labelled with their `data-title`.
    """

    def cell(i: int, text: str) -> Markup:
        classes = "l " * (i in left) + "strong " * (i in strong) + "wrap" * (len(text) > UNWRAPPED_MAX)
        return el("td", text, class_=classes.strip() or None, **{"data-title": header[i] or None})

    head = el("tr", *(el("th", name, class_="l" if i in left else None) for i, name in enumerate(header)))
    body = [el("tr", *(cell(i, text) for i, text in enumerate(row))) for row in rows]
    has_header = any(header)
    return el(
        "div",
        el("table", *([head] if has_header else []), *body, class_="rows" if has_header else "facts"),
        class_="scroll",
    )


WIDTH = 960.0
LEFT = 64.0
RIGHT = 16.0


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
