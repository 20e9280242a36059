"""A model that has stored its rank, and gathers in its batches, is not taken over in silence."""

from types import SimpleNamespace

import pytest
from torch import nn

from elaswave.errors import NotElastic
from elaswave.integrations.ranks.collectives import stored_ranks
from elaswave.integrations.ranks.collectives.batch_collectives import BatchCollectives


def finding_of(monkeypatch, values=(0, 1), call="dist.all_gather", may_fall_back=True, real_ranks=0, are_own=True):
    steering, workers = SimpleNamespace(finding=""), []
    monkeypatch.setattr(stored_ranks, "this_worker", SimpleNamespace(is_unedited=True, may_fall_back=may_fall_back))
    for rank, value in enumerate(values):
        model = nn.Sequential(nn.Linear(1, 1), nn.Softmax(0))
        model[1].place = value
        loop = SimpleNamespace(
            assignment=SimpleNamespace(turn=rank),
            status=SimpleNamespace(kind=SimpleNamespace(is_of_framework=not real_ranks)),
            kept=SimpleNamespace(modules=[model]),
            ranks=SimpleNamespace(size=real_ranks, sharded=SimpleNamespace(size=0), are_own=are_own, steering=steering),
        )
        workers.append(BatchCollectives(loop, loop.ranks))
        workers[-1].round_size = len(values)
        workers[-1].note_script_call(f"{call} at gather.py:1")
    for _ in range(2):
        reports = [worker.report() for worker in workers]
        for worker in workers:
            worker.review(reports)
    return steering.finding


def test_a_frameworks_loop_falls_back(monkeypatch):
    with pytest.raises(NotElastic, match=r"Sequential\.1\.place.*holds each worker's rank"):
        finding_of(monkeypatch)


@pytest.mark.parametrize("case", [{"may_fall_back": False}, {"real_ranks": 2}])
def test_a_run_that_has_trained_or_waits_for_its_ranks_cannot_shrink(case, monkeypatch):
    assert "holds each worker's rank" in finding_of(monkeypatch, **case)


def test_a_run_whose_workers_compute_other_ranks_batches_is_refused(monkeypatch):
    with pytest.raises(NotElastic, match="holds each worker's rank"):
        finding_of(monkeypatch, may_fall_back=False, are_own=False)


@pytest.mark.parametrize("case", [{"values": (1, 1)}, {"values": (False, True)}, {"values": (0,)}, {"call": "reduce"}])
def test_other_numbers_and_other_collectives_pass(case, monkeypatch):
    assert not finding_of(monkeypatch, **case)
