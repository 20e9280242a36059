"""Reads a run folder for the checker: the fields of events and settings that it needs, with their types checked.

What a healthy step adds to a run stays out of memory: its commits and ballots are sorted on disk.
"""

import json
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, reduce
from operator import or_
from pathlib import Path
from typing import Annotated, Any, get_args, get_origin, get_type_hints

from pydantic import BaseModel, ConfigDict, Field, Strict, ValidationError, create_model
from pydantic_core import from_json

from elaswave.base.grouping import grouped
from elaswave.errors import ConfigError
from elaswave.run.by_step import EventsByStep
from elaswave.run.event_fields import EVENT_CLASSES
from elaswave.run.events import Kind
from elaswave.state.checkpoint import migrate

Number = Annotated[int, Field(ge=0, lt=1 << 63)]
Layer = Annotated[int, Field(ge=0, le=1 << 14)]  # bounded, as the checker goes through layers one by one
GradientPart = Annotated[
    tuple[Number, Layer, Layer], Strict(False)
]  # a micro-batch, and a range of layers; JSON has no tuples
SampleSpan = Annotated[tuple[Number, Number, Number], Strict(False)]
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


_NARROWED = _bounded(get_type_hints(EVENT_CLASSES[Kind.PLACE])["narrowed"])
_KINDS = dict(
    (
        _event_model(
            Kind.BALLOT,
            _WorkerEventModel,
            "step",
            "losses",
            gradients=(list[GradientPart], ...),
            samples=(list[SampleSpan], []),
        ),
        _event_model(Kind.PLACE, EventModel, "step", "sources", "checkpoint", "run", narrowed=(_NARROWED, None)),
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


@dataclass
class ProcessRecord:
    """What the checker keeps of the events of one process, in the order in which it wrote them.

    Of commits that follow each other in one view, `events` has only the first, with the further field `last_step`.
    """

    events: list[dict[str, Any]] = field(default_factory=list)  # of the kinds that it validates, without ballots
    joined: Event | None = None
    last: Event = field(default_factory=dict)  # of any kind
    pids: set[int] = field(default_factory=set)
    silences: list[tuple[float, Event]] = field(default_factory=list)  # long ones as a member, and what ended each

    def add(self, event: Event, silence_min_s: float) -> None:
        if self.joined is not None and (silent_s := event["t"] - self.last["t"]) > silence_min_s:
            self.silences.append((silent_s, event))
        self.last = event
        if "pid" in event:
            self.pids.add(event["pid"])
        if event["kind"] == Kind.JOINED:
            self.joined = self.joined or event
        if event["kind"] == Kind.STEP_COMMITTED:
            self._add_commit(event)
        elif event["kind"] in _KINDS and event["kind"] != Kind.BALLOT:
            self.events.append(dict(event))

    def _add_commit(self, commit: Event) -> None:
        before = self.events[-1] if self.events else {}
        follows = (before.get("last_step"), before.get("epoch")) == (commit["step"] - 1, commit["epoch"])
        if follows and not commit.get("loaded"):
            before["last_step"] = commit["step"]
        else:
            self.events.append({**commit, "last_step": commit["step"]})


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    folder: Path  # of the run
    settings: Settings  # of the run; defaults if they were not written
    files: Sequence[ProcessRecord]
    all_commits: EventsByStep
    ballots: EventsByStep
    skipped_steps: Sequence[int]
    num_layers: int  # that any ballot has gradients of
    newest_t: float  # of all events

    @cached_property
    def workers(self) -> Mapping[str, ProcessRecord]:
        """The record of each worker that has joined, by its id."""
        return {process.joined["worker_id"]: process for process in self.files if process.joined is not None}

    @cached_property
    def views(self) -> Mapping[int, Sequence[Event]]:
        """The events that have published each view, by its epoch in ascending order."""
        by_epoch = grouped((event["epoch"], event) for event in self.all(Kind.VIEW))
        return dict(sorted(by_epoch.items()))

    @property
    def commits(self) -> Iterator[Event]:
        """The commits of all steps in order, as `commits_of` gives them."""
        return (commit for step in self.all_commits for commit in self.commits_of(step))

    def commits_of(self, step: int) -> list[Event]:
        """Return a step's commits in order of time, without those that going back to a checkpoint has discarded."""
        commits = sorted(self.all_commits.get(step, ()), key=lambda event: event["t"])
        return [commit for commit in commits if step <= self._last_kept_step(commit["epoch"])]

    def counted_ballots(self, step: int, epoch: int) -> list[Event]:
        """Return each worker's last ballot for a step in a view; an earlier one may be corrupted."""
        ballots = (ballot for ballot in self.ballots.get(step, ()) if ballot["epoch"] == epoch)
        return [*{ballot["worker_id"]: ballot for ballot in ballots if ballot["worker_id"] in self.workers}.values()]

    def trusted_commits_of(self, step: int) -> list[Event]:
        """Return `commits_of` a step, without those of workers that were excluded for its wrong weights."""
        return [commit for commit in self.commits_of(step) if (step, commit["worker_id"]) not in self._corrupted]

    @cached_property
    def stretches(self) -> list[Event]:
        """The first commit of each stretch of steps, whose `last_step` is the last one that was not discarded."""
        ends = [(first, self._last_kept_step(first["epoch"])) for first in self.all(Kind.STEP_COMMITTED)]
        return [{**first, "last_step": min(first["last_step"], end)} for first, end in ends if first["step"] <= end]

    def _last_kept_step(self, epoch: int) -> float:
        """Return the step behind which the commits of a view were discarded; infinity if none were."""
        return min((event["to"] for event in self.all(Kind.WENT_BACK) if epoch <= event["epoch"]), default=math.inf)

    @cached_property
    def _corrupted(self) -> set[tuple[int, str]]:
        wrong = [event for event in self.all(Kind.WRONG) if (event["what"], event["cause"]) == ("weights", "processor")]
        return {(event["step"], event["target_worker_id"]) for event in wrong}

    @property
    def processes(self) -> list[Event]:
        """The event with which each agent and each worker has announced its process."""
        return [*self.all(Kind.NODE), *self.all(Kind.JOINED)]

    def all(self, kind: str) -> Sequence[Event]:
        """Return the events of one kind that the records of all processes have, in order of time."""
        return self._by_kind.get(kind, ())

    @cached_property
    def _by_kind(self) -> Mapping[str, Sequence[Event]]:
        events = sorted((event for process in self.files for event in process.events), key=lambda event: event["t"])
        return grouped((event["kind"], event) for event in events)


def read_record(folder: Path, until_t: float = math.inf) -> RunRecord:
    """Read a run folder, without the events after `until_t`; raises ConfigError for invalid events.

    Skips lines that a killed process or a full disk has truncated.
    """
    settings = _settings(folder / "config.json")
    files = {path: ProcessRecord() for path in sorted((folder / "events").glob("*.jsonl"))}
    commits, ballots = EventsByStep(), EventsByStep()
    skipped_steps = set[int]()
    num_layers = 0
    newest_t = -math.inf
    for path, process in files.items():
        for event in migrate.with_corrected_times(_events(path)):
            newest_t = max(newest_t, min(event["t"], until_t))
            if event["t"] > until_t:
                continue
            process.add(event, settings.elasticity.collective_timeout_s)
            if event["kind"] == Kind.STEP_COMMITTED:
                commits.add(event["step"], event)
                skipped_steps.update([event["step"]] if event.get("skipped") else ())
            elif event["kind"] == Kind.BALLOT:
                ballots.add(event["step"], event)
                num_layers = max([num_layers, *(stop for _, _, stop in event["gradients"])])
    if newest_t == -math.inf:
        raise ConfigError("run", str(folder), "has no events that could be checked")
    return RunRecord(
        folder=folder,
        settings=settings,
        files=list(files.values()),
        all_commits=commits,
        ballots=ballots,
        skipped_steps=sorted(skipped_steps),
        num_layers=num_layers,
        newest_t=newest_t,
    )


def _settings(path: Path) -> Settings:
    """Read the settings that the checker needs from a run's config.json; the defaults if the file is unreadable."""
    try:
        given = json.loads(path.read_text())
    except OSError, ValueError, RecursionError:
        return Settings()
    try:
        return Settings.model_validate(given)
    except ValidationError as error:
        raise ConfigError("run", str(path), f"cannot be the settings of a run: {_describe(error)}") from None


def _events(path: Path) -> Iterator[Event]:
    """Yield the events of one file, without truncated lines. Raises ConfigError for an event with invalid fields."""
    for number, line in enumerate(_lines(path), start=1):
        event = _parsed(line)
        if not isinstance(event, dict):
            continue
        if (invalid_field := validation_problem(event)) is not None:
            problem = f"line {number} cannot be relied on, of kind {str(event.get('kind'))[:40]!r}: {invalid_field}"
            raise ConfigError("run", str(path), f"{problem}; it is damaged, or of another version")
        yield event


def _lines(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
        yield from file


def _parsed(line: bytes) -> object:
    """Parse a line of JSON; None if it is truncated or invalid."""
    try:
        return from_json(line)
    except ValueError:  # pydantic's parser refuses lone surrogates, which Python's accepts
        try:
            return json.loads(line)
        except ValueError, RecursionError:
            return None
