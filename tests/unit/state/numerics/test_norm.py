"""The norm has the same bits for every cut into shards."""

import math
from fractions import Fraction

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.cuts import square_sum_limbs

from elaswave.errors import NumericsError
from elaswave.state.numerics import norm
from elaswave.state.numerics.norm import LIMB_BITS, LIMBS, clip_scale, norm_from_limbs
from elaswave.state.zero.interleaved_layout import cut

LAYERS = (1000, 256, 7, 2049, 300)
TOTAL = sum(LAYERS)


def gradient(scale=1.0):
    return torch.randn(TOTAL, generator=torch.Generator().manual_seed(1)) * scale


def limbs_of(flat, layout):
    totals = [0] * LIMBS
    for shard in range(len(layout.shards)):
        ranges = layout.ranges(shard)
        mine = torch.cat([flat[start:stop] for start, stop in ranges]) if ranges else flat[:0]
        totals = [a + b for a, b in zip(totals, square_sum_limbs(mine, ranges), strict=True)]
    return totals


def whole(limbs):
    """Limbs as one integer: they may be carried over to the next or not."""
    return sum(limb << LIMB_BITS * place for place, limb in enumerate(reversed(limbs)))


@settings(deadline=None, max_examples=40)
@given(
    st.integers(1, 12), st.sampled_from(["interleaved", "contiguous"]), st.sampled_from([1e-8, 1.0, 500.0, 5e3, 1e7])
)
def test_every_cut_gives_the_same_integer(num_shards, kind, scale):
    flat = gradient(scale)
    alone = whole(limbs_of(flat, cut(LAYERS, 1, "interleaved")))
    assert whole(limbs_of(flat, cut(LAYERS, num_shards, kind))) == alone


@pytest.mark.parametrize("exponent", [-90, 70])
def test_a_norm_of_any_size_is_right_in_its_scale(exponent):
    flat = gradient(2.0**-exponent)
    limbs = square_sum_limbs(flat, ((0, TOTAL),), exponent)
    assert limbs == square_sum_limbs(gradient(), ((0, TOTAL),))
    assert norm_from_limbs(limbs, exponent) == pytest.approx(flat.double().norm().item(), rel=1e-9)


@pytest.mark.parametrize("scale", [1e-8, 1e-3, 1.0, 500.0, 1e9])
def test_norm_is_right(scale):
    flat = gradient(scale)
    found = norm_from_limbs(limbs_of(flat, cut(LAYERS, 3, "interleaved")))
    assert found == pytest.approx(flat.double().norm().item(), rel=1e-9)


@pytest.mark.parametrize("scale", [1e-14, 1e-8, 1.0, 1e9])
def test_limbs_are_the_exact_sum_of_the_chunks_in_their_last_unit(scale, monkeypatch):
    monkeypatch.setattr(norm, "SUMMED_CHUNKS", 4)
    squares = norm.square_sums(gradient(scale), ((0, TOTAL),))
    exact = sum(math.floor(Fraction(square) * 2**96) for square in squares.tolist())
    assert whole(norm.limbs_of(norm.limb_sums(squares))) == exact


def test_empty_shard_weighs_nothing():
    assert square_sum_limbs(torch.empty(0), ()) == (0,) * LIMBS


@pytest.mark.parametrize("bad", [math.inf, math.nan, 1e30, 2.0**38])
def test_norm_out_of_range_is_refused(bad):
    flat = gradient()
    flat[5] = bad
    with pytest.raises(
        NumericsError, match=r"not below 2.74878e\+11; lower" if math.isfinite(bad) else "nan or infinite"
    ):
        square_sum_limbs(flat, ((0, TOTAL),))


def test_sum_out_of_range_is_refused_though_every_shard_is_within():
    half = square_sum_limbs(torch.tensor([0.8 * 2**38]), ((0, 1),))
    with pytest.raises(NumericsError, match="not below"):
        norm_from_limbs([2 * limb for limb in half])


def test_clip():
    assert clip_scale(4.0, 1.0) == 0.25
    assert clip_scale(0.5, 1.0) == 1.0
    assert clip_scale(4.0, 0.0) == 1.0
