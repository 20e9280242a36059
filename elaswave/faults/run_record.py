"""Reads a run folder for the checker: the fields of events and settings that it needs, with their types checked."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, reduce
from operator import or_
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, Strict, ValidationError, create_model
from pydantic_core import from_json

from elaswave.base.grouping import grouped
from elaswave.errors import ConfigError
from elaswave.run.event_fields import EVENT_CLASSES
from elaswave.run.events import Kind

Number = Annotated[int, Field(ge=0, lt=1 << 63)]
Layer = Annotated[int, Field(ge=0, le=1 << 14)]  # bounded, as the checker goes through layers one by one
GradientPart = Annotated[
    tuple[Number, Layer, Layer], Strict(False)
]  # a micro-batch, and a range of layers; JSON has no tuples
Seconds = Annotated[float, Field(allow_inf_nan=False)]


class _Strict(BaseModel):
    model_config = ConfigDict(strict=True)


class EventModel(_Strict):
    """The fields that the checker validates in an event of any kind."""

    kind: str
    t: Seconds
    pid: Number = 0
    worker_id: str = ""


class _WorkerEventModel(EventModel):
    pid: Number
    worker_id: str
    epoch: Number


def _bounded(hint: Any) -> Any:
    """Turn the type of an event's field into the stricter type that the checker validates it with.

    Integers must be from 0 to below 2**63, floats must be finite, and tuples may be JSON's lists.
    """
    origin = get_origin(hint)
    parts: Any = tuple(map(_bounded, get_args(hint)))
    if origin is tuple:
        return Annotated[tuple[parts], Strict(False)]  # JSON has lists alone
    if origin is Sequence:
        return list[parts]
    return reduce(or_, parts) if parts else {int: Number, float: Seconds}.get(hint, hint)  # a union, or a plain type


def _event_model(
    kind: Kind, base: type[EventModel], *names: str, **others: tuple[Any, Any]
) -> tuple[str, type[EventModel]]:
    """Return the name of a kind of event, and a model that validates the fields which the checker needs.

    The fields in `names` get their types from `event_fields`; `others` have a type and a default of their own.
    """
    hints = get_type_hints(EVENT_CLASSES[kind])
    fields: Any = {name: (_bounded(hints[name]), ...) for name in names} | others
    return str(kind), create_model(kind, __base__=base, **fields)


_KINDS = dict(
    (
        _event_model(Kind.BALLOT, _WorkerEventModel, "step", "losses", gradients=(list[GradientPart], ...)),
        _event_model(Kind.ERROR, EventModel, "message"),
        _event_model(Kind.FAULT, EventModel, "what", "target_pid", ahead_s=(Seconds, 0.0)),
        _event_model(Kind.JOINED, _WorkerEventModel, "started_ticks", "listeners", "memory"),
        _event_model(Kind.LEFT, EventModel, "reason"),
        _event_model(Kind.NODE, EventModel, "started_ticks", "listeners", pid=(Number, ...)),
        _event_model(Kind.RECOVERY, _WorkerEventModel, "step", "memory"),
        _event_model(Kind.STEP_COMMITTED, _WorkerEventModel, "step", "voted", "digest", "loss"),
        _event_model(Kind.REVIEWED, EventModel, doubtful_from=(Number | None, None)),
        _event_model(Kind.WENT_BACK, EventModel, "to", "epoch"),
        _event_model(Kind.WRONG, EventModel, "step", "what", "cause", "target_worker_id"),
        _event_model(Kind.VIEW, EventModel, "epoch", "follows", "term", "node_id", "members"),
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


def validation_problem(event: Mapping[str, Any]) -> str | None:
    """Return what is wrong with an event's fields, or None if they are valid."""
    try:
        _KINDS.get(str(event.get("kind")), EventModel).model_validate(event)
    except ValidationError as error:
        return _describe(error)
    return None


def _describe(error: ValidationError) -> str:
    first = error.errors(include_url=False, include_context=False)[0]
    return f"{'.'.join(map(str, first['loc']))}: {first['msg']}"


Event = Mapping[str, Any]


@dataclass(frozen=True)
class RunRecord:
    folder: Path  # of the run
    settings: Settings  # of the run; defaults if they were not written
    files: Mapping[str, Sequence[Event]]  # by file name the events of one process, in the order in which it wrote them

    @cached_property
    def workers(self) -> Mapping[str, Sequence[Event]]:
        """The events of each worker that has joined, by its id."""
        by_worker = {}
        for events in self.files.values():
            joined = next((event for event in events if event["kind"] == Kind.JOINED), None)
            if joined is not None:
                by_worker[str(joined["worker_id"])] = events
        return by_worker

    @cached_property
    def views(self) -> Mapping[int, Sequence[Event]]:
        """The events that have published each view, by its epoch in ascending order."""
        by_epoch = grouped((event["epoch"], event) for event in self.all(Kind.VIEW))
        return dict(sorted(by_epoch.items()))

    @cached_property
    def commits(self) -> list[Event]:
        """The commit events, without those that were discarded when the job went back to a checkpoint."""
        commits = self.all(Kind.STEP_COMMITTED)
        for rollback in self.all(Kind.WENT_BACK):
            commits = [
                event for event in commits if event["step"] <= rollback["to"] or event["epoch"] > rollback["epoch"]
            ]
        return commits

    @cached_property
    def trusted_commits(self) -> list[Event]:
        """The `commits`, without those of workers that were excluded for the wrong weights that they committed."""
        wrong = [event for event in self.all(Kind.WRONG) if (event["what"], event["cause"]) == ("weights", "processor")]
        corrupted = {(event["step"], event["target_worker_id"]) for event in wrong}
        return [event for event in self.commits if (event["step"], event["worker_id"]) not in corrupted]

    @property
    def processes(self) -> list[Event]:
        """The event with which each agent and each worker has announced its process."""
        return [*self.all(Kind.NODE), *self.all(Kind.JOINED)]

    def until(self, t: float) -> "RunRecord":
        files = {name: [event for event in events if event["t"] <= t] for name, events in self.files.items()}
        return replace(self, files=files)

    def all(self, kind: str) -> list[Event]:
        """Return the events of one kind from all processes, in order of time."""
        return sorted(self._by_kind.get(kind, ()), key=lambda event: event["t"])

    @cached_property
    def _by_kind(self) -> Mapping[str, Sequence[Event]]:
        return grouped((event["kind"], event) for events in self.files.values() for event in events)


def read_record(folder: Path) -> RunRecord:
    """Read a run folder. Skips lines that a killed process or a full disk has truncated; raises for invalid events."""
    files = {
        path.name: _with_corrected_times(list(_events(path))) for path in sorted((folder / "events").glob("*.jsonl"))
    }
    if not any(files.values()):
        raise ConfigError("run", str(folder), "has no events that could be checked")
    return RunRecord(folder=folder, settings=_settings(folder / "config.json"), files=files)


def _settings(path: Path) -> Settings:
    """Read the settings that the checker needs from a run's config.json; the defaults if the file is unreadable."""
    try:
        given = json.loads(path.read_text())
    except (OSError, ValueError, RecursionError):
        return Settings()
    try:
        return Settings.model_validate(given)
    except ValidationError as error:
        raise ConfigError("run", str(path), f"cannot be the settings of a run: {_describe(error)}") from None


def _events(path: Path) -> Iterator[Event]:
    """Yield the events of one file, without truncated lines. Raises ConfigError for an event with invalid fields."""
    for number, line in enumerate(path.read_bytes().split(b"\n"), start=1):
        event = _parsed(line)
        if not isinstance(event, dict):
            continue
        if (invalid_field := validation_problem(event)) is not None:
            problem = f"line {number} cannot be relied on, of kind {str(event.get('kind'))[:40]!r}: {invalid_field}"
            raise ConfigError("run", str(path), f"{problem}; it is damaged, or of another version")
        yield event


def _parsed(line: bytes) -> object:
    """Parse a line of JSON; None if it is truncated or invalid."""
    try:
        return from_json(line)
    except ValueError:  # pydantic's parser refuses lone surrogates, which Python's accepts
        try:
            return json.loads(line)
        except (ValueError, RecursionError):
            return None


def _with_corrected_times(events: Sequence[Event]) -> list[Event]:
    """Return the events of a process with correct times, also if an earlier release has let a fault shift them."""
    corrected = []
    ahead_s = 0.0
    for event in events:
        corrected.append({**event, "t": event["t"] - ahead_s} if ahead_s else event)
        if event["kind"] == Kind.FAULT and "ahead_s" in event:
            ahead_s = event["ahead_s"]
    return corrected
