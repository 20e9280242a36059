"""Fixed-point sums have the same bits in any order, are closer than float32 sums, and tell what is no number."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.base.kernels import in_torch
from elaswave.config import Numerics
from elaswave.state.numerics.flat_sums import Accumulator, to_float
from elaswave.state.numerics.scales import BOUND

MICRO_BATCHES = 12
SIZE = 500


def gradients(scale=1e-3):
    generator = torch.Generator().manual_seed(3)
    return [torch.randn(SIZE, generator=generator) * scale for _ in range(MICRO_BATCHES)]


def shared_out(owners, order, values):
    """The sum of workers' buffers, each having added its micro-batches in the given order."""
    workers = [Accumulator(SIZE) for _ in range(MICRO_BATCHES)]
    for micro_batch in order:
        workers[owners[micro_batch]].add(values[micro_batch])
    return sum((worker.buffer for worker in workers), torch.zeros(SIZE, dtype=torch.int64))


@settings(deadline=None, max_examples=40)
@given(
    st.lists(st.integers(0, MICRO_BATCHES - 1), min_size=MICRO_BATCHES, max_size=MICRO_BATCHES),
    st.permutations(range(MICRO_BATCHES)),
    st.sampled_from([1e-9, 1e-3, 10.0]),
)
def test_any_sharing_and_order_gives_the_same_bits(owners, order, scale):
    values = gradients(scale)
    alone = shared_out([0] * MICRO_BATCHES, range(MICRO_BATCHES), values)
    assert torch.equal(shared_out(owners, order, values), alone)


def test_float_sums_do_depend_on_the_order():
    values = gradients()
    forward, backward = Accumulator(SIZE, numerics=Numerics.FAST), Accumulator(SIZE, numerics=Numerics.FAST)
    for i in range(MICRO_BATCHES):
        forward.add(values[i])
        backward.add(values[-1 - i])
    assert not torch.equal(forward.buffer, backward.buffer)


@settings(deadline=None, max_examples=200)
@given(st.floats(-BOUND, BOUND, exclude_min=True, exclude_max=True, width=32))
def test_one_element_becomes_the_nearest_multiple(value):
    accumulator = Accumulator(1)
    accumulator.add(torch.tensor([value]))
    assert accumulator.buffer.item() == round(value * 2**44)


@settings(deadline=None, max_examples=200)
@given(st.integers(-(2**63), 2**63 - 1))
def test_a_sum_becomes_the_nearest_float64_and_then_the_nearest_float32(units):
    found = torch.empty(1)
    to_float(torch.tensor([units]), [(0, 1)], found, [(0, 1, 0)])
    assert found.dtype == torch.float32
    assert found.item() == torch.tensor(float(units) * 2.0**-44).float().item()


def test_no_elements():
    accumulator = Accumulator(0)
    accumulator.add(torch.empty(0))
    assert not len(accumulator.buffer)


@pytest.mark.parametrize("numerics", list(Numerics))
def test_adding_nothing_leaves_its_neighbour_alone(numerics):
    accumulator = Accumulator(4, numerics=numerics)
    for part in (torch.ones(2), torch.empty(0)):
        accumulator.add(part, 1, -20)
    assert accumulator.buffer.sign().tolist() == [0, 1, 1, 0]


def test_zero_forgets():
    accumulator = Accumulator(SIZE)
    accumulator.add(gradients()[0])
    accumulator.zero()
    assert not accumulator.buffer.any()


@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan])
def test_what_is_not_finite_is_told(bad):
    gradient = gradients()[0]
    gradient[77] = bad
    assert not math.isfinite(Accumulator(SIZE).add(gradient)[0])


@pytest.mark.parametrize(("scale", "is_scaled"), [(1e-3, False), *((s, True) for s in (1e-30, 1e-10, 1e-3, 1e6, 1e30))])
def test_a_usual_sum_and_with_its_scale_one_of_any_size_is_closer_than_a_float32_sum(scale, is_scaled):
    values = gradients(scale)
    exponent = 2 - math.frexp(max(value.abs().max().item() for value in values))[1] if is_scaled else 0
    exact, fast = Accumulator(SIZE), Accumulator(SIZE, numerics=Numerics.FAST)
    largest = [exact.add(value, 0, exponent)[0] for value in values]
    assert largest == [value.abs().max().item() for value in values]
    for value in values:
        fast.add(value)
    wanted = torch.stack(values).double().sum(0)
    found = in_torch.to_float(exact.buffer, exponent)
    errors = [(one.double() - wanted).norm() / wanted.norm() for one in (found, fast.buffer)]
    assert errors[0] < 4e-8
    assert errors[0] < errors[1]


@pytest.mark.parametrize("numerics", Numerics)
def test_parts_add_up_to_the_whole_whatever_was_there_before(numerics):
    value = gradients()[0]
    whole, parts, again = (Accumulator(SIZE, numerics=numerics) for _ in range(3))
    for accumulator in (whole, parts, again):
        accumulator.add(value)
        accumulator.zero()
    whole.add(value)
    parts.add(value[100:], 100)
    parts.add(value[:90])
    parts.add(value[90:100], 90)
    again.add(value[50:100], 50)
    again.add(torch.cat([value[:50], torch.zeros(50), value[100:]]))
    assert torch.equal(whole.buffer, parts.buffer)
    assert torch.equal(whole.buffer, again.buffer)
    again.zero()
    again.add(value[7:9], 7)
    assert again.buffer[7:9].all()
    assert not again.buffer[:7].any()
    assert not again.buffer[9:].any()


@pytest.mark.parametrize("numerics", Numerics)
def test_a_used_sum_gets_the_bits_of_a_new_one_from_any_parts_in_any_order(numerics):
    generator = torch.Generator().manual_seed(0)
    used = Accumulator(12, numerics=numerics)
    for num_parts in [0, 1, 2, 3, 6] * 60:
        new = Accumulator(12, numerics=numerics)
        used.zero()
        for start, stop in torch.randint(13, (num_parts, 2), generator=generator).sort().values.tolist():
            part = torch.randint(3, (stop - start,), generator=generator) * -(2.0**-30)  # with -0
            for accumulator in (used, new) if start < stop else ():
                accumulator.add(part, start)
        if num_parts != 2:  # or nothing reads the sum before it is zeroed again
            assert used.buffer.numpy().tobytes() == new.buffer.numpy().tobytes()


def test_zeroing_writes_nothing_on_the_host_where_gradients_arrive():
    accumulator = Accumulator(8)
    memory = accumulator.overwrite().fill_(7)
    accumulator.zero()
    assert memory.tolist() == [7] * 8
    accumulator.add(torch.full((4,), 2.0**-44), 2)
    assert memory.tolist() == [7, 7, 1, 1, 1, 1, 7, 7]
    assert accumulator.buffer.tolist() == [0, 0, 1, 1, 1, 1, 0, 0]


@pytest.mark.parametrize("numerics", Numerics)
def test_what_was_written_into_a_sum_is_added_to_and_zeroed(numerics):
    accumulator, plain = (Accumulator(400, numerics=numerics) for _ in range(2))
    plain.add(torch.ones(400))
    accumulator.overwrite()[100:].copy_(plain.buffer[100:])
    accumulator.add(torch.ones(400))
    assert torch.equal(accumulator.buffer, torch.cat([plain.buffer[:100], 2 * plain.buffer[100:]]))
    accumulator.zero()
    accumulator.overwrite().fill_(7)
    accumulator.zero()
    assert not accumulator.buffer.any()
