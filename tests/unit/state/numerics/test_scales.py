"""Scales change only where gradients do not fit them, alike on all members, and every gradient fits afterwards."""

import json
import math
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.base.kernels.operands import FRACTION_BITS
from elaswave.state.numerics import scales
from elaswave.state.numerics.scales import (
    BOUND,
    CHANGES,
    COMPACT_BITS,
    COMPACT_RANGE,
    FIRST,
    NEAR_BITS,
    QUIET_BITS,
    SMALL_BITS,
    SMALLEST,
    STEPS_PER_CHANGE,
    FixedPointScales,
    Scales,
    bound_of,
    compact_limits,
    computes_again,
    decode,
    encode,
    top_of,
)

SIZES = st.sampled_from([0.0, 1e-44, 3e-10, 2.3e-7, 2.4e-7, 1e-3, 1.0, 127.9, 128.0, 1e5, 3e38])
GRADIENTS = st.lists(st.lists(SIZES, min_size=7, max_size=7), min_size=1, max_size=40)
"""Per member and parameter the largest magnitude."""


def fits(members: list[list[float]], scales: Scales, micro_batches: int = 8, *, squared: bool = False):
    """What the members find out by adding up what each tells."""
    size, total = len(members[0]), 0
    for member in members:
        largest = {index: value for index, value in enumerate(member) if value or index % 2}
        total += encode(largest, scales.of(squared=squared), bound_of(micro_batches), size)
    return decode(total.tolist(), scales.of(squared=squared), squared=squared)


def tops(members: list[list[float]]) -> list[int]:
    return [max(map(top_of, column)) for column in zip(*members, strict=True)]


@given(GRADIENTS)
def test_a_vote_tells_whether_every_parameter_fits(members):
    largest = [max(column) for column in zip(*members, strict=True)]
    too_small = any(0 < value < SMALLEST for value in largest) and max(largest) < 2.0**QUIET_BITS
    assert fits(members, FIRST) == (max(largest) >= BOUND, too_small)


@given(GRADIENTS, st.sampled_from([1, 4096, 5000, 1 << 17]), st.booleans())
def test_after_a_change_everything_fits(members, micro_batches, squared):
    changed = FIRST.changed(tops(members), bound_of(micro_batches), squared=squared)
    assert fits(members, changed, micro_batches, squared=squared) == (False, False)
    assert changed.of(squared=not squared) == {}
    assert changed.changes == 1


def test_only_what_does_not_fit_gets_another_scale():
    loud = FIRST.changed(tops([[1e-10, 1e-3, 0.0, 100.0, 1000.0]]), BOUND, squared=False)
    assert loud.gradients.keys() == {4}
    assert 1000 * 2 ** loud.gradients[4] == pytest.approx(4, rel=0.5)
    quiet = FIRST.changed(tops([[1e-10, 9e-7, 0.0]]), BOUND, squared=False)
    assert quiet.gradients.keys() == {0, 1}
    assert 1e-10 * 2 ** quiet.gradients[0] == pytest.approx(2**-12, rel=0.5)


def test_what_rounding_leaves_of_zero_changes_no_scale():
    """As in any model with a bias in front of a norm, or of the keys of attention."""
    assert fits([[6e-11, 0.02]], FIRST) == (False, False)
    lowered = Scales(gradients={0: -20}, squares={}, changes=1)
    assert fits([[1e-3, 0.02]], lowered) == (False, True)
    raised = lowered.changed(tops([[1e-3, 0.02]]), BOUND, squared=False)
    assert -3 <= raised.gradients[0] < 0


def test_squares_never_have_more_precision_than_at_first():
    lowered = FIRST.changed([20], BOUND, squared=True)
    assert (lowered.squares, lowered.gradients) == ({0: -18}, {})
    assert fits([[1e-9]], FIRST, squared=True) == (False, False)
    assert fits([[1e-9]], lowered, squared=True) == (False, True)
    assert lowered.changed([top_of(1e-9)], BOUND, squared=True).squares == {}


def test_the_norm_has_the_scale_of_the_largest_gradients():
    some = Scales(gradients={0: 5, 1: 30}, squares={1: -7})
    assert [some.common(size, squared=False) for size in (2, 3)] == [5, 0]
    assert some.common(2, squared=True) == -7
    assert FIRST.common(2, squared=False) == 0


@pytest.mark.parametrize(("gradients", "squares"), [({}, {}), ({0: -150, 12: 0, 99: 7}, {12: -3})])
def test_scales_are_stored_beside_what_the_optimizer_keeps(gradients, squares):
    scales = Scales(gradients=gradients, squares=squares, changes=3)
    stored = json.loads(json.dumps({"fresh": False, "0.step": 7.0, **scales.to_scalars()}))
    assert Scales.from_scalars(stored) == scales
    assert FIRST.to_scalars() == {}
    assert Scales.from_scalars({"fresh": True, "0.step": 1}) == FIRST


def test_a_sum_of_many_micro_batches_cannot_wrap_around():
    assert bound_of(4096) == BOUND
    count = 1 << 14
    assert math.nextafter(bound_of(count), 0) * 2**44 * count < 1 << 63


def test_gradients_that_jump_to_and_fro_do_not_slow_a_job_down():
    assert computes_again(too_large=True, too_small=False, changes=10**6, step=1)
    assert not computes_again(too_large=False, too_small=False, changes=0, step=1)
    assert computes_again(too_large=False, too_small=True, changes=CHANGES - 1, step=1)
    assert not computes_again(too_large=False, too_small=True, changes=CHANGES, step=1)
    assert computes_again(too_large=False, too_small=True, changes=CHANGES, step=STEPS_PER_CHANGE)


def just_below(value: float) -> float:
    return math.nextafter(value, 0)


def test_a_vote_is_right_at_the_very_limits():
    limits = [SMALLEST, 2.0**QUIET_BITS, BOUND]
    magnitudes = [0.0, *limits, *map(just_below, limits)]
    for first, second, exponent in product(magnitudes, magnitudes, (0, -1)):
        scales = Scales(gradients={1: exponent} if exponent else {}, squares={})
        is_quiet = max(first, second) < 2.0**QUIET_BITS
        scaled = [(first, 0), (math.ldexp(second, exponent), exponent)]
        too_large = any(value >= BOUND for value, _ in scaled)
        too_small = any(0 < value < SMALLEST and (is_quiet or scale < 0) for value, scale in scaled)
        assert fits([[first, second]], scales) == (too_large, too_small)
        assert fits([[first, 0.0], [0.0, second]], scales) == (too_large, too_small)


def test_a_vote_has_integers_only():
    """Their sum is the same in any order."""
    assert encode({0: 1.0}, {}, BOUND, 1).dtype == "int64"


@pytest.mark.parametrize(
    ("top", "exponent", "changed"),
    [
        (top_of(just_below(BOUND)), 0, False),
        (top_of(BOUND), 0, True),
        (NEAR_BITS + 10, -9, False),
        (NEAR_BITS + 9, -9, True),
        (NEAR_BITS - 30, 5, False),  # beside a loud gradient it isn't raised, and lowering wouldn't help
    ],
)
def test_a_change_moves_what_is_too_large_or_nearly_too_small(top, exponent, changed):
    before = Scales(gradients={0: exponent}, squares={}, changes=4)
    after = before.changed([top, 0], BOUND, squared=False)
    assert (after.gradients.get(0, 0) != exponent) == changed
    assert NEAR_BITS < top + after.gradients.get(0, 0) < top_of(BOUND) or not changed
    assert after.changes == before.changed([top, 0], BOUND, squared=True).changes == 5


def test_small_gradients_get_room_on_both_sides():
    assert FIRST.changed([-40], BOUND, squared=False).gradients == {0: SMALL_BITS + 40}


# -- for a loop of one's own -----------------------------------------------------------------------------------


class LoopScales(FixedPointScales):
    """Of a single parameter."""

    def __init__(self, num_batches: int = 8, *, is_compact: bool = False) -> None:
        self.exponents = [0]
        self.largest = [0.0]
        self._is_compact = is_compact
        self._set_limits(num_batches)


@pytest.mark.parametrize("num_batches", [1, 3, 4096])
def test_compact_sums_use_all_bits_of_an_int32_but_one(num_batches):
    bound, smallest = compact_limits(num_batches)
    assert math.ldexp(bound, COMPACT_BITS) * num_batches == pytest.approx(1 << 30)
    assert math.ldexp(smallest, COMPACT_RANGE) == bound
    kernel_exponent = LoopScales(num_batches, is_compact=True)._kernel_exponent(0)
    assert kernel_exponent + FRACTION_BITS == COMPACT_BITS, "the kernels round to FRACTION_BITS"


def test_a_step_is_computed_again_only_where_another_scale_helps():
    needs = {0.0: False, just_below(SMALLEST): True, SMALLEST: False, just_below(BOUND): False, BOUND: True}
    needs[math.inf] = False
    assert {magnitude: LoopScales().needs_rescaling([magnitude]) for magnitude in needs} == needs
    with pytest.raises(ValueError, match="zip"):
        LoopScales().needs_rescaling([1.0, BOUND])


@pytest.mark.parametrize("is_compact", [False, True])
def test_a_new_scale_leaves_room_on_both_sides(is_compact):
    scales = LoopScales(is_compact=is_compact)
    for magnitude in (1e-30, 0.5, 1e30):
        scales.rescale([magnitude])
        scales.rescale([0.0])  # these two say nothing about the next step
        scales.rescale([math.inf])
        assert not any(scales.needs_rescaling([magnitude * factor]) for factor in (1 / 16, 1, 16))


def test_the_largest_gradient_is_kept_and_no_number_counts_as_infinite():
    scales = LoopScales()
    for magnitude, largest in [(2.0, 2.0), (1.0, 2.0), (math.nan, math.inf), (3.0, math.inf)]:
        scales._note_magnitude(0, magnitude)
        assert scales.largest == [largest]


def test_compact_sums_of_more_than_512_batches_are_called_coarse():
    assert [*map(scales.compact_bits, (1, 2, 512, 513))] == [25, 24, 16, 15]
    assert scales.coarse_sums_warning(512) == ""
    assert "with 513 batches in a step, compact sums keep only 15 bits" in scales.coarse_sums_warning(513)


def test_the_bound_leaves_room_for_the_sum_of_all_micro_batches():
    assert scales.FIRST.bound(4) == 128
    assert scales.FIRST.bound(2**13) == 64  # 13 + 6 + 44 bits
    assert scales.FIRST_COMPACT.bound(4) == 2**-16  # 2 - 16 + 44 bits


def test_shifts_move_only_the_scales_of_the_kind_that_was_summed():
    before = scales.Scales(gradients={0: 3, 1: 5}, squares={0: 10})
    plain = before.shifted({0: -1, 2: 4}, squared=False)
    assert plain.gradients == {0: 2, 1: 5, 2: 4}
    assert plain.squares == {0: 10}
    squared = before.shifted({0: -1}, squared=True)
    assert squared.gradients == {0: 3, 1: 5}
    assert squared.squares == {0: 9}
