"""Chooses the GPU of a worker: the one that its local rank had when the agent started, found by its UUID.

A framework's worker sees only that GPU. A framework's standby sees none until it has a rank, so whatever its script
does, it gets no context beside a worker's. `gpu_gate` lets it run up to its first use of the GPU all the same.

If a library starts the driver past torch, that standby can never get a GPU. A new process then takes the rank, and
later standbys wait at the framework's import.
"""

import os
import threading
from collections.abc import Callable

from elaswave.base import gpus
from elaswave.base.child_process import LINGER_TIMEOUT_S, why_not_replaced
from elaswave.base.clock import Deadline
from elaswave.base.gpus import NODE_GPUS, VISIBLE, Gpu
from elaswave.base.process_watch import wait_for_end
from elaswave.errors import Faulty, Fenced
from elaswave.launch.worker.arrival import is_late, is_spare
from elaswave.launch.worker.exit_report import exit_or_raise, is_worker
from elaswave.launch.worker.status import this_worker

WAITS_EARLY = "ELASWAVE_STANDBY_WAITS_EARLY"  # set by an agent whose standby has failed without a GPU
GPUS_OF_RANKS = "ELASWAVE_GPUS_OF_RANKS"
"""The environment variable that lists, with commas, the one GPU that each local rank sees; it is set with torchrun's
`--virtual-local-rank`."""
NO_GPU = "999"  # hides all from the driver, while libraries that read the variable count one


class GpuClaim:
    """This process's claim on a GPU. Without the agent's list of GPUs it does nothing, and workers choose by index.

    Attributes:
        is_exclusive: the script is to see one GPU.
        seen: the UUIDs that the driver shows, once the GPU is claimed.
        index: the index of this worker's GPU in `seen`.
    """

    def __init__(self) -> None:
        """Start without a GPU. The process later takes that of its local rank, which a failed worker may still hold."""
        self.is_exclusive = False
        self.seen: list[str] = []
        self.index: int | None = None
        self._is_visible_fixed = False  # later changes of CUDA_VISIBLE_DEVICES are ignored
        self._fixed_visible: str | None = None
        self._predecessor_pid = 0  # the process that had this GPU before; 0 for none
        self._wait_for_rank: Callable[[], None] = lambda: None

    @property
    def _visible(self) -> str | None:
        return self._fixed_visible if self._is_visible_fixed else os.environ.get(VISIBLE)

    def fix_visible(self) -> None:
        """Freeze the present value of `CUDA_VISIBLE_DEVICES`, at a call that would normally start CUDA's driver.

        The driver reads the variable only at its start, so putting that start off must not make later changes count.
        """
        self._fixed_visible = self._visible
        self._is_visible_fixed = True

    @property
    def candidates(self) -> list[Gpu]:
        """The GPUs of this node's workers; the script may have chosen some of the agent's."""
        return gpus.select(gpus.parse(os.environ.get(NODE_GPUS, "")), self._visible)

    def make_exclusive(self, local_rank: int, wait_for_rank: Callable[[], None]) -> None:
        """Let this process see only the GPU of its local rank, if CUDA's driver has not started yet.

        A standby has no rank, so it sees no GPU until it gets one. Where that can't work, it blocks here in
        `wait_for_rank`.
        """
        if self.is_exclusive:
            return
        self.fix_visible()
        self.is_exclusive = True
        self._wait_for_rank = wait_for_rank
        are_alike = len({gpu.model for gpu in self.candidates}) == 1
        if not is_spare():
            self._claim(local_rank)
        elif WAITS_EARLY in os.environ or gpus.has_driver_started() or not are_alike:
            wait_for_rank()
        else:
            os.environ[VISIBLE] = NO_GPU
            this_worker.lacks_gpu = True

    def on_activated(self, local_rank: int, predecessor_pid: int) -> None:
        """Select the GPU of the local rank that this standby has taken over from the process `predecessor_pid`."""
        self._predecessor_pid = predecessor_pid
        if self.is_exclusive:
            self._claim(local_rank)
        elif GPUS_OF_RANKS in os.environ:
            os.environ[VISIBLE] = os.environ[GPUS_OF_RANKS].split(",")[local_rank]

    def before_first_use(self) -> None:
        """Start the driver, or make a standby without a GPU wait for a rank, just before torch initializes CUDA."""
        if not self.is_exclusive:
            gpus.start_driver(self._visible)
        elif this_worker.lacks_gpu and is_worker():
            if threading.current_thread() is not threading.main_thread():  # which alone may talk to the agent
                exit_or_raise(Fenced("a thread of the script needs the GPU"))
            self._wait_for_rank()

    def index_for(self, local_rank: int) -> int:
        """Return the device index to use in place of the local rank; a late worker claims its GPU first."""
        if is_late() and self.candidates and is_worker():
            self._claim(local_rank)
        return local_rank if self.index is None else self.index

    def _claim(self, local_rank: int) -> None:
        """Start the driver with the GPU of a local rank, and wait until the process that had this GPU has exited.

        Ends this worker if the driver doesn't show that GPU, or if that process stays.
        """
        if self.index is not None:
            return
        gpu = self.candidates[local_rank % len(self.candidates)]
        if self.is_exclusive:
            os.environ[VISIBLE] = gpu.label
        self.seen = gpus.start_driver(gpu.uuid if self.is_exclusive else self._visible)
        if gpu.uuid not in self.seen and this_worker.lacks_gpu and gpus.GpuListing(gpu.uuid).result():
            exit_or_raise(Fenced("a library has started CUDA's driver before this standby had a GPU"))
        this_worker.lacks_gpu = False
        if gpu.uuid not in self.seen:
            exit_or_raise(Faulty(f"the driver no longer finds its GPU {gpu.label} ({gpu.uuid})"))
        self.index = self.seen.index(gpu.uuid)
        # The driver frees a process's memory when its files close, which may be seconds after its death is known.
        if self._predecessor_pid and not wait_for_end(self._predecessor_pid, Deadline(LINGER_TIMEOUT_S)):
            exit_or_raise(Faulty(why_not_replaced(self._predecessor_pid)))


def gpus_of_ranks(visible: str | None, workers: int) -> str:
    """Return the value of `GPUS_OF_RANKS`, as torchrun deals out the GPUs that its agent sees."""
    labels = map(str, range(workers)) if visible is None else visible.split(",")[:workers]
    return ",".join(label.strip() for label in labels)


gpu_claim = GpuClaim()
