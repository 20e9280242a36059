"""The part of `accelerator` that times a sharded model against plain FSDP2; importing this makes a job sharded."""

import os
from collections.abc import Iterable, Iterator
from itertools import pairwise
from statistics import median

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.base import device as devices
from elaswave.config import Collectives
from elaswave.lab.bench.parts.accelerator_stress import half_dtype
from elaswave.lab.playback.setup import PLAIN

STEPS = 24
TIMED_STEPS = 5
BATCHES = 2  # of each worker


def _sharded_model(device: torch.device, *, small: bool) -> tuple[nn.Module, torch.optim.Optimizer, torch.Tensor]:
    """Return a sharded transformer, its optimizer and a batch: 600 million parameters and 8,192 tokens, or tiny."""
    width, layers, length = (64, 2, 16) if small else (2048, 12, 2048)
    torch.manual_seed(0)
    blocks = [
        nn.TransformerEncoderLayer(width, width // 64, 4 * width, dropout=0.0, batch_first=True, device=device)
        for _ in range(layers)
    ]
    model = nn.Sequential(*blocks)
    for module in (*blocks, model):
        fully_shard(module, mp_policy=MixedPrecisionPolicy(half_dtype(device), torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5, fused=device.type == "cuda")
    return model, optimizer, torch.randn(4, length, width).to(device)


def _train_step(model: nn.Module, optimizer: torch.optim.Optimizer, x: torch.Tensor, batches: Iterable[object]) -> None:
    for _ in batches:
        model(x).float().square().mean().backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()


def _plain_steps(*, small: bool) -> Iterator[bool]:
    """Train with plain FSDP2, and yield at the beginning of each step whether it may be timed, after the warm-up."""
    device = devices.choose(devices.AUTO, int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device.index)
    dist.init_process_group("nccl" if device.type == "cuda" else f"{device.type}:gloo")
    model, optimizer, x = _sharded_model(device, small=small)
    for number in range(STEPS):
        yield number > 1
        _train_step(model, optimizer, x, range(BATCHES))


def _steps_of_job(numerics: str, *, small: bool) -> Iterator[bool]:
    """Train in an ElasWave job, and yield at the beginning of each step whether the step may be timed.

    Steps before the process group has formed are not typical, nor are those that compute a batch twice.
    """
    workers = int(os.environ["WORLD_SIZE"])
    with ew.join(ew.load_config(None, [f"--training.numerics={numerics}", "--run.progress=false"])) as job:
        model, optimizer, x = _sharded_model(job.device, small=small)
        job.keep(model, optimizer)
        loader = DataLoader(TensorDataset(torch.arange(workers * BATCHES)))
        for step in job.steps(loader, batches_per_step=workers * BATCHES, steps=STEPS):
            has_process_group = workers == 1 or job.member.collective_backend.used is not Collectives.LINKS
            yield has_process_group and step.number.bit_count() > 1  # steps 1, 2, 4, 8, ... compute a batch twice
            _train_step(model, optimizer, x, step)


def sharded_step_ms(contender: str, *, small: bool) -> float | None:
    """Return the median milliseconds of the last typical steps, by the device's own clock; None if there were none."""
    steps = _plain_steps(small=small) if contender == PLAIN else _steps_of_job(contender, small=small)
    step_starts = list[tuple[torch.Event, bool]]()
    for is_typical in steps:
        began = torch.Event(enable_timing=True)
        began.record()
        step_starts.append((began, is_typical))
    torch.accelerator.synchronize()
    times_ms = [began.elapsed_time(ended) for (began, is_typical), (ended, _) in pairwise(step_starts) if is_typical]
    return median(times_ms[-TIMED_STEPS:]) if times_ms else None
