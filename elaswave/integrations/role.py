"""Which worker is a framework's main process, the one that logs and writes, and how another one takes over.

Scripts write `if is_main_process: save()`. A worker that is told "no" runs past these lines, and can't come back if the
main worker dies in them. So it gets its answer only when the main worker is past them, too: when that has reached the
next place where all processes of a framework meet, such as a step, an evaluation, or the end of the script. If the main
worker is lost before, the answer of its successor is "yes".

The main worker never waits for this. It tells the others how far it is, and answers those that it would keep waiting
while it waits for them. So a script in which only some workers ask, or meet, can't come to a deadlock.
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
from elaswave.core.joining import Stay, current_stay
from elaswave.errors import DeadlineExceeded, ElasWaveError, PeerLost
from elaswave.job import Job
from elaswave.launch.bootstrap import is_worker_itself
from elaswave.links.mesh import LOOK_S, Mesh
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.loop import Loop
from elaswave.script.variables import openings

WAITS_TAG = 0x5A07  # of a note to the main worker: the stretch in which the sender waits for it
REACHED_TAG = 0x5A08  # of a note from the main worker: its position

# A position is a stretch of the script and the number of meetings in it. As bytes, positions compare like numbers.
STRETCH = struct.Struct(">QQ")  # training of the script, and agreements that the workers have passed
MEETINGS = struct.Struct(">Q")
ALL_MEETINGS = b"\xff" * MEETINGS.size

PATIENCE_SHARE = 0.5
"""Longest wait for the main worker, as a share of `collective_timeout_s`: that waits as long for a worker that lags."""


class Role:
    """The role of this process; `at_start` returns whether it is the main one before its first training."""

    def __init__(self, at_start: Callable[[], bool]) -> None:
        self._at_start = at_start
        self._is_main: bool | None = None
        self._job: Callable[[], Job | None] = lambda: None
        self._on_takeover: Callable[[], Callable[[], None] | None] = lambda: None
        self._pid = 0  # of the worker; its children inherit this object
        self._stretch = b""
        self._meetings = 0
        self._answered = b""  # position at which this worker has last been asked
        self._is_alone = False
        self._stands_in = False  # it does a task of the main worker

    def follow(self, job: Job, on_takeover: Callable[[], None]) -> None:
        """Have the role that a job gives, also behind its training. Keeps neither argument in memory.

        `on_takeover` is a method, which is called when this worker becomes the main one.
        """
        self.is_main()
        self._job = weakref.ref(job)
        self._on_takeover = weakref.WeakMethod(on_takeover)
        self._pid = os.getpid()
        job.member.mesh.on_wait = partial(self._answer_waiting, job.member.mesh)

    @property
    def is_hidden(self) -> bool:
        """Whether the script runs its lines once more, for an additional batch, and its changes will be put back."""
        return (loop := self._loop()) is not None and loop.script.will_put_back

    def is_main(self) -> bool:
        """Whether this worker is the main one, as far as it knows."""
        if self.is_hidden:
            return False  # so that these lines print and write nothing
        if (loop := self._loop()) is not None and loop.main_id:
            self._become(loop.is_main)
        elif self._is_main is None:
            self._is_main = self._at_start()
        return self._is_main or self._stands_in

    def ask(self) -> bool:
        """Whether this worker is to do what follows for all; false only when the main worker has done it."""
        self.is_main()
        position = self._position()
        if position is not None and position != self._answered:
            self._answered = position
            with suppress(DeadlineExceeded):
                if (stay := current_stay()) is not None:
                    self._wait_after_training(stay, position)
                elif (loop := self._loop()) is not None:
                    self._wait_in_training(loop, position)
        is_main = self.is_main()
        if self._stands_in:
            return is_main
        openings.answered(is_main)
        return is_main if (loop := self._loop()) is None else loop.note_answer(is_main)

    def meet(self) -> None:
        """All workers come to this place of the script: what the main one had to do before is done."""
        before = self._position()
        if before is None:
            return
        self._meetings += 1
        if before == self._answered and self.is_main():
            mesh = self._mesh()
            for worker_id in list(mesh.links):
                mesh.send_note(worker_id, REACHED_TAG, self._stretch + MEETINGS.pack(self._meetings))

    @contextmanager
    def alone(self, *, as_main: bool = False) -> Iterator[None]:
        """In this context a worker does something without the others: it neither meets them, nor waits for them."""
        before = self._is_alone, self._stands_in
        self._is_alone = True
        self._stands_in |= as_main
        try:
            yield
        finally:
            self._is_alone, self._stands_in = before

    def _become(self, is_main: bool) -> None:
        was_main = self._is_main
        self._is_main = is_main
        if is_main and not was_main and (on_takeover := self._on_takeover()) is not None:
            with self.alone():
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
            stretch = STRETCH.pack(stay.training_index, 0)
        elif loop is not None and loop.is_between_batches and not (loop.is_catching_up or loop.member.has_left):
            stretch = STRETCH.pack(loop.member.training_index, loop.workers.agreements)
        else:
            return None
        if stretch != self._stretch:
            self._stretch = stretch
            self._meetings = 0
        return stretch + MEETINGS.pack(self._meetings)

    # -- waiting for the main worker ---------------------------------------------------------------------------

    def _wait_in_training(self, loop: Loop, position: bytes) -> None:
        mesh = loop.member.mesh
        while not loop.is_main:
            mesh.send_note(loop.main_id, WAITS_TAG, self._stretch)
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
        for main in stay.successors:
            if main == stay.client.worker_id:
                self._become(True)
                return
            mesh.send_note(main, WAITS_TAG, self._stretch)
            while not _has_passed(mesh, main, position) and stay.client.newest.member(main) is not None:
                has_next_training_begun = mesh.inbox.ahead > mesh.epoch
                if deadline.passed() or stay.client.leaving or has_next_training_begun:
                    return
                try:
                    mesh.poll(LOOK_S)
                except PeerLost:
                    continue
                except ElasWaveError:  # the job is over for this worker, and its launcher tells why
                    return
            if _has_passed(mesh, main, position) or _has_finished(stay.client.newest, main):
                return

    def _answer_waiting(self, mesh: Mesh) -> None:
        """This worker waits for others: release those that wait for it, unless they are a stretch ahead."""
        for worker_id, stretch in mesh.notes_with(WAITS_TAG).items():
            loop = self._loop()
            if loop is None or stretch <= STRETCH.pack(loop.member.training_index, loop.workers.agreements):
                mesh.forget_note(worker_id, WAITS_TAG)
                mesh.send_note(worker_id, REACHED_TAG, stretch + ALL_MEETINGS)


def _has_passed(mesh: Mesh, worker_id: str, position: bytes) -> bool:
    return mesh.notes_with(REACHED_TAG).get(worker_id, b"") > position


def _has_finished(view: View, worker_id: str) -> bool:
    """Whether a worker has come to the end of its script."""
    return view.finished and worker_id in view.departed
