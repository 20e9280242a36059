"""Workers that add up the gradients of their own loops: the same bits, however the batches are shared out."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from support.ranks import Rank, start
from torch import nn

from elaswave.base.device import CPU
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.config import Collectives, Numerics
from elaswave.core.collective_backend import CollectiveBackend
from elaswave.core.recheck.verdict import wrong_shares
from elaswave.errors import PeerLost
from elaswave.run.events import Recorder
from elaswave.state.numerics.sums import Sums
from elaswave.state.numerics.sums_by_dtype import make_sums

SHAPES = ((3, 5), (70_001,), (1,), (0,), (200, 300), (7,))
BATCHES = 6
ALONE = SimpleNamespace(size=1, rank=0)


def new_sums(numerics: Numerics = Numerics.EXACT, dtype: torch.dtype = torch.float32) -> Sums:
    return make_sums(numerics, [nn.Parameter(torch.zeros(shape, dtype=dtype)) for shape in SHAPES], [0, 3, -2, 0, 1, 0])


def compute(sums: Sums, batches: Sequence[int]) -> None:
    """Every batch leaves another parameter out; the last one has no gradient in any."""
    for place, batch in enumerate(batches):
        sums.prepare_batch()
        random = torch.Generator().manual_seed(batch)
        for index, parameter in enumerate(sums.parameters[:-1]):
            gradient = torch.randn(parameter.shape, generator=random).to(parameter) / 4
            parameter.grad = None if index == batch else gradient
        sums.accumulate(1.0 + batch, is_last=place + 1 == len(batches))


def mean(sums: Sums, crew: Group, *, is_audited: bool = False) -> list[list[float] | None]:
    """The gradient of the whole step."""
    reduce = sums.reduce_audited if is_audited else sums.reduce
    reduce(crew, sum(1.0 + batch for batch in range(BATCHES)))
    sums.set_gradients([True] * (len(SHAPES) - 1) + [False], [1.0] * len(SHAPES))
    return [None if one.grad is None else one.grad.view(-1).tolist() for one in sums.parameters]


@pytest.fixture(scope="module")
def expected() -> list[list[float] | None]:
    sums = new_sums()
    compute(sums, range(BATCHES))
    return mean(sums, ALONE)


@pytest.mark.parametrize("transport", ["auto", "shm", "tcp"])
@pytest.mark.parametrize("shares", [[[0, 1, 2, 3, 4], [5]], [[0, 3, 4], [], [1, 2], [5]]], ids=str)
def test_sums_do_not_depend_on_who_computes_what(shares, transport: str, expected):
    compute(alone := new_sums(Numerics.COMPACT), range(BATCHES))
    alike = mean(alone, ALONE)  # type: ignore[arg-type]

    def body(me: Rank) -> list[bool]:
        group, found = me.enter(), []
        exact, fast, compact = map(new_sums, (Numerics.EXACT, Numerics.FAST, Numerics.COMPACT))
        for _ in range(2):
            for sums in (exact, fast, compact):
                sums.begin()
                compute(sums, shares[me.rank])
                found.append(mean(sums, group))
        for one in (found[1], found[4], alike):
            for some, same in zip(one, expected, strict=True):
                assert some is same or torch.allclose(torch.tensor(some), torch.tensor(same), atol=1e-6)
        return [found[0] == found[3] == expected, found[2] == found[5] == alike]

    with start(len(shares), body, transport=transport) as ranks:
        ranks.view(range(len(shares)))
        assert [ranks.result(rank) for rank in range(len(shares))] == [[True, True]] * len(shares)


@pytest.mark.parametrize("numerics", [Numerics.EXACT, Numerics.COMPACT])
def test_an_audit_changes_no_bit_and_its_digests_add_up(numerics: Numerics, monkeypatch: pytest.MonkeyPatch):
    """Blocks end within parameters; an infinite gradient, as a GradScaler expects it, is no wrong result."""
    monkeypatch.setattr("elaswave.state.numerics.sums.BLOCK", 10_000)
    compute(alone := new_sums(numerics), range(BATCHES))
    usual = mean(alone, ALONE)  # type: ignore[arg-type]

    def body(me: Rank) -> list[Any]:
        group = me.enter()
        sums = new_sums(numerics)
        audits = list[Any]()
        sums.reduce = lambda *arguments: audits.append(sums.reduce_audited(*arguments))  # type: ignore[method-assign]
        compute(sums, [[0, 3, 4], [], [1, 2, 5]][me.rank])
        has_same_bits = mean(sums, group) == usual
        sums.prepare_batch()
        sums.parameters[0].grad = torch.full(SHAPES[0], torch.inf)
        sums.accumulate(1.0, is_last=True)
        mean(sums, group)
        return [has_same_bits, *audits]

    with start(3, body) as ranks:
        ranks.view(range(3))
        have_same_bits, *audits = zip(*map(ranks.result, range(3)), strict=True)
    assert all(have_same_bits)
    assert [wrong_shares(*zip(*digests, strict=True)) for digests in audits] == [[], []]


@pytest.mark.parametrize("is_audited", [False, True])
def test_two_batches_need_no_fixed_point_sums(is_audited: bool, expected):
    def body(me: Rank) -> list[bool]:
        group = me.enter()
        sums = new_sums()
        if is_audited:
            sums.reduce = sums.reduce_audited  # type: ignore[method-assign]
        compute(sums, [me.rank])  # taken for the last, as before a failure
        compute(sums, [me.rank + 3])
        with group.exposing([]) as others:
            must_pack = others is None and not is_audited
        return [mean(sums, group) == expected, ("_total" in vars(sums)) == must_pack]

    with start(3, body) as ranks:
        ranks.view(range(3))
        assert [ranks.result(rank) for rank in range(3)] == [[True, True]] * 3


def test_a_script_may_write_its_second_gradient_over_the_first():
    parameter = nn.Parameter(torch.zeros(2))
    sums = make_sums(Numerics.EXACT, [parameter], [0])
    memory = torch.empty(2)
    for value in (3.0, 1.0):
        sums.prepare_batch()
        parameter.grad = memory.fill_(value)
        sums.accumulate(1.0, is_last=value == 1.0)
    assert sums.largest == [3.0]
    sums.reduce(ALONE, 2.0)  # type: ignore[arg-type]
    sums.set_gradients([True], sums.largest)
    assert parameter.grad.tolist() == [2.0, 2.0]


def test_float64_sums_do_not_depend_on_who_computes_what():
    alone = new_sums(dtype=torch.float64)
    compute(alone, range(BATCHES))
    wide = mean(alone, ALONE)  # type: ignore[arg-type]

    def body(me: Rank) -> bool:
        group, sums = me.enter(), new_sums(dtype=torch.float64)
        compute(sums, [[0, 3, 4], [], [1, 2, 5]][me.rank])
        return mean(sums, group, is_audited=True) == wide

    with start(3, body) as ranks:
        ranks.view(range(3))
        assert [ranks.result(rank) for rank in range(3)] == [True] * 3


def backward(sums: Sums, batch: int) -> None:
    """What a script does in a batch; the one after the last changes a gradient in a second pass."""
    random = torch.Generator().manual_seed(batch)
    pairs = [(one, torch.randn(one.shape, generator=random) / 4) for one in sums.parameters[:-1]]
    sum((one * gradient).sum() for index, (one, gradient) in enumerate(pairs) if index != batch).backward()
    if batch == BATCHES:
        (sums.parameters[1] * 0.5).sum().backward()


@pytest.mark.parametrize("kind", [Collectives.LINKS, Collectives.GLOO])
def test_sums_are_reduced_while_the_last_batch_is_computed(kind: Collectives, monkeypatch: pytest.MonkeyPatch):
    """Each step has other weights or batches; in the last but one, a gradient changes when its reduction has begun."""
    monkeypatch.setattr("elaswave.state.numerics.in_place_means.has_idle_core", lambda workers: True)
    even, uneven = [(0, 1.0), (1, 1.0), (2, 1.0)], [(0, 2.0), (1, 1.0), (3, 7.0)]
    plans = [even, even, uneven, uneven, [(0, 1.0), (BATCHES, 1.0)], [(1, 1.0)]]

    def train(
        sums: Sums, me: int, size: int, collective_backend: CollectiveBackend | None = None, group: Any = ALONE
    ) -> list[Any]:
        found = list[Any]()
        sums.parameters[-1].requires_grad_(False)  # as a script may freeze some in a step
        for plan in plans:
            mine, weight = plan[me::size], 1.0
            sums.begin(len(plan))
            for number, (batch, weight) in enumerate(mine):
                sums.prepare_batch()
                if collective_backend is not None and number + 1 == len(mine):
                    sums.overlap_last_batch(collective_backend.present(group, CPU), lambda weight=weight: weight)
                backward(sums, batch)
                sums.accumulate(weight, is_last=number + 1 == len(mine))
            told, total = None, sum(weight for _, weight in plan)
            if collective_backend is None:
                sums.reduce(group, total)
            else:
                told = [
                    *dict.fromkeys(gather_json(group, sums.overlap_remaining(collective_backend.present(group, CPU))))
                ]
                if len(told) > 1:
                    sums.discard_overlapped()
                collective_backend.carry(group, [group], CPU, lambda via, total=total: sums.reduce(via(group), total))
            sums.set_gradients([True] * (len(SHAPES) - 1) + [False], [1.0] * len(SHAPES))
            found.append([told, [None if one.grad is None else one.grad.view(-1).tolist() for one in sums.parameters]])
        return found

    def body(me: Rank) -> list[Any]:
        group, collective_backend = me.enter(), CollectiveBackend(kind, me.communicator, Recorder())
        while kind is Collectives.GLOO and collective_backend.used is not kind:
            collective_backend.carry(group, [group], CPU, lambda via: None)
            me.communicator.poll(0.01)
        found = train(new_sums(), me.rank, 2, collective_backend, group)
        collective_backend.close()
        return [[told for told, _ in found], [one for _, one in found] == expected]

    expected = [one for _, one in train(new_sums(), 0, 1)]
    with start(2, body) as ranks:
        ranks.view(range(2))
        first = None if kind is Collectives.LINKS else 1.0
        for rank in range(2):
            assert ranks.result(rank) == [[[first], [3.0], [3.0], [1.0], [1.0, None], [1.0]], True]


@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_sums_outlive_a_worker_that_is_lost_while_they_are_brought_together(transport: str, expected):
    """Rank 2 is killed before it takes part: rank 1 computes its batch, and both go on with what they had."""

    def body(me: Rank) -> bool:
        group, sums = me.enter(), new_sums()
        compute(sums, [[0, 1, 2, 3], [4], [5]][me.rank])
        me.tell(ready=True)
        if me.rank == 2:
            me.communicator.wait(lambda: False)
        with pytest.raises(PeerLost):
            mean(sums, group)
        group = me.enter()
        compute(sums, [[], [5]][me.rank])
        return mean(sums, group) == expected

    with start(3, body, transport=transport) as ranks:
        ranks.view(range(3))
        for rank in range(3):
            assert ranks.read(rank) == {"ready": True}
        ranks.kill(2)
        ranks.view(range(2))
        assert [ranks.result(rank) for rank in range(2)] == [True, True]
