"""Units lie one behind the other in the buffers of their bucket, and keep their content when buckets change."""

import copy
from itertools import pairwise

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch.multiprocessing.reductions import StorageWeakRef

from elaswave.base.kernels import in_torch
from elaswave.base.ranges import ranges_of
from elaswave.config import Numerics
from elaswave.engines.pipeline.shards.buckets import BucketKey, Buckets, BucketSpan
from elaswave.engines.pipeline.shards.gradients import ALIGNED, StageGradients
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.state.numerics.digests import Digests, digest
from elaswave.state.zero.parameter_table import ParameterUse, make_parameter_table

TABLE = make_parameter_table(
    [
        (ParameterUse("token", (3, 2), "token"), ParameterUse("position", (2, 2))),
        (ParameterUse("weight", (2, 2)), ParameterUse("bias", (2,))),
        (),
        (ParameterUse("norm", (2,)), ParameterUse("logits", (3, 2), "token")),
    ],
    ["0", "1", "2", "3"],
)
UNITS = len(TABLE.layers_by_unit)
SIZES = TABLE.unit_sizes()


@st.composite
def keys(draw: st.DrawFn) -> list[BucketKey]:
    """Any units in any buckets."""
    homes = draw(st.lists(st.integers(-1, 2), min_size=UNITS, max_size=UNITS))
    found = [tuple(unit for unit in range(UNITS) if homes[unit] == home) for home in range(3)]
    return draw(st.permutations([key for key in found if key]))


def of_unit(unit: int, factor: float = 1.0) -> torch.Tensor:
    start, stop = TABLE.unit_bounds[unit]
    return torch.arange(start, stop) * factor


# -- buckets ---------------------------------------------------------------------------------------------------


def test_the_table_of_these_tests():
    assert SIZES == (4, 6, 0, 2, 6)
    assert TABLE.layers_by_unit == ((0,), (1,), (2,), (3,), (0, 3))


@given(keys())
def test_units_tile_each_bucket_in_order(mine):
    buckets = Buckets(TABLE, mine)
    assert buckets.keys == tuple(mine)
    assert buckets.units == tuple(sorted(unit for key in mine for unit in key))
    for key in mine:
        places = [buckets.of_unit(unit) for unit in key]
        assert [place.start for place in places] == [0, *(place.stop for place in places[:-1])]
        assert places[-1].stop == buckets.size(key)
        assert [(place.bucket, place.stop - place.start) for place in places] == [(key, SIZES[unit]) for unit in key]


@given(keys())
def test_parameters_lie_in_their_unit_in_flat_order(mine):
    buckets = Buckets(TABLE, mine)
    for index, parameter in enumerate(TABLE.parameters):
        if parameter.unit in buckets.units:
            unit, place = buckets.of_unit(parameter.unit), buckets.of_parameter(index)
            begin = TABLE.unit_bounds[parameter.unit][0]
            assert place == BucketSpan(
                unit.bucket, unit.start + parameter.start - begin, unit.start + parameter.stop - begin
            )


def test_a_unit_that_is_not_held_is_in_no_bucket():
    buckets = Buckets(TABLE, [(1,)])
    with pytest.raises(KeyError):
        buckets.of_unit(0)
    with pytest.raises(KeyError):
        buckets.of_parameter(0)


# -- weights ---------------------------------------------------------------------------------------------------


def weights_of(mine: list[BucketKey], dtype: torch.dtype = torch.float32, version: int | None = 0) -> Weights:
    weights = Weights(TABLE, dtype)
    weights.hold(Buckets(TABLE, mine), 0)
    for unit in weights.buckets.units if version is not None else ():
        weights.put(unit, of_unit(unit), version)
    return weights


def carried_over(before: Weights, buckets: Buckets, version: int) -> Weights:
    weights = copy.copy(before)
    weights.hold(buckets, version)
    return weights


def advance(weights: Weights, version: int, factor: float) -> None:
    """Write the next version over the last one, as a step does."""
    weights.begin_version()
    for key in weights.buckets.keys:
        weights.flat(key).copy_(torch.cat([of_unit(unit, factor) for unit in key]))
        weights.mark_filled(key, version)


@given(keys(), keys(), st.booleans())
def test_units_that_stay_keep_their_values_and_others_are_missing(mine, later, stepped):
    before, (version, factor) = weights_of(mine), (1, 2.0) if stepped else (0, 1.0)
    if stepped:
        advance(before, version, factor)
    weights = carried_over(before, Buckets(TABLE, later), version)
    for unit in weights.buckets.units:
        if unit in before.buckets.units:
            assert torch.equal(weights.unit(unit), of_unit(unit, factor))
            assert weights.unit(unit) is before.unit(unit)
            assert weights.versions[unit] == version
        else:
            assert unit not in weights.versions
            assert weights.unit(unit) is None


def test_a_bucket_may_lie_in_memory_of_others_from_one_version_to_the_next():
    weights = weights_of([(0, 1), (2,)])
    for version, factor in ((1, 2.0), (2, 3.0)):
        made = torch.cat([of_unit(unit, factor) for unit in (0, 1)])
        weights.has_new_memory = False
        weights.begin_version({(0, 1): made})
        assert weights.has_new_memory, "parameters must be bound anew"
        weights.flat((2,)).copy_(of_unit(2, factor))
        for key in weights.buckets.keys:
            weights.mark_filled(key, version)
        for unit in range(3):
            assert torch.equal(weights.unit(unit), of_unit(unit, factor))
            assert weights.versions[unit] == version
        assert weights.unit(0).data_ptr() == made.data_ptr()
        with pytest.raises(KeyError):
            weights.flat((0, 1))
    advance(weights, 3, 4.0)
    assert torch.equal(weights.unit(0), of_unit(0, 4.0))


def test_only_the_wanted_version_is_carried_over():
    before = weights_of([(0, 1)])
    before.put(1, of_unit(1, 2.0), 1)
    weights = carried_over(before, Buckets(TABLE, [(0,), (1,)]), 1)
    assert weights.versions == {1: 1}
    assert weights.unit(0) is None


def test_weights_are_rounded_to_the_compute_dtype():
    weights = weights_of([(0, 1)], torch.bfloat16, None)
    values = torch.full((SIZES[1],), 1.001)
    weights.put(1, values, 4)
    assert torch.equal(weights.unit(1), values.bfloat16())
    assert weights.versions == {1: 4}
    assert weights.unit(0) is None
    truth = [0, digest((TABLE.unit_bounds[1],), {"master": values.bfloat16()})]
    assert weights.damaged_units(4, truth, Digests()) == []
    assert weights.damaged_units(4, [0, truth[1] + 1], Digests()) == [1]
    assert weights.damaged_units(3, [0, truth[1] + 1], Digests()) == []
    assert weights.missing_units(4) == [0]
    weights.invalidate([1])
    assert weights.missing_units(4) == [0, 1]


def test_what_is_about_to_be_overwritten_has_no_version():
    weights = weights_of([(0, 1), (3,)])
    weights.begin_version()
    assert weights.missing_units(0) == [0, 1, 3]
    weights.mark_filled((3,), 1)
    assert weights.versions == {3: 1}


def test_weights_report_when_their_memory_has_moved():
    weights = weights_of([(0, 1)])
    told = []
    for version in range(1, 4):
        weights.has_new_memory = False
        advance(weights, version, 1.0)
        told.append(weights.has_new_memory)
    weights.put(0, of_unit(0), 3)
    assert [*told, weights.has_new_memory] == [True, False, False, True]


def test_a_parameter_is_a_view_in_its_own_shape():
    weights = weights_of([(1, 3)])
    bias = next(i for i, parameter in enumerate(TABLE.parameters) if parameter.name == "1.bias")
    weights.parameter(bias).fill_(-1.0)
    assert weights.unit(1)[-2:].tolist() == [-1.0, -1.0]
    assert weights.parameter(bias - 1).shape == (2, 2)


# -- gradients -------------------------------------------------------------------------------------------------


def gradients_of(mine: list[BucketKey]) -> StageGradients:
    gradients = StageGradients(TABLE, Numerics.EXACT)
    gradients.hold(Buckets(TABLE, mine))
    return gradients


def add(gradients: StageGradients, micro_batch: int, layers: list[int]) -> None:
    """One in every element of the units of these layers, per layer that uses it."""
    for layer in layers:
        for unit, users in enumerate(TABLE.layers_by_unit):
            if layer in users:
                place = gradients.buckets.of_unit(unit)
                gradients.sums[place.bucket].add(torch.ones(SIZES[unit]), place.start)
    gradients.record(micro_batch, layers)


def total(gradients: StageGradients, unit: int) -> torch.Tensor:
    """What is here of a unit, set aside or not."""
    found = gradients.set_aside.get(unit, torch.zeros(SIZES[unit], dtype=torch.int64)).clone()
    if unit in gradients.buckets.units:
        place = gradients.buckets.of_unit(unit)
        found += gradients.sums[place.bucket].buffer[place.start : place.stop]
    return in_torch.to_float(found)


@given(st.lists(keys(), min_size=1, max_size=4), st.data())
def test_sums_outlive_any_change_of_buckets(layouts, data):
    gradients = gradients_of(layouts[0])
    expected = torch.zeros(UNITS)
    for number, mine in enumerate(layouts):
        gradients.hold(Buckets(TABLE, mine))
        able = [
            n
            for n in range(4)
            if all(u in gradients.buckets.units for u in range(UNITS) if n in TABLE.layers_by_unit[u])
        ]
        layers = data.draw(st.lists(st.sampled_from(able), unique=True)) if able else []
        add(gradients, number, layers)
        for layer in layers:
            expected += torch.tensor([float(layer in users) for users in TABLE.layers_by_unit])
    for unit in range(UNITS):
        assert torch.equal(total(gradients, unit), expected[unit].expand(SIZES[unit]))
    assert all(expected[unit] for unit in gradients.set_aside)


def test_units_that_stay_are_not_set_aside():
    gradients = gradients_of([(0, 4), (1,)])
    add(gradients, 0, [0, 1])
    kept = gradients.sums[1,]
    gradients.hold(Buckets(TABLE, [(1,), (3,), (0,)]))
    assert gradients.sums[1,] is kept
    assert gradients.set_aside.keys() == {4}
    assert in_torch.to_float(gradients.sums[0,].buffer).tolist() == [1.0] * SIZES[0]
    assert not gradients.sums[3,].buffer.any()


def test_what_was_never_touched_is_not_set_aside():
    gradients = gradients_of([(0, 1, 3, 4)])
    add(gradients, 0, [0])
    gradients.hold(Buckets(TABLE, [(0,), (1,)]))
    assert gradients.set_aside.keys() == {4}


def test_a_step_begins_without_sums_and_ends_without_records():
    gradients = gradients_of([(1,), (3,), (0, 4)])
    add(gradients, 0, [0, 1])
    gradients.losses[0] = 1.5
    gradients.hold(Buckets(TABLE, [(1,)]))
    gradients.forget_records()
    assert gradients.losses == {}
    assert gradients.summed_layers == {}
    assert gradients.set_aside == {}
    assert gradients.sums[1,].buffer.any()
    gradients.hold(Buckets(TABLE, [(0,)]))
    assert gradients.set_aside == {}, "sums of a step that is over are of no use"
    add(gradients, 1, [])
    gradients.begin()
    assert not gradients.sums[0,].buffer.any()
    assert gradients.spans() == {}


def test_summed_layers_are_reported_as_ranges():
    gradients = gradients_of([])
    gradients.record(4, [3, 0])
    gradients.record(4, [1])
    gradients.record(2, [])
    assert gradients.spans() == {4: ((0, 2), (3, 4)), 2: ()}


@given(st.sets(st.integers(0, 30)))
def test_ranges_are_as_few_as_possible(numbers):
    spans = ranges_of(numbers)
    assert [n for start, stop in spans for n in range(start, stop)] == sorted(numbers)
    assert all(first[1] < second[0] for first, second in pairwise(spans))


def test_sums_that_are_set_aside_keep_no_old_bucket_in_memory():
    gradients = gradients_of([(0, 1, 4)])
    add(gradients, 0, [0, 1])
    old = StorageWeakRef(gradients.sums[0, 1, 4].buffer.untyped_storage())
    gradients.hold(Buckets(TABLE, [(1, 3)]))
    assert gradients.set_aside.keys() == {0, 4}
    assert old.expired()


def test_sums_of_a_step_that_is_over_are_not_carried_into_new_buckets():
    gradients = gradients_of([(0, 1)])
    add(gradients, 0, [1])
    gradients.forget_records()
    gradients.hold(Buckets(TABLE, [(0, 1, 3)]))
    assert not gradients.sums[0, 1, 3].buffer.any()


@pytest.mark.parametrize("numerics", Numerics)
@given(sizes=st.lists(st.integers(1, 30), max_size=6))
def test_lent_memory_is_that_of_the_sums_and_is_lent_once(numerics, sizes):
    gradients = StageGradients(TABLE, numerics)
    gradients.hold(Buckets(TABLE, [(3,), (0, 1, 4)]))
    add(gradients, 0, [1])
    lend = gradients.lend()
    assert gradients.are_spent, "a recovery must not count on these sums"
    memories = [accumulator.buffer.view(torch.float32) for accumulator in gradients.sums.values()]
    assert lend(max(map(len, memories)) + 1) is None
    rows = [(size, row) for size in [1, *sizes] if (row := lend(size)) is not None]
    assert rows
    for number, (_, row) in enumerate(rows, 1):
        row.fill_(-number)
    for number, (size, row) in enumerate(rows, 1):
        assert len(row) == size
        assert row.dtype == torch.float32
        assert row.storage_offset() % ALIGNED == 0
        assert int((torch.cat(memories) == -number).sum()) == size
    gradients.begin()
    assert not any(accumulator.source.any() for accumulator in gradients.sums.values())


def test_what_has_arrived_in_lent_memory_is_never_taken_for_sums():
    gradients = gradients_of([(0, 1)])
    add(gradients, 0, [1])
    gradients.lend()(20).fill_(3.0)
    assert gradients.are_spent
    gradients.forget_records()  # as the engine does with spent sums when a recovery starts
    gradients.hold(Buckets(TABLE, [(1,)]))
    assert gradients.set_aside == {}
    assert not gradients.sums[1,].buffer.any()


def test_a_change_of_buckets_copies_no_weights_and_uses_memory_again():
    before = weights_of([(0, 1)])
    advance(before, 1, 2.0)
    memory = before.flat((0, 1)).data_ptr()
    weights = carried_over(before, Buckets(TABLE, [(0, 1, 3)]), 1)
    assert weights.unit(0) is before.unit(0)
    weights.put(3, of_unit(3), 1)
    for version in (2, 3):
        advance(weights, version, 1.0)
        assert weights.flat((0, 1, 3)).data_ptr() == memory
        assert torch.equal(weights.unit(3), of_unit(3))


@given(keys(), st.booleans(), st.sampled_from([torch.float32, torch.bfloat16]))
def test_a_unit_is_aligned_alike_in_every_layout(mine, stepped, dtype):
    """The last digits of a product with a single row depend on that."""
    weights = weights_of(mine, dtype)
    for version in (1, 2) if stepped else ():
        advance(weights, version, 1.0)
    for unit in (unit for unit in weights.buckets.units if SIZES[unit]):
        assert weights.unit(unit).data_ptr() % 64 == TABLE.unit_bounds[unit][0] * dtype.itemsize % 64
        assert torch.equal(weights.unit(unit), of_unit(unit).to(dtype))
