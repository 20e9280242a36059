"""Stress tests of `accelerator` for what only a GPU has: deep stream queues, full memory, and NCCL's timeouts."""

import os
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.base import device as devices
from elaswave.base import device_copies
from elaswave.config import Collectives, Config
from elaswave.job import Job, loop_of
from elaswave.launch.worker.status import this_worker

STEPS = 30
WIDTH = 512  # a layer is a bucket of the reduction
LAYERS = 6
LAUNCHES = 1500  # in a backward pass; a stream takes about 1,000
HEAD_START_S = 1.0  # for the others, to come to their last backward pass
SLEEP_S = 35.0  # more than any timeout of one operation
USED_SHARE = 0.95  # of the device's memory
SMALL_BYTES = 16 << 20  # in place of gigabytes, on a simulated device
KILL = "a worker is killed inside backward, with 1,500 launches in flight"
KILL_WHEN_FULL = "the same with 95 % of the memory in use"
SLEEP = "a worker sleeps 35 s in its last batch"
STRESS_FAULTS = {"backward": (KILL, KILL_WHEN_FULL), "sleep": (SLEEP,)}
"""The faults that are injected in each kind of job, one after the other. Each leaves a file of its name in the present
folder."""


def stress_loop(config: Config, faults: Iterable[str], workers: int, *, small: bool) -> Iterator[Job]:
    """Train a small model, and inject the `faults`, named in `STRESS_FAULTS`, one after the other.

    Yields the job after each step. The faults change no bit of the result.
    """
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    loader = DataLoader(TensorDataset(torch.randn(64, WIDTH)), 4)
    with ew.join(config) as job:
        model.to(job.device)
        optimizer = torch.optim.AdamW(model.parameters())
        job.keep(model, optimizer)
        for step in job.steps(loader, batches_per_step=4, steps=STEPS):
            _compute_batches(job, model, step, _next_fault(job, faults, workers), small=small)
            optimizer.step()
            yield job


def _next_fault(job: Job, faults: Iterable[str], workers: int) -> str:
    """Return the next fault of `faults` that has not happened yet, or "" if none is to happen in this step.

    A fault is due only when all workers compute and their last step has used a process group.
    """
    if this_worker.is_replaying or len(loop_of(job).workers.ids) < workers:
        return ""
    if job.member.collective_backend.used is Collectives.LINKS:
        return ""
    return next((fault for fault in faults if not Path(fault).exists()), "")


def _compute_batches(job: Job, model: nn.Sequential, step: Any, fault: str, *, small: bool) -> None:
    """Compute this worker's batches of a step, and make rank 1 die or sleep inside backward as `fault` says.

    Before a kill, all workers fill their stream with launches, and for `KILL_WHEN_FULL` their memory, too. An empty
    `fault` means a healthy step.
    """
    filler = _fill_device_memory(job, small=small) if fault == KILL_WHEN_FULL else None
    is_victim = bool(fault) and loop_of(job).workers.group.rank == 1
    launches_per_layer = LAUNCHES // LAYERS if fault in (KILL, KILL_WHEN_FULL) else 0
    for (batch,) in step:
        x = device_copies.copy_to_device(batch, job.device)
        for layer in model:
            x = layer(x).tanh()
            for _ in range(launches_per_layer):
                x = x * 1.0  # one more kernel launch in forward and backward, which changes no value
        if is_victim and (fault != SLEEP or _is_last_batch(job, step)):
            x.register_hook(lambda _: _inject(fault))
        x.square().mean().backward()
    del filler


def _is_last_batch(job: Job, step: Any) -> bool:
    """Return whether this worker is computing the last of its batches in the step."""
    loop = loop_of(job)
    return loop.assignment.current == loop.assignment.even_share(len(step.batches))[-1]


def _inject(fault: str) -> None:
    """Inject a fault: sleep, or kill this worker. A file of the fault's name keeps it from happening twice."""
    if Path(fault).exists():  # a batch may be computed twice
        return
    time.sleep(SLEEP_S if fault == SLEEP else HEAD_START_S)
    Path(fault).touch()
    if fault != SLEEP:
        os.kill(os.getpid(), signal.SIGKILL)


def _fill_device_memory(job: Job, *, small: bool) -> torch.Tensor:
    """Allocate this worker's share of the memory that fills its device."""
    free, total = devices.memory(job.device)
    sharers = -(-job.member.size // torch.accelerator.device_count())  # workers per device, rounded up
    size = SMALL_BYTES if small else max(0, int(free - (1 - USED_SHARE) * total)) // sharers
    return torch.empty(size, dtype=torch.uint8, device=job.device)


def half_dtype(device: torch.device) -> torch.dtype:
    """Return bfloat16, or float16 on GPUs without it, such as the T4."""
    lacks_bfloat16 = device.type == "cuda" and not torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.float16 if lacks_bfloat16 else torch.bfloat16


def frozen(device: torch.device, *, small: bool) -> dict[str, float]:
    """Measure the size of a model's frozen 16-bit weights, and the transient memory of its steps, in MiB.

    The digests of such weights must not be computed from copies of them.
    """
    width = 256 if small else 4096
    dtype = half_dtype(device)
    layers = [nn.Linear(width, width, device=device, dtype=dtype).requires_grad_(False) for _ in range(64)]
    model = nn.Sequential(*layers, nn.Linear(width, 1, device=device, dtype=dtype))
    frozen_bytes = sum(layer.weight.nbytes for layer in layers)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        optimizer = torch.optim.SGD(model[-1].parameters(), lr=0.1)
        job.keep(model, optimizer)
        loader = DataLoader(TensorDataset(torch.ones(8, width, dtype=dtype)))
        for step in job.steps(loader, batches_per_step=2):
            if step.number == 2:  # the first one makes tables and workspaces, which stay
                torch.accelerator.reset_peak_memory_stats()
            for (batch,) in step:
                model(device_copies.copy_to_device(batch, device)).sum().backward()
            optimizer.step()
        transient_bytes = devices.peak_memory(device) - torch.accelerator.memory_allocated(device)
    return {"frozen_mib": frozen_bytes / 2**20, "transient_mib": transient_bytes / 2**20}
