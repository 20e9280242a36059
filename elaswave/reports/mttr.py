"""The MTTR of each recovery, phase by phase: from the fault to the slowest survivor's next committed step."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, pairwise
from statistics import median
from typing import NamedTuple

from elaswave.base.grouping import grouped
from elaswave.base.topology import CUT_OFF
from elaswave.config import Elasticity
from elaswave.reports.history import History, Membership, RecordedFault
from elaswave.run.event_fields import Commit, Recovered, Span, ViewChange
from elaswave.run.events import FOR_STRAGGLER, PHASES, Phase

HEALTHY_STEPS = 50  # number of steps before a fault whose median is the time of a healthy step
SEARCHED_STEPS = 1000  # they are looked for among so many steps
NOTICED_LEASES = 3  # a silent node is left out within this many leases, also if it has led the job
MINORITY_LEASES = 7.5  # a minority waits this much longer before it continues
HARMLESS_FAULTS = frozenset(("slow", "hog", "hold", "flip", "wrong", "reset", "clock", "term"))
"""Kinds of faults that end no process. If a worker is lost later on, as for a long `hold`, its node tells when."""
_NEVER = float("inf")
Phases = Mapping[str, Sequence[Span]]  # by worker


@dataclass(frozen=True, slots=True, kw_only=True)
class PlannedChange:
    """A change of membership between two steps, in which no worker was lost."""

    t: float
    epoch: int
    step: int
    cause: str
    members: int
    stall_s: float | None  # between the commits before and after, on the slowest member, minus a healthy step
    bytes_moved: int
    plan: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Repair:
    """State that was found damaged, and restored from intact copies by the same members."""

    t: float
    epoch: int
    step: int  # from which the job continued; older than the last committed one if no intact copy of that was left
    cause: str  # the damage, in words
    found: tuple[str, ...]  # the damaged parts, with their ranks
    stall_s: float | None  # as in `PlannedChange`
    recomputed: int  # this and the next one: as in `MeasuredRecovery`
    recomputed_share: float
    bytes_moved: int


@dataclass(frozen=True, slots=True, kw_only=True)
class MeasuredRecovery:
    """The recovery from all failures between two committed steps, seen from its slowest survivor."""

    epoch: int  # of the view that replaced the last of the lost members
    step: int  # last committed step when it happened
    cause: str  # what happened, in words
    lost_ranks: tuple[int, ...]  # of the workers that died; the next one has their ids
    lost_workers: tuple[str, ...]
    fault_t: float | None  # wall seconds of the fault; None: unknown
    # `fault`: written before it was injected, `death`: earliest evidence, `silence`: the last sign of life,
    # `phase`: when the survivors noticed it
    fault_time_source: str
    committed_t: float | None
    slowest_rank: int | None  # the survivor whose next commit came last
    phases_s: Mapping[str, float]  # the seven phases of that survivor, from the fault on; gaps count to the one before
    redo_s: float | None  # from the end of the last phase to its next commit: the interrupted step, computed again
    mttr_s: float | None  # sum of `phases_s` and `redo_s`; None when no survivor has committed a step since
    stall_s: float | None  # `mttr_s` minus a median healthy step
    recomputed: int  # micro-batches that were computed again, in whole or in part, over all workers
    recomputed_share: float  # the same as a share of a step's work; the whole work of lost workers counts
    bytes_moved: int  # received by all workers
    plan: str  # the plan's reason
    superseded_by: None = None  # only a key of report.json: a failure before the next commit is part of this recovery

    @property
    def is_lower_bound(self) -> bool:
        """Whether the MTTR lacks the time until the survivors noticed the failure, as nothing has dated that."""
        return self.mttr_s is not None and self.fault_time_source == "phase"

    @property
    def usual_step_s(self) -> float | None:
        """The seconds of a healthy step before the failure: what remains of the MTTR without the stall."""
        return None if self.mttr_s is None or self.stall_s is None else self.mttr_s - self.stall_s


class _Failure(NamedTuple):
    """When and why a worker was lost; see `MeasuredRecovery.fault_time_source`."""

    t: float
    source: str
    cause: str


def planned_changes(history: History) -> tuple[PlannedChange, ...]:
    """Return the planned changes of membership: those after the first view in which no worker was lost."""
    result = []
    for epoch, recovery_events in sorted(_entries_by_epoch(history.recovered).items())[1:]:
        if any(recovered.lost for recovered in recovery_events):
            continue
        members = [event for event in recovery_events if _was_member(history, event)] or recovery_events
        view = history.view_at(epoch)
        result.append(
            PlannedChange(
                t=min(event.t for event in recovery_events),
                epoch=epoch,
                step=max(event.step for event in members),
                cause=(view.reason if view else "") or members[0].cause,
                members=len(view.members) if view else len(recovery_events),
                stall_s=_stall_s(history, members),
                bytes_moved=sum(event.bytes_moved for event in recovery_events),
                plan=next((event.plan for event in members if event.plan), ""),
            )
        )
    return tuple(result)


def repairs(history: History) -> tuple[Repair, ...]:
    """Return the repairs of corrupted state from snapshots: the recoveries in which the membership has not changed."""
    result = []
    # A view's first recovery only enters that view.
    later_rounds = chain.from_iterable(rounds[1:] for rounds in _rounds_by_epoch(history.recovered).values())
    for recovery_events in later_rounds:
        if recovery_events[0].cause == FOR_STRAGGLER:
            continue
        start = min(event.t - sum(event.phases_s.values()) for event in recovery_events)
        end = max(event.t for event in recovery_events)
        notes = [note for note in history.notes if note.kind == "damage" and start <= note.t <= end]
        result.append(
            Repair(
                t=min(event.t for event in recovery_events),
                epoch=recovery_events[0].epoch,
                step=recovery_events[0].step,
                cause=recovery_events[0].cause,
                found=tuple(sorted({f"rank {note.rank}: {note.text}" for note in notes})),
                stall_s=_stall_s(history, recovery_events),
                recomputed=sum(event.recomputed for event in recovery_events),
                recomputed_share=max(event.recomputed_share for event in recovery_events),
                bytes_moved=sum(event.bytes_moved for event in recovery_events),
            )
        )
    return tuple(result)


def _stall_s(history: History, members: Sequence[Recovered]) -> float | None:
    """Return the longest interruption of one of these members, in seconds; None if it is unknown.

    That is the time between the member's commits around the recovery, minus a healthy step.
    """
    gaps = []
    for event in members:
        commits = history.commits_by_worker.get(event.worker_id, ())
        index = bisect_right(commits, event.t, key=lambda commit: commit.t)
        step_s = _healthy_step_s(history, commits, event.t)
        if 0 < index < len(commits) and step_s is not None:
            gaps.append(max(0.0, commits[index].t - commits[index - 1].t - step_s))
    return max(gaps, default=None)


def _was_member(history: History, event: Recovered) -> bool:
    """Return whether the worker of a recovery's event was in an earlier view, and so is a survivor and not new."""
    return history.first_epochs.get(event.worker_id, event.epoch) < event.epoch


def _entries_by_epoch(recovered: Iterable[Recovered]) -> dict[int, list[Recovered]]:
    """Return, by view number, the events with which workers entered that view, without later repairs within it."""
    return {epoch: rounds[0] for epoch, rounds in _rounds_by_epoch(recovered).items()}


def _rounds_by_epoch(recovered: Iterable[Recovered]) -> dict[int, list[list[Recovered]]]:
    """Group the `Recovered` events by view and round: the first round entered the view, later ones happened in it.

    Later rounds have repaired damage, or moved layers because of a straggler.
    """
    events_by_epoch: dict[int, list[list[Recovered]]] = {}
    last_round: dict[tuple[int, str], int] = {}
    for event in recovered:
        number = last_round.get((event.epoch, event.worker_id), -1) + 1
        last_round[event.epoch, event.worker_id] = number
        rounds = events_by_epoch.setdefault(event.epoch, [])
        rounds.extend([] for _ in range(number + 1 - len(rounds)))
        rounds[number].append(event)
    return events_by_epoch


def _healthy_step_s(history: History, commits: Sequence[Commit], before_t: float) -> float | None:
    """Return the median duration of a worker's last healthy steps before a time.

    The first step of a view isn't healthy, nor is one that an injected fault has slowed down.
    """
    seconds: list[float] = []
    for index in range(bisect_left(commits, before_t, key=lambda commit: commit.t) - 1, 0, -1)[:SEARCHED_STEPS]:
        commit = commits[index]
        is_healthy = commits[index - 1].epoch == commit.epoch and not history.slowdowns.get(commit.step)
        if commit.step_s is not None and is_healthy:
            seconds.append(commit.step_s)
            if len(seconds) == HEALTHY_STEPS:
                break
    return median(seconds) if seconds else None


def recoveries(history: History) -> tuple[MeasuredRecovery, ...]:
    """Measure each recovery in which workers were lost, in order of views."""
    phase_spans = grouped((span.worker_id, span) for span in history.spans if span.name in PHASES)
    return tuple(_measure_recovery(history, rounds, phase_spans) for rounds in _rounds_by_recovery(history.recovered))


def _rounds_by_recovery(recovered: Iterable[Recovered]) -> list[list[list[Recovered]]]:
    """Group the events with which workers entered views after failures, by recovery and then by view.

    Workers that one fault kills rarely die at the same instant, so the survivors may enter a view for each. Views are
    of one recovery if a survivor has entered both after the same step.
    """
    result: list[list[list[Recovered]]] = []
    entered_before = set[tuple[str, int]]()
    for _, events in sorted(_entries_by_epoch(recovered).items()):
        if any(event.lost for event in events):
            entered = {(event.worker_id, event.step) for event in events}
            if entered.isdisjoint(entered_before):
                result.append([])
            result[-1].append(events)
            entered_before = entered
    return result


def _measure_recovery(history: History, rounds: Sequence[Sequence[Recovered]], phase_spans: Phases) -> MeasuredRecovery:
    """Measure a recovery, from its first fault to the next commit of its slowest survivor.

    `rounds` has, for each of its views, the event with which each worker entered that. Phases are by worker id.
    """
    recovery_events = [*chain.from_iterable(rounds)]
    lost = [member for events in rounds for member in _lost_workers(history, events[0].epoch)]
    lost_ranks = tuple(
        sorted({rank for event in recovery_events for rank in event.lost} | {member.rank for member in lost})
    )
    failure_events = [event for event in recovery_events if event.lost]
    survivors = [event for event in failure_events if _was_member(history, event)] or failure_events
    phases = {event.worker_id: phase_spans.get(event.worker_id, ()) for event in recovery_events}
    failures = _failures(history, lost_ranks, lost, until_t=min(event.t for event in rounds[-1] if event.lost))
    fault_t, source, _ = min(failures) if failures else _first_phase(survivors, phases)
    cause = ", ".join(sorted({failure.cause for failure in failures} - {""}))
    next_commit_t = {
        event.worker_id: _next_commit_t(history.commits_by_worker.get(event.worker_id, ()), event, fault_t)
        for event in recovery_events
    }
    # A worker that died before its next commit can't be the slowest. Nor can a new one, which may still catch up
    # while the others train, unless no other is left.
    alive = [
        event
        for event in recovery_events
        if next_commit_t[event.worker_id] < _NEVER or event.worker_id not in history.dead_workers
    ]
    trained = [event for event in alive if _has_trained(history.commits_by_worker.get(event.worker_id, ()), event)]
    slowest = max(trained or alive or survivors, key=lambda event: next_commit_t[event.worker_id])
    end_t = next_commit_t[slowest.worker_id]
    committed_t = None if end_t == _NEVER else end_t
    phases_s, redo_s = _split_into_phases(phases[slowest.worker_id], slowest.phases_s, fault_t, committed_t)
    mttr_s = None if committed_t is None or fault_t is None else committed_t - fault_t
    step_s = _healthy_step_s(history, history.commits_by_worker.get(slowest.worker_id, ()), fault_t or slowest.t)
    return MeasuredRecovery(
        epoch=recovery_events[-1].epoch,
        step=min(event.step for event in survivors),
        cause=cause or next((event.cause for event in failure_events if event.cause), "lost"),
        lost_ranks=lost_ranks,
        lost_workers=tuple(member.worker_id for member in lost),
        fault_t=fault_t,
        fault_time_source=source,
        committed_t=committed_t,
        slowest_rank=slowest.rank,
        phases_s=phases_s,
        redo_s=redo_s,
        mttr_s=mttr_s,
        stall_s=None if mttr_s is None or step_s is None else mttr_s - step_s,
        recomputed=max(sum(event.recomputed for event in events) for events in rounds),
        recomputed_share=max(event.recomputed_share for event in recovery_events),
        bytes_moved=sum(event.bytes_moved for event in recovery_events),
        plan=next((event.plan for event in rounds[-1] if event.lost and event.plan), ""),
    )


def _lost_workers(history: History, epoch: int) -> tuple[Membership, ...]:
    """Return the members that died since the previous recovery, also in views that led to no recovery."""
    new = history.view_at(epoch)
    index = bisect_left(history.recovered_epochs, epoch)
    previous_epoch = history.recovered_epochs[index - 1] if index else 0
    start = bisect_left(history.views, previous_epoch, key=lambda view: view.epoch)
    stop = bisect_left(history.views, epoch, key=lambda view: view.epoch)
    before = frozenset[str]().union(*(view.worker_ids() for view in history.views[start:stop]))
    gone = before - new.worker_ids() if new else frozenset()
    return tuple(member for member in history.members if member.lost and member.worker_id in gone)


def _failures(
    history: History, lost_ranks: Sequence[int], lost: Sequence[Membership], *, until_t: float
) -> list[_Failure]:
    """Return when and why each worker was lost, as far as events before the end of the recovery, `until_t`, tell.

    Without the workers' memberships, only injected faults are found, by rank.
    """
    if lost:
        failures = [_failure_of(history, member, until_t) for member in lost]
    else:
        failures = [_fatal_fault(history.faults, rank, None, until_t, until_t) for rank in lost_ranks]
    return [failure for failure in failures if failure is not None]


def _failure_of(history: History, member: Membership, until_t: float) -> _Failure | None:
    """Return when and why a worker was lost: from an injected fault, its node's silence, or its node's evidence."""
    lost_t = min(until_t, member.left_t or until_t)
    if injected := _fatal_fault(history.faults, member.rank, member.pid, lost_t, until_t):
        return injected
    with_node = _failure_of_node(history, member.worker_id)
    death = next((death for death in history.deaths if death.worker_id == member.worker_id), None)
    # A node that was cut off ends its workers long after the job has lost them.
    if death is None or death.t > until_t or (with_node is not None and with_node.cause == CUT_OFF):
        return with_node
    return _Failure(death.t - death.silent_s, "silence" if death.silent_s else "death", death.evidence)


def _fatal_fault(
    faults: Sequence[RecordedFault], rank: int, pid: int | None, lost_t: float, until_t: float
) -> _Failure | None:
    """Return the injected fault that has cost a worker: the last one that hit it, unless that was harmless or undone.

    The worker counts as lost from `lost_t` on. Faults after `until_t` are ignored.
    """
    fatal = None
    for fault in faults[: bisect_right(faults, until_t, key=lambda fault: fault.t)]:
        is_victim = fault.rank == rank and (None in (pid, fault.pid) or fault.pid == pid)
        ended_kind = fault.more.get("what")
        if ended_kind == "term" and is_victim:  # the notice has run out, and ends in SIGKILL
            fatal = replace(fault, what="term")
        elif fault.what == "heal":
            # the `heal` events of earlier releases name no victim
            if fatal and fatal.what == ended_kind and fault.t < lost_t and (is_victim or fault.rank is None):
                fatal = None
        elif is_victim and fault.what not in HARMLESS_FAULTS:
            fatal = fault
    if fatal is None:
        return None
    return _Failure(fatal.t, "fault", f"{fatal.what} in {fatal.phase}" if fatal.phase else fatal.what)


def _failure_of_node(history: History, worker_id: str) -> _Failure | None:
    """Date the failure of a worker's node by its last sign of life; None if no view has left the worker out for that.

    Nothing records when a node was killed, or lost its network or its power. Its signs of life are its heartbeats,
    which the coordinator has timed, and the steps that the survivors have committed with it. So the clock of the lost
    host plays no part. An injected cut counts if it came later.
    """
    for before, view in pairwise(history.views):
        is_cut_off = CUT_OFF in view.reason
        if view.silent_s is not None and worker_id in view.silent_s:
            silent_s = view.silent_s[worker_id]
        elif view.silent_s is None and is_cut_off and worker_id in before.worker_ids() - view.worker_ids():
            silent_s = _longest_silence_s(history, before, view)
        else:
            continue
        index = bisect_left(history.commits, view.t, key=lambda commit: commit.t)
        last_commits = history.commits[max(0, index - 2 * len(before.members)) : index]
        survivors = view.worker_ids()
        commit_times = [commit.t for commit in last_commits if commit.worker_id in survivors]
        cut_times = [fault.t for fault in history.faults if fault.what == "cut" and fault.t < view.t]
        return _Failure(max([view.t - silent_s, *commit_times, *cut_times]), "silence", CUT_OFF if is_cut_off else "")
    return None


def _longest_silence_s(history: History, before: ViewChange, view: ViewChange) -> float:
    """Return the longest time that the job takes to leave out a silent node, for the views of earlier releases."""
    lease_s = history.setting("elasticity", "suspicion_s") or Elasticity().suspicion_s
    is_minority = 2 * len(before.worker_ids() & view.worker_ids()) < len(before.members)
    return (NOTICED_LEASES + MINORITY_LEASES * is_minority) * lease_s


def _first_phase(survivors: Sequence[Recovered], phases: Phases) -> tuple[float | None, str, str]:
    """Estimate a failure's time as the start of the first survivor's recovery, for when no event records the failure.

    Returns the fields of a `_Failure`: the time, its source, and an empty cause.
    """
    epochs = {event.epoch for event in survivors}
    starts = [span.t0 for event in survivors for span in phases[event.worker_id] if span.epoch in epochs]
    return (min(starts), "phase", "") if starts else (None, "unknown", "")


def _has_trained(commits: Sequence[Commit], event: Recovered) -> bool:
    """Return whether a worker with these commits had committed a step before its recovery `event`."""
    return bool(commits) and commits[0].t <= event.t


def _next_commit_t(commits: Sequence[Commit], event: Recovered, fault_t: float | None) -> float:
    """Return when a worker first committed a new step after the fault and its recovery `event`; infinity if never."""
    start = 0 if fault_t is None else bisect_right(commits, fault_t, key=lambda commit: commit.t)
    return next(
        (commit.t for commit in commits[start:] if commit.epoch >= event.epoch and commit.step > event.step), _NEVER
    )


def _split_into_phases(
    spans: Sequence[Span], reported_s: Mapping[str, float], fault_t: float | None, committed_t: float | None
) -> tuple[dict[str, float], float | None]:
    """Return the seconds of each phase of a recovery, and the seconds from its last phase to the commit.

    Every phase lasts until the next one starts; everything from the fault to the second phase is DETECT.
    """
    phases_s = {str(phase): 0.0 for phase in Phase}
    end = committed_t if committed_t is not None else _NEVER
    # a worker's phases don't overlap, so only the last one that began before the fault can reach beyond it
    first = max(0, bisect_left(spans, fault_t or 0.0, key=lambda span: span.t0) - 1)
    recovery_spans = [
        span
        for span in spans[first : bisect_left(spans, end, key=lambda span: span.t0)]
        if fault_t is not None and span.t1 > fault_t and span.name != Phase.DETECT
    ]
    if fault_t is None or not recovery_spans:
        phases_s.update({name: reported_s[name] for name in phases_s if name in reported_s})
        left_s = None if committed_t is None or fault_t is None else committed_t - fault_t - sum(phases_s.values())
        return phases_s, left_s
    last_t = min(end, recovery_spans[-1].t1)
    starts = [fault_t, *(max(fault_t, span.t0) for span in recovery_spans), last_t]
    names = [str(Phase.DETECT), *(span.name for span in recovery_spans)]
    for name, start, stop in zip(names, starts[:-1], starts[1:], strict=True):
        phases_s[name] += stop - start
    return phases_s, None if committed_t is None else committed_t - last_t
