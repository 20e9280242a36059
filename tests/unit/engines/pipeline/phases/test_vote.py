"""The vote adds up to the same bits however the micro-batches and their layers were shared."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.splitmix import signed
from elaswave.engines.pipeline.losses.loss import TargetCount
from elaswave.engines.pipeline.phases.adjustments import adjusted_shard, encode_renormalized_rows
from elaswave.engines.pipeline.phases.vote import Ballot, Vote, VoteSize, count_ballots, encode_ballot
from elaswave.errors import CorruptState
from elaswave.state.max_norm import NormLimit
from elaswave.state.numerics.norm import LIMBS
from elaswave.state.zero.schema import MASTER

WORKERS = 4
LAYERS = 3
SHARDS = 5
TARGETS = 8
"""Nominal, of a step."""


def ballot(losses, counts, spans, limbs, digests, num_micro_batches, num_shards, fit=()) -> torch.Tensor:
    values = Ballot(losses=losses, counts=counts, gradient_spans=spans, limbs=limbs, digests=digests, fit=fit)
    return encode_ballot(values, VoteSize(num_micro_batches, LAYERS, num_shards, len(fit)))


def count(total, num_micro_batches, num_shards=1, num_fits=0) -> Vote:
    return count_ballots(total, VoteSize(num_micro_batches, LAYERS, num_shards, num_fits), TARGETS)


@given(
    st.lists(st.floats(allow_nan=False), min_size=1, max_size=30),
    st.lists(st.integers(0, (1 << 64) - 1), min_size=SHARDS, max_size=SHARDS),
    st.data(),
)
def test_any_sharing_gives_the_same_losses(losses: list[float], digests: list[int], data: st.DataObject) -> None:
    worker = st.integers(0, WORKERS - 1)
    owners = data.draw(st.lists(worker, min_size=len(losses), max_size=len(losses)))
    owners_of_shards = data.draw(st.lists(worker, min_size=SHARDS, max_size=SHARDS))
    homes = data.draw(st.lists(worker, min_size=len(losses) * LAYERS, max_size=len(losses) * LAYERS))
    total = torch.zeros(1, dtype=torch.int64)
    for me in range(WORKERS):
        own = {i: loss for i, loss in enumerate(losses) if owners[i] == me}
        parts = {i: [(k, k + 1) for k in range(LAYERS) if homes[i * LAYERS + k] == me] for i in range(len(losses))}
        told = {shard: digests[shard] for shard in range(SHARDS) if owners_of_shards[shard] == me}
        if me % 2:
            told = {shard: signed(digest) for shard, digest in told.items()}
        counts = {i: TargetCount(i + 1, (i + 1) / 2) for i in own}
        total = total + ballot(own, counts, parts, (1, 2, 3, 4), told, len(losses), SHARDS)
    targets = sum(range(1, len(losses) + 1))
    assert count(total, len(losses), SHARDS) == Vote(
        losses=tuple(losses),
        correction=TARGETS / (targets / 2),
        targets=targets,
        limbs=(4, 8, 12, 16),
        digests=tuple(digests),
    )


def one(
    losses: dict[int, float],
    contributions: dict[int, list[tuple[int, int]]],
    counts: dict[int, TargetCount] | None = None,
) -> torch.Tensor:
    return ballot(losses, counts or dict.fromkeys(losses, TargetCount(4, 4.0)), contributions, (0,) * LIMBS, {}, 2, 1)


WHOLE = {0: [(0, 3)], 1: [(0, 1), (1, 3)]}


def test_contributions_may_be_in_pieces_and_in_other_sums_than_the_loss() -> None:
    parts = [one({0: 1.0}, {0: [(0, 3)], 1: [(1, 2)]}), one({1: 2.0}, {1: [(2, 3), (0, 1)]}), one({}, {})]
    assert count(sum(parts, torch.zeros(1, dtype=torch.int64)), 2).loss == 3.0


@pytest.mark.parametrize(
    ("counts", "correction", "targets"), [((4, 4), 1.0, 8), ((1, 3), 2.0, 4), ((16, 0), 0.5, 16), ((0, 0), 0.0, 0)]
)
def test_a_step_is_corrected_by_what_counts_in_all_of_it(counts, correction, targets) -> None:
    told = {micro_batch: TargetCount(size, float(size)) for micro_batch, size in enumerate(counts)}
    vote = count(one({0: 1.0, 1: 0.5}, WHOLE, told), 2)
    assert (vote.correction, vote.targets, vote.loss) == (correction, targets, 1.5 * correction)


def test_lost_and_doubled_losses_are_named() -> None:
    with pytest.raises(CorruptState, match=r"losses .*\{1: 0\}$"):
        count(one({0: 1.0}, WHOLE), 2)
    with pytest.raises(CorruptState, match=r"losses .*\{0: 2\}$"):
        count(one({0: 1.0}, {}) + one({0: 1.0, 1: 2.0}, WHOLE), 2)


@pytest.mark.parametrize(
    ("contributions", "micro_batches", "layers"),
    [
        ({0: [(0, 3)]}, r"\{1: 0\}", r"\{0: 1, 1: 1, 2: 1\}"),
        ({0: [(0, 3)], 1: [(0, 2)]}, r"\{1: 2\}", r"\{2: 1\}"),
        ({0: [(0, 3), (1, 2)], 1: [(0, 3)]}, r"\{0: 4\}", r"\{1: 3\}"),
    ],
)
def test_lost_and_doubled_gradients_are_named_by_micro_batch_and_layer(
    contributions: dict[int, list[tuple[int, int]]], micro_batches: str, layers: str
) -> None:
    with pytest.raises(CorruptState, match=rf"^micro-batches .*{micro_batches}; layers .*{layers}$"):
        count(one({0: 1.0, 1: 2.0}, contributions), 2)


def test_gradients_of_one_layer_in_place_of_another_are_found() -> None:
    with pytest.raises(CorruptState, match=r"^layers .*\{0: 1, 1: 3\}$"):
        count(one({0: 1.0, 1: 2.0}, {0: [(0, 3)], 1: [(1, 2), (1, 3)]}), 2)
    with pytest.raises(CorruptState, match=r"^micro-batches .*\{0: 4, 1: 2\}$"):
        count(one({0: 1.0, 1: 2.0}, {0: [(0, 3), (0, 1)], 1: [(1, 3)]}), 2)


def test_a_shard_that_nobody_reports_has_no_digest() -> None:
    told = ballot({0: 1.0}, {0: TargetCount(8, 8.0)}, {0: [(0, 3)]}, (0,) * LIMBS, {1: 7, 2: -1}, 1, 3)
    assert count(told, 1, 3).digests == (0, 7, (1 << 64) - 1)


def test_the_gradient_norm_covers_all_shards() -> None:
    whole = ballot({0: 0.5}, {0: TargetCount(8, 8.0)}, {0: [(0, 3)]}, (0, 3, 1 << 50, 5), {0: 1}, 1, 2)
    rest = ballot({}, {}, {}, (1, 2, 1 << 50, 1), {1: 2}, 1, 2)
    vote = count(whole + rest, 1, 2)
    assert vote == Vote(losses=(0.5,), correction=1.0, targets=8, limbs=(1, 5, 1 << 51, 6), digests=(1, 2))


def test_how_gradients_fit_is_added_up_beside_the_rest() -> None:
    parts = [({0: 0.5}, {0: [(0, 3)]}, {0: 1}, (2, 5, 0)), ({}, {}, {1: 9}, (0, 1, 7))]
    total = torch.zeros(1, dtype=torch.int64)
    for losses, contributions, digests, fit in parts:
        counts = dict.fromkeys(losses, TargetCount(8, 8.0))
        total = total + ballot(losses, counts, contributions, (0,) * LIMBS, digests, 1, 2, fit=fit)
    vote = count(total, 1, 2, 3)
    assert vote.fit == (2, 6, 7)
    assert vote.digests == (1, 9)


def test_whole_numbers_are_losses_and_weights_too() -> None:
    vote = count(one({0: 1, 1: 2}, WHOLE, dict.fromkeys((0, 1), TargetCount(2, 2))), 2)
    assert vote.losses == (1.0, 2.0)
    assert vote.correction == TARGETS / 4


def vote_of(*parts: dict[str, Any], num_row_words: int = 0) -> Vote:
    """Of one micro-batch, which a further member has computed."""
    size = VoteSize(1, LAYERS, 1, num_row_words=num_row_words)
    idle = {"losses": {}, "counts": {}, "gradient_spans": {}, "limbs": (0,) * LIMBS, "digests": {}}
    idle["renormalized_rows"] = (0,) * num_row_words
    computed = {"losses": {0: 1.0}, "counts": {0: TargetCount(8, 8.0)}, "gradient_spans": {0: [(0, LAYERS)]}}
    ballots = [encode_ballot(Ballot(**idle | part), size) for part in (computed, *parts)]
    return count_ballots(torch.stack(ballots).sum(0), size, TARGETS)


def test_all_learn_of_damage_that_any_member_has_found() -> None:
    vote = vote_of({"damaged_weights": 2}, {"damaged_weights": 1, "damaged_snapshots": 5})
    assert (vote.damaged_weights, vote.damaged_snapshots) == (3, 5)


def stage_with_embeddings(changed_rows: dict[int, list[int]], held: tuple[int, ...] = (0, 1)) -> Any:
    """Two embeddings of 5 and 2 rows, a unit each; every row has the norm 5, and the limit is 1."""
    weights = {index: torch.tensor([[3.0, 4.0]] * num_rows) for index, num_rows in enumerate((5, 2))}
    parameters = [
        SimpleNamespace(unit=0, shape=(5, 2), start=0, stop=10),
        SimpleNamespace(unit=1, shape=(2, 2), start=10, stop=14),
    ]
    limits = dict.fromkeys(weights, NormLimit(1.0, 2.0))
    changed = {index: torch.tensor(rows, dtype=torch.bool) for index, rows in changed_rows.items()}
    held_weights = {index: weights[index] for index in held}
    return SimpleNamespace(
        layers=SimpleNamespace(
            bias_rates={}, norm_limits=limits, parameter_table=SimpleNamespace(parameters=parameters)
        ),
        gradients=SimpleNamespace(renormalized_rows=changed),
        weights=SimpleNamespace(parameter=held_weights.__getitem__, buckets=SimpleNamespace(units=held)),
    )


@pytest.mark.parametrize(("held", "expected_rows"), [((0, 1), [0, 4, 6]), ((0,), [0, 4])])
def test_a_row_that_any_member_has_renormalised_is_renormalised_once_in_the_shard(held, expected_rows) -> None:
    changes = [{0: [1, 0, 0, 0, 1]}, {0: [0, 0, 0, 0, 1], 1: [0, 1]}]
    words = [encode_renormalized_rows(each.layers, each.gradients) for each in map(stage_with_embeddings, changes)]
    vote = vote_of(*({"renormalized_rows": rows} for rows in words), num_row_words=len(words[0]))
    num_rows = 7 if 1 in held else 5
    master = torch.tensor([3.0, 4.0] * num_rows)
    holding: Any = SimpleNamespace(
        index=0,
        layout=SimpleNamespace(ranges=lambda index: [(0, 2 * num_rows)]),
        optimizer=SimpleNamespace(state=lambda: SimpleNamespace(tensors={MASTER: master})),
    )
    stage = stage_with_embeddings({}, held)
    shard = adjusted_shard(stage.layers, stage.weights, holding, vote)
    norms = [1.0 if row in expected_rows else 5.0 for row in range(num_rows)]
    assert shard.view(-1, 2).norm(dim=1).tolist() == pytest.approx(norms)
    assert master.tolist() == [3.0, 4.0] * num_rows, "the step may still be given up"
    assert adjusted_shard(stage.layers, stage.weights, holding, vote_of(num_row_words=2)) is None


def test_each_auxiliary_loss_is_its_own_mean_over_the_targets_of_all_members() -> None:
    size = VoteSize(2, LAYERS, 1, 0, num_auxiliary_losses=2)
    total = 0
    for me, sums in enumerate(([1.0, 10.0], [3.0, 30.0])):
        counts = {me: TargetCount(4, 4.0, torch.tensor(sums, dtype=torch.float64))}
        spans = {me: [(0, LAYERS)]}
        values = Ballot(losses={me: 1.0}, counts=counts, gradient_spans=spans, limbs=(0,) * LIMBS, digests={}, fit=())
        total = total + encode_ballot(values, size)
    assert count_ballots(total, size, TARGETS).auxiliary_losses == (0.5, 5.0)
