"""A worker's connection to its node's agent, or what stands in for it in a job without a launcher."""

import os
import secrets
from collections.abc import Callable, Mapping
from signal import Signals

from elaswave.base import topology
from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.base.topology import View
from elaswave.errors import DeadlineExceeded
from elaswave.launch.worker.node_client import NodeClient, NodeClientCore

SIGNALLED = 128  # exit status of a process ended by a signal, minus the signal's number, as shells have it


class SoloClient(NodeClientCore):
    """Replaces a `NodeClient` without a launcher; `release` restores the script's own signal handlers."""

    def __init__(self) -> None:
        super().__init__(worker_id=secrets.token_hex(6), node_id="solo", host_id="solo", rank=0)
        self.status = 0
        self.release: Callable[[], object] = lambda: None

    def join(self, *, address: Mapping[str, object], **_: object) -> View:
        """Create the only view of a job without a launcher, with this process as rank 0, and return it."""
        own_ids = {"worker_id": self.worker_id, "node_id": self.node_id, "host_id": self.host_id, "pid": os.getpid()}
        self._on_new_view(
            View(
                epoch=1,
                members=(topology.ViewMember(rank=0, **own_ids, address=address),),
                reason="one process",
                lineage=self.worker_id,
            )
        )
        return self.newest_view

    def wait_for_local_rank(self, until: object = None) -> tuple[int, bool]:
        """Return the local rank at once, and False, as no other process has held it before."""
        return int(os.environ.get("LOCAL_RANK", "0")), False

    def is_interrupted_since(self, epoch: int) -> bool:
        return False

    def fileno(self) -> int | None:
        return None

    def wait_view(self, newer_than: int, deadline: Deadline) -> View:
        raise DeadlineExceeded(f"no view after {newer_than}: this job has one process and no launcher")

    def ignore(self, *_: object, **__: object) -> None:
        """Do nothing, as a job of one process has no peers and no agent."""

    on_readable = suspect = depart = ignore
    report_progress = report_waiting = report_awaited = report_holders = report_error = ignore

    def ask_to_leave(self, signal: int) -> None:
        """Handle a termination signal: this process exits after the current step."""
        self.is_leaving = True
        self.status = SIGNALLED + signal
        self.is_interrupted = signal == Signals.SIGINT
        log.info(f"{Signals(signal).name}: ending after the current step; once more to end at once")

    def finish(self) -> None:
        self.release()

    close = finish


Client = NodeClient | SoloClient  # a worker's connection to its agent, or the stand-in without a launcher
