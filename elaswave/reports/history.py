"""What happened in a run, as frozen values: the input of all reports. Times are wall seconds.

Invalid events are counted and left out, so that a report is possible for every run.
"""

import json
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate
from typing import TYPE_CHECKING, Any

from elaswave.base.grouping import grouped
from elaswave.reports.slowdowns import Slowdown
from elaswave.reports.state import RunState
from elaswave.run import event_fields
from elaswave.run.event_fields import (
    UNSAVED,
    ClocksApplied,
    Commit,
    Death,
    Error,
    HeldOut,
    Recovered,
    Replanned,
    Resumed,
    Slow,
    Span,
    Stages,
    ViewChange,
    WentBack,
    Wrong,
)
from elaswave.run.event_reading import RawEvent, as_integer, as_mapping, is_time, read, time_of
from elaswave.run.events import Kind, severity_of

if TYPE_CHECKING:  # it imports numpy
    from elaswave.reports.compaction import CompactedSteps


@dataclass(frozen=True, slots=True, kw_only=True)
class RecordedFault:
    """An injected fault; its time is shortly before it happened."""

    t: float
    what: str
    rank: int | None
    pid: int | None
    step: int | None
    phase: str | None
    more: Mapping[str, object] = field(default_factory=dict)  # further keys of the fault in its scenario
    where: str = ""  # location of a flipped bit, in words


@dataclass(frozen=True, slots=True, kw_only=True)
class Membership:
    """The time for which one worker held a rank, and how that ended."""

    rank: int
    worker_id: str
    pid: int | None
    joined_t: float  # wall seconds of its first event or view
    joined_step: int  # the step before its first one; if it never trained, the last committed step when it came
    left_t: float | None  # None while it is a member, or when the run ended with it
    left_step: int | None  # last committed step of the job when it went
    reason: str  # why it left, from its own or its node's events; empty if it stayed to the end
    lost: bool  # it died, and neither left as planned nor stayed to the end


@dataclass(frozen=True, slots=True, kw_only=True)
class Note:
    """An error, damage that was found, a checkpoint or other remark, as one line."""

    t: float
    kind: str
    rank: int | None
    text: str


@dataclass(frozen=True, kw_only=True)
class History:
    """Everything that the events tell of one run. All lists are in order of time."""

    run: RunState = field(default_factory=RunState)  # its state after the last event
    config: Mapping[str, Any] = field(default_factory=dict)  # the run's settings as nested mappings; empty when unknown
    name: str = ""
    command: str = ""  # that started the run; may be empty
    origin: Resumed | None = None  # the checkpoint of another run that this one began from
    stages: Sequence[tuple[str, int, Sequence[str]]] = ()  # see `Stages.earlier`
    started_t: float = 0.0
    ended_t: float = 0.0
    members: tuple[Membership, ...] = ()
    views: tuple[ViewChange, ...] = ()
    commits: tuple[Commit, ...] = ()  # without those that were repeated after going back
    all_commits: tuple[Commit, ...] = ()  # with them: they have ended recoveries, too
    recovered: tuple[Recovered, ...] = ()
    replanned: tuple[Replanned, ...] = ()
    slow: tuple[Slow, ...] = ()
    held_out: tuple[HeldOut, ...] = ()  # one for each step and set, in order of steps
    writers: frozenset[str] = frozenset()  # ids of the workers whose own events are in this folder
    clocks: tuple[ClocksApplied, ...] = ()
    faults: tuple[RecordedFault, ...] = ()
    slowdowns: Mapping[int, tuple[Slowdown, ...]] = field(default_factory=dict)  # by injected faults, by step
    deaths: tuple[Death, ...] = ()
    spans: tuple[Span, ...] = ()
    wrong: tuple[Wrong, ...] = ()
    went_back: tuple[WentBack, ...] = ()
    notes: tuple[Note, ...] = ()
    unsaved: tuple[Error, ...] = ()  # one for each failed try of a checkpoint
    compacted: CompactedSteps | None = None  # of a long run: ordinary steps that `commits` and `spans` lack
    skipped: int = 0  # number of invalid events

    def setting(self, section: str, key: str) -> Any:
        return as_mapping(self.config.get(section)).get(key)

    @property
    def first_size(self) -> int:
        """The number of workers with which the job began; without views, the number of ranks that had a worker."""
        sizes = (len(view.members) for view in self.views if view.members and not view.paused)
        return next(sizes, len({member.rank for member in self.members}))

    def view_at(self, epoch: int) -> ViewChange | None:
        return self._views_by_epoch.get(epoch)

    # Without these indexes, each of a long run's thousands of changes would search all the others.

    @cached_property
    def _views_by_epoch(self) -> Mapping[int, ViewChange]:
        return {view.epoch: view for view in self.views}

    @cached_property
    def first_epochs(self) -> Mapping[str, int]:
        """The number of each worker's first view, by worker id."""
        return {worker_id: view.epoch for view in reversed(self.views) for worker_id in view.worker_ids()}

    @cached_property
    def commits_by_worker(self) -> Mapping[str, Sequence[Commit]]:
        return grouped((commit.worker_id, commit) for commit in self.all_commits)

    @cached_property
    def recovered_epochs(self) -> Sequence[int]:
        """The numbers of the views that workers have entered by a recovery, in ascending order."""
        return sorted({event.epoch for event in self.recovered})

    @cached_property
    def dead_workers(self) -> frozenset[str]:
        return frozenset(member.worker_id for member in self.members if member.lost)


def build_history(events: Iterable[RawEvent], config: Mapping[str, Any] | None = None) -> History:
    """Build a run's history from its events, which must be in order of time unless they are a sequence.

    Without `config`, the settings come from the RUN event.
    """
    parsed_by_class: dict[type, list[Any]] = defaultdict(list)
    joins_and_leaves: dict[tuple[str, str], RawEvent] = {}  # by kind and worker, how it joined and left
    slowdowns: dict[int, tuple[Slowdown, ...]] = {}
    run_event = {}
    ended_t = 0.0
    skipped = 0
    run = RunState()
    for event in sorted(events, key=time_of) if isinstance(events, Sequence) else events:
        if not is_time(t := event.get("t")):
            continue
        line = run.observe(event)
        ended_t = float(t)
        kind = str(event.get("kind"))
        if kind == Kind.STEP_COMMITTED:
            slowdowns[run.step] = run.slowdowns
        elif kind == Kind.RUN:
            run_event = run_event or event
        elif kind in (Kind.JOINED, Kind.LEFT) and event.get("worker_id"):
            joins_and_leaves.setdefault((kind, str(event["worker_id"])), event)
        elif kind in (Kind.SERVER, Kind.WAITING) and line is None:
            continue  # another worker has reported the same
        if reader := _READERS.get(kind):
            try:
                parsed = reader(event)
            except KeyError, TypeError, ValueError, OverflowError:
                skipped += 1
            else:
                parsed_by_class[type(parsed)].append(parsed)
                if isinstance(parsed, Wrong | WentBack):
                    parsed_by_class[Note].append(Note(t=parsed.t, kind="wrong result", rank=None, text=parsed.message))
                elif kind == Kind.ERROR and event.get("reason") == UNSAVED:
                    parsed_by_class[Error].append(read(Error, event))
                elif isinstance(parsed, Slow):
                    parsed_by_class[Note].append(
                        Note(t=parsed.t, kind="slow", rank=parsed.target_rank, text=parsed.message)
                    )
    by_epoch = {view.epoch: view for view in reversed(parsed_by_class[ViewChange])}  # the first report of each
    views = [view for _, view in sorted(by_epoch.items())]
    settings = config or as_mapping(run_event.get("config"))
    last_step = as_integer(as_mapping(settings.get("training")).get("steps"))
    return History(
        run=run,
        config=settings,
        name=str(run_event.get("name") or as_mapping(settings.get("run")).get("name") or ""),
        command=str(run_event.get("command") or ""),
        origin=next(iter(parsed_by_class[Resumed]), None),
        stages=max((event.earlier for event in parsed_by_class[Stages]), key=len, default=()),
        started_t=run.started_t,
        ended_t=ended_t,
        members=_memberships(joins_and_leaves, views, parsed_by_class[Commit], parsed_by_class[Death], last_step),
        views=tuple(views),
        commits=valid_commits(parsed_by_class[Commit], parsed_by_class[Wrong], parsed_by_class[WentBack]),
        all_commits=tuple(parsed_by_class[Commit]),
        recovered=tuple(parsed_by_class[Recovered]),
        replanned=tuple(parsed_by_class[Replanned]),
        slow=tuple(parsed_by_class[Slow]),
        held_out=_valid_results(parsed_by_class[HeldOut], parsed_by_class[WentBack]),
        writers=frozenset(worker_id for _, worker_id in joins_and_leaves),
        clocks=tuple(parsed_by_class[ClocksApplied]),
        faults=tuple(parsed_by_class[RecordedFault]),
        slowdowns=slowdowns,
        deaths=tuple(parsed_by_class[Death]),
        spans=tuple(sorted(parsed_by_class[Span], key=lambda span: span.t0)),
        wrong=tuple(parsed_by_class[Wrong]),
        went_back=tuple(parsed_by_class[WentBack]),
        notes=tuple(parsed_by_class[Note]),
        unsaved=tuple(parsed_by_class[Error]),
        skipped=skipped,
    )


def _valid_results(results: Sequence[HeldOut], went_back: Sequence[WentBack]) -> tuple[HeldOut, ...]:
    """Keep the newest result of each step and set, unless a rollback has voided its step."""
    for event in went_back:
        results = [result for result in results if result.step <= event.to or result.t > event.t]
    newest = {(result.step, result.name): result for result in results}
    return tuple(sorted(newest.values(), key=lambda result: result.step))


def valid_commits(
    commits: Sequence[Commit], wrong: Sequence[Wrong], went_back: Sequence[WentBack]
) -> tuple[Commit, ...]:
    """Return the commits that no rollback has voided, with the digest of a worker with wrong weights corrected.

    Such a worker has computed its micro-batches before it was excluded, so its commit counts, except for the digest.
    """
    for event in went_back:
        commits = [commit for commit in commits if commit.step <= event.to or commit.epoch > event.epoch]
    for event in (event for event in wrong if event.what == "weights" and event.cause == "processor"):
        of_step = [commit for commit in commits if commit.step == event.step]
        right_digest = next((commit.digest for commit in of_step if commit.worker_id != event.target_worker_id), None)
        corrupted = event.step, event.target_worker_id
        commits = [
            replace(commit, digest=right_digest) if (commit.step, commit.worker_id) == corrupted else commit
            for commit in commits
        ]
    return tuple(commits)


JoinsAndLeaves = Mapping[tuple[str, str], RawEvent]  # by kind and worker, how it joined and left


def _memberships(
    joins_and_leaves: JoinsAndLeaves,
    views: Sequence[ViewChange],
    commits: Sequence[Commit],
    deaths: Sequence[Death],
    last_step: int | None,
) -> tuple[Membership, ...]:
    """Return when each worker joined and left, and why, in order of rank and time."""
    times = [commit.t for commit in commits]
    newest_steps = list(accumulate((commit.step for commit in commits), max))
    final_step = newest_steps[-1] if last_step is None and newest_steps else last_step
    finishers = {commit.worker_id for commit in commits if commit.step == final_step}  # their exit is no failure
    steps_before = {commit.worker_id: commit.step - 1 for commit in reversed(commits)}
    death_of = {death.worker_id: death for death in reversed(deaths) if death.worker_id not in finishers}

    def step_at(t: float) -> int:
        index = bisect_right(times, t)
        return newest_steps[index - 1] if index else 0

    memberships = []
    for worker_id, (rank, pid, seen_t) in _ranks(joins_and_leaves, views).items():
        start = joins_and_leaves.get((Kind.JOINED, worker_id), {})
        joined_t = min(seen_t, float(start.get("t", seen_t)))
        left_t, reason, lost = _end_of(
            worker_id, joins_and_leaves.get((Kind.LEFT, worker_id)), death_of.get(worker_id), views
        )
        memberships.append(
            Membership(
                rank=rank,
                worker_id=worker_id,
                pid=pid,
                joined_t=joined_t,
                joined_step=steps_before.get(worker_id, step_at(joined_t)),
                left_t=left_t,
                left_step=None if left_t is None else step_at(left_t),
                reason=reason,
                lost=lost,
            )
        )
    return tuple(sorted(memberships, key=lambda member: (member.rank, member.joined_t)))


def _ranks(joins_and_leaves: JoinsAndLeaves, views: Sequence[ViewChange]) -> dict[str, tuple[int, int | None, float]]:
    """Return each worker's rank, pid and the time when it was first seen, by worker id.

    They come from the views, or from the worker's own event if it died before the first view.
    """
    ranks: dict[str, tuple[int, int | None, float]] = {}
    for view in views:
        for rank, worker_id, pid in view.members:
            ranks.setdefault(worker_id, (rank, pid, view.t))
    for (kind, worker_id), event in joins_and_leaves.items():
        if kind == Kind.JOINED and (rank := as_integer(event.get("rank"))) is not None:
            ranks.setdefault(worker_id, (rank, as_integer(event.get("pid")), float(event["t"])))
    return ranks


def _end_of(
    worker_id: str, left: RawEvent | None, death: Death | None, views: Sequence[ViewChange]
) -> tuple[float | None, str, bool]:
    """Return when and why a worker stopped being a member, and whether it died.

    A death after a planned leave doesn't count.
    """
    if left is not None:
        return float(left["t"]), str(left.get("reason") or "left"), False
    if death is not None:
        return death.t, death.evidence, True
    epochs_as_member = [view.epoch for view in views if worker_id in view.worker_ids()]
    first_without = next((view for view in views if epochs_as_member and view.epoch > epochs_as_member[-1]), None)
    return (first_without.t, first_without.reason, True) if first_without else (None, "", False)


def _recovered(event: RawEvent) -> Recovered:
    """Read a recovery's event, also if its plan is a mapping. A negative stage becomes None."""
    plan = event.get("plan")
    stage = as_integer(event.get("stage"))
    reason = str(plan.get("reason", "")) if isinstance(plan, Mapping) else str(plan or "")
    return read(Recovered, {**event, "plan": reason, "stage": None if stage is None or stage < 0 else stage})


def _fault(event: RawEvent) -> RecordedFault:
    """Read the event of an injected fault as the record that reports show."""
    fault = read(event_fields.FaultInjected, event)
    return RecordedFault(
        t=fault.t,
        what=fault.what,
        rank=fault.target_rank,
        pid=fault.target_pid,
        step=fault.step,
        phase=fault.phase,
        more=as_mapping(fault.more),
        where=fault.where or "",
    )


_NOTES_OF_JOB: Mapping[str, tuple[type, str, str]] = {
    Kind.REVIEWED: (event_fields.Reviewed, "wrong result", "{0.message}"),
    Kind.REST: (event_fields.Rest, "rest", "node {0.node_id}: {0.message}"),
    Kind.SERVER: (event_fields.Server, "server", "step {0.step}: {0.message}"),
    Kind.WAITING: (event_fields.Waiting, "wait", "after step {0.step}: {0.message}"),
    Kind.SCALES: (event_fields.Scales, "scales", "step {0.step}: {0.message}"),
}
"""The notes that name no rank, by kind of event: the event's class, the note's kind, and the format of its text."""


def _note(event: RawEvent) -> Note:
    """Turn the event of an error, a wait, a checkpoint or the like into a one-line note for the report."""
    t = float(event["t"])
    kind = event["kind"]
    rank = as_integer(event.get("rank"))
    match kind:
        case Kind.ERROR:
            fields = read(event_fields.Error, event)
            name = "damage" if fields.damaged else str(severity_of(event))
            return Note(t=t, kind=name, rank=rank, text=fields.message)
        case Kind.CHECKPOINT:
            fields = read(event_fields.Checkpoint, event)
            return Note(t=t, kind="checkpoint", rank=rank, text=f"checkpoint of step {fields.step}: {fields.path}")
        case Kind.MILESTONE_COMMAND:
            fields = read(event_fields.MilestoneCommand, event)
            text = f"the command for step {fields.step} has {'failed' if fields.problem else 'succeeded'}"
            return Note(t=t, kind="milestone", rank=None, text=text)
        case _:
            event_class, name, text = _NOTES_OF_JOB[kind]
            return Note(t=t, kind=name, rank=None, text=text.format(read(event_class, event)))


_READERS: dict[str, Callable[[RawEvent], object]] = {
    Kind.STEP_COMMITTED: partial(read, Commit),
    Kind.VIEW: partial(read, ViewChange),
    Kind.RECOVERY: _recovered,
    Kind.REPLANNED: partial(read, Replanned),
    Kind.SLOW: partial(read, Slow),
    Kind.HELD_OUT: partial(read, HeldOut),
    Kind.CLOCKS: partial(read, ClocksApplied),
    Kind.FAULT: _fault,
    Kind.DEATH: partial(read, Death),
    Kind.SPAN: partial(read, Span),
    Kind.WRONG: partial(read, Wrong),
    Kind.WENT_BACK: partial(read, WentBack),
    Kind.RESUMED: partial(read, Resumed),
    Kind.STAGES: partial(read, Stages),
    **dict.fromkeys((Kind.ERROR, Kind.CHECKPOINT, Kind.MILESTONE_COMMAND, *_NOTES_OF_JOB), _note),
}


def config_toml(config: Mapping[str, Any]) -> str:
    parts = [_toml_table(f"[{section}]", values) for section, values in config.items() if isinstance(values, Mapping)]
    return "\n\n".join(parts) + "\n"


def faults_toml(faults: Sequence[RecordedFault]) -> str:
    """Return a scenario in TOML that injects the recorded faults again."""
    groups: dict[str, set[int]] = {}  # the ranks of faults that are otherwise the same, by their TOML text
    for fault in faults:
        if fault.what != "heal":  # that event only records the end of another fault
            values = {"what": fault.what, "step": fault.step or 1, "phase": fault.phase or None, **fault.more}
            ranks = groups.setdefault(_toml_table("[[fault]]", values), set())
            if fault.rank is not None and fault.more.get("victim") != "coordinator":
                ranks.add(fault.rank)
    parts = [text + (f"\nranks = {_toml(sorted(ranks))}" if ranks else "") for text, ranks in groups.items()]
    return "\n\n".join(parts) + "\n"


def _toml_table(header: str, values: Mapping[str, object]) -> str:
    """Format a table of TOML under its header line, without the values that are None."""
    lines = [f"{key} = {_toml(value)}" for key, value in values.items() if value is not None]
    return "\n".join([header, *lines])


def _toml(value: object) -> str:
    """Format a value as TOML, whose strings, numbers and booleans are those of JSON."""
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{_toml(str(key))} = {_toml(entry)}" for key, entry in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_toml, value)) + "]"
    if isinstance(value, str):
        return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007F")
    return json.dumps(value)
