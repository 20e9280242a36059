"""Which worker is a framework's main process, the one that logs and writes, and how another one takes over.

Scripts write `if is_main_process: save()`. A worker that is told "no" runs past these lines, and can't come back if the
main worker dies in them. So it gets its answer only when the main worker is past them, too: when that has reached the
next barrier, a place that all processes of a framework pass, such as a step, an evaluation, or the end of the script.
If the main worker is lost before, the answer of its successor is "yes".

The main worker never waits for this. It tells the others how far it is, and answers those that it would keep waiting
while it waits for them. So a script in which only some workers ask, or pass a barrier, can't deadlock.
"""

import os
import struct
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from elaswave.base.clock import Deadline
from elaswave.base.topology import View
from elaswave.core.stay import Stay, current_stay
from elaswave.errors import DeadlineExceeded, ElasWaveError, PeerLost
from elaswave.job import Job
from elaswave.launch.bootstrap import is_worker_itself
from elaswave.links.mesh import POLL_MAX_S, Mesh
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.loop import Loop
from elaswave.script.variables import openings

WAITS_TAG = 0x5A07  # of a note to the main worker: the section in which the sender waits for it
REACHED_TAG = 0x5A08  # of a note from the main worker: its position

# A section is the part of the script between two agreements of the workers. A position is a section and the number of
# barriers passed in it. As bytes, positions compare like numbers.
SECTION = struct.Struct(">QQ")  # training of the script, and agreements that the workers have passed
BARRIERS = struct.Struct(">Q")
ALL_BARRIERS = b"\xff" * BARRIERS.size

PATIENCE_SHARE = 0.5
"""Longest wait for the main worker, as a share of `collective_timeout_s`, after which it gives up on this one."""


class Role:
    """The role of this process. `is_main_at_start` returns whether it is the main one before its first training."""

    def __init__(self, is_main_at_start: Callable[[], bool]) -> None:
        self._is_main_at_start = is_main_at_start
        self._is_main: bool | None = None
        self._job: Callable[[], Job | None] = lambda: None
        self._on_takeover: Callable[[], Callable[[], None] | None] = lambda: None
        self._pid = 0  # of the worker; its children inherit this object
        self._section = b""
        self._barriers_passed = 0
        self._last_claim_position = b""
        self._is_alone = False
        self._acts_as_main = False  # for the time of one task

    def follow_job(self, job: Job, on_takeover: Callable[[], None]) -> None:
        """Take the role from a job, also after its training. Keeps neither argument in memory.

        `on_takeover` is a method, which is called when this worker becomes the main one.
        """
        self.is_main()
        self._job = weakref.ref(job)
        self._on_takeover = weakref.WeakMethod(on_takeover)
        self._pid = os.getpid()
        job.member.mesh.on_wait = partial(self._release_waiting_workers, job.member.mesh)

    @property
    def is_in_extra_batch(self) -> bool:
        """Whether the script runs its lines once more, for an additional batch, and its changes will be put back."""
        return (loop := self._loop()) is not None and loop.script.will_put_back

    def is_main(self) -> bool:
        """Whether this worker is the main one, as far as it knows."""
        if self.is_in_extra_batch:
            return False  # so that these lines print and write nothing
        if (loop := self._loop()) is not None and loop.main_id:
            self._set_is_main(loop.is_main)
        elif self._is_main is None:
            self._is_main = self._is_main_at_start()
        return self._is_main or self._acts_as_main

    def claim_main_task(self) -> bool:
        """Whether this worker is to do what follows for all. Waits: false only when the main worker has done it."""
        self.is_main()
        position = self._position()
        if position is not None and position != self._last_claim_position:
            self._last_claim_position = position
            with suppress(DeadlineExceeded):
                if (stay := current_stay()) is not None:
                    self._wait_after_training(stay, position)
                elif (loop := self._loop()) is not None:
                    self._wait_in_training(loop, position)
        is_main = self.is_main()
        if self._acts_as_main:
            return is_main
        openings.note_answer(is_main)
        loop = self._loop()
        return is_main if loop is None else loop.note_answer(is_main)

    def pass_barrier(self) -> None:
        """All workers pass this place of the script, without waiting: the main worker's tasks before it are done."""
        before = self._position()
        if before is None:
            return
        self._barriers_passed += 1
        if before == self._last_claim_position and self.is_main():
            mesh = self._mesh()
            for worker_id in list(mesh.links):
                mesh.send_note(worker_id, REACHED_TAG, self._section + BARRIERS.pack(self._barriers_passed))

    @contextmanager
    def working_alone(self, *, as_main: bool = False) -> Iterator[None]:
        """In this context a worker acts without the others: it counts no barriers, and waits for nobody."""
        before = self._is_alone, self._acts_as_main
        self._is_alone = True
        self._acts_as_main |= as_main
        try:
            yield
        finally:
            self._is_alone, self._acts_as_main = before

    def _set_is_main(self, is_main: bool) -> None:
        was_main = self._is_main
        self._is_main = is_main
        if is_main and not was_main and (on_takeover := self._on_takeover()) is not None:
            with self.working_alone():
                on_takeover()

    # -- where this worker is ----------------------------------------------------------------------------------

    def _loop(self) -> Loop | None:
        """The loop of the job, until its training is over."""
        job = self._job()
        engine = None if job is None or job.member.has_finished else job.member.engine
        return engine.loop if isinstance(engine, LoopEngine) else None

    def _mesh(self) -> Mesh:
        stay = current_stay()
        loop = self._loop()
        if stay is not None:
            return stay.mesh
        assert loop is not None
        return loop.member.mesh

    def _position(self) -> bytes | None:
        """None where the workers don't run through the same lines: in a batch, in a new worker, in another thread."""
        is_child = os.getpid() != self._pid and not is_worker_itself()  # the copy of a spare is a worker itself
        if self._is_alone or is_child or threading.current_thread() is not threading.main_thread():
            return None
        stay = current_stay()
        loop = self._loop()
        if stay is not None and stay.has_state:
            section = SECTION.pack(stay.training_index, 0)
        elif loop is not None and loop.is_between_batches and not (loop.is_catching_up or loop.member.has_left):
            section = SECTION.pack(loop.member.training_index, loop.workers.agreements)
        else:
            return None
        if section != self._section:
            self._section = section
            self._barriers_passed = 0
        return section + BARRIERS.pack(self._barriers_passed)

    # -- waiting for the main worker ---------------------------------------------------------------------------

    def _wait_in_training(self, loop: Loop, position: bytes) -> None:
        mesh = loop.member.mesh
        while not loop.is_main:
            mesh.send_note(loop.main_id, WAITS_TAG, self._section)
            try:
                mesh.wait(
                    lambda: _has_passed(mesh, loop.main_id, position),
                    timeout_s=PATIENCE_SHARE * mesh.timeout_s,
                    what=lambda: "what the main process does alone",
                    needs=lambda: [loop.main_id],
                )
                return
            except PeerLost:
                loop.workers.recover()

    def _wait_after_training(self, stay: Stay, position: bytes) -> None:
        """No view is entered until the next training, so each worker finds the successor by itself."""
        mesh = stay.mesh
        deadline = Deadline(PATIENCE_SHARE * mesh.timeout_s)
        for candidate_id in stay.successors:
            if candidate_id == stay.client.worker_id:
                self._set_is_main(True)
                return
            mesh.send_note(candidate_id, WAITS_TAG, self._section)
            while (
                not _has_passed(mesh, candidate_id, position)
                and stay.client.newest_view.member(candidate_id) is not None
            ):
                has_next_training_begun = mesh.inbox.newest_peer_epoch > mesh.epoch
                if deadline.passed() or stay.client.is_leaving or has_next_training_begun:
                    return
                try:
                    mesh.poll(POLL_MAX_S)
                except PeerLost:
                    continue
                except ElasWaveError:  # the job is over for this worker, and its launcher tells why
                    return
            if _has_passed(mesh, candidate_id, position) or _has_finished(stay.client.newest_view, candidate_id):
                return

    def _release_waiting_workers(self, mesh: Mesh) -> None:
        """This worker waits for others: release those that wait for it, unless they are a section ahead."""
        for worker_id, section in mesh.notes_with(WAITS_TAG).items():
            loop = self._loop()
            if loop is None or section <= SECTION.pack(loop.member.training_index, loop.workers.agreements):
                mesh.forget_note(worker_id, WAITS_TAG)
                mesh.send_note(worker_id, REACHED_TAG, section + ALL_BARRIERS)


def _has_passed(mesh: Mesh, worker_id: str, position: bytes) -> bool:
    return mesh.notes_with(REACHED_TAG).get(worker_id, b"") > position


def _has_finished(view: View, worker_id: str) -> bool:
    """Whether a worker has come to the end of its script."""
    return view.finished and worker_id in view.departed
