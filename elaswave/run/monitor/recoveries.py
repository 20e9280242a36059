"""How long each recovery took, phase by phase: from the fault to the slowest survivor's next committed step."""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from statistics import median

from elaswave.base.topology import CUT_OFF
from elaswave.config import Elasticity
from elaswave.run.event_fields import Commit, Recovered, Span
from elaswave.run.events import FOR_STRAGGLER, PHASES, Phase
from elaswave.run.monitor.history import History, Membership, RecordedFault

HEALTHY_STEPS = 50  # number of steps before a fault whose median is the time of a healthy step
NOTICED_LEASES = 3  # a silent node is left out within this many leases, also if it has led the job
MINORITY_LEASES = 7.5  # a minority waits this much longer before it continues
_NEVER = float("inf")
Commits = Mapping[str, Sequence[Commit]]  # by worker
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
class Healing:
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
    """One change of membership after a failure, seen from its slowest survivor."""

    epoch: int  # of the view that replaced the lost members
    step: int  # last committed step when it happened
    cause: str  # what happened, in words
    lost_ranks: tuple[int, ...]  # of the workers that died; the next one has their ids
    lost_workers: tuple[str, ...]
    fault_t: float | None  # wall seconds of the fault; None: unknown
    # `fault`: written before it was injected, `death`: earliest evidence, `silence`: a bit early, `phase`: a bit late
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
    superseded_by: int | None  # epoch of a later recovery that began before this one led to a commit

    @property
    def usual_step_s(self) -> float | None:
        """The seconds of a healthy step before the failure: what remains of the MTTR without the stall."""
        return None if self.mttr_s is None or self.stall_s is None else self.mttr_s - self.stall_s


def changes(history: History) -> tuple[PlannedChange, ...]:
    """Return the planned changes of membership: those after the first view in which no worker was lost."""
    commits_of = _by_worker(history.commits)
    result = []
    for epoch, group in sorted(_entries_by_epoch(history.recovered).items())[1:]:
        if any(recovered.lost for recovered in group):
            continue
        members = [report for report in group if _was_member(history, report)] or group
        view = history.view_at(epoch)
        result.append(
            PlannedChange(
                t=min(report.t for report in group),
                epoch=epoch,
                step=max(report.step for report in members),
                cause=(view.reason if view else "") or members[0].cause,
                members=len(view.members) if view else len(group),
                stall_s=_stall_s(members, commits_of),
                bytes_moved=sum(report.bytes_moved for report in group),
                plan=next((report.plan for report in members if report.plan), ""),
            )
        )
    return tuple(result)


def healings(history: History) -> tuple[Healing, ...]:
    """Return the repairs of corrupted state, which are further recoveries within a view."""
    commits_of = _by_worker(history.commits)
    result = []
    # A view's first recovery only enters that view.
    repairs = chain.from_iterable(rounds[1:] for rounds in _rounds_by_epoch(history.recovered).values())
    for group in repairs:
        if group[0].cause == FOR_STRAGGLER:
            continue
        start = min(report.t - sum(report.phases_s.values()) for report in group)
        end = max(report.t for report in group)
        notes = [note for note in history.notes if note.kind == "damage" and start <= note.t <= end]
        result.append(
            Healing(
                t=min(report.t for report in group),
                epoch=group[0].epoch,
                step=group[0].step,
                cause=group[0].cause,
                found=tuple(sorted({f"rank {note.rank}: {note.text}" for note in notes})),
                stall_s=_stall_s(group, commits_of),
                recomputed=sum(report.recomputed for report in group),
                recomputed_share=max(report.recomputed_share for report in group),
                bytes_moved=sum(report.bytes_moved for report in group),
            )
        )
    return tuple(result)


def _stall_s(members: Sequence[Recovered], commits_of: Commits) -> float | None:
    """Return the longest interruption of one of these members, in seconds; None if it is unknown.

    That is the time between the member's commits around the recovery, minus a healthy step.
    """
    gaps = []
    for report in members:
        commits = commits_of.get(report.worker_id, ())
        index = bisect_right(commits, report.t, key=lambda commit: commit.t)
        step_s = _healthy_step_s(commits, report.t)
        if 0 < index < len(commits) and step_s is not None:
            gaps.append(max(0.0, commits[index].t - commits[index - 1].t - step_s))
    return max(gaps, default=None)


def _was_member(history: History, report: Recovered) -> bool:
    """Return whether the worker of a recovery's event was in an earlier view, and so is a survivor and not new."""
    return history.first_epochs.get(report.worker_id, report.epoch) < report.epoch


def _entries_by_epoch(recovered: Iterable[Recovered]) -> dict[int, list[Recovered]]:
    """Return, by view number, the events with which workers entered that view, without later repairs within it."""
    return {epoch: rounds[0] for epoch, rounds in _rounds_by_epoch(recovered).items()}


def _rounds_by_epoch(recovered: Iterable[Recovered]) -> dict[int, list[list[Recovered]]]:
    """Group the `Recovered` events by view and round: the first round entered the view, later ones happened in it.

    Later rounds have repaired damage, or moved layers because of a straggler.
    """
    groups: dict[int, list[list[Recovered]]] = {}
    seen: dict[tuple[int, str], int] = {}
    for report in recovered:
        number = seen.get((report.epoch, report.worker_id), -1) + 1
        seen[report.epoch, report.worker_id] = number
        rounds = groups.setdefault(report.epoch, [])
        rounds.extend([] for _ in range(number + 1 - len(rounds)))
        rounds[number].append(report)
    return groups


def _by_worker(commits: Iterable[Commit]) -> dict[str, list[Commit]]:
    by_worker: dict[str, list[Commit]] = {}
    for commit in commits:
        by_worker.setdefault(commit.worker_id, []).append(commit)
    return by_worker


def _healthy_step_s(commits: Sequence[Commit], before_t: float) -> float | None:
    """Return the median duration of a worker's last healthy steps before a time, without the first step of a view."""
    seconds: list[float] = []
    for index in range(bisect_left(commits, before_t, key=lambda commit: commit.t) - 1, 0, -1):
        commit = commits[index]
        if commit.step_s is not None and commits[index - 1].epoch == commit.epoch:
            seconds.append(commit.step_s)
            if len(seconds) == HEALTHY_STEPS:
                break
    return median(seconds) if seconds else None


def recoveries(history: History) -> tuple[MeasuredRecovery, ...]:
    """Measure each recovery in which workers were lost, in order of views."""
    groups = {
        epoch: group
        for epoch, group in _entries_by_epoch(history.recovered).items()
        if any(report.lost for report in group)
    }
    if not groups:
        return ()
    commits_of = _by_worker(history.commits)
    phases_of: dict[str, list[Span]] = {}
    for span in history.spans:
        if span.name in PHASES:
            phases_of.setdefault(span.worker_id, []).append(span)
    return tuple(_recovery(history, epoch, group, commits_of, phases_of) for epoch, group in sorted(groups.items()))


def _recovery(
    history: History, epoch: int, group: Sequence[Recovered], commits_of: Commits, phases_of: Phases
) -> MeasuredRecovery:
    """Measure the recovery into view `epoch`, from the fault to the next commit of its slowest survivor.

    `group` has the event with which each worker entered the view. Commits and phases are by worker id.
    """
    lost = _lost_workers(history, epoch)
    lost_ranks = tuple(sorted({rank for report in group for rank in report.lost} | {member.rank for member in lost}))
    failure_reports = [report for report in group if report.lost]
    survivors = [report for report in failure_reports if _was_member(history, report)] or failure_reports
    phases = {report.worker_id: phases_of.get(report.worker_id, ()) for report in survivors}
    fault_t, source = _fault_time(history, lost_ranks, lost, survivors, phases)
    next_t = {
        report.worker_id: _next_commit_t(commits_of.get(report.worker_id, ()), report, fault_t) for report in survivors
    }
    dead = history.dead_workers
    # A survivor that died before its next commit can't be the slowest.
    awaited = [
        report for report in survivors if next_t[report.worker_id] < _NEVER or report.worker_id not in dead
    ] or survivors
    slowest = max(awaited, key=lambda report: next_t[report.worker_id])
    end_t = next_t[slowest.worker_id]
    committed_t = None if end_t == _NEVER else end_t
    phases_s, redo_s = _split_into_phases(phases[slowest.worker_id], slowest.phases_s, fault_t, committed_t)
    mttr_s = None if committed_t is None or fault_t is None else committed_t - fault_t
    step_s = _healthy_step_s(commits_of.get(slowest.worker_id, ()), fault_t or slowest.t)
    start = bisect_right(history.recovered, slowest.t, key=lambda report: report.t)
    stop = bisect_left(history.recovered, end_t, key=lambda report: report.t)
    later = [report.epoch for report in history.recovered[start:stop] if report.lost and report.epoch > epoch]
    return MeasuredRecovery(
        epoch=epoch,
        step=min(report.step for report in survivors),
        cause=_cause(history, failure_reports, lost_ranks, lost),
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
        recomputed=sum(report.recomputed for report in group),
        recomputed_share=max(report.recomputed_share for report in group),
        bytes_moved=sum(report.bytes_moved for report in group),
        plan=next((report.plan for report in failure_reports if report.plan), ""),
        superseded_by=min(later, default=None),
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


def _fault_time(
    history: History,
    lost_ranks: Sequence[int],
    lost: Sequence[Membership],
    survivors: Sequence[Recovered],
    phases: Phases,
) -> tuple[float | None, str]:
    """Return the best known time of a failure, and its source; see `MeasuredRecovery.fault_time_source`."""
    until_t = min(report.t for report in survivors)
    if faults := _faults(history, lost_ranks, lost, until_t):
        return min(fault.t for fault in faults), "fault"
    workers = {member.worker_id for member in lost}
    if (silent_t := _silence_start_t(history, workers)) is not None:
        return silent_t, "silence"
    if deaths := [death for death in history.deaths if death.worker_id in workers and death.t <= until_t]:
        first = min(deaths, key=lambda death: death.t - death.silent_s)
        return first.t - first.silent_s, "silence" if first.silent_s else "death"
    epochs = {report.epoch for report in survivors}
    starts = [span.t0 for spans in phases.values() for span in spans if span.epoch in epochs]
    return (min(starts), "phase") if starts else (None, "unknown")


def _silence_start_t(history: History, workers: set[str]) -> float | None:
    """Estimate when the node of these workers fell silent; None if no view has left them out for that.

    Nothing records when a host was cut off or lost power, so the estimate is the last commit before that view. If that
    commit is long ago, the script did something else meanwhile, such as an evaluation: then the longest time that the
    control plane takes to notice counts.
    """
    for before, view in pairwise(history.views):
        if CUT_OFF in view.reason and workers & (before.worker_ids() - view.worker_ids()):
            lease_s = history.setting("elasticity", "suspicion_s") or Elasticity().suspicion_s
            committed_t = [commit.t for commit in history.commits if commit.t < view.t]
            is_minority = 2 * len(before.worker_ids() & view.worker_ids()) < len(before.members)
            return max([view.t - (NOTICED_LEASES + MINORITY_LEASES * is_minority) * lease_s, *committed_t])
    return None


def _faults(
    history: History, lost_ranks: Sequence[int], lost: Sequence[Membership], until: float
) -> list[RecordedFault]:
    """Return the injected faults that hit the lost workers; matched by rank alone if their pids are unknown."""
    pids = {member.pid for member in lost if member.pid is not None}
    return [
        fault
        for fault in history.faults
        if fault.what != "wrong"  # injected corruption costs no worker until it is found
        if fault.t <= until and fault.rank in lost_ranks and (not pids or fault.pid is None or fault.pid in pids)
    ]


def _cause(
    history: History, reports: Sequence[Recovered], lost_ranks: Sequence[int], lost: Sequence[Membership]
) -> str:
    """Say why workers were lost: from the injected faults, or else the nodes' evidence, or else the `reports`."""
    faults = _faults(history, lost_ranks, lost, min(report.t for report in reports))
    if faults:
        return ", ".join(sorted({f"{fault.what} in {fault.phase}" if fault.phase else fault.what for fault in faults}))
    workers = {member.worker_id for member in lost}
    evidence = sorted({death.evidence for death in history.deaths if death.worker_id in workers and death.evidence})
    return ", ".join(evidence) or next((report.cause for report in reports if report.cause), "lost")


def _next_commit_t(commits: Sequence[Commit], report: Recovered, fault_t: float | None) -> float:
    """Return when a worker first committed a new step after the fault and its recovery `report`; infinity if never."""
    start = 0 if fault_t is None else bisect_right(commits, fault_t, key=lambda commit: commit.t)
    return next(
        (commit.t for commit in commits[start:] if commit.epoch >= report.epoch and commit.step > report.step), _NEVER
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
