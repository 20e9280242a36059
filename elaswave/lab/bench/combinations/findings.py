"""Compares what the runs of a drawn job have left with its healthy run, and with what its settings have planned."""

import signal
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from elaswave.faults.checker import check, violations
from elaswave.lab.bench.fault_injection.campaign import differing_steps
from elaswave.reports.history import History
from elaswave.reports.runs import read_history
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import read_manifest

STOPPED = 128 + signal.SIGTERM
UNSEEN_STEPS = 2  # so many steps may be committed before the death of a worker is recorded, or the other way round


@dataclass(frozen=True, kw_only=True)
class EndedRun:
    name: str
    folder: Path
    status: int | None  # None: it didn't end in time
    output: str  # the end of what it has printed

    @cached_property
    def history(self) -> History:
        return read_history(self.folder)

    @property
    def last_step(self) -> int:
        return self.history.run.step

    @property
    def held_out(self) -> set[tuple[int, str, float | None]]:
        """The step, the set's name and the loss of each evaluation."""
        return {(result.step, result.name, result.loss) for result in self.history.held_out}


def findings(healthy: EndedRun, stopped: EndedRun, resumed: EndedRun) -> Iterator[str]:
    """Yield a line for each promise that a job has broken."""
    statuses = (healthy, (0,)), (stopped, (STOPPED, 0)), (resumed, (0,))  # a job may finish before its stop
    if failed := next((run for run, wanted in statuses if run.status not in wanted), None):
        how = "did not end in time" if failed.status is None else f"ended with status {failed.status}"
        yield f"the {failed.name} run {how}:\n{failed.output}"
        return
    origin = resumed.history.origin
    if (first_step := origin.step if origin else 0) < stopped.last_step:
        yield f"the stop has lost steps: {stopped.last_step} were committed, and the resume began after {first_step}"
    both = History(commits=stopped.history.commits + resumed.history.commits)
    if steps := differing_steps(both, healthy.history):
        yield f"steps {sorted(steps)} are not those of the healthy run"
    wanted = healthy.held_out
    # Any evaluation but the last is skipped if a worker has to leave meanwhile.
    last = {(step, name, loss) for step, name, loss in wanted if step == healthy.last_step}
    losses = stopped.held_out | resumed.held_out
    if other := (losses - wanted) | (last - losses):
        yield f"the held-out losses of steps {sorted({step for step, _, _ in other})} are not those of the healthy run"
    for run in (healthy, stopped, resumed):
        yield from (f"the {run.name} run: {line}" for line in violations(check(run.folder)))
    yield from _of_checkpoints([healthy])
    yield from _of_checkpoints([stopped, resumed])


def _of_checkpoints(runs: Sequence[EndedRun]) -> Iterator[str]:
    """Yield what is wrong with the checkpoints of the runs of one training."""
    history = runs[-1].history
    stored = {path: read_manifest(path) for run in runs for path in folders.in_run_folder(run.folder)}
    events = [event for run in runs for event in Follower(run.folder).stream()]
    told = {event["step"] for event in events if event["kind"] == Kind.CHECKPOINT}
    yield from (f"{path} is damaged: {damage}" for path in stored if (damage := report_damage(path)))
    yield from unplanned_checkpoints(
        every_steps=history.setting("checkpoint", "every_steps"),
        milestone_steps=history.setting("checkpoint", "save_retain_interval"),
        last_step=max(run.last_step for run in runs),
        failures=[member.left_step or 0 for run in runs for member in run.history.members if member.lost],
        written=told | {manifest.step for manifest in stored.values()},
        stored={manifest.step for manifest in stored.values()},
        milestones={manifest.step for manifest in stored.values() if manifest.is_milestone},
    )


def unplanned_checkpoints(
    *,
    every_steps: int,
    milestone_steps: int,
    last_step: int,
    failures: Collection[int],
    written: Collection[int],
    stored: Collection[int],
    milestones: Collection[int],
) -> Iterator[str]:
    """Yield how a training's checkpoints differ from the planned ones. All collections are of steps.

    A failure may cost the checkpoint that is being written. Then the next one takes its place, also as a milestone.
    """
    if last_step not in stored:
        yield f"the last step, {last_step}, has no checkpoint"
    for step in range(every_steps, last_step, every_steps):
        could_be_lost = any(step - UNSEEN_STEPS <= failure <= step + every_steps for failure in failures)
        if step not in written and not could_be_lost:
            yield f"step {step} has no checkpoint, although no worker failed near it"
    planned = range(milestone_steps, last_step + 1, milestone_steps) if milestone_steps else ()
    wanted = {min((saved for saved in written if saved >= step), default=step) for step in planned}
    if wanted != {*milestones}:
        yield f"the milestones are of steps {sorted(milestones)}, and should be of {sorted(wanted)}"
