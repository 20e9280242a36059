"""Optimizers that need unsharded parameters step a sharded model as they step a plain one; in one process."""

import copy
from functools import partial

import pytest
import torch
import torch.distributed as dist
from hypothesis import given
from hypothesis import strategies as st
from support.constructing import CONSTRUCTING
from torch import nn
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew
from elaswave.continual.binary import FieldAdam
from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import ElasticSGD
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.optimizers.unsharded_steps import assign_ranks, shard_in, source_ranks
from elaswave.errors import ConfigError
from elaswave.state.placeholders import REPLICATED, ShardedTensorInfo

DATA = TensorDataset(torch.randn(64, 9, generator=torch.Generator().manual_seed(0)))


class Flagged(torch.optim.Optimizer):
    """As people write Muon: with a flag in the state of each parameter, and a setting in an attribute."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.1})
        self.decay = 0.9
        for number, parameter in enumerate(self.param_groups[0]["params"]):
            self.state[parameter]["normalizes"] = number == 0

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            state = self.state[parameter]
            state["mean"] = state.get("mean", 0) * self.decay + parameter.grad
            state["norms"] = [state["mean"].norm(dim=0)]
            parameter -= self.param_groups[0]["lr"] * state["mean"] / (state["norms"][0] if state["normalizes"] else 1)


class Derived(torch.optim.Muon):
    def step(self, closure=None):
        super().step(closure)


class Together(torch.optim.SGD):
    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"], 100.0)
        super().step()


class CountsInAttribute(Flagged):
    def step(self):
        self.decay *= 0.9
        super().step()


class CountsInGroup(Flagged):
    def step(self):
        for group in self.param_groups:
            group["steps"] = group.get("steps", 0) + bool(group["params"])
        super().step()


class Noisy(Flagged):
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad += torch.randn_like(parameter)
        super().step()


class FindsItsRate(torch.optim.SGD):
    """As Prodigy, whose sum changes the weights only after many steps."""

    def step(self):
        for group in self.param_groups:
            group["sum"] = group.get("sum", 0.0) + sum(float(weight.grad.abs().sum()) for weight in group["params"])
        super().step()


class SumsInState(torch.optim.SGD):
    def step(self):
        self.state["shared"]["sum"] = sum(weight.grad.norm() for weight in self.param_groups[0]["params"])
        super().step()


def trained(make_optimizer, *, shards=True, prepare=lambda model, optimizer: None, width=7):
    """The weights and the optimizer's state after three steps."""
    torch.manual_seed(0)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        model = nn.Sequential(nn.Linear(9, width, bias=False), nn.Linear(width, 1, bias=False))
        optimizer = make_optimizer((fully_shard(model) if shards else model).parameters())
        prepare(model, optimizer)
        job.keep(model, optimizer)
        for step in job.steps(DataLoader(DATA, 4), batches_per_step=2, steps=3):
            for (x,) in step:
                model(x).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        values = model.state_dict(), optimizer.state_dict()["state"]
        return torch.utils._pytree.tree_map_only(dist.tensor.DTensor, lambda tensor: tensor.full_tensor(), values)


def with_hooks(model, optimizer):
    def halve(tensors):
        with torch.no_grad():
            for tensor in tensors:
                tensor.mul_(0.5)

    optimizer.register_step_pre_hook(lambda *_: halve(weight.grad for weight in model.parameters()))
    optimizer.register_step_post_hook(lambda *_: halve(model.parameters()))


@pytest.mark.usefixtures("as_in_a_new_process")
@pytest.mark.parametrize(
    ("make_optimizer", "prepare"),
    [
        (torch.optim.Muon, with_hooks),
        (Derived, get_optimizer_state_dict),
        (torch.optim.Adafactor, get_optimizer_state_dict),
        (partial(torch.optim.AdamW, fused=True), with_hooks),
        (Flagged, with_hooks),
        (torch.optim.Adagrad, with_hooks),
        (CLASSP, with_hooks),
        (partial(CLASSP, power=1.5), with_hooks),
        (partial(ElasticSGD, task_ends=[2]), with_hooks),
        (partial(FieldAdam, strength=0.1), with_hooks),
        *((kind, with_hooks) for kind in CONSTRUCTING),
    ],
)
def test_weights_and_state_are_those_of_a_plain_model(make_optimizer, prepare):
    expected = copy.deepcopy(trained(make_optimizer, shards=False, prepare=prepare))
    torch.testing.assert_close(trained(make_optimizer, prepare=prepare), expected, rtol=0, atol=0)


@pytest.mark.usefixtures("as_in_a_new_process")
@pytest.mark.parametrize(
    "make_optimizer", [torch.optim.LBFGS, Together, CountsInAttribute, CountsInGroup, Noisy, FindsItsRate, SumsInState]
)
def test_one_whose_result_would_depend_on_the_workers_is_refused(make_optimizer):
    with pytest.raises(ConfigError, match=f"{make_optimizer.__name__}.*can't step each parameter"):
        trained(make_optimizer)


class Broken(torch.optim.SGD):
    def step(self):
        raise KeyError("momentum")


@pytest.mark.usefixtures("as_in_a_new_process")
@pytest.mark.parametrize(
    ("kind", "observed"),
    [
        (Broken, r"raised KeyError: 'momentum' \(.*test_unsharded_steps.py:\d+\)"),
        (CountsInAttribute, "change the attribute 'decay'"),
        (Noisy, "stepped apart got other weights"),
        (FindsItsRate, "depended on which parameters"),
    ],
)
def test_a_refusal_says_what_the_trial_has_observed_and_guesses_no_cause(kind, observed):
    with pytest.raises(ConfigError, match=observed) as refusal:
        trained(kind)
    assert not {"closure", "random", "collectives"} & {*str(refusal.value).replace(",", "").split()}


@pytest.mark.usefixtures("as_in_a_new_process")
def test_a_step_that_uses_the_model_is_refused():
    models = []

    class Clamping(torch.optim.Muon):
        def step(self):
            super().step()
            models[0][0].weight.data.clamp_(-1, 1)

    with pytest.raises(ConfigError, match="uses the model meanwhile"):
        trained(Clamping, prepare=lambda model, _: models.append(model))


@given(st.lists(st.integers(1, 1000), min_size=1), st.integers(1, 9))
def test_no_worker_steps_more_than_another_by_more_than_one_parameter(sizes, workers):
    ranks = assign_ranks(sizes, workers)
    loads = [sum(size for size, rank in zip(sizes, ranks, strict=True) if rank == own) for own in range(workers)]
    assert sum(loads) == sum(sizes)
    assert max(loads) - min(loads) <= max(sizes)


@given(st.builds(Grid, st.integers(1, 2), st.integers(1, 5), st.integers(1, 3)), st.sampled_from([0, 1, REPLICATED]))
def test_the_sources_of_a_worker_have_each_element_once(grid, divided_dim):
    tensor_info = ShardedTensorInfo((6, 12), torch.float32, grid.mp_size, divided_dim)
    for rank in range(grid.size):
        counts = torch.zeros(tensor_info.shape)
        for source in source_ranks(tensor_info, grid, rank):
            shard_in(counts, tensor_info, grid, source).add_(1)
        assert counts.eq(1).all()


def with_32_bits(model, _optimizer):
    """As the Trainer asks for embeddings."""
    manager = pytest.importorskip("bitsandbytes.optim").GlobalOptimManager.get_instance()
    manager.initialize()
    manager.register_module_override(model[1], "weight", {"optim_bits": 32})


@pytest.mark.slow
@pytest.mark.usefixtures("as_in_a_new_process")
@pytest.mark.parametrize(
    ("name", "prepare"),
    [
        ("bitsandbytes.optim:AdamW8bit", with_32_bits),
        ("torchao.optim:AdamW8bit", with_hooks),
        ("torchao.optim:AdamW4bit", with_hooks),
    ],
)
def test_a_quantized_state_gives_the_weights_of_a_plain_model(name, prepare):
    module, kind = name.split(":")
    train = partial(trained, getattr(pytest.importorskip(module), kind), prepare=prepare, width=4096)
    expected, _ = train(shards=False)
    weights, state = train()
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    codes = [value for value in torch.utils._pytree.tree_leaves(state[0]) if getattr(value, "shape", ()) == (4096, 9)]
    assert [value.dtype for value in codes] == [torch.uint8] * 2
