"""Who holds the state of an optimizer that is shared out."""

from itertools import product

import pytest
import torch
from support.constructing import CONSTRUCTING
from torch import nn

from elaswave.continual.classp import CLASSP
from elaswave.engines.loop.holders import assign
from elaswave.script.optimizer_trials import why_not_alone


def test_every_parameter_has_its_holders_and_nobody_has_much_more():
    crew, costs = ("a", "b", "c"), [9, 1, 1, 1, 1, 1, 1, 1, 1, 1]
    table = assign(costs, crew, 2)
    assert all(len(set(holders)) == 2 for holders in table)
    load = {
        worker: sum(cost for cost, holders in zip(costs, table, strict=True) if worker in holders) for worker in crew
    }
    assert max(load.values()) - min(load.values()) <= max(costs)
    assert assign(costs, crew, 5) == [tuple(crew)] * len(costs)


@pytest.mark.parametrize("copies", [1, 2, 3])
def test_no_machine_has_all_holders_of_a_parameter_where_there_is_another(copies):
    crew = tuple("abcdefgh")
    for domains in product("xy", repeat=8):
        on = dict(zip(crew, domains, strict=True))
        for holders in assign([9, 1, 1, 4, 2, 2, 2, 1, 1, 1], crew, copies + 1, domains):
            assert len(set(holders)) == copies + 1
            assert {on[worker] for worker in holders} == set(domains)


@pytest.mark.parametrize("name", ["SGD", "Adam", "AdamW", "RMSprop", "Adafactor", "Muon", "LBFGS"])
def test_an_optimizer_that_needs_a_closure_keeps_all_its_state(name):
    weights = [nn.Parameter(torch.randn(4, 4)), nn.Parameter(torch.randn(4, 4))]
    optimizer = getattr(torch.optim, name)(weights, lr=0.1)
    before = [weight.clone() for weight in weights]
    assert bool(why_not_alone(optimizer)) is (name == "LBFGS")
    assert not optimizer.state
    assert all(torch.equal(one, other) for one, other in zip(before, weights, strict=True))


def test_an_optimizer_that_looks_at_all_gradients_keeps_all_its_state():
    class Together(torch.optim.SGD):
        def step(self, closure=None):
            norm = sum(one.grad.norm() for one in self.param_groups[0]["params"] if one.grad is not None)
            for one in self.param_groups[0]["params"]:
                if one.grad is not None:
                    one.grad /= norm
            return super().step(closure)

    weights = [nn.Parameter(torch.randn(4)), nn.Parameter(torch.randn(4))]
    assert "changed the step of another" in why_not_alone(Together(weights, lr=0.1))


@pytest.mark.parametrize("kind", [torch.optim.Adagrad, CLASSP, *CONSTRUCTING])
def test_an_optimizer_that_makes_its_state_in_its_constructor_can_be_divided(kind):
    assert not why_not_alone(kind([nn.Parameter(torch.randn(5, 3)), nn.Parameter(torch.randn(3))]))


def test_a_trial_that_fails_shows_its_error():
    reason = why_not_alone(torch.optim.LBFGS([nn.Parameter(torch.randn(4))]))
    assert "raised TypeError: " in reason
    assert "closure" in reason
