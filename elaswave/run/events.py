"""The kinds of events that the system records, who receives them, and the seven phases of a recovery.

An event is one JSON object: `t` (wall seconds), `kind` (a name from `Kind`), `rank`, `worker_id`, `pid`, and the
fields of its kind, see `event_fields`. The same objects feed the JSONL files, the console, the trace and the report.
"""

from collections.abc import Callable, Mapping
from enum import StrEnum
from typing import Any, ClassVar, Protocol, cast

from elaswave.base.clock import Clock, SystemClock

EVENT_CLOCK = SystemClock()  # the fault `clock` doesn't set this one, or the events could not be compared in time


class Phase(StrEnum):
    DETECT = "detect"
    AGREE = "agree"
    PLAN = "plan"
    RELINK = "relink"
    RESTORE = "restore"
    MIGRATE = "migrate"
    RESUME = "resume"


BY_SCRIPT = "ended by the script"
"""Reason of LEFT when the script has left its loop before `training.steps`, which also ends the job."""

GOES_BACK = "goes back to an older checkpoint"
"""Reason of LEFT when all workers end, and are started again."""

FOR_STRAGGLER = "who is slow"
"""Cause of a RECOVERY in the same view that moves layers from or to a straggler."""

PHASES = frozenset(str(phase) for phase in Phase)


def phase_title(name: str) -> str:
    """Give the name by which displays call a part of a recovery."""
    return {"relink": "reconnect", "redo": "rest of step"}.get(name, name)


class StepPart(StrEnum):
    FORWARD = "forward"
    BACKWARD = "backward"
    REDUCE = "reduce"
    VOTE = "vote"
    STEP = "step"
    GATHER = "gather"
    COMMIT = "commit"
    SNAPSHOT = "snapshot"


class Kind(StrEnum):
    """Kinds of events; `event_fields` documents the fields of each."""

    RUN = "run"
    NODE = "node"
    ENDED = "ended"
    JOINED = "joined"
    LEFT = "left"
    STOPPED = "stopped"
    VIEW = "view"
    SPAN = "span"
    BALLOT = "ballot"
    STEP_COMMITTED = "step_committed"
    RECOVERY = "recovery"
    CLOCKS = "clocks"
    FAULT = "fault"
    COSTS = "costs"
    SLOW = "slow"
    REPLANNED = "replanned"
    SCALES = "scales"
    WRONG = "wrong"
    WENT_BACK = "went_back"
    REVIEWED = "reviewed"
    REST = "rest"
    DEATH = "death"
    SPARE = "spare"
    WAITING = "waiting"
    REPLAYED = "replayed"
    VARIABLES = "variables"
    METRICS = "metrics"
    HELD_OUT = "held_out"
    CHECKPOINT = "checkpoint"
    MILESTONE_COMMAND = "milestone_command"
    PLACE = "place"
    RESUMED = "resumed"
    STAGES = "stages"
    SERVER = "server"
    ERROR = "error"
    SCRIPT_STARTED = "script_started"
    SCRIPT_RESUMED = "script_resumed"
    SCRIPT_STEP = "script_step"
    SCRIPT_STOPPED = "script_stopped"


class Severity(StrEnum):
    """How bad the news of a message for the user is."""

    INFO = "info"
    WARNING = "warning"  # something needs attention, but nothing is lost
    ERROR = "error"


def severity_of(event: Mapping[str, Any]) -> Severity:
    """Return the severity of a message. Earlier releases recorded none, and only marked their warnings."""
    if event.get("severity") in tuple(Severity):
        return Severity(event["severity"])
    if event.get("kind") != Kind.ERROR:
        return Severity.INFO
    return Severity.WARNING if event.get("is_warning") else Severity.ERROR


class TypedEvent(Protocol):
    """An event as an object of its class in `event_fields`."""

    kind: ClassVar[Kind]


class Sink(Protocol):
    """Receives events. A sink must never raise into the training."""

    def emit(self, event: Mapping[str, Any]) -> None: ...

    def close(self) -> None: ...


LOGGED = "logged/"
COMMON_FIELDS = frozenset({"t", "kind", "step", "rank", "worker_id", "pid"})


def as_fields(logged: Mapping[str, float]) -> dict[str, Any]:
    """Return a script's numbers as fields of the event `metrics`, where they replace none of ours."""
    return {LOGGED * (name in COMMON_FIELDS or name.startswith(LOGGED)) + name: logged[name] for name in logged}


def logged_in(event: Mapping[str, Any]) -> dict[str, Any]:
    """Return the numbers of an event `metrics` by the names that the script has given them."""
    return {name.removeprefix(LOGGED): value for name, value in event.items() if name not in COMMON_FIELDS}


class Recorder:
    """Adds the time and `identity`, such as rank and process id, to events, and passes them to the sinks in order."""

    def __init__(
        self,
        sinks: tuple[Sink, ...] = (),
        identity: Mapping[str, Any] | None = None,
        clock: Clock = EVENT_CLOCK,
        *,
        trackers: tuple[Sink, ...] = (),
    ) -> None:
        """Prepare to pass events to `sinks` and `trackers`, with the fields of `identity` and the time of `clock`."""
        self._sinks = (*trackers, *sinks)
        self._trackers = trackers
        self.identity: dict[str, Any] = dict(identity or {})
        self.clock = clock
        self._deferred = list[Callable[[], None]]()

    def defer(self, record: Callable[[], None]) -> None:
        """Postpone a call that records an event, because its content isn't known yet.

        The call runs before any later event is recorded, except for spans.
        """
        self._deferred.append(record)

    def flush_deferred(self) -> None:
        """Record the events that `defer` has postponed, in their order."""
        while self._deferred:
            self._deferred.pop(0)()

    def emit[**P](self, kind: Callable[P, TypedEvent], /, *_: P.args, **fields: P.kwargs) -> Mapping[str, Any]:
        """Record and return an event; `kind` is its class in `event_fields`, by which `fields` are type-checked."""
        name = cast(type[TypedEvent], kind).kind
        if name is not Kind.SPAN:
            self.flush_deferred()
        event = {"t": self.clock.wall(), "kind": str(name), **self.identity, **fields}
        for sink in self._sinks:
            sink.emit(event)
        return event

    def track(self, kind: Kind, /, **fields: Any) -> None:
        """Tell only the trackers something that this worker doesn't record; `reports.trackers` lists what they need."""
        for tracker in self._trackers:
            tracker.emit({"t": self.clock.wall(), "kind": str(kind), **fields})

    def close(self) -> None:
        self.flush_deferred()
        for sink in self._sinks:
            sink.close()
