"""One job owns a folder of checkpoints, by a lease that needs neither file locks nor synchronized clocks.

Each job writes only a file of its own, `<number>-<job>`, and the largest name is the owner's. The owner keeps changing
that file. Another job watches it: if it changes, the owner lives. If it doesn't for a while, by the watcher's clock, or
names only processes that are dead, the watcher takes the next number. So the number is a fencing token: an owner that
was only frozen finds a larger one when it is about to publish or delete something.

Scripts often list a framework's folder of checkpoints, so the files lie beside it, as in `.out.elaswave-owner/` for
`out/`. A job looks for a new owner right before it publishes or deletes.
"""

import json
import os
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from pydantic import BaseModel

from elaswave.base import files, processes
from elaswave.base.clock import Deadline
from elaswave.errors import LaunchError
from elaswave.state.checkpoint import remote, storage

RECORDS_FOLDER = ".elaswave-owner"
RECORD_NAME = re.compile(r"([1-9]\d{0,17})-([0-9a-z]+)")
RECORD_BYTES = 4096  # always, so that a renewal needs no room on a full disk
RECORDS_KEPT = 16  # by its record, a new worker of a superseded job knows that it must not take the folder back
PROCESSES_MAX = 64
NAME_MAX = 100
POLLS_PER_RENEWAL = 8


class Timing(NamedTuple):
    renewal_s: float
    expiry_s: float


ON_DISK = Timing(renewal_s=2.0, expiry_s=15.0)
IN_STORE = Timing(renewal_s=10.0, expiry_s=40.0)  # where requests cost money
ON_FUSE = Timing(renewal_s=10.0, expiry_s=80.0)  # which uploads a file once it rests, and shows old ones for a minute


class NotOwner(LaunchError):
    """Another job owns the folder."""


class Token(NamedTuple):
    number: int
    job: str

    def __str__(self) -> str:
        return f"{self.number}-{self.job}"


class Record(BaseModel, frozen=True):
    """The content of a job's lease file; the defaults stand for a file that is torn."""

    run: str = "unknown"
    host: str = "unknown"
    nonce: str = ""  # another one with each renewal
    is_released: bool = False
    pid_namespace: str = ""
    workers: tuple[tuple[int, int], ...] = ()  # pid and start time of each, if all are on one machine

    def __str__(self) -> str:
        return f"run {self.run!r} on host {self.host!r}"

    def has_ended(self) -> bool:
        """Return whether the job has released its lease, or all of its workers are known to be dead.

        A process is in one job at a time, so a job whose only live worker is this very process has ended, too.
        """
        if self.is_released:
            return True
        if not self.workers or self.pid_namespace != processes.pid_namespace():
            return False
        return not any(pid != os.getpid() and processes.is_alive(pid, ticks) for pid, ticks in self.workers)


class Lease:
    """One worker's handle on its job's lease of `folder`; all workers use it without a message between them.

    Args:
        records: the folder with the files of all jobs.
        job: the job's id: letters and digits that no other job has.
        pids: returns the process ids of all workers, or none if they are on several machines.
        on_wait: called with a message when the lease begins to watch another owner.
    """

    def __init__(
        self,
        folder: Path,
        records: Path,
        *,
        job: str,
        run: str,
        pids: Callable[[], Sequence[int]] = tuple,
        on_wait: Callable[[str], object] = lambda message: None,
    ) -> None:
        """Prepare a lease that keeps other jobs from writing checkpoints to `folder`; it isn't acquired yet."""
        self.folder = folder
        self.timing = IN_STORE if remote.is_remote(records) else ON_FUSE if storage.is_fuse(records) else ON_DISK
        self.has_waited = False  # it has had to wait for another job's lease
        self.refusal = ""  # the error message, once this job is known not to be the owner
        self._records = records
        self._job = job
        self._run = run
        self._pids = pids
        self._on_wait = on_wait
        self._token: Token | None = None  # the name of this job's lease file; the largest one is the owner's

    def confirm(self) -> None:
        """Check that this job is the owner; the first call makes it so if it can. Raises NotOwner, or OSError."""
        if self._token is None and not self.refusal:
            self._acquire()
        if self._token and not self.refusal and (owner := max([self._token, *self._list()])).job != self._job:
            self.refusal = (
                f"another job has taken over {self.folder}: {self._read(owner) or Record()}. This job ends, and "
                "changes nothing there. To run both, give each a folder of its own"
            )
        if self.refusal:
            raise NotOwner(self.refusal)

    def renew(self) -> None:
        self.confirm()
        self._write()

    def release(self) -> None:
        """Give up the lease, so that the next job can begin at once.

        If this job took the folder from another one, its file stays, marked as released: that job may only be frozen,
        and must find out that it has lost the folder.
        """
        if self._token is None or self.refusal:
            return
        if self._token.number > 1:
            self._write(is_released=True)
        elif self._list() == [self._token]:
            self._remove(self._token)
            if not remote.is_remote(self._records):
                self._records.rmdir()

    def _acquire(self) -> None:
        """Take the lease once its owner has ended or it has expired; set `refusal` if the owner shows that it lives."""
        watched: tuple[Token, Record] | None = None
        expiry = Deadline(self.timing.expiry_s)
        while True:
            has_expired = watched is not None and expiry.passed()  # decided before the reads, as they may stall
            tokens = self._list()
            if of_this_job := [token for token in tokens if token.job == self._job]:
                self._token = of_this_job[-1]
                return
            record = self._read(tokens[-1]) if tokens else None
            if record is None or record.has_ended():
                break
            if watched is None:
                watched = tokens[-1], record
                expiry = Deadline(self.timing.expiry_s)
                self.has_waited = True
                self._on_wait(
                    f"{self.folder} belongs to {record}; waiting up to {expiry.timeout_s:g} s to see if it lives"
                )
            elif watched != (tokens[-1], record):  # the owner has renewed its lease
                self.refusal = (
                    f"another job is running, and writes its checkpoints to {self.folder}: {record}. Stop that job "
                    "first, or give this one a folder of its own"
                )
                return
            elif has_expired:
                break
            time.sleep(self.timing.renewal_s / POLLS_PER_RENEWAL)
        self._token = Token(tokens[-1].number + 1 if tokens else 1, self._job)
        with suppress(OSError):  # each renewal tries again
            self._write()
            for token in tokens[:-RECORDS_KEPT]:
                self._remove(token)

    # -- the files -------------------------------------------------------------------------------------------------

    def _list(self) -> list[Token]:
        """Return the tokens of all jobs' lease files in ascending order; the last one is the owner's."""
        matches = map(RECORD_NAME.fullmatch, remote.names_in(self._records))
        return sorted(Token(int(match[1]), match[2]) for match in matches if match)

    def _read(self, token: Token) -> Record | None:
        """Return the record of a token; None if its file has been removed."""
        try:
            content = remote.read_start(self._records / str(token), RECORD_BYTES)
        except FileNotFoundError:
            return None
        try:
            return Record.model_validate_json(content)
        except ValueError:
            return Record()  # the file is being rewritten, or torn

    def _write(self, *, is_released: bool = False) -> None:
        """Write this job's lease file with new content, which shows watchers that the job lives or `is_released`."""
        pids = self._pids()
        record = Record(
            run=self._run[:NAME_MAX],
            host=os.uname().nodename,
            nonce=os.urandom(8).hex(),
            is_released=is_released,
            pid_namespace=processes.pid_namespace(),
            workers=tuple((pid, processes.started_ticks(pid)) for pid in pids) if len(pids) <= PROCESSES_MAX else (),
        )
        content = json.dumps(record.model_dump()).ljust(RECORD_BYTES).encode()
        path = self._records / str(self._token)
        if remote.is_remote(path):
            remote.write_bytes(path, content)
            return
        self._records.mkdir(parents=True, exist_ok=True)

        def write(flags: int) -> None:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | flags, 0o666), "wb") as file:
                file.write(content)

        if not files.is_supported(lambda: write(0)):
            write(os.O_TRUNC)  # a mounted bucket may only replace whole files

    def _remove(self, token: Token) -> None:
        with remote.accessing(self._records, "written"):
            (self._records / str(token)).unlink(missing_ok=True)


held: list[Lease] = []
"""The leases that this process holds. All code that publishes or deletes a checkpoint calls `confirm` right before."""


def confirm(path: Path) -> None:
    """Raise NotOwner if the path is in a folder that this job has lost, and OSError if that can't be told."""
    for lease in tuple(held):
        if f"{path.absolute()}/".startswith(f"{str(lease.folder).rstrip('/')}/"):
            lease.confirm()
