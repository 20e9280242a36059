"""Keeps a node's standbys from costing its workers their memory; `standby_room` has the decisions.

The kernel is told to kill standbys first. But Kubernetes kills a whole container when the kernel kills one process in
it. So a thread ends the standbys before: the agent's own loop may be too slow, or wait for something else.

The thread looks every 10 ms when little is free, so a very sudden peak may outrun it. A standby's `oom_score_adj` is
1000 until it gets a rank.
"""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Sequence

from elaswave.base import host_memory, processes
from elaswave.base.formatting import size
from elaswave.base.host_memory import MemoryGauge
from elaswave.launch.agent.standby_room import MemoryHeadroom, bytes_needed, room_in
from elaswave.launch.agent.worker_process import WorkerProcess

KILLED_FIRST = 1000  # the highest `oom_score_adj`
STOP_TIMEOUT_S = 5.0


class MemoryGuard:
    """Tells whether another standby fits into memory, and kills standbys when the workers need that memory.

    `has_rank` tells from any thread whether the standby with a worker id has become a worker.

    Attributes:
        are_workers_measured: all workers have trained, so they have about the size that they will keep.
    """

    def __init__(self, has_rank: Callable[[str], bool]) -> None:
        """Prepare a guard without standbys; its thread starts with the first one.

        `has_rank` tells whether the standby with a worker id has become a worker, and so must not be killed.
        """
        self.are_workers_measured = False
        self._has_rank = has_rank
        self._gauge = MemoryGauge()
        self._worker_bytes = 0  # the largest peak memory of any worker
        self._worker_score = host_memory.oom_score_adj()
        self._standbys: dict[WorkerProcess, int] = {}  # each one's start time, which guards against reused pids
        self._ended: dict[WorkerProcess, MemoryHeadroom | None] = {}  # standbys that were killed; see `take_ended`
        self._changed = threading.Condition()
        self._is_closed = False
        self._thread: threading.Thread | None = None

    # -- in the agent's thread ---------------------------------------------------------------------------------

    def note_training(self, workers: Sequence[WorkerProcess]) -> None:
        """Measure the workers' memory as soon as all of them have trained."""
        if not self.are_workers_measured and workers and all(worker.has_trained for worker in workers):
            self._measure(workers)
            self.are_workers_measured = True

    def why_no_room(self, workers: Sequence[WorkerProcess]) -> str:
        """Return why one more standby doesn't fit into memory beside these workers; empty if it fits."""
        self._measure(workers)
        with self._changed:
            growing = [*self._standbys, *(worker for worker in workers if not worker.has_trained)]
        needed_bytes = bytes_needed(self._worker_bytes, [host_memory.peak_bytes(process.pid) for process in growing])
        room = room_in(self._gauge.pools(), are_workers_measured=self.are_workers_measured)
        if needed_bytes <= room.spare_bytes:
            return ""
        return f"it needs {size(needed_bytes)} and a reserve of {size(room.reserve_bytes)}, but {room.describe()}"

    def add(self, standby: WorkerProcess) -> None:
        """Begin to watch a standby, and tell the kernel to kill it first when memory runs out."""
        with self._changed:
            host_memory.set_oom_score_adj(standby.pid, KILLED_FIRST)
            self._standbys[standby] = processes.started_ticks(standby.pid)
            self._changed.notify()
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="elaswave-memory", daemon=True)
            self._thread.start()

    def release(self, standby: WorkerProcess) -> None:
        """Stop watching a standby that has become a worker or has ended; a living one gets a worker's OOM score."""
        with self._changed:
            ticks = self._standbys.pop(standby, None)
            if ticks is not None and processes.is_alive(standby.pid, ticks):
                host_memory.set_oom_score_adj(standby.pid, self._worker_score)

    def take_ended(self) -> dict[WorkerProcess, MemoryHeadroom | None]:
        """Return the standbys that this guard has killed since the last call, each with the free memory at that time.

        The value is None for a standby that was killed before the workers' size had been measured.
        """
        with self._changed:
            ended = self._ended
            self._ended = {}
        return ended

    def close(self) -> None:
        """Stop the thread that kills spare processes when the node's memory runs low."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        if self._thread is not None:
            self._thread.join(STOP_TIMEOUT_S)

    def _measure(self, workers: Sequence[WorkerProcess]) -> None:
        """Update the largest peak memory of any worker, which is the size that a standby is expected to reach."""
        self._worker_bytes = max([self._worker_bytes, *(host_memory.peak_bytes(worker.pid) for worker in workers)])

    # -- in its own thread -------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Check the memory in the guard's thread until `close`, sleeping while there is no standby."""
        with self._changed:
            while not self._is_closed:
                self._changed.wait(self._check() if self._standbys else None)

    def _check(self) -> float:
        """Kill the standbys if less memory is free than the reserve; return the seconds until the next check."""
        are_workers_measured = self.are_workers_measured
        room = room_in(self._gauge.pools(), are_workers_measured=are_workers_measured)
        for standby, ticks in [*self._standbys.items()]:
            if self._has_rank(standby.worker_id) or not processes.is_alive(standby.pid, ticks):
                self.release(standby)
            elif room.spare_bytes < 0:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(standby.pid, signal.SIGKILL)  # a process that was just forked leads no session yet
                processes.kill_session(standby.pid)
                del self._standbys[standby]
                self._ended[standby] = room if are_workers_measured else None
        return room.next_check_s
