"""What the runs of `elaswave doctor SCRIPT` say about the script (pure)."""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from statistics import fmean, median

from elaswave.base.formatting import duration, size
from elaswave.cli.trial_runs import TrialRun
from elaswave.launch.launcher.round_runner import AGAIN
from elaswave.launch.trial import Measurement
from elaswave.run.monitor.comparison import compare
from elaswave.run.monitor.recoveries import recoveries

RATE_TOLERANCE = 1e-6
UPDATE_TOLERANCE = 0.05  # weights are sampled, and 16-bit gradients round differently
DRAWS_FACTOR_MAX = 1.5  # by which other random numbers may change the mean size of all updates
FALLBACK_SIGNS = (AGAIN, "not elastic", " processes: ")  # in the lines with which a job says why it isn't elastic


@dataclass(frozen=True, slots=True)
class Row:
    what: str
    stock: str
    ours: str
    remark: str = ""
    is_problem: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Training:
    """One run's measurements, over all processes and optimizers."""

    rates: Sequence[float]  # by step, as are the next
    updates: Sequence[float]  # root mean square, which is the same for replicas and for shards
    step_s: float
    peak_bytes: int
    device: str
    draws: bool
    world_size: int = 1


def why_not_elastic(run: TrialRun) -> str:
    """The events decide; the output only has the words for the reason."""
    if run.history.commits and run.history.run.script is None:
        return ""
    lines = (line.partition("elaswave: ")[2] for line in run.output.splitlines())
    reason = next((line for line in lines if any(sign in line for sign in FALLBACK_SIGNS)), "")
    return reason or "no worker has trained in a job; see docs/unedited.md"


def describe_failure(problem: str, output: str) -> str:
    """With the error of the first traceback, which later ones follow from; or else with the last line."""
    _, has_trace, trace = output.partition("Traceback (most recent call last):\n")
    lines = [re.sub(r"^\[rank\d+\]: ", "", line) for line in trace.splitlines()]
    errors = [line for line in lines if re.match(r"[\w.]+(: |$)", line)] if has_trace else output.splitlines()[-1:]
    return f"it {problem}: {errors[0].strip()}" if errors else f"it {problem}"


def world_size_row(stock: Training, workers: int) -> Row:
    if stock.world_size == workers:
        return Row("world size", str(workers), str(workers))
    why = f"torchrun's processes have trained apart, so nothing is compared; let the script ask for {workers} devices"
    return Row("world size", str(stock.world_size), str(workers), why, is_problem=True)


def fast_row(stock: Training | None, fast: Training) -> Row:
    what = "the same with fast numerics"
    if stock is None:
        return Row(what, "-", duration(fast.step_s))
    return Row(what, duration(stock.step_s), duration(fast.step_s), f"{fast.step_s / stock.step_s:.2f} x")


def training_of(measurements: Sequence[Measurement]) -> Training | None:
    """After a fallback, that of the second start. Optimizers that only try a few steps don't count."""
    lengths = Counter((entry.pid, entry.series) for entry in measurements)
    lasting = [entry for entry in measurements if 2 * lengths[entry.pid, entry.series] > max(lengths.values())]
    counted = [entry for entry in lasting if not entry.is_elastic] or lasting
    if not counted:
        return None
    by_step = defaultdict[int, list[Measurement]](list)
    for entry in counted:
        by_step[entry.step].append(entry)
    steps = [entries for _, entries in sorted(by_step.items()) if len(entries) == len(by_step[1])]
    has_no_seed = max(entry.seed for entry in counted) >= 1 << 32  # as torch draws one
    return Training(
        rates=[max(entry.rate for entry in entries) for entries in steps],
        updates=[*map(_root_mean_square, steps)],
        step_s=median(entry.seconds for entry in counted),
        peak_bytes=max(entry.peak_bytes for entry in counted),
        device=counted[-1].device,
        world_size=min(entry.world_size for entry in counted),
        draws=has_no_seed or 2 * sum(entry.has_drawn for entry in counted) > len(counted),  # each epoch draws a seed
    )


def _root_mean_square(entries: Sequence[Measurement]) -> float:
    return math.sqrt(sum(entry.update_squares for entry in entries) / max(1, sum(entry.elements for entry in entries)))


def training_rows(stock: Training | None, ours: Training, fast: Training | None = None) -> Iterator[Row]:
    memory = f"peak {ours.device} memory"
    fast_rows = [] if fast is None else [fast_row(stock, fast)]
    if stock is None:
        yield Row("learning rate", "-", f"{ours.rates[-1]:.3g}")
        yield Row("size of an update", "-", f"{ours.updates[-1]:.3g}")
        yield Row("time of a step", "-", duration(ours.step_s))
        yield from fast_rows
        yield Row(memory, "-", size(ours.peak_bytes))
        return
    yield _compared("learning rate", stock.rates, ours.rates, RATE_TOLERANCE, draws=False)
    yield _compared("size of an update", stock.updates, ours.updates, UPDATE_TOLERANCE, draws=stock.draws)
    yield Row("time of a step", duration(stock.step_s), duration(ours.step_s), f"{ours.step_s / stock.step_s:.2f} x")
    yield from fast_rows
    yield Row(memory, size(stock.peak_bytes), size(ours.peak_bytes), f"{ours.peak_bytes / stock.peak_bytes:.2f} x")


def _compared(what: str, stock: Sequence[float], ours: Sequence[float], tolerance: float, *, draws: bool) -> Row:
    """Shows the first step that differs, or else the last one."""
    shown = "-", "-"
    for step, (expected, value) in enumerate(zip(stock, ours, strict=False), 1):
        shown = f"{expected:.3g}", f"{value:.3g}"
        if math.isclose(expected, value, rel_tol=tolerance):
            continue
        if draws and all(map(math.isfinite, ours)) and abs(len(stock) - len(ours)) <= 1:
            return _compared_on_average(what, stock, ours)
        return Row(what, *shown, f"DIFFERS in step {step}", is_problem=True)
    if abs(len(stock) - len(ours)) > 1:  # the last step of a second optimizer is not measured
        return Row(what, *shown, f"DIFFERS: {len(stock)} steps, and {len(ours)}", is_problem=True)
    return Row(what, *shown, f"agrees in {min(len(stock), len(ours))} steps")


def _compared_on_average(what: str, stock: Sequence[float], ours: Sequence[float]) -> Row:
    """Other samples and other dropout change each step, but the mean of all far less than a wrong scale does."""
    steps = min(len(stock), len(ours))
    expected = fmean(stock[:steps])
    value = fmean(ours[:steps])
    shown = f"{expected:.3g}", f"{value:.3g}"
    if expected / DRAWS_FACTOR_MAX <= value <= expected * DRAWS_FACTOR_MAX:
        why = f"within a factor of {DRAWS_FACTOR_MAX}, as the script shuffles or draws random numbers"
        return Row(what, *shown, f"mean of {steps} steps; {why}")
    return Row(what, *shown, f"DIFFERS in the mean of {steps} steps", is_problem=True)


def failure_rows(healthy: TrialRun, killed: TrialRun, killed_step: int) -> Iterator[Row]:
    recovered = [recovery for recovery in recoveries(killed.history) if recovery.mttr_s is not None]
    if killed.problem or not recovered:
        why = f"no step has followed a kill in step {killed_step}"
        why = describe_failure(killed.problem, killed.output) if killed.problem else why
        yield Row("time to recover", "", "-", why, is_problem=True)
        return
    first_workers = len({commit.worker_id for commit in healthy.history.commits})
    is_replaced = len({commit.worker_id for commit in killed.history.commits}) > first_workers
    replacement = "a replacement has trained" if is_replaced else "no replacement has come in these steps"
    yield Row("time to recover", "", duration(recovered[0].mttr_s), f"until the next step was done; {replacement}")
    comparison = compare(healthy.history, killed.history)
    mismatch = comparison.first_mismatch_step
    if mismatch is None and comparison.digests_compared:
        yield Row("bitwise identical", "", "yes", f"in {comparison.common_steps} steps, with and without the kill")
    elif mismatch is None or not comparison.digests_compared:
        yield Row("bitwise identical", "", "-", "not promised with these numerics")
    elif mismatch < killed_step:
        why = "the script draws without a seed, or a kernel is not deterministic"
        yield Row("bitwise identical", "", "-", f"not comparable: step {mismatch} differs before the kill, so {why}")
    else:
        yield Row("bitwise identical", "", "no", f"DIFFERS from step {mismatch} on", is_problem=True)
