"""Background tasks run in order, on a thread of low priority or on the thread that waits for them."""

import os
import threading

import pytest

from elaswave.engines.pipeline.shards.migration import NICENESS, Task, TaskQueue, make_thread

NICENESS_MAX = 19
WAIT_S = 20.0


@pytest.fixture
def thread():
    with make_thread() as one:
        yield one


def test_what_the_thread_has_not_begun_is_done_here_and_in_order(thread, monkeypatch):
    order: list[tuple[int, bool]] = []
    begun, go_on = threading.Event(), threading.Event()
    main = threading.get_ident()

    def note(number: int) -> None:
        order.append((number, threading.get_ident() == main))

    def first() -> None:
        begun.set()
        assert go_on.wait(WAIT_S)
        note(0)

    tasks = TaskQueue(thread)
    tasks.add(first, *(lambda n=n: note(n) for n in range(1, 5)))
    assert begun.wait(WAIT_S)
    assert not tasks.is_done
    cancel_unstarted = tasks.cancel_unstarted

    def then_go_on() -> list[Task]:
        left = cancel_unstarted()
        go_on.set()
        return left

    monkeypatch.setattr(tasks, "cancel_unstarted", then_go_on)
    between: list[int] = []
    tasks.finish(lambda: between.append(len(order)))
    assert order == [(0, False), (1, True), (2, True), (3, True), (4, True)]
    assert between == [2, 3, 4, 5]
    assert tasks.is_done


def test_no_task_runs_after_drop(thread):
    begun, go_on, done = threading.Event(), threading.Event(), list[str]()

    def first() -> None:
        begun.set()
        assert go_on.wait(WAIT_S)
        done.append("first")

    tasks = TaskQueue(thread)
    tasks.add(first, lambda: done.append("second"))
    assert begun.wait(WAIT_S)
    tasks.cancel_unstarted()
    go_on.set()
    tasks.drop()
    assert done == ["first"]
    tasks.finish()
    assert done == ["first"]


def test_an_error_of_a_task_is_raised_by_finish(thread):
    tasks = TaskQueue(thread)
    tasks.add(lambda: 1 // 0)
    with pytest.raises(ZeroDivisionError):
        tasks.finish()


def test_the_background_thread_has_a_lower_priority(thread):
    own = os.getpriority(os.PRIO_PROCESS, 0)
    assert thread.submit(lambda: os.getpriority(os.PRIO_PROCESS, 0)).result() == min(own + NICENESS, NICENESS_MAX)
    assert os.getpriority(os.PRIO_PROCESS, 0) == own
