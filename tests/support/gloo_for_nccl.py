"""What jobs on the pretended accelerator import to exchange gradients as on GPUs, with gloo in NCCL's place.

The workers of local ranks 0 and 1 share a GPU, until one of them is replaced, unless GLOO_FOR_NCCL is "apart".
As with NCCL, an operation that lacks a member never fails: it holds up its caller, as a full stream does, until
`abort()`, and then seems to have worked. Once the file that one of these variables names exists, member 1 removes it:

    DIES_IN_NCCL    and dies behind its part of a sum
    DIES_IN_GATHER  and dies in place of its part of a gather of bytes; not in the first FAILS_AFTER of a group
    HANGS_IN_NCCL   and stands still before it begins a sum, with open links and live heartbeats
    FAILS_IN_NCCL   and gets an error from a batch of sends and receives, for which the others go on waiting;
                    not before a group has had FAILS_AFTER batches with both
"""

import ctypes
import os
import signal
import threading
from collections.abc import Callable
from datetime import timedelta
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
from support.blocking_pairs import Pairs, listen
from torch._C._distributed_c10d import ErrorType

from elaswave.communicator import guard, torch_group
from elaswave.core import collective_backend


class Nccl:
    gathered_bytes = 0  # of this member, in gathers of bytes; unlike NCCL, it copies them to the host
    comm_ptr = 0  # a torch that has NCCL would be asked about any other

    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace(blocking=1)

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any, device_id: torch.device) -> None:
        self._gloo = torch_group._create_gloo_group(store, rank, size, timedelta(seconds=60), "127.0.0.1")
        self._size = size
        self._pairs: Pairs | None = None
        self._batches = 0
        self._gathers = 0
        self._rank = rank
        self._aborted = threading.Event()
        self._maker = threading.current_thread()

    def _is_due(self, variable: str) -> bool:
        order = Path(os.environ.get(variable, "/"))
        if self._rank != 1 or threading.current_thread() is self._maker or not order.is_file():
            return False
        order.unlink()
        return True

    def set_timeout(self, timeout: timedelta) -> None:
        pass

    def get_error(self) -> ErrorType:
        return ErrorType.SUCCESS

    def abort(self) -> None:
        self._aborted.set()
        if self._pairs is not None:
            self._pairs.abort()
        self._gloo.abort()
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(self._gloo))  # unlike NCCL's, its end waits for open operations

    def reduce_scatter_single(self, out: torch.Tensor, rows: torch.Tensor) -> Any:
        near = rows.cpu()
        theirs = torch.empty_like(near)
        work = self._gloo.all_to_all_single(theirs, near, [], [])
        if self._is_due("DIES_IN_NCCL"):
            work.wait()
            os.kill(os.getpid(), signal.SIGKILL)
        return self._then(work, lambda: out.copy_(theirs.view(self._size, -1).sum(0)))

    def all_gather_single(self, rows: torch.Tensor, part: torch.Tensor) -> Any:
        if rows.dtype is torch.uint8:
            self._gathers += 1
            Nccl.gathered_bytes += part.nbytes
            if self._gathers > int(os.environ.get("FAILS_AFTER", "0")) and self._is_due("DIES_IN_GATHER"):
                os.kill(os.getpid(), signal.SIGKILL)
        near = torch.empty(rows.shape, dtype=rows.dtype)
        return self._then(self._gloo.all_gather_single(near, part.cpu()), lambda: rows.copy_(near))

    def _start_coalescing(self) -> None:
        self._sends = [[] for _ in range(self._size)]
        self._receives = [[] for _ in range(self._size)]

    def send(self, tensors: list[torch.Tensor], rank: int, tag: int) -> None:
        self._sends[rank].append(tensors[0].view(-1).view(torch.uint8))

    def recv(self, tensors: list[torch.Tensor], rank: int, tag: int) -> None:
        self._receives[rank].append(tensors[0].view(-1).view(torch.uint8))

    def _end_coalescing(self) -> Any:
        self._batches += any(self._sends) and any(self._receives)
        if self._batches > int(os.environ.get("FAILS_AFTER", "0")) and self._is_due("FAILS_IN_NCCL"):
            raise RuntimeError("NCCL error: remote process exited or there was a network error")
        self._pairs = self._pairs or self._connect_pairs()
        sent = [[tensor.cpu().numpy().tobytes() for tensor in tensors] for tensors in self._sends]
        batch = self._pairs.start(sent, [*map(len, self._receives)])
        targets = [*chain(*self._receives)]

        def deliver() -> None:
            for target, message in zip(targets, chain(*batch.received), strict=True):
                assert len(target) == len(message), "a send and its receive differ in size"
                target.copy_(torch.frombuffer(message, dtype=torch.uint8))

        return self._then(batch, deliver)

    def _connect_pairs(self) -> Pairs:
        """In the first batch, which all members have while the group forms."""
        listener, name = listen()
        names = torch.empty(self._size, dtype=torch.int64, device="cpu")
        self._gloo.all_gather_single(names, torch.tensor([name], device="cpu")).wait()
        return Pairs(self._rank, listener, names.tolist())

    def _then(self, work: Any, do: Callable[[], object]) -> Any:
        def wait() -> None:
            while not work.is_completed():
                if self._aborted.wait(1e-4):
                    return
            try:
                work.wait()
            except RuntimeError:
                self._aborted.wait()
            else:
                do()

        is_first_sum = threading.current_thread() is self._maker  # its stream is another one, and the wait elaswave's
        return SimpleNamespace(wait=(lambda: (work.wait(), do())) if is_first_sum else wait)


def _serial(_: torch.device) -> str:
    is_first = os.environ.get("ELASWAVE_SPARE") != "1" and os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0"
    shares = is_first and os.environ["LOCAL_RANK"] in "01" and os.environ["GLOO_FOR_NCCL"] != "apart"
    return "shared" if shares else str(os.getpid())


dist.ProcessGroupNCCL2 = Nccl
torch.cuda.set_device = lambda device: None
torch_group._problem = lambda kind, device: ""
collective_backend.serial = _serial
_launching = guard.Guard.launching


def _launch_unless_hanging(self: guard.Guard) -> Any:
    if self._group._backend is not None and self._group._backend._is_due("HANGS_IN_NCCL"):
        threading.Event().wait()
    return _launching(self)


guard.Guard.launching = _launch_unless_hanging
