"""Fields move as Adam moves them on the loss plus the divergence from their prior, on any cut of them."""

import functools

import pytest
import torch
from support.optimizing import check_moved_shard, fresh, gradients, train
from support.rules import decaying

from elaswave.continual.binary import FieldAdam, beta_at, divergence
from elaswave.state.zero.schema import MASTER

OPTIONS = {"lr": 0.05, "strength": 0.3, "anneal_steps": 12}


def test_without_a_prior_it_is_adam():
    ours, theirs = fresh(), fresh()
    train(ours, gradients(12, 9), FieldAdam([ours], lr=0.05, beta1=0.8, beta2=0.9, weight_decay=0.1))
    train(theirs, gradients(12, 9), torch.optim.AdamW([theirs], lr=0.05, betas=(0.8, 0.9), weight_decay=0.1))
    torch.testing.assert_close(ours, theirs)


def by_hand(steps, ends, *, by_step):
    """Adam whose gradient has that of the divergence from autograd."""
    field = fresh()
    adam = torch.optim.Adam([field], lr=0.05, betas=(0.9, 0.99))
    prior = field.detach().clone() if by_step else torch.zeros(12)
    for number, gradient in enumerate(steps, start=1):
        (slope,) = torch.autograd.grad(divergence(field, prior, beta_at(number, 12)), field)
        field.grad = gradient + 0.3 * slope
        before = field.detach().clone()
        adam.step()
        if by_step:
            prior = before
        elif number in ends:
            prior = field.detach().clone()
    return field


@pytest.mark.parametrize("by_step", [True, False])
def test_fields_are_pulled_to_the_prior(by_step):
    ours, steps = fresh(), gradients(12, 14)
    train(ours, steps, FieldAdam([ours], by_step=by_step, task_ends=(5,), **OPTIONS))
    torch.testing.assert_close(ours, by_hand(steps, (5,), by_step=by_step), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("by_step", [True, False])
@pytest.mark.parametrize("moment", [1, 5, 8])
def test_a_shard_goes_on_with_the_bits_of_the_whole(by_step, moment):
    make = functools.partial(FieldAdam, by_step=by_step, task_ends=(5,), **OPTIONS)
    rule = decaying(make, ((0, 200),), 200, 0.05)
    assert set(rule.schema.kinds) == {MASTER, "exp_avg", "exp_avg_sq", "prior"}
    whole, steps = fresh(200), gradients(200, 14)
    train(whole, steps, make([whole]))
    check_moved_shard(rule, whole, steps, moment)


@pytest.mark.parametrize(
    "options", [{"lr": -1}, {"strength": -1}, {"beta2": 1}, {"eps": 0}, {"task_ends": (3, 2)}, {"anneal_steps": -1}]
)
def test_options_out_of_range_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        FieldAdam([fresh()], **options)
