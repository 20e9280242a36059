"""The actions that the primary's decisions return, for its node to carry out."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from elaswave.base.topology import View
from elaswave.control.protocol.messages import Message
from elaswave.run.events import TypedEvent


@dataclass(frozen=True, slots=True)
class Send:
    node_id: str
    message: Message


@dataclass(frozen=True, slots=True)
class Drop:
    """The action of closing the connection to a node."""

    node_id: str


@dataclass(frozen=True, slots=True)
class Published:
    """The action of recording a published view. `follows` and `silent_s` are the fields of its event."""

    view: View
    follows: int
    silent_s: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Warn:
    """The action of writing a warning to the terminal and to the run's events."""

    message: str


class RecordEvent:
    """The action of recording an event; it takes the arguments of `Recorder.emit`."""

    __match_args__ = "kind", "fields"

    def __init__[**P](self, kind: Callable[P, TypedEvent], *_: P.args, **fields: P.kwargs) -> None:
        self.kind: Any = kind
        self.fields: Mapping[str, Any] = fields


Event = Published | RecordEvent | Warn
Action = Send | Drop | Event
