"""The optimizer's importances and anchors are those of EWC, and are sharded and moved like any optimizer state."""

import functools

import pytest
import torch
from support.optimizing import check_moved_shard, fresh, gradients, train
from support.rules import decaying
from torch import nn

from elaswave.continual.ewc import EWC, ElasticSGD, fisher_steps_so_far
from elaswave.state.zero.schema import MASTER

ENDS = (4, 9)
OPTIONS = {"lr": 0.1, "strength": 2.0, "task_ends": ENDS, "fisher_steps": 3}


def by_plain_ewc(steps, online, measured=()):
    weights = fresh()
    ewc, plain = EWC(2.0, online=online), torch.optim.SGD([weights], lr=0.1)
    for number, gradient in enumerate(steps, start=1):
        if number not in measured:
            weights.grad = gradient.clone()
            ewc.pull({"w": weights})
            plain.step()
        if number in ENDS:
            ewc.consolidate({"w": torch.stack(steps[number - 3 : number]).square().mean(0)}, {"w": weights})
    return weights


@pytest.mark.parametrize("online", [False, True])
def test_its_importances_and_anchors_are_those_of_elastic_weight_consolidation(online):
    ours, steps = fresh(), gradients(12, 14)
    train(ours, steps, ElasticSGD([ours], online=online, **OPTIONS))
    torch.testing.assert_close(ours, by_plain_ewc(steps, online), rtol=1e-5, atol=1e-6)


def test_before_the_first_end_it_is_plain_descent():
    ours, theirs = fresh(), fresh()
    train(ours, gradients(12, 4), ElasticSGD([ours], weight_decay=0.1, **OPTIONS))
    train(theirs, gradients(12, 4), torch.optim.SGD([theirs], lr=0.1, weight_decay=0.1))
    torch.testing.assert_close(ours, theirs)


@pytest.mark.parametrize(
    ("fisher_steps", "expected"), [(3, [0, 1, 2, 3, 0, 0, 1, 2, 3, 0]), (100, [1, 2, 3, 4, 1, 2, 3, 4, 5, 0])]
)
def test_importance_is_summed_over_the_last_steps_of_a_task(fisher_steps, expected):
    assert [fisher_steps_so_far(step, ENDS, fisher_steps) for step in range(1, 11)] == expected


@pytest.mark.parametrize("online", [False, True])
def test_measured_steps_move_nothing_and_anchor_where_the_task_ended(online):
    ours, steps = fresh(), gradients(12, 14)
    optimizer = ElasticSGD([ours], online=online, per_sample=True, **OPTIONS)
    measured = [step for step in range(1, 15) if optimizer.measures(step)]
    assert measured == [2, 3, 4, 7, 8, 9]
    train(ours, [step.square() if n in measured else step for n, step in enumerate(steps, start=1)], optimizer)
    torch.testing.assert_close(ours, by_plain_ewc(steps, online, measured), rtol=1e-5, atol=1e-6)


def test_without_samples_nothing_is_measured():
    assert ElasticSGD([fresh()], **OPTIONS).measures is None


@pytest.mark.parametrize("per_sample", [False, True])
@pytest.mark.parametrize("moment", [2, 4, 6, 10])
def test_a_shard_goes_on_with_the_bits_of_the_whole(moment, per_sample):
    make = functools.partial(ElasticSGD, per_sample=per_sample, **OPTIONS)
    rule = decaying(make, ((0, 200),), 200, 0.1)
    assert set(rule.schema.kinds) == {MASTER, "squares", "importance", "anchor"}
    whole, steps = fresh(200), [step.square() for step in gradients(200, 14)]
    train(whole, steps, make([whole]))
    assert (check_moved_shard(rule, whole, steps, moment)["importance"] > 0).all()


def test_state_survives_saving():
    ours, steps = fresh(), gradients(12, 14)
    optimizer = ElasticSGD([ours], **OPTIONS)
    train(ours, steps[:6], optimizer)
    copy = nn.Parameter(ours.detach().clone())
    resumed = ElasticSGD([copy])
    resumed.load_state_dict({**optimizer.state_dict()})
    copies = {name: value.clone() for name, value in optimizer.state[ours].items()}
    resumed.state[copy].update(copies)
    train(ours, steps[6:], optimizer)
    train(copy, steps[6:], resumed)
    assert torch.equal(ours, copy)


@pytest.mark.parametrize(
    "options", [{"lr": -1}, {"strength": -1}, {"fisher_steps": 0}, {"task_ends": (3, 2)}, {"task_ends": (0,)}]
)
def test_options_out_of_range_are_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        ElasticSGD([fresh()], **options)
