"""A script holds the loaders of its framework, and finds its rank's gradients between the batches of a step."""

import copy
import os
from datetime import timedelta
from itertools import zip_longest

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from support.lazy import Lazy
from torch.utils.data import DataLoader, IterableDataset

from elaswave.errors import NotElastic
from elaswave.job import loop_of
from elaswave.launch.launch_settings import ELASTICITY_VARIABLE

accelerate = Lazy("accelerate")
elastic = Lazy("elaswave.integrations.accelerate")


class Numbers(IterableDataset):
    def __init__(self, count):
        self.count = count

    def __len__(self):
        return self.count

    def __iter__(self):
        return iter(range(self.count))


@pytest.fixture
def accelerator(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    monkeypatch.setenv(ELASTICITY_VARIABLE, "")
    patience = accelerate.InitProcessGroupKwargs(backend="gloo", timeout=timedelta(hours=3))
    made = elastic.Accelerator(cpu=True, gradient_accumulation_steps=2, kwargs_handlers=[patience])
    yield made
    made.end_training()


def test_a_collective_that_lacks_a_rank_is_refused_before_the_training(accelerator):
    with pytest.raises(NotElastic, match=r"lacks a rank.*rank_stand_ins"):
        accelerator.gather(torch.ones(1))


def test_the_group_keeps_torchs_contract_or_refuses(accelerator, monkeypatch, tmp_path):
    monkeypatch.setenv("ELASWAVE_SETTINGS", "--elasticity.rank_stand_ins=true")
    assert accelerator.job.member.config.elasticity.collective_timeout_s == 4 * 3600
    for number, kind in ((40_000, torch.half), (2**24 + 1, torch.int64)):
        dist.all_reduce(tensor := torch.tensor(number, dtype=kind), dist.ReduceOp.AVG)
        assert tensor.item() == number
    for unfit in (torch.eye(2).to_sparse(), torch.ones(1).to(torch.float8_e4m3fn)):
        with pytest.raises(NotElastic, match="sparse or float8"):
            dist.all_reduce(unfit)
    with pytest.raises(NotElastic, match="class"):
        dist.all_gather_object([None, None], {"size": os.terminal_size((1, 2))})
    with pytest.raises(NotElastic, match="no_dist"):
        dcp.save({"own": tensor}, checkpoint_id=tmp_path)
    with pytest.warns(UserWarning, match="single process"):
        dcp.async_save({"own": tensor}, checkpoint_id=tmp_path, no_dist=True).result()


@pytest.mark.parametrize("is_seedable", [False, True])
def test_a_loader_is_accelerates_and_leaves_the_order_to_the_job(is_seedable, accelerator):
    accelerator.dataloader_config.use_seedable_sampler = is_seedable
    given = DataLoader(range(16), 2, shuffle=True)
    before = torch.get_rng_state()
    loader = copy.copy(accelerator.prepare(given))
    assert torch.equal(before, torch.get_rng_state())
    assert given.batch_sampler.sampler == given.sampler
    assert given.sampler.generator is None
    assert isinstance(loader, DataLoader)
    assert isinstance(loader, accelerate.data_loader.DataLoaderShard)
    rest = accelerate.skip_first_batches(accelerator.skip_first_batches(loader, 1), 2)
    assert len(rest) == 1
    assert len(rest.base_dataloader) == 1
    assert rest.total_batch_size == 4
    assert type(copy.deepcopy(loader)) is accelerate.data_loader.DataLoaderShard
    loader.base_dataloader.collate_fn = list
    with pytest.raises(NotElastic, match="collate_fn"):
        iter(loader)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("count", [12, 13, 15, 17])
def test_split_batches_are_those_of_accelerate_without_repeated_samples(count, drop_last):
    whole = DataLoader(range(count), 6, drop_last=drop_last).batch_sampler
    shards = [accelerate.data_loader.BatchSamplerShard(whole, 3, rank, True, False) for rank in range(3)]
    wanted = [part for parts in zip_longest(*shards) for part in parts if part]
    for data, is_dispatched in ((range(count), False), (Numbers(count), False), (Numbers(count), True)):
        loader = DataLoader(data, 6, drop_last=drop_last)
        parts = elastic.split_batches.in_parts(loader, 3, is_dispatched=is_dispatched)
        if is_dispatched and count == 15 and not drop_last:  # it cuts the last batch evenly
            wanted[-2:] = [12], [13], [14]
        assert [part.tolist() for part in parts] == wanted
        assert len(parts) == len(wanted)


def test_imitated_ranks_must_all_change_their_gradients_alike(accelerator):
    model = torch.nn.Linear(1, 1)
    loader = DataLoader(torch.arange(4.0)[:, None])
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)

    def train(zeroed):
        for x in loader:
            if x >= 2:
                assert model.weight.grad == (x - 2) / 2
            if x == zeroed:
                model.zero_grad()
            with accelerator.accumulate(model):
                accelerator.backward(model(x).sum())
                optimizer.step()

    train(-1)
    with pytest.raises(NotElastic, match="only some ranks"):
        train(3)
    with pytest.raises(NotElastic, match="was left"):
        accelerator.end_training()


def test_batches_count_by_their_weights_and_a_registered_object_is_kept(accelerator):
    model, registered = torch.nn.Linear(1, 1), torch.nn.Linear(1, 1)
    loader = DataLoader(torch.arange(1.0, 5.0)[:, None])
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1.0), loader)
    accelerator.register_for_checkpointing(registered)
    before = model.weight.item()
    with accelerator.join_uneven_inputs([model]):
        for x in loader:
            with accelerator.accumulate(model):
                accelerator.weigh(x.item())
                accelerator.backward(model(x).sum())
                optimizer.step()
    assert before - model.weight.item() == pytest.approx((1 + 4 + 9 + 16) / (1 + 2 + 3 + 4))
    assert registered in loop_of(accelerator.job).kept.modules


def test_a_loader_has_a_state_only_if_the_given_one_has(accelerator):
    with pytest.raises(NotElastic, match="has no state"):
        accelerator.prepare(DataLoader(range(4))).state_dict()
    given = DataLoader(range(4))
    given.load_state_dict, given.state_dict = (state := {}).update, state.copy
    loader = accelerator.prepare(given)
    loader.load_state_dict({"at": 2})
    assert loader.state_dict() == state == {"at": 2}
