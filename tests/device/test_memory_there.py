"""Bytes per parameter on an accelerator, against those of DDP, and the refusal of a job that can't fit."""

import gc
from contextlib import nullcontext
from types import SimpleNamespace

import pretend
import pytest
import torch
from test_nccl_stand_in import DEVICE, Nccl, Work
from torch import nn
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device import CPU
from elaswave.base.device_copies import finish_reads
from elaswave.communicator.torch_group import TorchGroup
from elaswave.config import Collectives, Numerics
from elaswave.errors import ConfigError
from elaswave.script.loop.steps.pass_state import PassState
from elaswave.state.numerics.digests import digest_of_all
from elaswave.state.numerics.sums import Sums
from elaswave.state.numerics.sums_by_dtype import HalfPrecisionSums, make_sums

LAYERS = 64
WIDTH = 1 << 14  # of each parameter


class LeanNccl(Nccl):
    """As NCCL, it takes no memory of torch's. The other members have the same gradients."""

    def reduce_scatter_single(self, out: torch.Tensor, rows: torch.Tensor) -> Work:
        return self._later(lambda: out.copy_(rows[: len(out)]).mul_(len(rows) // len(out)), out, rows)

    def all_gather_single(self, rows: torch.Tensor, part: torch.Tensor) -> Work:
        return self._later(lambda: [row.copy_(part) for row in rows.view(-1, len(part))], rows, part)


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    """As many buckets as a large model has."""
    monkeypatch.setattr("elaswave.state.numerics.overlapped_reduction.BUCKET_ELEMENTS_MIN", 1)
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL2", LeanNccl, raising=False)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)


def group_of(job, size):
    members = SimpleNamespace(communicator=job.member.communicator, rank=0, size=size, members=tuple("abcdefgh"[:size]))
    group = TorchGroup(members, Collectives.NCCL, DEVICE, "127.0.0.1")
    group.thread.join(30)
    assert group.state == group.READY
    return group


def train(job, dtype, before_step=lambda step: None, weight=1.0):
    """Four steps of two batches each, with an AdamW that needs no memory beside its state, as the fused one."""
    model = nn.ParameterList(torch.ones(WIDTH, dtype=dtype, device=job.device) for _ in range(LAYERS))
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    job.keep(model, optimizer)
    for step in job.steps(DataLoader(torch.ones(8, 1)), batches_per_step=2):
        before_step(step)
        for _ in step:
            step.weigh(weight)
            sum(parameter.square().mean() for parameter in model).backward()
        optimizer.step()


def joined(numerics):
    return ew.join(ew.load_config(None, ["--run.progress=false", f"--training.numerics={numerics}"]))


@pytest.mark.parametrize(
    ("numerics", "dtype", "workers", "weight", "ratio"),
    [
        ("compact", torch.bfloat16, 2, 3.0, 1.4),
        ("compact", torch.bfloat16, 8, 1.0, 1.4),
        ("compact", torch.float32, 2, 3.0, 1.25),
        ("fast", torch.bfloat16, 3, 3.0, 1.4),
        ("exact", torch.float32, 8, 1.0, 1.45),
        ("exact", torch.bfloat16, 8, 1.0, 1.85),
    ],
)
def test_bytes_per_parameter(numerics, dtype, workers, weight, ratio, monkeypatch):
    """The peak of whole steps: the second one is reduced at its end, as after a failure, later ones during backward."""
    with joined(numerics) as job:
        group = group_of(job, workers)
        monkeypatch.setattr(PassState, "gradient_group", lambda state, _: group if state.step_number > 2 else None)
        monkeypatch.setattr(
            job.member.collective_backend, "carry", lambda *given: (given[-1](lambda _: group), group.finish())[0]
        )
        digest_of_all({"": torch.ones(1, device=DEVICE)})  # makes a table, which doesn't grow with the model
        gc.collect()
        before = pretend.counts().bytes_now
        torch.accelerator.reset_peak_memory_stats()
        train(job, dtype, weight=weight)
        group.end()
    per_parameter = (pretend.counts().bytes_most - before) / (LAYERS * WIDTH)
    of_ddp = 5 * dtype.itemsize  # weights, gradients, buckets, and AdamW's two moments
    assert 4 * dtype.itemsize < per_parameter <= ratio * of_ddp


def gradients_after_a_step(kind, numerics, device, group, way):
    random = torch.Generator().manual_seed(0)
    dtypes = [torch.bfloat16] * 20 + [torch.float32, torch.float16] * 4
    parameters = [nn.Parameter(torch.zeros(38, dtype=dtype, device=device)) for dtype in dtypes]
    sums = kind(numerics, parameters, [0] * len(parameters), device)
    sums.begin(2)
    for is_last, weight in ((False, 1.0), (True, 0.3)):
        sums.prepare_batch()
        if is_last and way == "overlapped":
            sums.overlap_last_batch(group, lambda: 0.3)
        factors = [torch.randn(38, generator=random).to(device) for _ in parameters]
        sum((parameter * factor).sum() for parameter, factor in zip(parameters[1:], factors, strict=False)).backward()
        sums.accumulate(weight, is_last=is_last)
    sums.overlap_remaining(group if way == "overlapped" else None)
    finish_reads(sums.pending_reads())
    (sums.reduce_audited if way == "audited" else sums.reduce)(group, 1.3)
    sums.set_gradients(sums.touched, sums.largest)
    return sums.largest, [parameter.grad.cpu().tolist() for parameter in parameters[1:]]


class Alone(TorchGroup):
    """A group of one, which gives the true means."""

    def __init__(self, communicator):
        self.communicator, self.device, self.rank, self.size = communicator, DEVICE, 0, 1

    def reduce_scatter(self, x, out, spans=None):
        out.copy_(x)


@pytest.mark.parametrize("numerics", [Numerics.EXACT, Numerics.COMPACT])
def test_weighted_gradients_of_mixed_dtypes_have_the_bits_of_the_cpu(numerics):
    with joined(numerics) as job:
        group = Alone(job.member.communicator)
        on_cpu = gradients_after_a_step(Sums, numerics, CPU, SimpleNamespace(size=1, rank=0), "at the end")
        for kind in (Sums, HalfPrecisionSums):
            for way in ("at the end", "overlapped", "audited"):
                assert gradients_after_a_step(kind, numerics, DEVICE, group, way) == on_cpu, (kind, way)
    assert isinstance(make_sums(numerics, [nn.Parameter(torch.ones(1, device=DEVICE).half())], [0]), HalfPrecisionSums)


@pytest.mark.parametrize(
    ("numerics", "bytes_each", "told"),
    [("exact", 15, "use --training.numerics=compact"), ("compact", 15, ""), ("compact", 11, "shard")],
)
def test_a_job_that_cannot_fit_is_told_before_its_first_step_what_does(numerics, bytes_each, told):
    steps = []
    gc.collect()
    pretend.limit_memory(pretend.counts().bytes_now + bytes_each * LAYERS * WIDTH)
    try:
        with pytest.raises(ConfigError, match=told) if told else nullcontext(), joined(numerics) as job:
            train(job, torch.bfloat16, steps.append)
    finally:
        pretend.limit_memory(1 << 36)
    assert len(steps) == (0 if told else 4)
