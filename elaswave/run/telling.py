"""Who prints an event that is a message for the user.

The process that records a message prints it, unless a command follows the run's events and prints them all. What
concerns the whole job is therefore told by one worker only. An error that ends its process is only recorded, as the
process prints it when it exits.

Events without a severity are progress, which `reports.console` prints.
"""

import logging
import os
from collections.abc import Callable
from typing import Any

from elaswave.base.log import worker_log
from elaswave.run.event_fields import Error, message_line
from elaswave.run.events import Recorder, Severity, TypedEvent, severity_of

FOLLOWED_VARIABLE = "ELASWAVE_FOLLOWED"  # 1 when a command prints the run's events
LOG_LEVELS = {Severity.INFO: logging.INFO, Severity.WARNING: logging.WARNING, Severity.ERROR: logging.ERROR}


def is_followed() -> bool:
    """Return whether a command prints the events of this process's run."""
    return os.environ.get(FOLLOWED_VARIABLE) == "1"


def tell[**P](recorder: Recorder, kind: Callable[P, TypedEvent], *args: P.args, **fields: P.kwargs) -> None:
    """Record an event with a `message` and a `severity`, and print it unless a command does."""
    event = recorder.emit(kind, *args, **fields)
    if not is_followed():
        worker_log.log(LOG_LEVELS[severity_of(event)], message_line(event))


def tell_warning(recorder: Recorder, message: str, **fields: Any) -> None:
    """Tell of something that needs attention, although the job has lost nothing; `fields` are those of `Error`."""
    tell(recorder, Error, message=message, severity=Severity.WARNING, is_warning=True, **fields)


def tell_error(recorder: Recorder, message: str, **fields: Any) -> None:
    """Tell that something is lost, such as a checkpoint or a copy of the state; `fields` are those of `Error`."""
    tell(recorder, Error, message=message, severity=Severity.ERROR, **fields)
