"""Keeps the leases of a job's checkpoint folders while it trains, and ends the job if it loses one.

Each lease has a thread, so that storage that stalls holds up neither a step nor a heartbeat.
"""

import logging
import os
import threading
import zlib
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from elaswave.base.log import log
from elaswave.base.topology import machines
from elaswave.launch.worker import sandbox_hooks
from elaswave.state.checkpoint import folders, lease
from elaswave.state.checkpoint.lease import RECORDS_FOLDER, Lease, NotOwner

if TYPE_CHECKING:
    from elaswave.core.client import Client

STORAGE_TIMEOUT_S = 10.0  # for which stalled storage may delay the start, or the end
RENEWALS_MISSED_MAX = 3  # in a row; one may meet that of the other member
UNPROTECTED = (
    "warning: the lease of {folder} can't be renewed ({error}). A second job that starts there would take the folder, "
    "and end this one; allow overwriting files there, or start no second job"
)


def records_of_framework(folder: Path) -> Path:
    """Return where the lease records of a framework's checkpoint folder go: beside the folder, if possible.

    Scripts take each entry in the folder for a checkpoint, or refuse to start unless it is empty.
    """
    if folders.is_remote(folder):
        return folder / RECORDS_FOLDER
    folder = folder.resolve()
    if folder.is_mount() or (folder.parent.exists() and not os.access(folder.parent, os.W_OK)):
        return folder / RECORDS_FOLDER
    return folder.with_name(f".{folder.name}{RECORDS_FOLDER}")


class CheckpointLeases:
    """One worker's part in holding the leases of the checkpoint folders, for one training."""

    def __init__(self, client: Client, run: str) -> None:
        """Prepare to hold leases on the job's checkpoint folders, so that no other job writes there meanwhile."""
        self._client = client
        self._run = run
        self._folders: dict[Path, Path] = {}  # the checkpoint folders, by the folder of their lease records
        self._threads: dict[Lease, threading.Thread] = {}
        self._stopping = threading.Event()
        self._releases = False  # the threads give up their leases when they stop
        self._has_rank = False

    @property
    def has_folders(self) -> bool:
        return bool(self._folders)

    def add_folder(self, folder: Path) -> None:
        """Add a checkpoint folder whose lease is to be held. Call this before the first step."""
        self._folders[folder / RECORDS_FOLDER] = folder

    def add_framework_folder(self, folder: Path, file_pattern: str = "") -> Path:
        """Add a folder that a framework writes checkpoints to, and return the place of its lease records.

        Jobs with different patterns of names may share the folder.
        """
        records = records_of_framework(folder)
        if file_pattern:
            records = records.with_name(f"{records.name}-{zlib.crc32(os.fsencode(file_pattern)):08x}")
        if self._has_rank and records not in self._folders:  # a framework's further training in one job
            self._start(records, folder)
        self._folders[records] = folder
        return records

    def acquire(self, *, waits: bool) -> None:
        """Take the leases that keep other jobs out of this job's checkpoint folders, once this worker has a rank.

        Raises NotOwner if another job uses a folder; without `waits`, a later step raises it.
        """
        self._has_rank = True
        lease.held.clear()  # forget the leases of an earlier job that the script has abandoned
        first_attempts = dict(self._start(records, folder) for records, folder in self._folders.items())
        for folder_lease, event in first_attempts.items() if waits else ():
            if not event.wait(STORAGE_TIMEOUT_S) and folder_lease.has_waited:
                event.wait(folder_lease.timing.expiry_s)  # the thread is waiting for another job's lease to expire
        self.check()

    def _start(self, records: Path, folder: Path) -> tuple[Lease, threading.Event]:
        """Start the thread that keeps a folder's lease; return the lease, and an event set after the first try."""
        job = self._client.newest_view.lineage
        folder_lease = Lease(folder, records, job=job, run=self._run, pids=self._pids, on_wait=self._tell_user)
        lease.held.append(folder_lease)
        first_attempt = threading.Event()
        self._threads[folder_lease] = threading.Thread(
            target=self._keep, args=(folder_lease, first_attempt), name="lease", daemon=True
        )
        self._threads[folder_lease].start()
        return folder_lease, first_attempt

    def check(self) -> None:
        """Raise NotOwner if a folder is known to be another job's; this touches no file."""
        for folder_lease in self._threads:
            if folder_lease.refusal:
                raise NotOwner(folder_lease.refusal)

    def confirm(self) -> None:
        """Check on the storage that this job still owns its folders, before a framework writes or deletes there.

        Errors of the storage are ignored, and left to the framework.
        """
        for folder_lease in () if self._stopping.is_set() or sandbox_hooks.active.is_sandboxed() else self._threads:
            with suppress(OSError):
                folder_lease.confirm()

    def release(self) -> None:
        """Give up the leases of the checkpoint folders, once the training is over and its checkpoints are written."""
        if self._stopping.is_set():
            return
        self._releases = True
        self._stopping.set()
        for folder_lease, thread in self._threads.items():
            thread.join(STORAGE_TIMEOUT_S)
            if folder_lease in lease.held and not folder_lease.refusal:
                lease.held.remove(folder_lease)

    def close(self, *, has_finished: bool) -> None:
        """Stop renewing the leases as this worker ends; release them only if no other worker continues the job."""
        if self._threads and (has_finished or self._client.fileno() is None or self._client.newest_view.finished):
            self.release()
        self._stopping.set()

    def _keep(self, held: Lease, tried: threading.Event) -> None:
        """Keep the lease that bars other jobs from a checkpoint folder, until told to stop; runs in the lease's thread.

        It takes or confirms the lease, sets `tried`, and then renews it. If another job takes the folder, that is
        reported as an error which ends this job.
        """
        with sandbox_hooks.active.outside_of_sandbox():  # a resumed run replays its steps in there
            try:
                with suppress(OSError):
                    if self._renews:
                        held.renew()
                    else:
                        held.confirm()
                tried.set()
                failures = 0
                while not self._stopping.wait(held.timing.renewal_s) and held in lease.held:
                    try:
                        if self._renews:
                            held.renew()
                        failures = 0
                    except OSError as error:
                        failures += 1
                        if failures == RENEWALS_MISSED_MAX:
                            self._tell_user(UNPROTECTED.format(folder=held.folder, error=error), logging.WARNING)
            except NotOwner as error:
                if tried.is_set() and not self._stopping.is_set():  # the next commit may be far away
                    self._client.report_error(str(error), lasting=True)
            finally:
                tried.set()
            if self._releases:
                with suppress(OSError):
                    held.release()

    @property
    def _renews(self) -> bool:
        """Whether this worker renews the leases.

        The first and the last member do, whatever the size of the job, so that the failure of one leaves no gap.
        """
        members = self._client.newest_view.members
        return any(member.worker_id == self._client.worker_id for member in (*members[:1], *members[-1:]))

    def _pids(self) -> list[int]:
        """Return the job's process ids for the lease's record if all members are on one machine; otherwise none."""
        members = self._client.newest_view.members
        return sorted({os.getpid(), *(member.pid for member in members)}) if len(machines(members)) == 1 else []

    def _tell_user(self, message: str, level: int = logging.INFO) -> None:
        """Log a message on the first member only, so that the user sees it once."""
        if self._client.worker_id in self._client.newest_view.worker_ids()[:1]:
            log.log(level, message)
