"""A process without the state on its way into the job: it reads its machine's journal, waits as a spare, and joins."""

import os
import select
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import torch

from elaswave.base.clock import Deadline
from elaswave.launch import arrival, understudy
from elaswave.launch.exit_report import this_worker
from elaswave.launch.node_client import NodeClient
from elaswave.run.events import StepPart
from elaswave.state.numerics import threads

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

POLL_S = 0.05  # how often a spare looks for new lines


class Newcomer:
    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers
        self._journal = loop.replay.journal
        # A process that has a rank reads only what is there by then: it might never reach the end of a growing file.
        self._readable_bytes: int | None = None

    @property
    def steps(self) -> int:
        return self._member.step

    @property
    def device(self) -> torch.device:
        return self._member.device

    @property
    def _is_waiting_spare(self) -> bool:
        client = self._member.client
        return isinstance(client, NodeClient) and arrival.is_spare() and client.local_rank is None

    def wait(self, *, can_join: bool) -> None:
        """Do the next thing that brings lines, or the state; `can_join`: the script is between two steps."""
        if self._is_waiting_spare:
            if not self._journal.read(self._journal.size):
                self._hear_node(POLL_S)
            return
        if self._readable_bytes is None:
            self._readable_bytes = self._journal.size if self._journal.is_shared else 0
        if self._journal.read(self._readable_bytes):
            return
        if self._member.view is None and arrival.is_spare() and self._becomes_copy():
            return
        with self._at_step_zero():
            if self._member.view is None:
                self._readable_bytes = None  # the first worker of a resumed run has filled the file meanwhile
                self._loop.boundaries.begin_training()
            else:
                self._loop.admission.ask_to_join(can_join=can_join)

    def keep_up(self) -> None:
        """Between two lines: nobody must wait for this process for long."""
        member = self._member
        if self._is_waiting_spare:
            self._hear_node(0.0)
        elif member.view is not None:
            member.liveness.note_point(0, StepPart.SNAPSHOT)
            if not self._workers.has_state:
                with self._at_step_zero():
                    self._loop.admission.follow_views()

    def _hear_node(self, timeout_s: float) -> None:
        """Raises Dismissed when the job has ended without this spare."""
        client = self._member.client
        assert isinstance(client, NodeClient)
        understudy.announce_copy()
        client.stand_by()
        watched = select.poll()
        watched.register(client.fileno(), select.POLLIN)
        if watched.poll(1000 * timeout_s):
            client.on_readable()

    def _becomes_copy(self) -> bool:
        """This spare is about to take its rank, and forks the next spare; true in that one."""
        member = self._member
        client = self._member.client
        assert isinstance(client, NodeClient)

        def let_go() -> None:
            member.mesh.close()
            client.close_in_fork()

        if not understudy.leave_copy(_prepare_fork, let_go):
            client.wait_for_local_rank()
            return False
        client.reconnect(Deadline(member.config.elasticity.wait_for_workers_s))
        member.mesh.open(client.worker_id)
        member.mesh.attach(client.fileno(), client.on_readable)
        member.recorder.identity.update(worker_id=client.worker_id, pid=os.getpid())
        self._readable_bytes = None
        return True

    @contextmanager
    def _at_step_zero(self) -> Iterator[None]:
        """Reports and faults know a worker without the state by this."""
        step = self._member.step
        self._member.step = 0
        yield
        if not self._workers.has_state:
            self._member.step = step


def _prepare_fork() -> str:
    """Returns why this process can't be forked; nothing if it can."""
    if torch.accelerator.current_accelerator(check_available=True) is not None and not this_worker.is_on_host:
        return "torch has an accelerator here, whose threads a copy would lack"
    return "" if threads.end_pools() else "it computes with several threads, which a copy would lack"
