"""What jobs on the pretended accelerator import to exchange gradients as on GPUs, with gloo in NCCL's place.

The workers of local ranks 0 and 1 share a GPU, until one of them is replaced, unless GLOO_FOR_NCCL is "apart".
As with NCCL, an operation that lacks a member never fails: it holds up its caller, as a full stream does, until
`abort()`, and then seems to have worked. Once the file DIES_IN_NCCL exists, one member dies behind its part of a sum.
"""

import os
import signal
import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist

from elaswave.core import carrier
from elaswave.links import torch_group


class Nccl:
    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace(blocking=1)

    def __init__(self, store: dist.Store, rank: int, size: int, options: Any) -> None:
        self._gloo, self._size = torch_group._gloo(store, rank, size, timedelta(seconds=60), "127.0.0.1"), size
        self._rank = rank
        self._aborted, self._maker = threading.Event(), threading.current_thread()

    def abort(self) -> None:
        self._aborted.set()
        self._gloo.abort()

    def _reduce_scatter_base(self, out: torch.Tensor, rows: torch.Tensor) -> Any:
        near = rows.cpu()
        theirs = torch.empty_like(near)
        work = self._gloo.alltoall_base(theirs, near, [], [])
        if self._rank == 1 and (order := Path(os.environ.get("DIES_IN_NCCL", "/"))).is_file():
            work.wait()
            order.unlink()
            os.kill(os.getpid(), signal.SIGKILL)
        return self._then(work, lambda: out.copy_(theirs.view(self._size, -1).sum(0)))

    def _allgather_base(self, rows: torch.Tensor, part: torch.Tensor) -> Any:
        near = torch.empty(rows.shape, dtype=rows.dtype)
        return self._then(self._gloo._allgather_base(near, part.cpu()), lambda: rows.copy_(near))

    def _then(self, work: dist.Work, do: Callable[[], object]) -> Any:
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


dist.ProcessGroupNCCL = Nccl
torch.cuda.set_device = lambda device: None
torch_group._problem = lambda kind, device: ""
carrier.serial = _serial
