"""Checks from its run folder alone that a run kept all promises; shares no code with the job."""

import json
import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Sized
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property, reduce
from itertools import pairwise
from operator import or_
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, Strict, ValidationError, create_model
from pydantic_core import from_json

from elaswave.base.clock import SYSTEM
from elaswave.errors import ConfigError
from elaswave.run.event_fields import FIELDS
from elaswave.run.events import Kind, StepPart

# -- the fields of events and settings that the checker needs, with their types, so that errors can name wrong ones -

Number = Annotated[int, Field(ge=0, lt=1 << 63)]
Layer = Annotated[int, Field(ge=0, le=1 << 14)]  # bounded, as the checker goes through layers one by one
GradientPart = Annotated[
    tuple[Number, Layer, Layer], Strict(False)
]  # a micro-batch, and a range of layers; JSON has no tuples
Seconds = Annotated[float, Field(allow_inf_nan=False)]


class _Strict(BaseModel):
    model_config = ConfigDict(strict=True)


class Statement(_Strict):
    kind: str
    t: Seconds
    pid: Number = 0
    worker_id: str = ""


class _ByWorker(Statement):
    pid: Number
    worker_id: str
    epoch: Number


def _bounded(hint: Any) -> Any:
    """A type of `event_fields`, with bounds for numbers."""
    origin = get_origin(hint)
    parts: Any = tuple(map(_bounded, get_args(hint)))
    if origin is tuple:
        return Annotated[tuple[parts], Strict(False)]  # JSON has lists alone
    if origin is Sequence:
        return list[parts]
    return reduce(or_, parts) if parts else {int: Number, float: Seconds}.get(hint, hint)


def _event_model(
    kind: Kind, base: type[Statement], *names: str, **others: tuple[Any, Any]
) -> tuple[str, type[Statement]]:
    """A kind of event with the fields that the checker needs; `others` have a type and a default of their own."""
    hints = get_type_hints(FIELDS[kind])
    fields: Any = {name: (_bounded(hints[name]), ...) for name in names} | others
    return str(kind), create_model(kind, __base__=base, **fields)


_KINDS = dict(
    (
        _event_model(Kind.BALLOT, _ByWorker, "step", "losses", gradients=(list[GradientPart], ...)),
        _event_model(Kind.ERROR, Statement, "message"),
        _event_model(Kind.FAULT, Statement, "what", "target_pid", ahead_s=(Seconds, 0.0)),
        _event_model(Kind.JOINED, _ByWorker, "started_ticks", "listeners", "memory"),
        _event_model(Kind.LEFT, Statement, "reason"),
        _event_model(Kind.NODE, Statement, "started_ticks", "listeners", pid=(Number, ...)),
        _event_model(Kind.RECOVERY, _ByWorker, "step", "memory"),
        _event_model(Kind.STEP_COMMITTED, _ByWorker, "step", "voted", "digest", "loss"),
        _event_model(Kind.VIEW, Statement, "epoch", "follows", "term", "node_id", "members"),
    )
)


class _Training(_Strict):
    train_batch_size: Number = 0
    micro_batch_size: Annotated[int, Field(ge=1)] = 1
    steps: Number = 0
    numerics: str = "exact"


class _Elasticity(_Strict):
    collective_timeout_s: Seconds = 60.0
    wait_for_workers_s: Seconds = 120.0
    start_timeout_s: Seconds = 300.0


class _Checkpoint(_Strict):
    resume: str = ""


class Settings(_Strict):
    training: _Training = _Training()
    elasticity: _Elasticity = _Elasticity()
    checkpoint: _Checkpoint = _Checkpoint()


def wrong_with(event: Mapping[str, Any]) -> str | None:
    try:
        _KINDS.get(str(event.get("kind")), Statement).model_validate(event)
    except ValidationError as error:
        return explain(error)
    return None


def explain(error: ValidationError) -> str:
    first = error.errors(include_url=False, include_context=False)[0]
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"


Event = Mapping[str, Any]


@dataclass(frozen=True)
class Record:
    folder: Path  # of the run
    settings: Settings  # of the run; defaults if they were not written
    files: Mapping[str, Sequence[Event]]  # by file name the events of one process, in the order in which it wrote them

    @cached_property
    def workers(self) -> Mapping[str, Sequence[Event]]:
        by_worker = {}
        for events in self.files.values():
            joined = next((event for event in events if event["kind"] == Kind.JOINED), None)
            if joined is not None:
                by_worker[str(joined["worker_id"])] = events
        return by_worker

    @cached_property
    def views(self) -> Mapping[int, Sequence[Event]]:
        by_epoch: dict[int, list[Event]] = {}
        for event in self.all(Kind.VIEW):
            by_epoch.setdefault(event["epoch"], []).append(event)
        return dict(sorted(by_epoch.items()))

    @property
    def processes(self) -> list[Event]:
        return [*self.all(Kind.NODE), *self.all(Kind.JOINED)]

    def until(self, t: float) -> "Record":
        files = {name: [event for event in events if event["t"] <= t] for name, events in self.files.items()}
        return replace(self, files=files)

    def all(self, kind: str) -> list[Event]:
        of_kind = [event for events in self.files.values() for event in events if event["kind"] == kind]
        return sorted(of_kind, key=lambda event: event["t"])


def read(folder: Path) -> Record:
    """Read a run folder. Skips lines that a killed process or a full disk has truncated; raises for invalid events."""
    files = {path.name: _in_true_time(list(_events(path))) for path in sorted((folder / "events").glob("*.jsonl"))}
    if not any(files.values()):
        raise ConfigError("run", str(folder), "has no events that could be checked")
    return Record(folder=folder, settings=_settings(folder / "config.json"), files=files)


def _settings(path: Path) -> Settings:
    try:
        given = json.loads(path.read_text())
    except (OSError, ValueError, RecursionError):
        return Settings()
    try:
        return Settings.model_validate(given)
    except ValidationError as error:
        raise ConfigError("run", str(path), f"cannot be the settings of a run: {explain(error)}") from None


def _events(path: Path) -> Iterator[Event]:
    for number, line in enumerate(path.read_bytes().split(b"\n"), start=1):
        event = _parsed(line)
        if not isinstance(event, dict):
            continue
        if (wrong := wrong_with(event)) is not None:
            problem = f"line {number} cannot be relied on, of kind {str(event.get('kind'))[:40]!r}: {wrong}"
            raise ConfigError("run", str(path), f"{problem}; it is damaged, or of another version")
        yield event


def _parsed(line: bytes) -> object:
    try:
        return from_json(line)
    except ValueError:  # as text with half a character is, which only the other reader takes
        try:
            return json.loads(line)
        except (ValueError, RecursionError):
            return None


def _in_true_time(events: Sequence[Event]) -> list[Event]:
    """The events of a process with correct times, also after a fault has set its clock."""
    corrected = []
    ahead_s = 0.0
    for event in events:
        corrected.append({**event, "t": event["t"] - ahead_s} if ahead_s else event)
        if event["kind"] == Kind.FAULT and "ahead_s" in event:
            ahead_s = event["ahead_s"]
    return corrected


# -- processes, sockets and shared memory that have outlived a run on this machine ---------------------------------

RUN_FOLDER = b"ELASWAVE_RUN_FOLDER="
PROC = "/proc"
_SOCKET = "socket {}"
_MEMORY = "shared memory {}"


def left_over(record: Record) -> Iterator[str]:
    known = {(event["pid"], event["started_ticks"]) for event in record.processes}
    owners = {_SOCKET.format(inode): event["pid"] for event in record.processes for inode in event["listeners"]}
    owners |= {_MEMORY.format(event["memory"]): event["pid"] for event in record.all(Kind.JOINED)}
    marks = {RUN_FOLDER + os.fsencode(path) for path in (record.folder.absolute(), record.folder.resolve())}
    for pid in filter(str.isdigit, os.listdir(PROC)):
        path = f"{PROC}/{pid}"
        if int(pid) == os.getpid() or (ticks := _started_ticks(path)) is None:
            continue
        if (int(pid), ticks) in known or marks & set(_read(f"{path}/environ").split(b"\0")):
            yield f"process {pid} still runs: {_command(path)}"
        for name in sorted(_open_files(path) & owners.keys()):
            yield f"process {pid} has {name} of process {owners[name]}: {_command(path)}"


def _started_ticks(path: str) -> int | None:
    fields = _read(f"{path}/stat").rpartition(b")")[2].split()
    return None if not fields or fields[0] in (b"Z", b"X") else int(fields[19])


def _command(path: str) -> str:
    return _read(f"{path}/cmdline").replace(b"\0", b" ").decode(errors="replace").strip()


def _open_files(path: str) -> set[str]:
    """Sockets and shared memory that a process has open; inodes are unique among each."""
    names = set()
    links = list[str]()
    with suppress(OSError):
        links = os.listdir(f"{path}/fd")
    for link in links:
        with suppress(OSError):
            target = os.readlink(f"{path}/fd/{link}")
            if target.startswith("socket:"):
                names.add(_SOCKET.format(target[8:-1]))
            elif target.startswith("/memfd:elaswave"):
                names.add(_MEMORY.format(os.stat(f"{path}/fd/{link}").st_ino))
    return names


def _read(path: str) -> bytes:
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.read()
    return b""


PATIENCE_S = 10.0  # tolerance on top of every deadline, as a busy machine may notice late that it has passed

WRITTEN_S = 1.0  # all processes of a live run have written their events that are older than this

PARTS = frozenset(StepPart)
ENTERED = (Kind.JOINED, Kind.RECOVERY, Kind.STEP_COMMITTED)  # events of a worker that have the number of its view


class Rule(StrEnum):
    LEDGER = "ledger"  # every micro-batch of every step counts exactly once, and no commit is lost
    DIGESTS = "digests"  # all tell the same bits, and those of the unharmed run
    SURVIVORS = "survivors"  # who is not lost keeps rank, process and memory
    VIEWS = "views"  # views follow one another, and all go on in one line of them
    PRIMARIES = "primaries"  # nobody leads beside another
    DEADLINES = "deadlines"  # nobody waits for longer than it may
    LEFTOVERS = "leftovers"  # no process, socket or shared memory outlives the run


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    rule: Rule
    looked_at: str  # what was checked, such as `20 steps`; empty if there was nothing
    violations: tuple[str, ...]  # one line each


def check(folder: str | Path, *, reference: Mapping[int, str] | None = None, over: bool = True) -> tuple[Verdict, ...]:
    """Check a run, also against the `digests` of an unharmed one; if it is `over`, also for what it has left behind."""
    now_t = SYSTEM.wall()
    record = read(Path(folder))
    return tuple(_judge(record if over else record.until(now_t - WRITTEN_S), reference, over))


def _judge(record: Record, reference: Mapping[int, str] | None, over: bool) -> Iterator[Verdict]:
    steps = _count({event["step"] for event in record.all(Kind.STEP_COMMITTED)}, "step")
    workers = _count(record.workers, "worker")
    primaries = _count({view["node_id"] for view in record.all(Kind.VIEW)}, "primary", "primaries")
    results = {
        Rule.LEDGER: (steps, _ledger(record)),
        Rule.DIGESTS: (steps + (" and a reference" if reference is not None else ""), _digests(record, reference)),
        Rule.SURVIVORS: (workers, _survivors(record)),
        Rule.VIEWS: (_count(record.views, "view"), _views(record)),
        Rule.PRIMARIES: (primaries, _primaries(record)),
        Rule.DEADLINES: (workers, _deadlines(record)),
    }
    if over:
        results[Rule.LEFTOVERS] = (_count(record.processes, "process", "processes"), left_over(record))
    for rule, (looked_at, broken) in results.items():
        yield Verdict(rule=rule, looked_at=looked_at, violations=tuple(broken))


def _count(items: Sized, noun: str, plural: str = "") -> str:
    number = len(items)
    return "" if not number else f"{number} {noun if number == 1 else plural or noun + 's'}"


def digests(folder: str | Path) -> dict[int, str]:
    return {event["step"]: event["digest"] for event in read(Path(folder)).all(Kind.STEP_COMMITTED)}


def violations(verdicts: Sequence[Verdict]) -> list[str]:
    return [f"{verdict.rule}: {text}" for verdict in verdicts for text in verdict.violations]


def _ledger(record: Record) -> Iterator[str]:
    commits = record.all(Kind.STEP_COMMITTED)
    yield from _missing_steps(record, sorted({event["step"] for event in commits}))
    ballots: dict[tuple[int, int], dict[str, Event]] = {}
    for worker_id, events in record.workers.items():
        for event in events:
            if event["kind"] == Kind.BALLOT:  # the last one of an epoch counts: damage may have spoiled one before
                ballots.setdefault((event["step"], event["epoch"]), {})[worker_id] = event
    layers = max((part[2] for event in record.all(Kind.BALLOT) for part in event["gradients"]), default=0)
    size = record.settings.training.train_batch_size // record.settings.training.micro_batch_size
    for step, epoch in sorted({(event["step"], event["voted"]) for event in commits}):
        cast = list(ballots.get((step, epoch), {}).values())
        wanted = next((ballot["of"] for ballot in cast if "of" in ballot), size)
        yield from (f"step {step}, voted in epoch {epoch}: {text}" for text in _miscounted(cast, wanted, layers))
    yield from _lost_commits(record)


def _missing_steps(record: Record, steps: Sequence[int]) -> Iterator[str]:
    finished = any(event.get("reason") == "finished" for event in record.all(Kind.LEFT))
    last = record.settings.training.steps if finished else max(steps, default=0)
    first = min(steps, default=last + 1) if record.settings.checkpoint.resume else 1
    for before, after in pairwise([first - 1, *steps, last + 1]):
        if after - before > 1:
            yield f"nobody has committed steps {before + 1} to {after - 1}"


def _miscounted(ballots: Sequence[Event], num_micro_batches: int, num_layers: int) -> Iterator[str]:
    """Losses, and gradients of layers, that a step's sums lack or contain repeatedly."""
    losses = Counter(micro_batch for ballot in ballots for micro_batch in ballot["losses"])
    gradients = Counter(
        (micro_batch, layer)
        for ballot in ballots
        for micro_batch, start, stop in ballot["gradients"]
        for layer in range(start, stop)
    )
    for micro_batch in sorted({*range(num_micro_batches), *losses, *(counted for counted, _ in gradients)}):
        wanted = int(micro_batch < num_micro_batches)
        if losses[micro_batch] != wanted:
            yield f"the loss of micro-batch {micro_batch} counts {losses[micro_batch]} times"
        wrong = {layer: times for layer in range(num_layers) if (times := gradients[micro_batch, layer]) != wanted}
        if wrong:
            yield f"gradients of micro-batch {micro_batch} count (layer: times) {wrong}"


def _lost_commits(record: Record) -> Iterator[str]:
    """A worker commits every step in order, and a recovery takes back at most one step."""
    newest: dict[int, int] = {}
    for event in record.all(Kind.STEP_COMMITTED):
        newest[event["epoch"]] = max(event["step"], newest.get(event["epoch"], 0))
    for worker_id, events in record.workers.items():
        last_step = None
        for event in events:
            if event["kind"] == Kind.STEP_COMMITTED:
                if last_step is not None and event["step"] != last_step + 1:
                    yield f"worker {worker_id} commits step {event['step']} after step {last_step}"
                last_step = event["step"]
            elif event["kind"] == Kind.RECOVERY:
                last_step = event["step"]
                epoch = event["epoch"]
                before = max((step for its_epoch, step in newest.items() if its_epoch < epoch), default=0)
                if last_step < before - 1:
                    problem = f"step {before} was committed, epoch {epoch} begins from step {last_step}"
                    yield f"{problem} on worker {worker_id}"


def _digests(record: Record, reference: Mapping[int, str] | None) -> Iterator[str]:
    """With exact numerics, every execution of a step has the same bits on every worker."""
    exact = record.settings.training.numerics != "fast"
    workers_by_bits: dict[tuple[int, int], dict[tuple[str, str], str]] = {}
    for event in record.all(Kind.STEP_COMMITTED):
        key = event["step"], 0 if exact else event["voted"]
        workers_by_bits.setdefault(key, {}).setdefault((event["digest"], repr(event["loss"])), event["worker_id"])
    for (step, _), kinds in sorted(workers_by_bits.items()):
        if len(kinds) > 1:
            yield f"step {step}: workers {', '.join(kinds.values())} have different bits"
        for (digest, _), worker_id in kinds.items():
            wanted = digest if reference is None else reference.get(step, "no such step")
            if (digest or exact) and wanted != digest:
                yield f"step {step}: worker {worker_id} has {digest}, the reference {wanted}"


def _survivors(record: Record) -> Iterator[str]:
    """A worker id belongs to one process with one memory, from its first view to its last."""
    ranks: dict[str, tuple[int, int]] = {}
    for epoch, published in record.views.items():
        for rank, worker_id, pid in published[0]["members"]:
            if ranks.setdefault(worker_id, (rank, pid)) != (rank, pid):
                before = "rank {} in process {}".format(*ranks[worker_id])
                yield f"worker {worker_id} had {before}, in epoch {epoch} it has rank {rank} in process {pid}"
    for worker_id, events in record.workers.items():
        begun = [event for event in events if event["kind"] == Kind.JOINED]
        if len(begun) > 1:
            yield f"worker {worker_id} has joined {len(begun)} times"
        pids = {event["pid"] for event in events if "pid" in event}
        if len(pids) > 1 or ranks.get(worker_id, (0, begun[0]["pid"]))[1] not in pids:
            yield f"worker {worker_id} has been in processes {sorted(pids)}"
        for event in events:
            if event["kind"] == Kind.RECOVERY and event["memory"] != begun[0]["memory"]:
                yield f"worker {worker_id} has lost its memory before epoch {event['epoch']}"


def _views(record: Record) -> Iterator[str]:
    """Workers continue together only in views that follow from one another."""
    follows = {epoch: published[0]["follows"] for epoch, published in record.views.items()}
    members = {epoch: _worker_ids(published[0]) for epoch, published in record.views.items()}
    for epoch, published in record.views.items():
        ranks = [rank for rank, _, _ in published[0]["members"]]
        if ranks != sorted(set(ranks)) or len(members[epoch]) != len(ranks):
            yield f"view {epoch} has a rank or a worker twice, or not in order: {published[0]['members']}"
        if follows[epoch] >= epoch or (follows[epoch] and follows[epoch] not in follows):
            yield f"view {epoch} follows view {follows[epoch]}"
    if not follows:
        return
    for worker_id, events in record.workers.items():
        entered = [event["epoch"] for event in events if event["kind"] in ENTERED]
        if any(later < earlier for earlier, later in pairwise(entered)):
            yield f"worker {worker_id} goes back to an earlier view: {entered}"
        for epoch in dict.fromkeys(entered):
            if worker_id not in members.get(epoch, ()):
                yield f"worker {worker_id} is in epoch {epoch}, in which no view has it"
    yield from _branches(sorted({event["epoch"] for event in record.all(Kind.STEP_COMMITTED)}), follows)


def _worker_ids(view: Event) -> set[str]:
    return {worker_id for _, worker_id, _ in view["members"]}


def _branches(lived: Sequence[int], follows: Mapping[int, int]) -> Iterator[str]:
    for earlier, later in pairwise(epoch for epoch in lived if epoch in follows):
        at = later
        while at > earlier:
            at = min(follows.get(at, 0), at - 1)
        if at != earlier:
            yield f"steps were committed in views {earlier} and {later}, though {later} does not follow from {earlier}"


def _primaries(record: Record) -> Iterator[str]:
    for epoch, published in record.views.items():
        if len(published) > 1:
            nodes = ", ".join(str(view["node_id"]) for view in published)
            yield f"epoch {epoch} was published {len(published)} times, by nodes {nodes}"
    # a primary may die before it publishes a view, and then nobody has entered it
    entered = {event["epoch"] for kind in ENTERED for event in record.all(kind)}
    for (earlier, before), (later, after) in pairwise((epoch, views[0]) for epoch, views in record.views.items()):
        if after["term"] < before["term"] and later in entered:
            yield f"view {later} is of term {after['term']}, view {earlier} before it of term {before['term']}"


def _deadlines(record: Record) -> Iterator[str]:
    """Every member writes events in time: no wait is longer than its limit."""
    elastic = record.settings.elasticity
    operation_s = elastic.collective_timeout_s
    recovery_s = operation_s + elastic.wait_for_workers_s + elastic.start_timeout_s

    def limit_s(event: Event) -> float:
        computing = event["kind"] in (Kind.BALLOT, Kind.STEP_COMMITTED) or str(event.get("name")) in PARTS
        return operation_s if computing else recovery_s

    frozen = {event["target_pid"] for event in record.all(Kind.FAULT) if event["what"] in ("stop", "hold")}
    end = max((event["t"] for events in record.files.values() for event in events), default=0.0)
    last = next(reversed(list(record.views.values())), None)
    remaining = _worker_ids(last[0]) if last else set()
    for worker_id, events in record.workers.items():
        since = next(number for number, event in enumerate(events) if event["kind"] == Kind.JOINED)
        heard = events[since:]
        if heard[0]["pid"] in frozen:
            continue
        for before, after in pairwise(heard):
            waited_s = after["t"] - before["t"]
            if waited_s > (allowed_s := limit_s(after)) + PATIENCE_S:
                name = after.get("name", after["kind"])
                yield f"worker {worker_id} was silent for {waited_s:.1f} s before {name}, {allowed_s:g} s are allowed"
        ended = heard[-1]["kind"] in (Kind.LEFT, Kind.ERROR)
        if worker_id in remaining and not ended and end - heard[-1]["t"] > limit_s(heard[-1]) + PATIENCE_S:
            yield f"worker {worker_id} was not heard of in the last {end - heard[-1]['t']:.1f} s of the run"
        yield from (
            f"worker {worker_id} gave up: {event['message']}"
            for event in heard
            if event["kind"] == Kind.ERROR and "DeadlineExceeded" in event["message"]
        )
