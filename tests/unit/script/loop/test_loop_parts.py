"""What a loop of one's own is made of: exact sums of any size, buffers, batches in any order, states without pickle."""

import itertools
import math
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support.alone import joined
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

from elaswave.config import Numerics
from elaswave.errors import ConfigError
from elaswave.script.data.batches import Batches
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.gradients.sums import Gradients
from elaswave.script.loop.steps.shared_batches import NoCommunication, has_process_group
from elaswave.state.numerics.scales import BOUND
from elaswave.state.numerics.sums import Sums

ALONE = SimpleNamespace(size=1, rank=0)


def summed(gradients, weights, exponents=(0,), numerics=Numerics.EXACT):
    """The sums that one worker has after folding some gradients of one parameter."""
    parameter = nn.Parameter(torch.zeros(gradients[0].shape))
    sums = Sums(numerics, [parameter], exponents)
    for gradient, weight in zip(gradients, weights, strict=True):
        parameter.grad = gradient.clone()
        sums.accumulate(weight)
    return parameter, sums


@pytest.mark.parametrize("size", [1e-12, 1e-3, 1.0, 1e6])
def test_gradients_of_any_size_are_summed_exactly_once_the_scale_is_known(size):
    random_gradients = [size * torch.randn(4, 5, generator=torch.Generator().manual_seed(i)) for i in range(6)]
    weights = [1, 2, 3, 4, 5, 6]
    _, first = summed(random_gradients, weights)
    assert first.needs_rescaling(first.largest) == (size != 1.0 and size != 1e-3)
    first.rescale(first.largest)
    results = []
    for order in (range(6), reversed(range(6))):
        picked = list(order)
        parameter, sums = summed([random_gradients[i] for i in picked], [weights[i] for i in picked], first.exponents)
        assert not sums.needs_rescaling(sums.largest)
        sums.reduce(ALONE, sum(weights))
        sums.set_gradients(sums.touched, sums.largest)
        results.append(parameter.grad)
    assert torch.equal(*results)
    exact = sum(w * g.double() for w, g in zip(weights, random_gradients, strict=True)) / sum(weights)
    torch.testing.assert_close(results[0].double(), exact, rtol=1e-5, atol=1e-7 * size)


def test_fast_sums_are_plain_means():
    gradients = [torch.randn(4, 5, generator=torch.Generator().manual_seed(i)) for i in range(3)]
    parameter, sums = summed(gradients, [2, 1, 1], numerics=Numerics.FAST)
    sums.reduce(ALONE, 4)
    sums.set_gradients(sums.touched, sums.largest)
    torch.testing.assert_close(parameter.grad, (2 * gradients[0] + gradients[1] + gradients[2]) / 4)


def test_infinite_gradients_need_no_other_scale():
    parameter, sums = summed([torch.tensor([1.0, math.inf])], [1.0])
    assert sums.largest == [math.inf]
    assert not sums.needs_rescaling([math.inf])
    assert sums.needs_rescaling([BOUND])
    sums.reduce(ALONE, 1.0)
    sums.set_gradients([True], [math.inf])
    assert parameter.grad.isnan().all()


def test_running_statistics_are_the_mean_over_the_batches_and_every_batch_finds_the_same():
    frozen, norm, head = nn.BatchNorm1d(3, affine=False).eval(), nn.BatchNorm1d(3, affine=False), nn.Linear(3, 1)
    frozen.running_var.fill_(1e-20)
    head.register_buffer("calls", torch.zeros(1))
    data, alone = torch.randn(12, 3) + torch.arange(12.0)[:, None], []
    with joined(frozen, norm, head) as job:
        for step in job.steps(DataLoader(data, 4), batches_per_step=3):
            for number, batch in enumerate(step):
                assert norm.running_mean.eq(0).all()
                assert head.calls.eq(0)
                head(norm(frozen(batch))).square().mean().backward()
                head.calls += number + 1
                alone.append(norm.running_mean.clone())
    torch.testing.assert_close(norm.running_mean, torch.stack(alone).mean(0))
    assert head.calls.eq(1)  # as the first batch left it
    assert frozen.running_var.eq(1e-20).all()  # statistics that no batch changes keep their bits


class Noisy(Dataset):
    def __len__(self):
        return 10

    def __getitem__(self, index):
        return index, random.random(), np.random.rand(), torch.rand(())


@pytest.mark.parametrize("workers", [0, 2])
def test_a_batch_is_the_same_whoever_loads_it_and_when(workers):
    def loader(num_workers):
        return DataLoader(Noisy(), 3, shuffle=True, num_workers=num_workers)

    def ahead(place):
        return iter([(place[0], number) for number in range(place[1] + 1, 4)])

    whole = Batches(loader(0), 7, ahead)
    expected = {(epoch, number): whole.get((epoch, number)) for epoch in range(2) for number in range(4)}
    other = Batches(loader(workers), 7, ahead)
    for place in [(1, 2), (0, 3), (0, 0), (0, 1)]:
        for one, same in zip(expected[place], other.get(place), strict=True):
            assert torch.equal(one, same)
    seen = [sorted(int(i) for number in range(4) for i in expected[epoch, number][0]) for epoch in range(2)]
    assert seen == [list(range(10))] * 2
    other.close()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(6))


def test_a_stream_is_read_by_everybody_and_begins_again():
    batches = Batches(DataLoader(Stream(), 2), 7, lambda place: iter(()))
    assert batches.size(0) is None
    assert [batches.get((0, number)).tolist() for number in (1, 0, 3)] == [[2, 3], [0, 1], [0, 1]]


def test_a_collective_in_a_batch_is_refused():
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        with pytest.raises(ConfigError, match=r"allreduce_.*communicates with other workers"), NoCommunication():
            torch.distributed.all_reduce(torch.ones(1))
        assert has_process_group()
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize(
    ("loader", "told"),
    [
        (DataLoader(Noisy(), 2, sampler=DistributedSampler(Noisy(), 2, 0)), "gives each rank other samples"),
        ([1, 2], "give a torch.utils.data.DataLoader"),
        (DataLoader(Noisy(), batch_size=None), "give batch_size"),
        (DataLoader([], 2), "has no batches"),
    ],
)
def test_loaders_that_can_not_be_shared_out_are_refused(loader, told):
    with pytest.raises(ConfigError, match=f"loader.*{told}"):
        Batches(loader, 0, lambda place: iter(()))


def test_a_script_may_leave_its_loops_as_it_likes_and_nests_none(capsys):
    net = nn.Linear(2, 1)
    optimizer, loader = torch.optim.SGD(net.parameters(), lr=0.1), DataLoader(torch.randn(8, 2), 2)
    with joined(net, optimizer) as job:
        for step in itertools.islice(job.steps(loader, epochs=9), 3):
            for x in step:
                net(x).square().mean().backward()
            optimizer.step()
        assert job.share(loader)
        assert job.step == 3
        for step in job.steps(loader):
            for x in step:
                net(x).square().mean().backward()
            if step.number == 5:
                break
        for _ in job.steps(loader):
            with pytest.raises(ConfigError, match="begins inside another training loop"):
                next(job.steps(loader))
            break
    assert job.step == 5


def test_gradients_that_differ_when_a_batch_is_computed_again_are_refused_by_name():
    net = nn.Linear(2, 1)
    (kept := KeptObjects()).add(net)
    gradients = Gradients(kept, Numerics.EXACT)
    gradients.open()
    for done in (gradients.remember_first_computation, gradients.compare_computations):
        net(torch.ones(1, 2)).sum().backward()
        done()
    assert gradients.is_determinism_checked
    gradients.remember_first_computation()
    (net(torch.ones(1, 2)) * 2).sum().backward()
    with pytest.raises(ConfigError, match="'weight': has different gradients when"):
        gradients.compare_computations()


def test_one_process_gets_each_batch_once_and_what_it_collects():
    net, seen = nn.Linear(2, 1), []
    with joined(net) as job:
        for step in job.steps(DataLoader(torch.arange(12.0).view(6, 2), 2), batches_per_step=2):
            for _ in range(2):  # another pass begins anew
                for x in step:
                    seen.append(x[0, 0].item())
                    step.collect(x.sum())
                    net(x).square().mean().backward()
            assert step.collected == [6.0, 22.0][: len(step.batches)] if step.number == 1 else [38.0]
    assert seen == [0, 4, 0, 4, 8, 8]


def test_embeddings_with_max_norm_train_as_in_plain_torch():
    def make():
        torch.manual_seed(0)
        net = nn.Sequential(nn.Embedding(10, 4, max_norm=1.0), nn.Flatten(), nn.Linear(12, 1))
        return net, torch.optim.SGD(net.parameters(), lr=0.1)

    ids = torch.randint(0, 10, (16, 3), generator=torch.Generator().manual_seed(0))
    net, optimizer = make()
    for start in range(0, 16, 8):
        optimizer.zero_grad()
        for batch in ids[start : start + 8].split(4):
            (net(batch).square().mean() / 2).backward()
        optimizer.step()
    ours, optimizer = make()
    with joined(ours, optimizer) as job:
        for step in job.steps(DataLoader(ids, 4), batches_per_step=2):
            for batch in step:
                ours(batch).square().mean().backward()
            optimizer.step()
    for one, other in zip(net.parameters(), ours.parameters(), strict=True):
        torch.testing.assert_close(one, other, rtol=1e-5, atol=1e-6)


def test_a_newcomer_has_the_scales_of_the_others_when_a_parameter_is_thawed():
    def begun():
        kept = KeptObjects()
        kept.add(nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 1)))
        kept.modules[0][0].requires_grad_(False)
        return kept, Gradients(kept, Numerics.EXACT)

    (kept, old), (others, new) = begun(), begun()
    old.open().rescale([1e-6, 1e3])
    new.resume(old.exponents)
    for one in (kept, others):
        one.modules[0].requires_grad_(True)
    assert new.open().exponents == old.open().exponents
    assert len(set(new.open().exponents)) == 3


def test_a_worker_that_has_loaded_a_checkpoint_tells_the_rate_of_the_start():
    """Or else it could not take the place of one that was there from the first step."""
    told = []
    for steps in (0, 3):
        net, kept = nn.Linear(2, 2), KeptObjects()
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
        for _ in range(steps):
            optimizer.step()
            scheduler.step()
        kept.add(net)
        kept.add(optimizer)
        told.append(kept.training_identity())
    assert told[0] == told[1]
