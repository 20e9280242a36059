"""A search of the heap finds all instances, and no other thread notices it."""

import abc
import gc
import sys
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

from elaswave.base.heap import live_instances


class Unhashable(abc.ABCMeta):
    __hash__ = None


class Base(metaclass=Unhashable):
    pass


def test_instances_of_all_subclasses_are_found_and_not_kept():
    grandchild = Unhashable("Grandchild", (Unhashable("Child", (Base,), {}),), {})
    things = [Base(), grandchild()]
    assert {*live_instances(Base)} == {*things}
    assert live_instances() == []
    references = [*map(weakref.ref, things)]
    things.clear()
    assert [reference() for reference in references] == [None, None]


def test_a_generation_has_only_its_own():
    old = Base()
    gc.collect()
    young = Base()
    assert live_instances(Base, generation=0) == [young]
    assert old in live_instances(Base)


def test_another_thread_may_be_filling_a_tuple(request):
    request.addfinalizer(lambda interval=sys.getswitchinterval(): sys.setswitchinterval(interval))
    sys.setswitchinterval(1e-5)
    is_done = threading.Event()

    def fill_tuples():
        while not is_done.is_set():
            tuple([number] for number in range(100))

    ballast = [Base() for _ in range(100_000)]
    with ThreadPoolExecutor(1) as pool:
        filling = pool.submit(fill_tuples)
        try:
            assert all(len(live_instances(Base)) == len(ballast) for _ in range(20))
        finally:
            is_done.set()
    filling.result()
