"""Traces that are written by hand play in times that are known."""

from collections.abc import Callable

import pytest

from elaswave.lab.playback.player import WAKE_S, Played, extrapolate, play
from elaswave.lab.playback.setup import Setup, Speeds
from elaswave.lab.playback.trace import COMPUTE, Kind, Trace

FREE = {"hop_s": 0.0, "launch_s": 0.0, "call_s": 0.0, "kernel_s": 0.0, "contention": 0.0}
UNIT_SPEEDS = {"device_speed": 1.0, "nvlink": 0.5, "network": 0.1, "pcie": 1.0, "agreement_s": 1.0}
"""Each byte of a kernel or a copy takes a second, and so does each of a collective of two workers."""


def played(write_step: Callable[[Trace], object], per_node: int = 8, **speeds: float) -> Played:
    trace = Trace()
    for _ in range(2):
        trace.launch(Kind.STEP, "")
        write_step(trace)
    trace.launch(Kind.STEP, "")
    return play(trace.operations, Setup(model="", workers=2, per_node=per_node), Speeds(**FREE | UNIT_SPEEDS | speeds))


def beside(trace: Trace, kind: Kind, num_bytes: int) -> dict[int, int]:
    """Launch an operation in a stream of its own, behind what is computed so far; returns its event."""
    trace.stream = trace.new_stream()
    trace.order_after(trace.stream, trace.frontier(COMPUTE))
    trace.launch(kind, kind, num_bytes)
    event = trace.frontier(trace.stream)
    trace.stream = COMPUTE
    return event


def overlapping(trace: Trace) -> None:
    gathered = beside(trace, Kind.COLLECTIVE, 3)
    trace.launch(Kind.KERNEL, "compute", 5)
    trace.order_after(COMPUTE, gathered)


def test_an_exchange_hides_behind_kernels_as_far_as_they_last_and_slows_them_down():
    assert played(overlapping).step_s == 5
    assert played(overlapping, contention=0.5).step_s == 6  # two bytes in the first three seconds
    assert played(overlapping, per_node=1).step_s == 15  # over the network


def test_a_host_that_waits_launches_nothing_meanwhile():
    def voting(trace: Trace) -> None:
        trace.launch(Kind.KERNEL, "compute", 5)
        trace.wait("losses")
        trace.block_host(Kind.AGREEMENT, "vote")
        trace.launch(Kind.KERNEL, "optimizer", 2)

    step = played(voting)
    assert step.step_s == pytest.approx(8 + WAKE_S)
    assert (step.kernels_s, step.launches, step.host_waits, step.agreements) == (7, 2, 1, 1)


def test_many_short_kernels_take_the_time_of_their_launches():
    step = played(lambda trace: [trace.launch(Kind.KERNEL, "short", 1) for _ in range(9)], launch_s=2.0)
    assert step.step_s == 20


def test_copies_in_two_streams_take_turns_on_the_bus():
    def copying(trace: Trace) -> None:
        trace.wait("copies", beside(trace, Kind.TO_HOST, 3), beside(trace, Kind.TO_HOST, 4))

    assert played(copying).step_s == pytest.approx(7 + WAKE_S)


def test_each_further_layer_adds_the_same():
    smaller, larger = (played(lambda trace, n=n: trace.launch(Kind.KERNEL, "compute", n)) for n in (3, 5))
    whole = extrapolate(smaller, larger, 10)
    assert (whole.step_s, whole.launches, whole.seconds_by_name) == (23, 1, {"compute": 23})
