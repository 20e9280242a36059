"""The loops that are written in C for the host give the same bits as operations of torch on a device."""

from types import SimpleNamespace

import pretend
import pytest
import torch
from torch import nn

from elaswave.base.device_copies import fetch_all
from elaswave.base.kernels import in_torch, loops
from elaswave.communicator.process_group import AnyDeviceProcessGroup
from elaswave.config import Numerics
from elaswave.engines.sharded.memory.mapped_loading import _shard_on_device
from elaswave.lab.bench.parts.accelerator_checks import learning
from elaswave.state.numerics import norm
from elaswave.state.numerics.digests import Digests, digest_of_all
from elaswave.state.numerics.sums import Sums

DEVICE = torch.device("pretend")


def test_fixed_point_sums():
    size, generator = 5000, torch.Generator().manual_seed(1)
    values = torch.randn(size, generator=generator) * torch.logspace(-12, 1.5, size)
    here, there = torch.zeros(size, dtype=torch.int64), torch.zeros(size, dtype=torch.int64, device=DEVICE)
    for number in range(4):
        some = values * (number - 2.3)
        largest = loops.add_fixed(some, here, exponent=number - 2)
        assert in_torch.add_fixed(some.to(DEVICE), there, number - 2).item() == largest
    assert torch.equal(here, there.cpu())


def test_adamw_and_sums_of_squares():
    size, generator = 70_001, torch.Generator().manual_seed(1)
    state = [torch.randn(size, generator=generator) for _ in range(2)]
    sums = torch.randint(-(1 << 44), 1 << 44, (size,), generator=generator)
    before, after = [state[0], state[1], state[1].square(), sums], [torch.zeros(size) for _ in range(3)]
    factors = {"scale": 0.37, "decay": 1 - 3e-5, "first_weight": 0.1, "second_decay": 0.999, "second_weight": 0.001}
    factors |= {"root": 0.083, "eps": 1e-8, "rate": 6e-3}
    stretches = torch.tensor([[0, 7], [7, 500], [1000, size]])
    there = [one.to(DEVICE) for one in after]
    loops.adamw(before, after, stretches, **factors)
    loops.adamw([one.to(DEVICE) for one in before], there, stretches, **factors)
    assert all(torch.equal(one, other.cpu()) for one, other in zip(after, there, strict=True))
    starts = torch.tensor([0, 256, 512, 600, 856, 857, 1113])
    assert (
        in_torch.square_sums(sums[:1200].to(DEVICE), starts).cpu().numpy() == loops.square_sums(sums[:1200], starts)
    ).all()


@pytest.mark.parametrize("dtype", [torch.float32, torch.int64])
def test_the_host_reads_five_numbers_for_a_norm(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(norm, "DEVICE_CHUNKS", 3)
    ranges = (0, 2000), (2000, 2007), (4096, 4608)
    shard = torch.randint(-(1 << 30), 1 << 30, (2519,), generator=torch.Generator().manual_seed(1)).to(dtype)
    there = shard.to(DEVICE)
    before = pretend.counts().bytes_out
    with pretend.no_waits():
        sums = norm.limb_sums(norm.square_sums(there, ranges), -3)
    assert norm.limbs_of(sums.cpu()) == norm.limbs_of(norm.limb_sums(norm.square_sums(shard, ranges), -3))
    assert pretend.counts().bytes_out - before == 5 * 8


def test_digests():
    generator = torch.Generator().manual_seed(1)
    here = {str(size): torch.randn(size, generator=generator) for size in (1, 7, 8, 1000, 65536, 200_001)}
    here["half"] = torch.randn(70_001, generator=generator).bfloat16()
    there = {name: one.to(DEVICE) for name, one in here.items()}
    assert digest_of_all(there) == digest_of_all(here)

    of_views = Digests()
    views = {"strided": there["1000"].view(10, 100).t(), "narrow": there["8"].half(), "plain": there["7"]}
    of_views.add_whole(views, as_float32=True)
    assert of_views.total == digest_of_all({name: view.cpu().float() for name, view in views.items()})


@pytest.mark.parametrize("rank", range(3))
def test_a_mapped_weight_has_the_rows_there_that_torch_keeps(rank: int):
    weight = nn.Parameter(torch.arange(1.0, 15.0).view(7, 2))
    there = _shard_on_device(weight, DEVICE, SimpleNamespace(shard_mesh_size=3, shard_mesh_rank=rank))
    assert torch.equal(there.cpu().chunk(3)[rank], weight.chunk(3)[rank])


def test_a_sum_over_the_links_returns_to_the_device():
    pair = SimpleNamespace(rank=0, size=2, all_reduce=lambda on_host: on_host.add_(torch.ones(3)))
    group = AnyDeviceProcessGroup(SimpleNamespace(read=fetch_all, group=lambda name: pair), "world")
    group.allreduce([total := torch.arange(3.0, device=DEVICE)]).wait()
    assert total.tolist() == [1, 2, 3]


@pytest.mark.parametrize("numerics", [Numerics.EXACT, Numerics.COMPACT])
def test_means_of_gradients(numerics: Numerics):
    found = []
    for device in (torch.device("cpu"), DEVICE):
        random, parameters = torch.Generator().manual_seed(1), [nn.Parameter(torch.zeros(size)) for size in (7, 3000)]
        parameters = [nn.Parameter(one.detach().to(device)) for one in parameters]
        sums = Sums(numerics, parameters, [0, 3], device)
        sums.begin(3)
        for batch in range(3):
            sums.prepare_batch()
            for one in parameters:
                one.grad = torch.randn(one.shape, generator=random).to(device)
            sums.accumulate(1.0, is_last=batch == 2)
        sums.reduce(SimpleNamespace(size=1, rank=0), 3.0)  # type: ignore[arg-type]
        sums.set_gradients([True] * 2, [1.0] * 2)
        found.append([one.grad.tolist() for one in parameters if one.grad is not None])
    assert found[0] == found[1]


def test_compact_sums_learn_as_exact_ones_do():
    exact, compact = learning(steps=12).values()
    assert exact != compact
    assert exact[-1] < 0.8 * exact[0]
    assert compact == pytest.approx(exact, rel=1e-3)
