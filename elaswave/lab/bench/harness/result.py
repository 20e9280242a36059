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
        return f"{_format_number(self.median)} [{_format_number(self.min)} .. {_format_number(self.max)}]"


Metrics = dict[str, Spread]


def spread(values: float | Iterable[float]) -> Spread:
    """Summarise repetitions, or a single one; raises ValueError when there are none."""
    samples = [values] if isinstance(values, int | float) else list(values)
    if not samples:
        raise ValueError("no repetition was measured")
    return Spread(median=median(samples), min=min(samples), max=max(samples), n=len(samples))


def summary(measured: Mapping[str, Mapping[str, float | Iterable[float]]]) -> dict[str, Metrics]:
    """Return the spread of each contender's values for each metric."""
    return {name: {metric: spread(values) for metric, values in metrics.items()} for name, metrics in measured.items()}


def values_by_contender(runs: Sequence[Mapping[str, Mapping[str, float]]]) -> dict[str, dict[str, list[float]]]:
    """Regroup runs into one value per run, by contender and metric. All runs must have the same keys."""
    return {name: {key: [run[name][key] for run in runs] for key in metrics} for name, metrics in runs[0].items()}


def complete_repetitions(measured: Measured) -> dict[str, dict[str, list[float]]]:
    """Return only the repetitions that all contenders have done. Raises ValueError when there are none."""
    num_complete = min((len(values) for metrics in measured.values() for values in metrics.values()), default=0)
    if not num_complete or not all(measured.values()):
        raise ValueError("no repetition was measured")
    return {
        name: {key: list(values[:num_complete]) for key, values in metrics_of_contender.items()}
        for name, metrics_of_contender in measured.items()
    }


def paired_ratios(numerator: Sequence[float | None], denominator: Sequence[float | None]) -> list[float]:
    """Return the ratios of values from the same repetition. A repetition that failed on either side is left out."""
    pairs = zip(numerator, denominator, strict=True)
    return [top / bottom for top, bottom in pairs if top is not None and bottom is not None and bottom > 0]


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A promised figure; `value` is None when nothing was measured, and `goal` is such as "<= 0.2"."""

    name: str
    value: float | None
    goal: str
    met: bool


def _target(
    sign: str, is_met: Callable[[float, float], bool], name: str, measurement: float | Spread | None, goal: float
) -> Target:
    """Return a target that compares the `measurement`, or its median, with `goal`; `sign` shows the comparison."""
    value = measurement.median if isinstance(measurement, Spread) else measurement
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
        return _readable(self.words.get(name, name), {**_KEYS_IN_NAMES, **self.words})


_SEPARATOR = re.compile("(, |: |; | / )")  # between the parts of a name
_WITHOUT_UNIT = {metric: words.partition(" (")[0] for metric, words in WORDS.items()}
# Other metrics are plain words, which may mean something else in a name.
_KEYS_IN_NAMES = {metric: words for metric, words in _WITHOUT_UNIT.items() if re.search("_|^mib$", metric)}


def _readable(name: str, words: Mapping[str, str]) -> str:
    """Replace each part of a name for which there are words."""
    return "".join(words.get(part, part) for part in _SEPARATOR.split(name))


def better_direction(name: str, *, higher: str = "higher", lower: str = "lower", neither: str = "-") -> str:
    """Say which way is better for the first part of a name that is a known metric."""
    metric = next((part for part in _SEPARATOR.split(name) if part in WORDS), "")
    return higher if metric in HIGHER_IS_BETTER else lower if metric in LOWER_IS_BETTER else neither


def machine() -> dict[str, Any]:
    """Describe this machine for a result: its CPU, cores, memory, versions and load."""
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


def machine_text(host: Mapping[str, Any]) -> str:
    load = "/".join(map(str, host["load_average"]))
    return f"{host['cpu']}, {host['cores']} cores, {host['memory_gib']} GiB, torch {host['torch']}, load {load}."


def markdown_table(header: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    return "\n".join("| " + " | ".join(line) + " |" for line in (header, ["---"] * len(header), *lines))


def as_json(result: Result, machine_info: Mapping[str, Any]) -> str:
    """Return the result as one line of JSON, with the description of the `machine` that measured it."""
    values = asdict(result)
    medians = {name: values.median for name, values in result.ratios.items()}
    values |= {"machine": machine_info, "ratios": medians, "ratio_spreads": values["ratios"]}
    del values["compact"], values["ratio_metric"], values["words"]  # which are about tables
    if not result.ratios_by_condition:
        del values["ratios_by_condition"]
    return json.dumps(for_json(values), allow_nan=False)


def as_table(result: Result) -> RenderableType:
    """Render a result for the terminal: tables of its figures, ratios and targets, followed by its notes."""
    parts: list[RenderableType] = []
    if result.contenders:
        parts += _median_tables(result, result.contenders) if result.compact else [_figures_table(result)]
    parts += _median_tables(result, result.ratios_by_condition, result.ratio_metric)
    if result.ratios:
        parts.append(_table("ratios of paired repetitions", ("ratio", "value", "better"), _ratio_rows(result)))
    if result.targets:
        parts.append(_table("targets", TARGETS_HEADER, target_rows(result)))
    return Group(*parts, *(Text(result.title(note)) for note in result.notes))


def _ratio_rows(result: Result) -> Iterator[tuple[str, str, str]]:
    """Yield each ratio's name with what it compares, its value, and which of its two sides is the better one."""
    compared = f", {_WITHOUT_UNIT[result.ratio_metric]}" if result.ratio_metric else ""
    for name, values in result.ratios.items():
        better = better_direction(
            result.ratio_metric or name, higher="the first, if above 1", lower="the first, if below 1"
        )
        yield result.title(name) + compared, str(values), better


TARGETS_HEADER = ("target", "value", "goal", "met")


def target_rows(result: Result) -> list[tuple[str, str, str, str]]:
    """Return the cells under `TARGETS_HEADER` for each target; a yes-or-no target shows no value."""
    return [
        (
            result.title(target.name),
            "-" if target.value is None or target.goal == HOLDS else _format_number(target.value),
            target.goal,
            "yes" if target.met else "NO",
        )
        for target in result.targets
    ]


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], left: int = 1) -> Table:
    """Build a table whose first `left` columns are aligned left; the others, which have numbers, are aligned right."""
    aligned = (
        Column(name, justify="left" if index < left else "right", overflow="fold") for index, name in enumerate(columns)
    )
    table = Table(*aligned, title=escape(title), title_justify="left")
    for row in rows:
        table.add_row(*row)
    return table


def _figures_table(result: Result) -> Table:
    """Build a table with a row for each contender and metric: its median and range, and which direction is better."""
    table = _table(f"{result.bench}: median [min .. max]", ("contender", "what", "value", "better", "n"), [], left=2)
    for name, metrics in result.contenders.items():
        for metric, values in metrics.items():
            table.add_row(
                result.title(name),
                _readable(metric, {**WORDS, **result.words}),
                str(values),
                better_direction(metric),
                str(values.n),
            )
        table.add_section()
    return table


def _median_tables(result: Result, rows: Mapping[str, Metrics], metric_of_all: str = "") -> list[RenderableType]:
    """Return compact tables with a row of medians for each contender.

    Adjacent contenders share a table if they have the same metrics, and the same prefix before a colon. With
    `metric_of_all`, the columns are conditions under which that one metric was taken.
    """

    def group_key(item: tuple[str, Metrics]) -> tuple[str, tuple[str, ...]]:
        """Return the grouping key of a (name, metrics) row: its prefix before a colon, and its metrics' names."""
        return item[0].rpartition(": ")[0], tuple(item[1])

    direction = partial(better_direction, higher="; higher is better", lower="; lower is better", neither="")
    return [
        _table(
            f"{group or result.bench}: medians",
            (
                "contender",
                *(
                    _readable(metric, {**WORDS, **result.words}) + direction(metric_of_all or metric)
                    for metric in metrics
                ),
            ),
            [
                (
                    result.title(name.rpartition(": ")[2]),
                    *(_format_number(spreads[metric].median) for metric in metrics),
                )
                for name, spreads in members
            ],
        )
        for (group, metrics), members in groupby(rows.items(), group_key)
    ]


def _format_number(value: float) -> str:
    """Format a number with at least three significant digits, and without an exponent."""
    if value == 0 or not math.isfinite(value):
        return f"{value:g}"
    return f"{value:.{max(0, 2 - math.floor(math.log10(abs(value))))}f}"


LINES = 10  # so many lines may follow each other at once
EVERY_S = 2.0  # after that, one in so many seconds


class Progress:
    """Lines about a bench that is under way; silent outside of `begin` and `end`.

    `partial_result` makes a result of what was measured until now, for whoever stops the bench.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        """Create a reporter of progress that prints nothing until `begin`."""
        self._clock = clock
        self._out: TextIO | None = None
        # `_rate_limit_s` limits the rate of lines: each one advances it by `EVERY_S`, and it can't pass the present
        # time.
        self._begun_s = self._rate_limit_s = 0.0
        self.latest = ""  # the last message, even if it wasn't printed
        self.num_reports = 0
        self.partial_result: Callable[[], Result] | None = None

    def begin(self, out: TextIO) -> None:
        """Start the bench's clock and print progress to `out` from now on, allowing a first burst of `LINES` lines."""
        self._out = out
        self.partial_result = None
        self._begun_s = self._clock.monotonic()
        self._rate_limit_s = self._begun_s - LINES * EVERY_S

    def end(self) -> None:
        self._out = self.partial_result = None

    def report(self, message: str, *, always: bool = False) -> None:
        """Print a progress message with the elapsed time, unless there have been too many lines lately."""
        self.latest = message
        self.num_reports += 1
        now = self._clock.monotonic()
        # A token bucket: a line costs `EVERY_S` seconds, and quiet time saves up for at most `LINES` lines.
        next_limit_s = max(self._rate_limit_s, now - LINES * EVERY_S) + EVERY_S
        if self._out is None or (next_limit_s > now and not always):
            return
        self._rate_limit_s = min(next_limit_s, now)
        self._print(message)

    def remind(self) -> None:
        """Print the latest message again, to show that a long part is still under way. That is no progress."""
        self._print(f"still: {self.latest}")

    def _print(self, line: str) -> None:
        if self._out is not None:
            self._out.write(f"[{self._clock.monotonic() - self._begun_s:6.0f} s] {line}\n")
            self._out.flush()


PROGRESS = Progress()  # of this process
