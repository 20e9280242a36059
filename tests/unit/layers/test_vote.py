"""The vote adds up to the same bits however the micro-batches and their layers were shared."""

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from elaswave.core.carrier import signed
from elaswave.engines.layers.pipeline.counting import Count
from elaswave.engines.layers.vote import Ballot, Vote, VoteSize, count_ballots, encode_ballot
from elaswave.errors import CorruptState
from elaswave.state.numerics.norm import LIMBS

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
        counts = {i: Count(i + 1, (i + 1) / 2) for i in own}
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
    losses: dict[int, float], contributions: dict[int, list[tuple[int, int]]], counts: dict[int, Count] | None = None
) -> torch.Tensor:
    return ballot(losses, counts or dict.fromkeys(losses, Count(4, 4.0)), contributions, (0,) * LIMBS, {}, 2, 1)


WHOLE = {0: [(0, 3)], 1: [(0, 1), (1, 3)]}


def test_contributions_may_be_in_pieces_and_in_other_sums_than_the_loss() -> None:
    parts = [one({0: 1.0}, {0: [(0, 3)], 1: [(1, 2)]}), one({1: 2.0}, {1: [(2, 3), (0, 1)]}), one({}, {})]
    assert count(sum(parts, torch.zeros(1, dtype=torch.int64)), 2).loss == 3.0


@pytest.mark.parametrize(
    ("counts", "correction", "targets"), [((4, 4), 1.0, 8), ((1, 3), 2.0, 4), ((16, 0), 0.5, 16), ((0, 0), 0.0, 0)]
)
def test_a_step_is_corrected_by_what_counts_in_all_of_it(counts, correction, targets) -> None:
    told = {micro_batch: Count(size, float(size)) for micro_batch, size in enumerate(counts)}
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


def test_a_shard_of_which_nobody_tells_has_no_digest() -> None:
    told = ballot({0: 1.0}, {0: Count(8, 8.0)}, {0: [(0, 3)]}, (0,) * LIMBS, {1: 7, 2: -1}, 1, 3)
    assert count(told, 1, 3).digests == (0, 7, (1 << 64) - 1)


def test_a_gradient_is_weighed_over_all_shards() -> None:
    whole = ballot({0: 0.5}, {0: Count(8, 8.0)}, {0: [(0, 3)]}, (0, 3, 1 << 50, 5), {0: 1}, 1, 2)
    rest = ballot({}, {}, {}, (1, 2, 1 << 50, 1), {1: 2}, 1, 2)
    vote = count(whole + rest, 1, 2)
    assert vote == Vote(losses=(0.5,), correction=1.0, targets=8, limbs=(1, 5, 1 << 51, 6), digests=(1, 2))


def test_how_gradients_fit_is_added_up_beside_the_rest() -> None:
    parts = [({0: 0.5}, {0: [(0, 3)]}, {0: 1}, (2, 5, 0)), ({}, {}, {1: 9}, (0, 1, 7))]
    total = torch.zeros(1, dtype=torch.int64)
    for losses, contributions, digests, fit in parts:
        counts = dict.fromkeys(losses, Count(8, 8.0))
        total = total + ballot(losses, counts, contributions, (0,) * LIMBS, digests, 1, 2, fit=fit)
    vote = count(total, 1, 2, 3)
    assert (vote.fit, vote.digests) == ((2, 6, 7), (1, 9))
