"""What a member notes for its next recovery, and when all wait for a standby."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from support.planning import view_of

from elaswave.config import Elasticity
from elaswave.core import replacements
from elaswave.core.liveness import Liveness
from elaswave.core.replacements import Timings, merge_timings, wait_for_standby
from elaswave.core.views import WorkerViews


@pytest.mark.parametrize(
    ("coming", "own_losses", "row_of_other", "waited_s"),
    [
        ((2,), 1, [1, 4_000_000], 2.5),
        ((2,), 1, [0, 500_000], 0.5),
        ((2,), 2, [1, 4_000_000], None),
        ((2,), 1, [2, 4_000_000], None),
        ((), 1, [1, 4_000_000], None),
    ],
)
def test_all_wait_as_long_as_the_least_patient_and_only_after_the_first_failure_of_a_step(
    coming, own_losses, row_of_other, waited_s, monkeypatch
):
    member = SimpleNamespace(
        step=7,
        liveness=SimpleNamespace(losses_after={7: own_losses}.get),
        engine=SimpleNamespace(patience_for_standby_s=lambda: 2.5),
        world=lambda: [row_of_other],
    )
    wait = SimpleNamespace(to_save_time=lambda _, patience_s: SimpleNamespace(next_view=lambda: patience_s))
    monkeypatch.setattr(replacements, "gather_rows", lambda others, own: [own, *others])
    monkeypatch.setattr(replacements, "ReplacementWait", wait)
    assert wait_for_standby(member, replace(view_of([0, 1]), coming=coming)) == waited_s


def test_all_learn_that_one_has_left_its_loop():
    timings = Timings()
    timings.note_loop_left()
    assert merge_timings([Timings().row(4), timings.row(4)], 10).is_loop_left


def test_a_worker_knows_when_it_alone_has_the_state():
    liveness = Liveness(Elasticity(), SimpleNamespace(worker_id="a"))
    for holders, is_last in [(("a",), True), (("a", "b"), False), (("b",), False)]:
        liveness.note_holders(holders)
        assert liveness.is_last is is_last


def test_a_view_that_only_adds_members_is_entered_once_they_agree_on_it():
    views = WorkerViews(current=view_of([0, 1], epoch=1), entered_epoch=1, is_recovered=True)
    joined = view_of([0, 1, 2], epoch=2)
    views.note_received(joined)
    assert views.next_to_enter("w0", epoch_of_peers=1) is None
    views.agree_on_next(joined)
    assert views.next_to_enter("w0", epoch_of_peers=1) == joined
