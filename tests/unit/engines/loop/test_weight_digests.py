"""A step's digest is that of all weights, although little of the frozen ones is read."""

import pytest
from torch import nn

from elaswave.base.device_copies import fetch_all
from elaswave.engines.loop import weight_digests
from elaswave.engines.loop.weight_digests import ELEMENTS_MIN, NUM_SLICES, WeightDigests
from elaswave.script.kept import KeptObjects
from elaswave.state.numerics import digests


class Training:
    def __init__(self) -> None:
        self.model = nn.Sequential(nn.Linear(513, ELEMENTS_MIN // 512, bias=False).bfloat16(), nn.Linear(4, 4))
        self.frozen = self.model[0].weight.requires_grad_(False)
        self.kept = KeptObjects()
        self.kept.add(self.model)
        self.digests = WeightDigests(fetch_all)
        self.step = 0
        for _ in range(2):
            assert self.commit() == self.kept.digest()

    def commit(self, *, reads_all: bool = False) -> int:
        self.step += 1
        self.model[1].weight.data.add_(1)
        return self.digests.start(self.kept.module_parameters(), self.step, reads_all=reads_all).total


@pytest.fixture
def warnings(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    said = list[str]()
    monkeypatch.setattr(weight_digests.worker_log, "warning", said.append)
    return said


def test_a_step_reads_one_slice_of_the_frozen_weights(monkeypatch: pytest.MonkeyPatch):
    training = Training()
    sizes = []
    weigh = digests.weigh
    monkeypatch.setattr(digests, "weigh", lambda tensor, *how: (sizes.append(len(tensor)), weigh(tensor, *how))[1])
    total = training.commit()
    assert sum(sizes) == training.frozen.numel() // NUM_SLICES
    assert total == training.kept.digest()


@pytest.mark.parametrize(
    "change",
    [
        lambda model: model[0].weight.data.mul_(0.5),
        lambda model: model[0].weight[-1].zero_(),
        lambda model: setattr(model[0], "weight", nn.Parameter(model[0].weight * 2, requires_grad=False)),
        lambda model: model.append(nn.Linear(2, 2)),
    ],
    ids=["all through data", "a row", "replaced", "a further layer"],
)
def test_usual_changes_show_in_their_step(change, warnings: list[str]):
    training = Training()
    for _ in range(3):
        before = training.commit()
        change(training.model)
        fresh = KeptObjects()
        fresh.add(training.model)
        assert before != training.commit() == fresh.digest()
    assert not warnings


@pytest.mark.parametrize("reads_all", [False, True])
def test_one_element_that_changes_unseen_is_found_and_named(reads_all: bool, warnings: list[str]):
    training = Training()
    training.commit()
    training.frozen.data[0, 0] = 7
    for _ in range(1 if reads_all else NUM_SLICES):
        total = training.commit(reads_all=reads_all)
    assert total == training.kept.digest()
    assert ["frozen weight 0.weight" in warning for warning in warnings] == [True]
    training.frozen.data[0, 0] = 8
    assert training.commit() == training.kept.digest()
