"""The logger `elaswave`, through which the library's messages go.

By default it prints "elaswave: MESSAGE" to stderr from level INFO, and does not propagate to the root logger: a script
that calls `logging.basicConfig` sees no message twice. Scripts configure it like any other logger.
"""

import contextlib
import logging
import os
import sys
from collections.abc import Hashable
from functools import cache
from typing import TextIO

from elaswave.base import redaction

log = logging.getLogger("elaswave")
"""The package's logger. In the write sandbox its messages are hidden with the script's output: the other workers have
printed the same."""
worker_log = log.getChild("worker")
"""The logger for messages that only this process can give. They are shown in the write sandbox, too."""
agent_log = log.getChild("launch")
"""The logger of torchrun's agent. Under `elaswave run` it shows errors only, as the command prints the run's events."""


class TerminalHandler(logging.Handler):
    """Writes to whatever `sys.stderr` is at the moment, without secrets, and never raises."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(logging.Formatter("elaswave: %(message)s"))
        self.real_stderr: int | None = None  # the terminal's descriptor while the write sandbox hides all output

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record to stderr. Those of `worker_log` are shown even while the write sandbox hides output."""
        line = redaction.known().shown(self.format(record)) + "\n"
        with contextlib.suppress(Exception):  # stderr is closed or None, or a bar can't be redrawn
            if self.real_stderr is not None and record.name == worker_log.name:
                os.write(self.real_stderr, line.encode(errors="replace"))
            else:
                write_beside_bars(sys.stderr, line)


def write_beside_bars(stream: TextIO, text: str) -> None:
    """Write and flush text; this process's progress bars of tqdm are cleared before it, and redrawn after it."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(Exception):  # tqdm isn't loaded, or a bar can't be cleared
            stack.enter_context(sys.modules["tqdm"].tqdm.external_write_mode(stream, nolock=True))
        try:
            stream.write(text)
        except UnicodeEncodeError:  # the worker's locale lacks a character
            stream.write(text.encode("ascii", "backslashreplace").decode())
        stream.flush()


class Notices:
    """Tells of each topic only once, and of at most `limit` topics."""

    def __init__(self, logger: logging.Logger = worker_log, limit: int = 1000) -> None:
        self._logger = logger
        self._limit = limit
        self._topics = set[Hashable]()

    def is_due(self, topic: Hashable) -> bool:
        """Return whether a warning on this topic would still be shown."""
        return topic not in self._topics and len(self._topics) < self._limit

    def claim(self, topic: Hashable) -> bool:
        """Return whether a warning on this topic is still due, and count it as shown; the caller then shows it."""
        if is_due := self.is_due(topic):
            self._topics.add(topic)
        return is_due

    def tell(self, topic: Hashable, text: str) -> None:
        if self.claim(topic):
            self._logger.warning(text)


@cache
def warn_once(logger: logging.Logger, text: str) -> None:
    """Log a warning, unless this process has logged the same one before."""
    logger.warning(text)


# Importing torchao makes torch log a deprecation twice, and transformers imports torchao wherever it is installed.
logging.getLogger("torch.utils._pytree").addFilter(lambda record: "register_constant() on Enum" not in str(record.msg))
terminal = TerminalHandler()
if not log.handlers:  # otherwise the script has configured the logger before this import
    log.addHandler(terminal)
    log.propagate = False
if log.level == logging.NOTSET:
    log.setLevel(logging.INFO)
