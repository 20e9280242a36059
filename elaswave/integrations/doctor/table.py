"""Builds the table rows that say what the runs of `elaswave doctor SCRIPT` have shown about the script (pure)."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from elaswave.base.formatting import duration, size
from elaswave.cli.watched_job import describe_failure
from elaswave.integrations.doctor.comparison import Row
from elaswave.integrations.doctor.runs import TrialRun, further_failure
from elaswave.integrations.doctor.training import Training
from elaswave.integrations.trial.course import STEPS, Kill, Milestone, Reached
from elaswave.launch.command import short_path
from elaswave.launch.restarts.agent.restart_coordinator import AGAIN
from elaswave.reports.comparison import compare
from elaswave.reports.mttr import recoveries

KILLED_STEP = 4
FALLBACK_SIGNS = (AGAIN, "not elastic", " processes: ")  # in the lines with which a job says why it isn't elastic


def why_not_elastic(run: TrialRun) -> str:
    """Return why a run wasn't elastic, or an empty text if it was.

    The events decide; the output only supplies the words for the reason.
    """
    if run.history.commits and run.history.run.script is None:
        return ""
    lines = (line.partition("elaswave: ")[2] for line in run.output.splitlines())
    reason = next((line for line in lines if any(sign in line for sign in FALLBACK_SIGNS)), "")
    return reason or "no worker has trained in a job; see docs/unedited.md"


def world_size_row(stock: Training, workers: int) -> Row:
    """Return the row that says whether torchrun's processes have trained together; `stock` is their training."""
    if stock.world_size == workers:
        return Row("world size", str(workers), str(workers))
    why = f"torchrun's processes have trained apart, so nothing is compared; let the script ask for {workers} devices"
    return Row("world size", str(stock.world_size), str(workers), why, is_problem=True)


def uncompared_rows(ours: Training) -> Iterator[Row]:
    """Yield the last learning rate and update size under elaswave, for a script without a run under torchrun."""
    last_step = max(ours.updates)
    yield Row("learning rate", "-", f"{ours.rates[last_step]:.3g}")
    yield Row("size of an update", "-", f"{ours.updates[last_step]:.3g}")


def cost_rows(stock: Training | None, ours: Training, fast: Training | None) -> Iterator[Row]:
    """Yield the rows for step time and peak memory: under torchrun (`stock`), elaswave (`ours`), and fast numerics."""
    stock_s, stock_bytes = (None, None) if stock is None else (stock.step_s, stock.peak_bytes)
    yield _cost_row("time of a step", stock_s, ours.step_s, duration)
    if fast is not None:
        yield _cost_row("the same with fast numerics", stock_s, fast.step_s, duration)
    yield _cost_row(f"peak {ours.device} memory", stock_bytes, ours.peak_bytes, size)


def _cost_row(what: str, stock: float | None, ours: float, text_of: Callable[[Any], str]) -> Row:
    """Return the row for a cost under elaswave, with its ratio to that under torchrun (`stock`) if there is one."""
    if stock is None:
        return Row(what, "-", text_of(ours))
    return Row(what, text_of(stock), text_of(ours), f"{ours / stock:.2f} x")


def step_to_kill(committed: Sequence[int]) -> int:
    """Choose the step in which to kill a worker, among the `committed` steps of the run without faults.

    It lies at the share `KILLED_STEP / STEPS` of them, also if the job commits several steps for an update.
    """
    return committed[: max(KILLED_STEP, len(committed) * KILLED_STEP // STEPS)][-1]


def early_kill(healthy: TrialRun, rank: int) -> Kill:
    """Plan a kill of `rank` within the updates that the doctor compares; `healthy` is the run without faults."""
    steps = sorted({commit.step for commit in healthy.history.commits})
    last_step = steps[-1] if healthy.compared_step is None else max(healthy.compared_step, steps[1])
    step = step_to_kill([step for step in steps if step <= last_step])
    return Kill(rank=rank, step=step, guarded_from=healthy.compared_step, last_step=last_step)


def checkpoint_to_follow(healthy: TrialRun) -> Milestone | None:
    """Choose the script's checkpoint after which the main worker is to be killed; None if no step follows any.

    It is the newest one of the run without faults that leaves a new worker some steps, or else the first.
    """
    checkpoints = [
        entry for entry in healthy.milestones if entry.what == Reached.CHECKPOINT and entry.step < healthy.last_step
    ]
    early_enough = [entry for entry in checkpoints if entry.step + KILLED_STEP <= healthy.last_step]
    return early_enough[-1] if early_enough else next(iter(checkpoints), None)


def kill_of_main(healthy: TrialRun) -> Kill:
    """Plan a kill of the main worker shortly after a checkpoint of the script, or an early kill if there is none."""
    kill = early_kill(healthy, 0)
    if (checkpoint := checkpoint_to_follow(healthy)) is None:
        return kill
    # Two steps later, as the script may have written the file within the step after the recorded one.
    step = min(checkpoint.step + 2, healthy.last_step)
    return replace(kill, step=step, last_step=max(kill.last_step, healthy.last_step))


def checkpoint_row(healthy: TrialRun) -> Row:
    """Return the row that says whether the script has saved early enough for a kill after a checkpoint to be tried."""
    what = "kill after a checkpoint"
    if (checkpoint := checkpoint_to_follow(healthy)) is not None:
        return Row(
            what, "", "yes", f"the script has written {short_path(checkpoint.text)} after step {checkpoint.step}"
        )
    remark = f"the script has written none before step {_last_commit(healthy)}; let it save earlier"
    return Row(what, "", "no", remark, is_compared=False)


def main_worker_row(healthy: TrialRun, killed: TrialRun, kill: Kill) -> Row:
    """Return the row that says whether the killed main worker was replaced, and whether the result is unchanged."""
    what = "main worker replaced"
    when = f"after a kill in step {kill.step}"
    if problem := _problem_after(kill, healthy, killed):
        return Row(what, "", "no", f"{when}, {problem}", is_problem=True)
    if not killed.history.faults:
        return Row(what, "", "-", f"the run has stopped before the kill in step {kill.step}", is_compared=False)
    if not _is_replaced(healthy, killed):
        return Row(what, "", "-", f"{when}, no replacement has come by step {_last_commit(killed)}", is_compared=False)
    bitwise_row = _bits_row(healthy, killed, kill.step)
    remark = (
        f"bitwise identical {bitwise_row.remark}" if bitwise_row.ours == "yes" else f"the result: {bitwise_row.remark}"
    )
    return replace(bitwise_row, what=what, ours="yes", remark=f"{when}; {remark}")


def _failure_of(killed: TrialRun) -> str:
    """Describe a failure that has followed the kill, or else why the run has not come to its end; empty if neither."""
    failure = further_failure(killed.history, killed.output)
    return failure or (killed.problem and describe_failure(killed.problem, killed.output))


def _problem_after(kill: Kill, healthy: TrialRun, killed: TrialRun) -> str:
    """Return what has gone wrong after a kill, compared with the healthy run, or an empty text if nothing has."""
    if failure := _failure_of(killed):
        return failure
    if why := why_not_elastic(killed):
        return why
    if healthy.has_ended and _last_commit(killed) > _last_commit(healthy):
        return f"the training goes on; without the kill it ends after step {_last_commit(healthy)}"
    loop_end_steps = [entry.step for entry in killed.milestones if entry.what == Reached.END_OF_LOOP]
    if (
        end := min(loop_end_steps, default=_last_commit(killed) if killed.has_ended else kill.last_step)
    ) < kill.last_step:
        return f"the training has ended after step {end}; without the kill it comes to step {_last_commit(healthy)}"
    commits = killed.history.commits
    last_step = _last_commit(killed)
    first_workers = {commit.worker_id for commit in commits if commit.step < kill.step}
    if first_workers.isdisjoint(commit.worker_id for commit in commits if commit.step >= last_step - 1):
        return "all workers have restarted"
    return ""


def end_row(healthy: TrialRun) -> Row:
    """Return the row of the doctor's table that says whether the trial reached the script's end, or what it skipped."""
    what = "end of the script"
    if healthy.has_ended and healthy.compared_step is None:
        return Row(what, "", "reached")
    texts = {entry.what: entry.text for entry in healthy.milestones}
    lines = ", ".join(
        short_path(location).rpartition("-packages/")[2] for location in texts.get(Reached.LINES, "").splitlines()
    )
    untested = "what follows the training" + (f" ({lines})" if lines else "")
    if not (healthy.has_ended or Reached.END_OF_LOOP in texts):
        untested = f"all after step {STEPS if why_not_elastic(healthy) else _last_commit(healthy)}, and {untested}"
    if Reached.NETWORK in texts:
        untested = f"a connection to {texts[Reached.NETWORK]}, {untested}"
    remark = f"not tried: {untested}; a script with at most {STEPS} updates runs to its end"
    return Row(what, "", "not reached", remark, is_compared=False)


def _last_commit(run: TrialRun) -> int:
    return max((commit.step for commit in run.history.commits), default=0)


def _is_replaced(healthy: TrialRun, killed: TrialRun) -> bool:
    """Return whether a replacement has trained in the run with the kill: more workers have committed than without."""
    first_workers = len({commit.worker_id for commit in healthy.history.commits})
    return len({commit.worker_id for commit in killed.history.commits}) > first_workers


def why_not_proven(rows: Sequence[Row]) -> str:
    """Return why the table doesn't show that the steps equal torchrun's and survive a kill; empty if it does.

    Agreement in the mean is not enough, as it would hide a small change.
    """
    if any(row.is_problem for row in rows):
        return "there are problems"
    if not any(row.what == "size of an update" and row.remark.startswith("agrees") for row in rows):
        return "no run under torchrun has made the same updates; try an unedited script with a seed and no dropout"
    if not any(row.what == "bitwise identical" and row.ours == "yes" for row in rows):
        return "no run with a kill was bitwise identical; try two workers, a seed, and the default numerics"
    return ""


def conclusion(rows: Sequence[Row], logs: str) -> str:
    """Return the doctor's last line: there are problems, with `logs` as the folder to look in, or none was found."""
    if any(row.is_problem for row in rows):
        return f"there are problems; the logs are in {logs}"
    left_open = ", ".join(row.what for row in rows if not row.is_compared)
    return f"no problem was found, but these were not compared: {left_open}" if left_open else "no problem was found"


def failure_rows(healthy: TrialRun, killed: TrialRun, killed_step: int) -> Iterator[Row]:
    """Yield the rows for the run with a kill: the time to recover, and whether the result is bitwise identical."""
    failure = _failure_of(killed)
    recovered = [recovery for recovery in recoveries(killed.history) if recovery.mttr_s is not None]
    if failure or not recovered:
        why = failure or f"no step has followed a kill in step {killed_step}"
        yield Row("time to recover", "", "-", why, is_problem=True)
        return
    is_replaced = _is_replaced(healthy, killed)
    replacement = "a replacement has trained" if is_replaced else "no replacement has come in these steps"
    yield Row("time to recover", "", duration(recovered[0].mttr_s), f"until the next step was done; {replacement}")
    yield _bits_row(healthy, killed, killed_step)


def _bits_row(healthy: TrialRun, killed: TrialRun, killed_step: int) -> Row:
    """Return the row that says whether the run with a kill is bitwise identical to the run without faults."""
    comparison = compare(healthy.history, killed.history)
    mismatch = comparison.first_mismatch_step
    if mismatch is None and comparison.digests_compared:
        return Row("bitwise identical", "", "yes", f"in {comparison.common_steps} steps, with and without the kill")
    if mismatch is None or not comparison.digests_compared:
        return Row("bitwise identical", "", "-", "not promised with these numerics")
    if mismatch < killed_step:
        why = "the script draws without a seed, or a kernel is not deterministic"
        remark = f"not comparable: step {mismatch} differs before the kill, so {why}"
        return Row("bitwise identical", "", "-", remark, is_compared=False)
    return Row("bitwise identical", "", "no", f"DIFFERS from step {mismatch} on", is_problem=True)
