"""A part of `paper`: what the abstract claims, and which figure of which bench is compared with it."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple, dataclass
from functools import partial
from typing import Any

from elaswave.base.formatting import duration, percent
from elaswave.lab.bench import migration, snapshot
from elaswave.lab.bench.fault_injection.deviation import Behaviour
from elaswave.lab.bench.harness.result import Result, markdown_table
from elaswave.lab.bench.mttr import case_name
from elaswave.lab.bench.parts import communicator_rebuild
from elaswave.lab.bench.parts import throughput_jobs as jobs
from elaswave.lab.bench.parts.mttr_contenders import LOOP, PIPELINE, RESTART, SHARDED, TORCHFT_TUNED
from elaswave.lab.bench.throughput import OURS, lead_over
from elaswave.lab.bench.workloads import sizes
from elaswave.lab.policies import WITH_DVFS

HEADER = ("claim", "paper", "ours", "how", "command")
NO_FIGURE = "no figure"
NOT_MEASURED = "not measured"
PACED = "measured; layers sleep"
POLICY_PACED = f"our version of its policy; {PACED}"
POLICY_SIMULATED = "our version of its policy; simulated"
FAILED = f"2x6, {jobs.FAILURE}"  # the paper's 96 devices as 12 nodes
RECOVERIES = {
    LOOP: "own loop",
    SHARDED: "sharded",
    PIPELINE: "pipeline",
    TORCHFT_TUNED: "tuned torchft",
    RESTART: "restart",
}


@dataclass(slots=True, kw_only=True)
class StoredResult(Result):
    machine: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Claim:
    """A line of the table; see `HEADER`."""

    what: str
    paper: str
    ours: str
    how: str
    command: str


def kills_by_size(result: Result) -> Iterator[tuple[float, str]]:
    """Yield the millions of parameters and the name of the kill case, for each model size in a result of `mttr`."""
    for millions in result.config.get("sizes", ()):
        yield millions, case_name("kill", result.config["workers"][0], millions)


# Each of these makes a text of a result, or raises LookupError or ValueError if the result lacks its figures.


def _time_lost(result: Result) -> str:
    """Return the table's text for the time that a kill costs each contender, at the largest measured model."""
    measured: dict[float, list[str]] = {}
    for millions, case in kills_by_size(result):
        for name, label in RECOVERIES.items():
            if lost := result.contenders.get(f"{name}, {case}", {}).get("lost_s"):
                measured.setdefault(millions, []).append(f"{label} {duration(lost.median)}")
    return f"{sizes.label(max(measured))} parameters: {', '.join(measured[max(measured)])}"


def _throughput_over(rival: str, result: Result) -> str:
    """Return the table's text for our throughput in a real job after a failure, as a multiple of a rival's."""
    return f"{result.ratios[f'{OURS} / {rival}, {FAILED}'].median:.2f}x in the best of these cases, 2x6"


def _dvfs(result: Result) -> str:
    """Return the table's text for our throughput after a failure with frequency scaling (DVFS), over that without."""
    ratio = result.ratios[f"{OURS} / {WITH_DVFS}, {FAILED}"].median
    return f"{1 / ratio:.2f}x the throughput without DVFS, after a failure"


def _communicator(result: Result) -> str:
    """Return the table's text for the time of a repair, and its speed-up over a full and a partial rebuild."""
    ranks = f"{max(result.config['ranks'])} ranks"
    edit_s = result.contenders[communicator_rebuild.EDIT][f"recovered_ms, {ranks}"].median / 1e3
    full, partial = (
        result.ratios[f"{name} / {communicator_rebuild.EDIT}, {ranks}"]
        for name in (communicator_rebuild.FULL, communicator_rebuild.BEST_PARTIAL)
    )
    return f"{duration(edit_s)}; {full.median:.0f}x, {partial.median:.1f}x"


def _migration(result: Result) -> str:
    """Return the table's text for how much of the stall the best migration saves, at the last measured width."""
    name = f"{migration.BEST} / {migration.BASELINE}, stall_ms"
    ratio = [ratio for label, ratio in result.ratios.items() if label.endswith(name)][-1]
    return f"{percent(1 - ratio.median)} less"


def _deviation(result: Result) -> str:
    """Return the table's text for the loss deviation after a failure: ours, and with generators keyed by rank."""
    ours, rival = (result.contenders[name]["loss_deviation"].median for name in (OURS, str(Behaviour.RANK_RNG)))
    return f"{result.config['model'].rpartition('/')[2]}, LoRA: {ours:.2g}; generators keyed by rank: {rival:.2g}"


def _snapshots(result: Result) -> str:
    """Return the table's text for the time that snapshots add to a step, at the largest measured model."""
    measured = {
        millions: metrics
        for millions in result.config["sizes"]
        if (metrics := result.contenders.get(f"{snapshot.DEFAULT}, {sizes.label(millions)}"))
    }
    millions = max(measured)
    step_ms, cpu_ms = (measured[millions][f"added_{metric}"].median for metric in snapshot.TIMES)
    return f"{sizes.label(millions)} parameters: {step_ms:.0f} ms more a step, {cpu_ms:.0f} ms of a worker's processor"


CLAIMS = (
    ("throughput over ReCycle", "1.35x", "throughput", partial(lead_over, rival="recycle"), POLICY_SIMULATED),
    ("throughput over ReCycle", "1.35x", "throughput", partial(_throughput_over, jobs.RECYCLE_POLICY), POLICY_PACED),
    ("throughput over TorchFT", "1.60x", "throughput", partial(lead_over, rival="torchft"), POLICY_SIMULATED),
    ("throughput over TorchFT", "1.60x", "throughput", partial(_throughput_over, jobs.TORCHFT_POLICY), POLICY_PACED),
    ("communicator recovery; over full, partial rebuild", "1 s; 82x, 3.6x", "communicator", _communicator, "measured"),
    ("migration MTTR", "51 % less", "migration", _migration, PACED),
    ("convergence deviation", "78 % less", "consistency", _deviation, "measured"),
    ("low MTTR (time lost)", NO_FIGURE, "mttr", _time_lost, "measured, with shortcuts that only CPUs have"),
    ("DVFS absorbs bubbles", NO_FIGURE, "throughput", _dvfs, "modelled: simulated clocks; layers sleep"),
    ("per-step snapshots", NO_FIGURE, "snapshot", _snapshots, "measured"),
)


def claims(results: Sequence[Result]) -> list[Claim]:
    """Return each claim of the paper with our figure from the results.

    If several results have a claim's figures, that of the largest model counts; among those, the last one.
    """
    ordered = sorted(results, key=lambda result: max(result.config.get("sizes") or [0]))
    rows = []
    for what, paper, bench, format_figure, how in CLAIMS:
        row = Claim(what, paper, NOT_MEASURED, how, "")
        for result in (result for result in ordered if result.bench == bench):
            with suppress(LookupError, ValueError):
                row = Claim(what, paper, format_figure(result), how, result.command)
        rows.append(row)
    return rows


def as_markdown(lines: Sequence[Claim]) -> str:
    rows = [(*astuple(line)[:-1], line.command and f"`{line.command}`") for line in lines]
    return markdown_table(HEADER, rows) + "\n"
