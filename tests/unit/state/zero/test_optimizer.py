"""A sharded optimizer computes the bits of the plain one, in place and in blocks of any size."""

import functools
import itertools
import json
from dataclasses import replace

import pytest
import torch
from support.optimizing import step_shard
from support.rules import decaying, rule_of
from torch import nn

from elaswave.base.device import CPU
from elaswave.base.ranges import intersect
from elaswave.errors import ConfigError
from elaswave.state.zero import stepper
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import FRESH, MASTER, Groups, UpdateRule, discover
from elaswave.state.zero.snapshots import ShardSnapshot
from elaswave.state.zero.stepper import Update, runs_in_shard, trial_digest

LAYERS = (700, 515)
SIZE = sum(LAYERS)
DECAYED = ((0, 300), (301, 650), (700, 1100))
STEPS = 10


class Counting(torch.optim.SGD):
    """Keeps a count in its parameter groups, as schedule-free optimizers do, and state in new tensors."""

    def step(self, closure=None):
        super().step(closure)
        for group in self.param_groups:
            group["k"] = group.get("k", 0) + 1
            for p in group["params"]:
                state = self.state[p]
                state["mean"] = (state.get("mean", torch.zeros_like(p)) * (group["k"] - 1) + p.detach()) / group["k"]


def counting(groups):
    return Counting([{**group, "k": 0} for group in groups], lr=1e-2)


def of(cls, **options):
    return functools.partial(cls, **options)


OPTIMIZERS = {
    "adamw": of(torch.optim.AdamW, lr=1e-2, betas=(0.9, 0.95), weight_decay=0.1),
    "adamw-own": of(AdamW, lr=1e-2, betas=(0.9, 0.95), weight_decay=0.1),
    "adamw-foreach": of(torch.optim.AdamW, foreach=True),
    "adamw-amsgrad": of(torch.optim.AdamW, amsgrad=True),
    "sgd": of(torch.optim.SGD, lr=1e-2),
    "momentum": of(torch.optim.SGD, lr=1e-2, momentum=0.9, weight_decay=0.1, dampening=0.1),
    "nesterov": of(torch.optim.SGD, lr=1e-2, momentum=0.9, nesterov=True),
    "adagrad": of(torch.optim.Adagrad, initial_accumulator_value=0.1, weight_decay=0.01),
    "rmsprop": of(torch.optim.RMSprop, centered=True, momentum=0.5),
    "nadam": torch.optim.NAdam,
    "radam": torch.optim.RAdam,
    "asgd": torch.optim.ASGD,
    "rprop": torch.optim.Rprop,
    "adamax": torch.optim.Adamax,
    "counting": counting,
}


def initial() -> torch.Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(1))


def gradient(step: int) -> torch.Tensor:
    return torch.randn(SIZE, generator=torch.Generator().manual_seed(100 + step)) * (torch.arange(SIZE) % 5 != 0)


def rate(step: int) -> float:
    return 1e-2 / step


@functools.cache
def plain(name: str) -> tuple[torch.Tensor, dict[str, torch.Tensor]]:
    """Weights and state after ten steps of the optimizer on whole, separate parameters."""
    bounds = sorted({0, *(b for span in DECAYED for b in span), SIZE})
    spans = list(itertools.pairwise(bounds))
    weights = initial()
    parameters = [nn.Parameter(weights[a:b].clone()) for a, b in spans]
    decayed = [p for p, span in zip(parameters, spans, strict=True) if span in DECAYED]
    others = [p for p, span in zip(parameters, spans, strict=True) if span not in DECAYED]
    optimizer = OPTIMIZERS[name]([{"params": decayed}, {"params": others, "weight_decay": 0.0}])
    for step in range(1, STEPS + 1):
        for group in optimizer.param_groups:
            group["lr"] = rate(step)
        for p, (a, b) in zip(parameters, spans, strict=True):
            p.grad = gradient(step)[a:b] * 0.7
        optimizer.step()
    kinds = {k for k, v in optimizer.state[parameters[0]].items() if isinstance(v, torch.Tensor) and v.dim()}
    return torch.cat([p.detach() for p in parameters]), {
        kind: torch.cat([optimizer.state[p][kind] for p in parameters]) for kind in kinds
    }


def pick(flat: torch.Tensor, ranges) -> torch.Tensor:
    return torch.cat([flat[a:b] for a, b in ranges] or [flat[:0]])


@functools.cache
def rule(name: str) -> UpdateRule:
    return decaying(OPTIMIZERS[name], DECAYED, SIZE, rate)


def sharded(name: str, ranges) -> ShardedOptimizer:
    optimizer = ShardedOptimizer(rule(name), ranges)
    optimizer.initialise([pick(initial(), ranges)])
    return optimizer


def apply_update_in_place(optimizer: ShardedOptimizer, first: int, last: int) -> None:
    for step in range(first, last + 1):
        step_shard(optimizer, pick(gradient(step), optimizer.ranges), 0.7)


def check_equal(name: str, optimizer: ShardedOptimizer) -> None:
    weights, state = plain(name)
    expected = {MASTER: weights, **state}
    found = optimizer.state(STEPS).tensors
    assert set(found) == set(expected)
    for kind, tensor in found.items():
        assert torch.equal(tensor.view(torch.int32), pick(expected[kind], optimizer.ranges).view(torch.int32)), kind


SHARDS = {
    "whole": ((0, SIZE),),
    "odd": ((3, 310), (640, 701), (1099, 1214)),
    "plain only": ((650, 693),),
    "decayed only": ((5, 6), (400, 417)),
    "empty": (),
}


@pytest.mark.parametrize("shard", SHARDS)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_shards_have_the_bits_of_the_plain_optimizer(name, shard):
    optimizer = sharded(name, SHARDS[shard])
    apply_update_in_place(optimizer, 1, STEPS)
    check_equal(name, optimizer)


@pytest.mark.parametrize("block", [37, 64, 483, 484])  # the shard has 483 elements
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_blocks_of_any_size_have_the_bits_of_the_plain_optimizer(monkeypatch, name, block):
    monkeypatch.setattr(stepper, "HOST_BLOCK", block)
    optimizer = sharded(name, SHARDS["odd"])
    memory = optimizer.state().raw.data_ptr()
    apply_update_in_place(optimizer, 1, STEPS)
    check_equal(name, optimizer)
    assert optimizer.versions == (STEPS,)
    assert optimizer.state().raw.data_ptr() == memory


@pytest.mark.parametrize("moment", [0, 1, 4])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_new_cut_continues_from_tensors_and_scalars(name, moment):
    whole = sharded(name, ((0, SIZE),))
    apply_update_in_place(whole, 1, moment)
    old = whole.state()
    scalars = json.loads(json.dumps(dict(old.scalars)))
    for ranges in cut(LAYERS, 3, "interleaved", 64).shards:
        optimizer = ShardedOptimizer(rule(name), ranges)
        slot = optimizer.staging()
        for kind, tensor in slot.tensors.items():
            tensor.copy_(pick(old.tensors[kind], ranges))
        assert optimizer.versions == ()
        optimizer.adopt(moment, scalars)
        apply_update_in_place(optimizer, moment + 1, STEPS)
        check_equal(name, optimizer)


@pytest.mark.parametrize("name", ["adamw", "adamw-own"])
def test_the_gradient_is_left_as_it_was(name: str):
    optimizer = sharded(name, ((10, 20),))
    part = torch.ones(10)
    step_shard(optimizer, part, 0.5)
    assert torch.equal(part, torch.ones(10))


@pytest.mark.parametrize("name", ["adamw", "adamw-own"])
def test_a_gradient_may_be_fixed_point_sums(name: str):
    gradient = torch.randint(-(1 << 50), 1 << 50, (80,))
    states = []
    for given in (gradient, (gradient.double() * 2.0**-44).float()):
        optimizer = ShardedOptimizer(rule(name), ((10, 90),))
        optimizer.initialise([pick(initial(), ((10, 90),))])
        step_shard(optimizer, given, 0.5)
        states.append(optimizer.state().raw)
    assert torch.equal(*states)


def test_scalars_are_the_same_on_every_shard():
    optimizers = [sharded("nadam", ranges) for ranges in SHARDS.values()]
    for optimizer in optimizers:
        assert optimizer.state().scalars == {FRESH: True}
        apply_update_in_place(optimizer, 1, 3)
    assert len({json.dumps(dict(optimizer.state().scalars)) for optimizer in optimizers}) == 1


WEIGHTS = tuple(itertools.pairwise((0, 100, 300, 301, 650, 700, 900, 1100, SIZE)))


def skipped_in_step(step: int) -> list[tuple[int, int]]:
    """Weights 0 and 5 start late together, 7 never has a gradient, and the others lack one now and then."""
    draws = torch.rand(len(WEIGHTS), generator=torch.Generator().manual_seed(step)).tolist()
    draws[0] = draws[5] = float(step > 3)
    draws[7] = 0.0
    return [weight for weight, draw in zip(WEIGHTS, draws, strict=True) if draw < 0.3]


@pytest.mark.parametrize("block", [stepper.HOST_BLOCK, 250])
@pytest.mark.parametrize("name", sorted(OPTIMIZERS.keys() - {"counting"}))  # that one needs all gradients in torch
def test_owners_holders_and_resumed_shards_skip_weights_without_a_gradient_as_torch_does(monkeypatch, name, block):
    monkeypatch.setattr(stepper, "HOST_BLOCK", block)
    parameters = {weight: nn.Parameter(initial()[slice(*weight)].clone()) for weight in WEIGHTS}
    decayed = [parameters[weight] for weight in WEIGHTS if intersect([weight], DECAYED)]
    others = [parameters[weight] for weight in WEIGHTS if not intersect([weight], DECAYED)]
    in_torch = OPTIMIZERS[name]([{"params": decayed}, {"params": others, "weight_decay": 0.0}])
    for step in range(1, STEPS + 1):
        for group in in_torch.param_groups:
            group["lr"] = rate(step)
        for weight, parameter in parameters.items():
            parameter.grad = None if weight in skipped_in_step(step) else gradient(step)[slice(*weight)] * 0.7
        in_torch.step()
    wanted = torch.cat([parameter.detach() for parameter in parameters.values()])
    all_scalars = []
    for ranges in (((0, SIZE),), ((50, 333), (800, 1111)), ()):
        owner = sharded(name, ranges)
        holder = ShardSnapshot(ranges, owner.rule.schema.kinds, owner.rule)
        holder.other_slot.raw.copy_(owner.state().raw)
        holder.accept(0, owner.state().scalars)
        for step in range(1, STEPS + 1):
            holder.update = step_shard(owner, pick(gradient(step), ranges), 0.7, skipped=skipped_in_step(step))
            holder.apply_update()
            slot = owner.state(step)
            assert holder.state(step).scalars == slot.scalars
            assert torch.equal(holder.state(step).raw, slot.raw)
            if step in (2, 6):
                owner = ShardedOptimizer(rule(name), ranges)
                owner.staging().raw.copy_(slot.raw)
                owner.adopt(step, json.loads(json.dumps(slot.scalars)))
        assert torch.equal(owner.state().tensors[MASTER], pick(wanted, ranges))
        all_scalars.append(owner.state().scalars)
    assert all_scalars[0] == all_scalars[1] == all_scalars[2]


FROZEN = ((650, 700), (900, 1100))
WITH_FROZEN = Groups(
    options=({}, {"lr": 0.02}), spans=(((0, 300), (700, 900)), ((300, 650), (1100, SIZE))), frozen=FROZEN
)


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_blocks_change_nothing_with_frozen_and_lagging_weights_and_weights_to_start_from(monkeypatch, name):
    with_frozen = rule_of(OPTIMIZERS[name], WITH_FROZEN)
    states = []
    for block in (SIZE, 50, 299):
        monkeypatch.setattr(stepper, "HOST_BLOCK", block)
        optimizer = ShardedOptimizer(with_frozen, ((0, SIZE),))
        optimizer.initialise([initial()])
        for step in range(1, 7):
            rows = [gradient(step)]
            rows += [optimizer.state().tensors[MASTER] / 2] if step % 3 == 1 else []
            optimizer.step(Update(version=step, rows=rows, scale=0.7, skipped=skipped_in_step(step)))
        states.append(optimizer.state())
    for state in states:
        assert torch.equal(state.raw, states[0].raw)
        assert state.scalars == states[0].scalars
        assert torch.equal(pick(state.tensors[MASTER], FROZEN), pick(initial(), FROZEN) / 4)


@pytest.mark.parametrize("name", ["adamw", "adamw-own"])
def test_weights_to_start_from_replace_those_of_the_version_before(monkeypatch, name):
    monkeypatch.setattr(stepper, "HOST_BLOCK", 100)
    given, overwritten = (sharded(name, SHARDS["whole"]) for _ in range(2))
    start = initial() / 3
    given.step(Update(version=1, rows=[gradient(1), start]))
    overwritten.state().tensors[MASTER].copy_(start)
    step_shard(overwritten, gradient(1))
    assert torch.equal(given.state().raw, overwritten.state().raw)
    assert torch.equal(start, initial() / 3)


def test_unknown_versions_are_errors():
    optimizer = ShardedOptimizer(rule("sgd"), ((0, 4),))
    with pytest.raises(KeyError):
        optimizer.state()
    optimizer.initialise([torch.zeros(4)])
    with pytest.raises(KeyError, match="version 1 is not here"):
        optimizer.state(1)
    step_shard(optimizer, torch.ones(4))
    with pytest.raises(KeyError, match="version 0 is not here"):
        optimizer.state(0)


def test_an_error_in_a_block_leaves_no_version(monkeypatch):
    def fail_later(ranges, tensors):
        if ranges[0][0]:
            raise ArithmeticError

    monkeypatch.setattr(stepper, "HOST_BLOCK", 100)
    optimizer = sharded("adamw", SHARDS["whole"])
    with pytest.raises(ArithmeticError):
        optimizer.step(Update(version=1, rows=[gradient(1)]), (fail_later, fail_later))
    assert optimizer.versions == ()


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_trial_is_repeatable_and_draws_no_random_numbers(name):
    made = rule(name)
    before = torch.get_rng_state()
    first = trial_digest(made, CPU)
    assert torch.equal(torch.get_rng_state(), before)
    torch.rand(1)
    assert trial_digest(made, CPU) == first


class RoundingOnce(torch.optim.SGD):
    """Computes a step in float64, as a kernel with fused multiply-add nearly does."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p.copy_(p.double() - group["lr"] * p.grad.double())


class RoundingTwice(torch.optim.SGD):
    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p -= group["lr"] * p.grad


@pytest.mark.parametrize("first_rate", [0.0, 1e-9, 0.1])
def test_a_trial_tells_other_rounding_whatever_the_rate(first_rate):
    once, twice = (decaying(of(kind, lr=1.0), DECAYED, SIZE, first_rate) for kind in (RoundingOnce, RoundingTwice))
    assert trial_digest(once, CPU) != trial_digest(twice, CPU)
    assert trial_digest(once, CPU) == trial_digest(replace(once, options=rule("sgd").options), CPU)


class Normalised(torch.optim.Optimizer):
    """Scales every update by the norm of the whole parameter."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p -= group["lr"] * p.grad / p.grad.norm()


@pytest.mark.parametrize(
    "make",
    [Normalised, torch.optim.Adafactor, torch.optim.LBFGS, torch.optim.SparseAdam, of(torch.optim.AdamW, fused=True)],
)
def test_optimizers_that_are_not_elementwise_are_refused(make):
    with pytest.raises(ConfigError, match=r"optimizer\.name"):
        discover(make)


class ByShape(torch.optim.Optimizer):
    """Centres the gradients of the parameters that `is_special` picks, and is plain SGD for flat ones."""

    def __init__(self, params, is_special, lr):
        super().__init__(params, {"lr": lr})
        self.is_special = is_special

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                p -= group["lr"] * (p.grad - p.grad.mean() if self.is_special(p) else p.grad)


@pytest.mark.parametrize("lr", [0.1, 0.0], ids=["a rate", "the start of a warm-up"])
@pytest.mark.parametrize(
    "is_special",
    [lambda p: p.ndim == 2, lambda p: p.ndim > 3, lambda p: p.ndim > 1 and min(p.shape) >= 128],
    ids=["matrices", "kernels", "large matrices"],
)
def test_optimizers_that_treat_some_shapes_apart_are_refused(is_special, lr):
    with pytest.raises(ConfigError, match=r"treats matrices differently.*use an elementwise optimizer"):
        discover(of(ByShape, is_special=is_special, lr=lr))


@pytest.mark.parametrize("shard", SHARDS)
def test_runs_are_the_local_ranges_of_a_shard_in_some_spans(shard):
    ranges = SHARDS[shard]
    flags = pick(torch.zeros(SIZE).index_fill_(0, torch.cat([torch.arange(a, b) for a, b in DECAYED]), 1), ranges)
    stretches = runs_in_shard(ranges, DECAYED)
    assert all((flags[a:b] == 1).all() and a < b for a, b in stretches)
    assert sum(b - a for a, b in stretches) == flags.sum()
