"""Jobs and calls whose use of memory and of NCCL is counted: `costs_script.py pieces|blocks|alone`."""

import mmap
import os
import re
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from support.cuda import course
from support.cuda.course import log
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base import device_copies
from elaswave.communicator import device_group
from elaswave.communicator.torch_group import TorchGroup
from elaswave.engines.sharded.gradients.sharded_sums import _all_to_all_gradients
from elaswave.engines.sharded.snapshots.host_buffers import NAME


def log_spanned_pieces(targets, sources):
    """Of each copy between a snapshot and the device; CUDA refuses one that spans two."""
    for pair in zip(targets, sources, strict=True) if isinstance(targets, list | tuple) else [(targets, sources)]:
        if all(map(torch.is_tensor, pair)) and pair[0].is_cuda != pair[1].is_cuda:
            host = pair[pair[0].is_cuda]
            start = host.data_ptr()
            pinned = re.findall(rf"^(\w+)-(\w+) rw-s.*{NAME}", Path("/proc/self/maps").read_text(), re.MULTILINE)
            if any(int(first, 16) <= start < int(stop, 16) for first, stop in pinned):
                size = device_copies.PINNED_PIECE_BYTES
                log("to-device" if pair[0].is_cuda else "to-host", (start % size + host.nbytes - 1) // size + 1)


def pieces():
    """A sharded loop in which each weight spans several pieces of a snapshot's memory."""
    device_copies.PINNED_PIECE_BYTES = int(os.environ["PIECE_PAGES"]) * mmap.PAGESIZE
    sys.modules["cuda_kernels"].count_copies = log_spanned_pieces
    torch.manual_seed(0)
    loader = DataLoader(torch.randn(4 * course.STEPS, 90), 2)
    model = nn.Linear(90, 91)
    with ew.join() as job:
        fully_shard(model, mesh=job.mesh()["dp"])
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=2):
            for batch in step:
                model(batch.to(job.device)).square().mean().backward()
            optimizer.step()
            course.after_step(job, step.number)


def blocks():
    """A pipeline whose gradients fill many of the blocks that pass through the host."""
    device_group.TRANSFER_BLOCK = 500
    reducing = TorchGroup.reducing
    TorchGroup.reducing = lambda self, x, parts: log("blocks", len(parts)) or reducing(self, x, parts)
    runpy.run_path(str(Path(__file__).with_name("pipeline_script.py")), run_name="__main__")


def overlap():
    """Logs the freed bytes of an exchange that the allocator holds back until it has asked the device."""
    backend = dist.ProcessGroupNCCL2(dist.HashStore(), 0, 1, dist.ProcessGroupNCCL2.Options())
    backend.reduce_scatter_single(*torch.ones(2, 8, device="cuda")).wait()

    def shift(sends, receives):
        backend._start_coalescing()
        for operation, messages in ((backend.send, sends), (backend.recv, receives)):
            for _, tensor in messages:
                operation([tensor], 0, 0)
        backend._end_coalescing().wait()

    workers = SimpleNamespace(rank=0, size=2, shift=shift)
    for name, exchange in (
        ("ours", lambda rows: _all_to_all_gradients(workers, rows, 1.0)),
        ("held", lambda rows: rows.record_stream(torch.cuda.Stream())),
    ):
        exchange(torch.ones(2, 1 << 18, device="cuda"))
        statistics = torch.cuda.memory_stats()
        log(name, statistics["active_bytes.large_pool.current"])


{"pieces": pieces, "blocks": blocks, "alone": overlap}[sys.argv[1]]()
