"""A collective whose result may differ from torchrun's is refused; one whose result is certain is not."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from support.lazy import Lazy

from elaswave.core import ending
from elaswave.errors import NotElastic
from elaswave.integrations.interface.collectives import Collectives
from elaswave.integrations.interface.places import ScriptRegion

lightning_trainer = Lazy("elaswave.integrations.lightning.trainer")


def gather_after_whole_evaluation(*values, has_gathered=True, size=0, stand_ins=False):
    world = SimpleNamespace(place=ScriptRegion.OUTSIDE, imitated=None, rank=0, size=size or len(values))
    world.loop = SimpleNamespace(is_catching_up=False, member=mock.Mock())
    world.loop.member.config.elasticity.rank_stand_ins = stand_ins
    collectives = Collectives(world, mock.Mock(), None, None, follows_imitation=True, has_all_batches=not has_gathered)
    collectives.exchange_outside = lambda *_: dict(enumerate(values))
    collectives._review = lambda *_, **__: None
    return collectives.gather("all_reduce", values[0])


def test_a_count_that_every_worker_may_have_made_of_all_batches_is_not_summed():
    with pytest.raises(NotElastic, match="each batch once for every worker"):
        gather_after_whole_evaluation(40, 40)


def test_the_ranks_own_values_are_gathered_after_such_an_evaluation():
    assert gather_after_whole_evaluation(1.5, 2.5) == [1.5, 2.5]
    gather_after_whole_evaluation(torch.tensor([0.0, 1.5]), torch.tensor([0.0, 2.5]))
    assert not ending.failures_at_exit


@pytest.mark.parametrize("stand_ins", [False, True])
@pytest.mark.parametrize(
    ("values", "size", "told"),
    [
        (torch.tensor([[40, 1.5], [40, 2.5]]), 2, "once for every worker"),
        ([{"seen": 40, "loss": 1.5}, {"seen": 40, "loss": 2.5}], 2, "once for every worker"),
        ([1.5, 2.5], 3, "lacks rank 2"),
    ],
)
def test_a_result_that_may_be_inexact_fails_the_job_unless_it_is_accepted(values, size, told, stand_ins):
    gather_after_whole_evaluation(*values, size=size, stand_ins=stand_ins)
    assert [told in why for why in ending.failures_at_exit.values()] == ([] if stand_ins else [True])


def test_a_count_stands_for_all_ranks_if_the_loop_has_gathered_nothing():
    assert gather_after_whole_evaluation(40, 40, has_gathered=False) == [40]


def decide(decisions, *, needs_all, differing):
    by_ranks = SimpleNamespace(monitors=SimpleNamespace(values=differing), present=None)
    strategy = SimpleNamespace(by_ranks=by_ranks, _TrainerStrategy__evaluates_by_ranks=True)
    with mock.patch.object(lightning_trainer.world.collectives, "gather", return_value=decisions):
        return lightning_trainer.TrainerStrategy.reduce_boolean_decision(strategy, decisions[0], all=needs_all)


@pytest.mark.parametrize("needs_all", [True, False])
def test_a_decision_that_another_ranks_logged_value_might_turn_is_refused(needs_all):
    with pytest.raises(NotElastic, match=r"val_loss.*sync_dist=True"):
        decide([needs_all] * 2, needs_all=needs_all, differing={"val_loss": [1.0, 2.0]})


@pytest.mark.parametrize("needs_all", [True, False])
def test_other_decisions_are_reduced(needs_all):
    differing = {"val_loss": [1.0, 2.0]}
    assert decide([needs_all] * 2, needs_all=needs_all, differing={}) is needs_all
    assert decide([not needs_all] * 2, needs_all=needs_all, differing=differing) is not needs_all
    assert decide([needs_all, not needs_all], needs_all=needs_all, differing=differing) is not needs_all
