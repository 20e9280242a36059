"""The shape every bench returns: what each contender did, the ratios between them, and whether the targets were met.

Contenders are measured in turns, so ratios are taken repetition by repetition, and their median is what counts.
JSON has keys for names; people see them in words, with the way that is better.
"""

import json
import math
import operator
import os
import platform
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from importlib.metadata import version
from itertools import groupby
from pathlib import Path
from statistics import median
from typing import Any, TextIO

from rich.console import Group, RenderableType
from rich.markup import escape
from rich.table import Column, Table
from rich.text import Text

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.formatting import for_json
from elaswave.lab.bench.harness.metrics import HIGHER_IS_BETTER, LOWER_IS_BETTER, WORDS

Measured = Mapping[str, Mapping[str, Sequence[float]]]  # contender -> metric -> one value per repetition


@dataclass(frozen=True, slots=True, kw_only=True)
class Spread:
    median: float
    min: float
    max: float
    n: int

    def __str__(self) -> str:
        return f"{_digits(self.median)} [{_digits(self.min)} .. {_digits(self.max)}]"


Metrics = dict[str, Spread]


def spread(values: float | Iterable[float]) -> Spread:
    """Summarise repetitions, or a single one; raises ValueError when there are none."""
    kept = [values] if isinstance(values, int | float) else list(values)
    if not kept:
        raise ValueError("no repetition was measured")
    return Spread(median=median(kept), min=min(kept), max=max(kept), n=len(kept))


def summary(measured: Mapping[str, Mapping[str, float | Iterable[float]]]) -> dict[str, Metrics]:
    """Return the spread of each contender's values for each metric."""
    return {name: {metric: spread(values) for metric, values in metrics.items()} for name, metrics in measured.items()}


def gathered(runs: Sequence[Mapping[str, Mapping[str, float]]]) -> dict[str, dict[str, list[float]]]:
    """Regroup runs into one value per run, by contender and metric. All runs must have the same keys."""
    return {name: {key: [run[name][key] for run in runs] for key in metrics} for name, metrics in runs[0].items()}


def complete(measured: Measured) -> dict[str, dict[str, list[float]]]:
    """Return only the repetitions that all contenders have done. Raises ValueError when there are none."""
    least = min((len(values) for metrics in measured.values() for values in metrics.values()), default=0)
    if not least or not all(measured.values()):
        raise ValueError("no repetition was measured")
    return {name: {key: list(values[:least]) for key, values in each.items()} for name, each in measured.items()}


def paired_ratios(numerator: Sequence[float | None], denominator: Sequence[float | None]) -> list[float]:
    """Return the ratios of values from the same repetition. A repetition that failed on either side is left out."""
    pairs = zip(numerator, denominator, strict=True)
    return [above / below for above, below in pairs if above is not None and below is not None and below > 0]


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A promised figure; `value` is None when nothing was measured, and `goal` is such as "<= 0.2"."""

    name: str
    value: float | None
    goal: str
    met: bool


def _target(
    sign: str, is_met: Callable[[float, float], bool], name: str, of: float | Spread | None, goal: float
) -> Target:
    """Return a target that compares the measurement `of`, or its median, with `goal`; `sign` shows the comparison."""
    value = of.median if isinstance(of, Spread) else of
    return Target(name=name, value=value, goal=f"{sign} {goal:g}", met=value is not None and is_met(value, goal))


at_least = partial(_target, ">=", operator.ge)
at_most = partial(_target, "<=", operator.le)
below = partial(_target, "<", operator.lt)
HOLDS = "holds"
STOPPED = "stopped by"  # begins a note of a result that is incomplete


def holds(name: str, is_true: bool) -> Target:
    """Return a yes-or-no target, which is met if `is_true`."""
    return Target(name=name, value=float(is_true), goal=HOLDS, met=is_true)


@dataclass(slots=True, kw_only=True)
class Result:
    """What one bench measured; it may be filled bit by bit."""

    bench: str
    command: str = ""  # that has measured this
    config: dict[str, Any]
    contenders: dict[str, Metrics] = field(default_factory=dict)  # name -> metric, with its unit as a suffix -> spread
    ratios: dict[str, Spread] = field(default_factory=dict)
    ratios_by_condition: dict[str, Metrics] = field(default_factory=dict)  # name -> assumed condition -> spread
    targets: list[Target] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)  # what a reader must know to judge the figures
    compact: bool = False  # people see only medians, because there are many
    ratio_metric: str = ""  # what all ratios compare, unless each one's name says so
    words: Mapping[str, str] = field(default_factory=dict)  # what people see for names or their parts; these come first

    def title(self, name: str) -> str:
        """Return the name of a row, or a note, as people see it."""
        return _reworded(self.words.get(name, name), {**_KEYS_IN_NAMES, **self.words})


_SEPARATOR = re.compile("(, |: |; | / )")  # between the parts of a name
_WITHOUT_UNIT = {metric: words.partition(" (")[0] for metric, words in WORDS.items()}
# Other metrics are plain words, which may mean something else in a name.
_KEYS_IN_NAMES = {metric: words for metric, words in _WITHOUT_UNIT.items() if re.search("_|^mib$", metric)}


def _reworded(name: str, words: Mapping[str, str]) -> str:
    """Replace each part of a name for which there are words."""
    return "".join(words.get(part, part) for part in _SEPARATOR.split(name))


def better_way(name: str, *, higher: str = "higher", lower: str = "lower", neither: str = "-") -> str:
    """Say which way is better for the first part of a name that is a known metric."""
    metric = next((part for part in _SEPARATOR.split(name) if part in WORDS), "")
    return higher if metric in HIGHER_IS_BETTER else lower if metric in LOWER_IS_BETTER else neither


def machine() -> dict[str, Any]:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return {
        "cpu": names[0] if names else platform.processor() or platform.machine(),
        "cores": len(os.sched_getaffinity(0)),
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "torch": version("torch"),
        "load_average": [round(value, 2) for value in os.getloadavg()],
    }


def machine_text(on: Mapping[str, Any]) -> str:
    load = "/".join(map(str, on["load_average"]))
    return f"{on['cpu']}, {on['cores']} cores, {on['memory_gib']} GiB, torch {on['torch']}, load {load}."


def markdown_table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(line) + " |" for line in (header, ["---"] * len(header), *lines))


def as_json(result: Result, on: Mapping[str, Any]) -> str:
    """Return the result as one line of JSON, with `on`, the description of the `machine` that measured it."""
    values = asdict(result)
    medians = {name: values.median for name, values in result.ratios.items()}
    values |= {"machine": on, "ratios": medians, "ratio_spreads": values["ratios"]}
    del values["compact"], values["ratio_metric"], values["words"]  # which are about tables
    if not result.ratios_by_condition:
        del values["ratios_by_condition"]
    return json.dumps(for_json(values), allow_nan=False)


def as_table(result: Result) -> RenderableType:
    """Render a result for the terminal: tables of its figures, ratios and targets, followed by its notes."""
    parts: list[RenderableType] = []
    if result.contenders:
        parts += _medians(result, result.contenders) if result.compact else [_figures(result)]
    parts += _medians(result, result.ratios_by_condition, result.ratio_metric)
    if result.ratios:
        parts.append(_table("ratios of paired repetitions", ("ratio", "value", "better"), _ratio_rows(result)))
    if result.targets:
        parts.append(_table("targets", TARGETS_HEADER, target_rows(result)))
    return Group(*parts, *(Text(result.title(note)) for note in result.notes))


def _ratio_rows(result: Result) -> Iterator[tuple[str, str, str]]:
    """Yield each ratio's name with what it compares, its value, and which of its two sides is the better one."""
    compared = f", {_WITHOUT_UNIT[result.ratio_metric]}" if result.ratio_metric else ""
    for name, values in result.ratios.items():
        better = better_way(result.ratio_metric or name, higher="the first, if above 1", lower="the first, if below 1")
        yield result.title(name) + compared, str(values), better


TARGETS_HEADER = ("target", "value", "goal", "met")


def target_rows(result: Result) -> list[tuple[str, str, str, str]]:
    """Return the cells under `TARGETS_HEADER` for each target; a yes-or-no target shows no value."""
    return [
        (
            result.title(target.name),
            "-" if target.value is None or target.goal == HOLDS else _digits(target.value),
            target.goal,
            "yes" if target.met else "NO",
        )
        for target in result.targets
    ]


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], left: int = 1) -> Table:
    """Build a table whose first `left` columns are aligned left; the others, which have numbers, are aligned right."""
    shown = (Column(name, justify="left" if at < left else "right", overflow="fold") for at, name in enumerate(columns))
    table = Table(*shown, title=escape(title), title_justify="left")
    for row in rows:
        table.add_row(*row)
    return table


def _figures(result: Result) -> Table:
    table = _table(f"{result.bench}: median [min .. max]", ("contender", "what", "value", "better", "n"), [], left=2)
    for name, metrics in result.contenders.items():
        for metric, values in metrics.items():
            table.add_row(
                result.title(name),
                _reworded(metric, {**WORDS, **result.words}),
                str(values),
                better_way(metric),
                str(values.n),
            )
        table.add_section()
    return table


def _medians(result: Result, rows: Mapping[str, Metrics], metric_of_all: str = "") -> list[RenderableType]:
    """Return compact tables with a row of medians for each contender.

    Adjacent contenders share a table if they have the same metrics, and the same prefix before a colon. With
    `metric_of_all`, the columns are conditions under which that one metric was taken.
    """

    def kind(item: tuple[str, Metrics]) -> tuple[str, tuple[str, ...]]:
        """Return the grouping key of a (name, metrics) row: its prefix before a colon, and its metrics' names."""
        return item[0].rpartition(": ")[0], tuple(item[1])

    way = partial(better_way, higher="; higher is better", lower="; lower is better", neither="")
    return [
        _table(
            f"{group or result.bench}: medians",
            (
                "contender",
                *(_reworded(metric, {**WORDS, **result.words}) + way(metric_of_all or metric) for metric in metrics),
            ),
            [
                (result.title(name.rpartition(": ")[2]), *(_digits(of[metric].median) for metric in metrics))
                for name, of in members
            ],
        )
        for (group, metrics), members in groupby(rows.items(), kind)
    ]


def _digits(value: float) -> str:
    """Format a number with at least three significant digits, and without an exponent."""
    if value == 0 or not math.isfinite(value):
        return f"{value:g}"
    return f"{value:.{max(0, 2 - math.floor(math.log10(abs(value))))}f}"


LINES = 10  # so many lines may follow each other at once
EVERY_S = 2.0  # after that, one in so many seconds


class Progress:
    """Lines about a bench that is under way; silent outside of `begin` and `end`.

    `so_far` makes a result of what was measured until now, for whoever stops the bench.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self._clock = clock
        self._out: TextIO | None = None
        # `_paid_s` limits the rate of lines: each one advances it by `EVERY_S`, and it can't pass the present time.
        self._begun_s = self._paid_s = 0.0
        self.latest = ""  # the last message, even if it wasn't printed
        self.num_told = 0
        self.so_far: Callable[[], Result] | None = None

    def begin(self, out: TextIO) -> None:
        """Start the bench's clock and print progress to `out` from now on, allowing a first burst of `LINES` lines."""
        self._out = out
        self.so_far = None
        self._begun_s = self._clock.monotonic()
        self._paid_s = self._begun_s - LINES * EVERY_S

    def end(self) -> None:
        self._out = self.so_far = None

    def tell(self, what: str, *, always: bool = False) -> None:
        """Print what is done next, unless there have been too many lines lately."""
        self.latest = what
        self.num_told += 1
        now = self._clock.monotonic()
        # A token bucket: a line costs `EVERY_S` seconds, and quiet time saves up for at most `LINES` lines.
        paid_s = max(self._paid_s, now - LINES * EVERY_S) + EVERY_S
        if self._out is None or (paid_s > now and not always):
            return
        self._paid_s = min(paid_s, now)
        self._out.write(f"[{now - self._begun_s:6.0f} s] {what}\n")
        self._out.flush()


PROGRESS = Progress()  # of this process
