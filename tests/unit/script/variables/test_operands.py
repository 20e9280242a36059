"""The iterators of running loops are found on the interpreter's stack, and set to where another process has them."""

import contextlib
import functools
import itertools
import sys
import weakref

import pytest

from elaswave.script.variables import counters, iterators, objects, operands

OFTEN = 300  # so that Python specializes the instructions


def of_caller(*_, **__):
    own_frame = sys._getframe()
    return operands.operands_of(own_frame.f_back, own_frame)


def endless_operands():
    while True:
        own_frame = sys._getframe()
        yield operands.operands_of(own_frame.f_back, own_frame)


class Source:
    take = __call__ = of_caller


class Made:
    def __init__(self):
        own_frame = sys._getframe()
        self.found = operands.operands_of(own_frame.f_back, own_frame)


def passed_on(_, results):
    return results


def positions_in(found):
    return [counters.position_of(value) for value in found.values if counters.is_counter(value)]


def test_the_iterators_of_all_loops_around_a_call_are_found():
    batches = endless_operands()
    source = Source()
    bound = source.take
    with_option = functools.partial(of_caller, option=1)
    offsets = set()
    for outer in range(OFTEN):
        try:
            with contextlib.nullcontext(lambda: outer):  # noqa: B023
                for inner in range(10, 16, 3):
                    results = [None] * 6
                    results[0] = next(batches)
                    results[1] = of_caller(outer, option=inner)
                    results[2] = source.take(inner)
                    results[3] = source()
                    results[4] = with_option()
                    results[5] = bound(*[1], **{"option": 2})
                    expected = [[outer + 1, OFTEN - outer - 1], [inner + 3, (13 - inner) // 3]]
                    assert [*map(positions_in, results)] == [expected] * 6
                    offsets.update(found.offset for found in results)
        finally:
            assert positions_in(next(batches)) == [[outer + 1, OFTEN - outer - 1]]
    assert len(offsets) == 6


def test_a_generator_holds_what_it_passes_on():
    def passing(source):
        for _ in itertools.count(5):
            yield from source

    def looping(source):
        for item in source:  # noqa: UP028
            yield item

    for wrap, positions in (passing, [[6]]), (looping, []):
        source = endless_operands()
        for found in itertools.islice(wrap(source), OFTEN):
            assert positions_in(found) == positions
            assert found.values[-2:] == [source, None]


def test_a_call_that_loops_in_c_is_refused():
    results = []
    for _ in range(OFTEN):
        results += list(map(of_caller, range(2)))
        results.extend(map(of_caller, range(2)))
        results += sorted(itertools.islice(endless_operands(), 1))
        results += passed_on(0, tuple(map(of_caller, range(2))))
        results += passed_on(0, [*map(of_caller, range(2))])
        results += passed_on(0, list(*[map(of_caller, range(2))]))
        results += passed_on(0, sorted(map(of_caller, range(1)), key=id))
        results += passed_on(0, [Made().found])
    assert {*results} == {None}


@pytest.mark.parametrize("items", [[7] * OFTEN, (7,) * OFTEN])
def test_a_loop_over_a_sequence_has_its_index(items):
    found = []
    for _ in items:
        found.append(of_caller().values[:2])  # noqa: PERF401
    assert found == [[items, number + 1] for number in range(OFTEN)]


def test_a_call_may_have_many_arguments():
    call = compile(f"found = Source()({'0, ' * 300})", "<many>", "exec")
    for _ in range(OFTEN):
        exec(call, globals(), variables := {})
        assert variables["found"].values == []


@pytest.mark.parametrize("items", [[7] * OFTEN, (7,) * OFTEN, "a" * OFTEN, b"a" * OFTEN, range(OFTEN)])
def test_a_generator_that_advances_in_a_sequence_has_another_position(items):
    def passing():
        yield from items

    for generator in passing(), (None for _ in items):
        for _ in items:
            before = iterators.position_of(generator)
            assert iterators.position_of(generator) == before
            next(generator)
            assert iterators.position_of(generator) != before


def test_the_old_values_of_variables_are_freed_unless_a_function_still_uses_them():
    def replace(frame, borrowed=None):
        for _ in range(3):
            objects.set_attribute(frame, "batch", Source())
        return borrowed

    batch, references = Source(), []
    for _ in range(OFTEN):
        references.append(weakref.ref(batch))
        assert replace(sys._getframe(), batch) is references[-1]() is not batch
        references.append(weakref.ref(batch))
        assert [batch, replace(sys._getframe())][0] is references[-1]() is not batch
    assert sum(reference() is not None for reference in references) <= 4


@pytest.mark.parametrize("numbers", [range(10), range(3, 40, 4), range(5, -20, -3)])
def test_a_range_is_set_forward_and_backward(numbers):
    for here, there in itertools.product(range(len(numbers) + 1), repeat=2):
        iterator, other = iter(numbers), iter(numbers)
        [*itertools.islice(iterator, here), *itertools.islice(other, there)]
        assert counters.move(iterator, counters.position_of(other), by_rest=False)
        assert [*iterator] == [*other]


def test_a_range_with_other_bounds_is_set_by_its_next_number_or_by_its_rest():
    longer, from_checkpoint = iter(range(100)), iter(range(20))
    assert counters.move(longer, [47, 3], by_rest=False)
    assert counters.move(from_checkpoint, [47, 3], by_rest=True)
    assert next(longer) == 47
    assert [*from_checkpoint] == [17, 18, 19]
    assert not counters.move(iter(range(20)), [47, 3], by_rest=False)
    assert not counters.move(iter(range(0, 100, 2)), [47, 3], by_rest=False)
    assert not counters.move(itertools.count(), [47, 3], by_rest=False)


def test_only_a_count_in_steps_of_one_is_a_counter():
    count, numbered = itertools.count(), enumerate("ab")
    assert all(counters.move(counter, [7], by_rest=False) for counter in (count, numbered))
    assert next(count) == 7
    assert next(numbered) == (7, "a")
    others = itertools.count(0, 2), itertools.count(0.5), enumerate("ab", 1 << 80), iter(range(1 << 80)), iter([1])
    assert not any(map(counters.is_counter, others))
