"""Layouts as hypothesis draws them: units in any buckets, cut over any members."""

from collections.abc import Sequence

import numpy as np
import torch
from hypothesis import strategies as st

from elaswave.base.ranges import Ranges
from elaswave.config import ZeroLayout
from elaswave.state.numerics.norm import limb_sums, limbs_of, square_sums
from elaswave.state.zero.interleaved_layout import Layout, cut

MEMBERS_MAX = 6
KINDS = st.sampled_from(list(ZeroLayout))
CHUNKS = st.sampled_from([1, 7, 64, 256])
SIZES = st.lists(st.integers(0, 2000), min_size=1, max_size=8)


@st.composite
def layouts(draw: st.DrawFn, sizes: Sequence[int], chunk: int | None = None) -> Layout:
    """Any layout of these units: buckets of random units over random members."""
    number = draw(st.integers(1, MEMBERS_MAX))
    homes = draw(st.lists(st.integers(0, 3), min_size=len(sizes), max_size=len(sizes)))
    buckets = []
    for home in sorted(set(homes)):
        members = draw(st.sets(st.integers(0, number - 1), min_size=1))
        buckets.append(([unit for unit, other in enumerate(homes) if other == home], sorted(members)))
    return cut(sizes, number, draw(KINDS), draw(CHUNKS) if chunk is None else chunk, buckets)


any_layout = SIZES.flatmap(layouts)


def elements(ranges: Ranges) -> np.ndarray:
    return np.concatenate([np.arange(start, stop) for start, stop in ranges] or [np.arange(0)])


def square_sum_limbs(shard: torch.Tensor, ranges: Ranges, exponent: int = 0) -> tuple[int, ...]:
    return limbs_of(limb_sums(square_sums(shard, ranges), exponent))
