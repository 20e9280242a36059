"""The actions that the supervision of a node's workers returns, for the node to carry out."""

from dataclasses import dataclass

from elaswave.control.node.hangs import SaveStacks
from elaswave.control.primary.actions import RecordEvent, Warn
from elaswave.control.protocol import messages as msg


@dataclass(frozen=True, slots=True)
class ToWorker:
    worker_id: str
    message: msg.Message


@dataclass(frozen=True, slots=True)
class Kill:
    """The action of killing a process, and all that it has started."""

    pid: int


@dataclass(frozen=True, slots=True)
class ToPrimary:
    message: msg.Message


@dataclass(frozen=True, slots=True)
class MarkInterrupted:
    """The action of showing all workers, without a message to read, that no step can be completed in these views."""

    epochs: range


WorkerAction = ToWorker | MarkInterrupted | Kill | RecordEvent | ToPrimary | SaveStacks | Warn
