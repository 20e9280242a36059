"""What each rank did in the steps around a recovery, how busy workers were, and the plan that followed."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from elaswave.base.grouping import grouped
from elaswave.reports.history import History
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.run.event_fields import ClocksApplied, Recovered, Span
from elaswave.run.events import PHASES, StepPart

UTILIZATION_STEPS = 20  # steps before and after a recovery whose utilization is compared
FORWARD = "forward"
BACKWARD = "backward"
WEIGHTS = "weights"
SHARED = "shared"
RECOVERY = "recovery"
"""Kinds of blocks; `shared` is the end of a step, which all workers do together: reduction, vote, update, commit."""
_COMPUTING_PARTS = (StepPart.FORWARD, StepPart.BACKWARD)
_SHOWN_SPANS = PHASES | frozenset(map(str, StepPart))


@dataclass(frozen=True, slots=True, kw_only=True)
class TimeBlock:
    """One block of a lane; seconds from the start of its window."""

    kind: str  # `FORWARD`, `BACKWARD` (of inputs, or whole), `WEIGHTS`, `SHARED` or `RECOVERY`
    name: str  # in words
    start_s: float
    stop_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerLane:
    """One worker in a window; `lost_s` is the time of its death."""

    rank: int
    worker_id: str
    blocks: tuple[TimeBlock, ...]
    lost_s: float | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Window:
    """What all workers did during one step around a recovery."""

    name: str  # `healthy`, `hit` or `after`
    step: int
    seconds: float  # from its first operation to its last commit
    lanes: tuple[WorkerLane, ...]
    busy: float  # share of the time in which ranks compute, over all lanes; gaps in a lane are waiting time


@dataclass(frozen=True, slots=True, kw_only=True)
class RankPlan:
    rank: int
    stage: int | None
    layers: tuple[tuple[int, int], ...]
    before: tuple[tuple[int, int], ...]  # layers that its worker held in the previous plan; () for a new worker
    micro_batches: int
    mhz: int | None  # its clock; None: unknown
    lost: bool  # its worker is dead, and the plan does not contain it


def windows(history: History, recovery: MeasuredRecovery) -> tuple[Window, ...]:
    """Return what each worker did in the steps before, at and after a recovery, for the report's timelines.

    Steps that were not recorded in detail are left out.
    """
    ends = grouped((commit.step, commit.t) for commit in history.commits)
    later = [
        commit.step for commit in history.commits if commit.epoch == recovery.epoch and commit.step > recovery.step + 1
    ]
    steps = {"healthy": recovery.step, "hit": recovery.step + 1, "after": min(later, default=0)}
    candidates = (
        _window(history, recovery, name, step, max(ends[step])) for name, step in steps.items() if step in ends
    )
    return tuple(window for window in candidates if window is not None)


def _window(history: History, recovery: MeasuredRecovery, name: str, step: int, end_t: float) -> Window | None:
    """Return a lane for each worker with what it did in one step, up to `end_t`; None if the step has no spans.

    `name` is the step's place around the recovery: `healthy`, `hit` or `after`.
    """
    start_t = min((s.t0 for s in history.spans if s.step == step and s.micro_batch is not None), default=None)
    if start_t is None:
        return None
    blocks_by_worker: dict[tuple[int, str], list[TimeBlock]] = {}
    for span in history.spans:
        if span.rank is None or span.t1 <= start_t or span.t0 >= end_t or span.name not in _SHOWN_SPANS:
            continue
        block = TimeBlock(
            kind=_kind(span),
            name=span.name if span.micro_batch is None else f"{span.name} of micro-batch {span.micro_batch}",
            start_s=max(span.t0, start_t) - start_t,
            stop_s=min(span.t1, end_t) - start_t,
        )
        blocks_by_worker.setdefault((span.rank, span.worker_id), []).append(block)
    dead_workers = recovery.lost_workers if name == "hit" and recovery.fault_t is not None else ()
    lost_s = max(0.0, (recovery.fault_t or 0.0) - start_t)
    lanes = tuple(
        WorkerLane(
            rank=rank, worker_id=worker_id, blocks=tuple(blocks), lost_s=lost_s if worker_id in dead_workers else None
        )
        for (rank, worker_id), blocks in sorted(blocks_by_worker.items())
    )
    seconds = max(end_t - start_t, 1e-9)
    compute_kinds = (FORWARD, BACKWARD, WEIGHTS)
    compute_s = sum(
        block.stop_s - block.start_s for lane in lanes for block in lane.blocks if block.kind in compute_kinds
    )
    return Window(name=name, step=step, seconds=seconds, lanes=lanes, busy=compute_s / (seconds * max(1, len(lanes))))


def _kind(span: Span) -> str:
    """Return the kind of block, and so the colour, with which a timeline draws a span."""
    if span.name in PHASES:
        return RECOVERY
    if span.name == StepPart.BACKWARD:
        return WEIGHTS if span.weights else BACKWARD
    return FORWARD if span.name == StepPart.FORWARD else SHARED


class StepUtilization(NamedTuple):
    step: int
    busy: float  # share of the time in which workers computed
    epoch: int | None  # None if the step was committed in several views


@dataclass(frozen=True, slots=True, kw_only=True)
class Utilization:
    steps: tuple[StepUtilization, ...]  # in order

    def around(self, recovery: MeasuredRecovery) -> tuple[float | None, float | None]:
        """Return the median share of time in which workers computed, before a recovery and after it."""
        numbers = [step for step, *_ in self.steps]
        before_stop = bisect_right(numbers, recovery.step)
        after_start = bisect_right(numbers, recovery.step + 1)  # skips the interrupted step
        earliest = recovery.step - UTILIZATION_STEPS
        before = [busy for step, busy, _ in self.steps[:before_stop][-UTILIZATION_STEPS:] if step > earliest]
        after = [busy for _, busy, epoch in self.steps[after_start:][:UTILIZATION_STEPS] if epoch == recovery.epoch]
        return (median(before) if before else None, median(after) if after else None)


def busy_steps(history: History) -> Utilization:
    """Return, for each step with spans, the share of time that workers spent in forward and backward passes."""
    computed_s: dict[tuple[int, str], float] = {}
    for span in history.spans:
        if span.name in _COMPUTING_PARTS and span.step is not None:
            key = span.step, span.worker_id
            computed_s[key] = computed_s.get(key, 0.0) + span.t1 - span.t0
    busy_s = dict[int, float]()
    lasted_s = dict[int, float]()
    epochs = grouped({(commit.step, commit.epoch) for commit in history.commits})
    for commit in history.commits:
        if (seconds := computed_s.get((commit.step, commit.worker_id))) is not None:
            busy_s[commit.step] = busy_s.get(commit.step, 0.0) + seconds
            lasted_s[commit.step] = lasted_s.get(commit.step, 0.0) + (commit.step_s or 0.0)
    return Utilization(
        steps=tuple(
            StepUtilization(step, busy_s[step] / lasted_s[step], epochs[step][0] if len(epochs[step]) == 1 else None)
            for step in sorted(busy_s)
            if lasted_s[step] > 0
        )
    )


def rank_plans(history: History, recovery: MeasuredRecovery) -> tuple[RankPlan, ...]:
    """Return the plan of a recovery by rank, from the events of its members; () if they lack it."""
    after = _newest_by_worker(event for event in history.recovered if event.epoch == recovery.epoch)
    if not any(event.micro_batches is not None for event in after.values()):
        return ()
    before = _newest_by_worker(event for event in history.recovered if event.epoch < recovery.epoch)
    clocks: dict[str, ClocksApplied] = {
        clock.worker_id: clock for clock in history.clocks if clock.epoch == recovery.epoch
    }
    members = [
        RankPlan(
            rank=event.rank,
            stage=event.stage,
            layers=tuple(event.layers),
            before=tuple(before[worker_id].layers) if worker_id in before else (),
            micro_batches=event.micro_batches or 0,
            mhz=clocks[worker_id].mhz if worker_id in clocks else None,
            lost=False,
        )
        for worker_id, event in after.items()
    ]
    lost = [
        RankPlan(
            rank=event.rank,
            stage=event.stage,
            layers=(),
            before=tuple(event.layers),
            micro_batches=0,
            mhz=None,
            lost=True,
        )
        for worker_id, event in before.items()
        if worker_id in recovery.lost_workers
    ]
    return tuple(sorted([*members, *lost], key=lambda part: (part.rank, not part.lost)))


def _newest_by_worker(events: Iterable[Recovered]) -> dict[str, Recovered]:
    return {event.worker_id: event for event in sorted(events, key=lambda event: event.t)}
