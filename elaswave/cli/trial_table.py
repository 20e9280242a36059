"""What the runs of `elaswave doctor SCRIPT` say about the script (pure)."""

import re
from collections.abc import Iterator, Sequence

from elaswave.base.formatting import duration, size
from elaswave.cli.trial_comparison import Row
from elaswave.cli.trial_runs import TrialRun
from elaswave.cli.trial_training import Training
from elaswave.launch.restarts.agent.round_runner import AGAIN
from elaswave.launch.worker.trial import KILLED_STEP, STEPS
from elaswave.run.monitor.comparison import compare
from elaswave.run.monitor.recoveries import recoveries

FALLBACK_SIGNS = (AGAIN, "not elastic", " processes: ")  # in the lines with which a job says why it isn't elastic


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


def uncompared_rows(ours: Training) -> Iterator[Row]:
    """Without a run under torchrun."""
    last_step = max(ours.updates)
    yield Row("learning rate", "-", f"{ours.rates[last_step]:.3g}")
    yield Row("size of an update", "-", f"{ours.updates[last_step]:.3g}")


def cost_rows(stock: Training | None, ours: Training, fast: Training | None) -> Iterator[Row]:
    memory = f"peak {ours.device} memory"
    fast_rows = [] if fast is None else [fast_row(stock, fast)]
    if stock is None:
        yield Row("time of a step", "-", duration(ours.step_s))
        yield from fast_rows
        yield Row(memory, "-", size(ours.peak_bytes))
        return
    yield Row("time of a step", duration(stock.step_s), duration(ours.step_s), f"{ours.step_s / stock.step_s:.2f} x")
    yield from fast_rows
    yield Row(memory, size(stock.peak_bytes), size(ours.peak_bytes), f"{ours.peak_bytes / stock.peak_bytes:.2f} x")


def step_to_kill(committed: Sequence[int]) -> int:
    """As far into the trial as `KILLED_STEP` is into `STEPS`, also if the job commits several steps for an update."""
    return committed[: max(KILLED_STEP, len(committed) * KILLED_STEP // STEPS)][-1]


def conclusion(rows: Sequence[Row], logs: str) -> str:
    if any(row.is_problem for row in rows):
        return f"there are problems; the logs are in {logs}"
    left_open = ", ".join(row.what for row in rows if not row.is_compared)
    return f"no problem was found, but these were not compared: {left_open}" if left_open else "no problem was found"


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
        remark = f"not comparable: step {mismatch} differs before the kill, so {why}"
        yield Row("bitwise identical", "", "-", remark, is_compared=False)
    else:
        yield Row("bitwise identical", "", "no", f"DIFFERS from step {mismatch} on", is_problem=True)
