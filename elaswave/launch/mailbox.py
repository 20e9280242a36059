"""Memory in which a process leaves facts for its launcher, which decides by them.

It is the launcher's, so it outlives a process that is killed, and needs no storage. Each process has its own, which its
children share. A fact is one line of JSON, and is appended by one write.
"""

import contextlib
import json
import os
import secrets
from enum import StrEnum
from typing import Any

from elaswave.base import linux

VARIABLE = "ELASWAVE_MAILBOX"  # the path of this process's mailbox, and its name


class Topic(StrEnum):
    MARK = "mark"  # what an unedited script does: see `unedited/marks.py`
    TRAINED = "trained"  # the worker has committed the last step of the probation, or a later one
    SNAPSHOT_READ = "snapshot read"  # see `restarts/worker/progress.py`
    SUCCESSOR = "successor"  # the worker needs one, with these runs of trackers
    MAIN_WORK = "main work"  # after a pipeline's loop: see `MainWork`
    STOP_TIMEOUT = "stop timeout"  # seconds that a stop needs
    BEGINS_AGAIN = "begins again"  # with the seed of the others: see `unedited/start_seed.py`
    EXIT_REPORT = "exit report"


class MainWork(StrEnum):
    """What a worker still has to do as the main one, after a pipeline's loop."""

    NONE = "none"
    REPEATABLE = "repeatable"  # the job is open, so another worker would do it after a failure
    UNREPEATABLE = "unrepeatable"


def post(topic: Topic, fact: object) -> bool:
    """Leave a fact for this process's launcher, which can read it even after the process was killed.

    Return False if no launcher has given the process a mailbox, or that is closed.
    """
    path, _, name = os.environ.get(VARIABLE, "").partition(" ")
    line = f"\n{json.dumps([topic, fact])}\n".encode()  # a writer before may have been killed within its line
    try:
        if name not in os.readlink(path):  # the launcher has used the descriptor's number again
            return False
        descriptor = os.open(path, os.O_WRONLY | os.O_APPEND)
        try:
            return os.write(descriptor, line) == len(line)
        finally:
            os.close(descriptor)
    except OSError:
        return False


class Mailbox:
    """The launcher's side of one process's mailbox. What was posted before `close` can still be read after it.

    Attributes:
        variables: the environment variables for the process that posts.
    """

    def __init__(self) -> None:
        """Create an in-memory file by which a child process reports to its launcher; it outlives a killed child."""
        name = f"elaswave-mailbox-{secrets.token_hex(6)}"
        self._descriptor: int | None = linux.memfd_create(name)
        self.variables = {VARIABLE: f"/proc/{os.getpid()}/fd/{self._descriptor} {name}"}
        self._facts: dict[str, list[Any]] = {}
        self._offset = 0

    def facts(self, topic: Topic) -> list[Any]:
        """Return all facts about a topic, in the order in which they were posted."""
        self._collect()
        return self._facts.get(topic, [])

    def newest(self, topic: Topic) -> Any:
        """Return the last fact that was posted about a topic; None if there is none."""
        facts = self.facts(topic)
        return facts[-1] if facts else None

    def close(self) -> None:
        """Read the child process's remaining messages, which stay available, and close the in-memory file."""
        self._collect()
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _collect(self) -> None:
        """Read the facts that the process has posted since the last call, skipping lines that were cut."""
        if self._descriptor is None:
            return
        unread = os.pread(self._descriptor, os.fstat(self._descriptor).st_size - self._offset, self._offset)
        whole_lines = unread[: unread.rfind(b"\n") + 1]
        self._offset += len(whole_lines)
        for line in whole_lines.splitlines():
            with contextlib.suppress(ValueError):
                topic, fact = json.loads(line)
                self._facts.setdefault(topic, []).append(fact)
