"""What a worker tells the user itself. Under `elaswave run` and `launch`, the command prints the events instead."""

from typing import Any

from elaswave.base.log import worker_log
from elaswave.run.event_fields import Error, message_line
from elaswave.run.events import Recorder
from elaswave.run.telling import is_followed


def tell_user(message: str) -> None:
    """Print the message of an event, unless the command prints the run's events."""
    if not is_followed():
        worker_log.warning(message)


def tell_error(recorder: Recorder, message: str, **fields: Any) -> None:
    """Record an `Error` with these fields, and print it on this worker, which may be the only one that sees it."""
    recorder.emit(Error, message=message, **fields)
    tell_user(message_line({"kind": Error.kind, "message": message, **recorder.identity, **fields}))
