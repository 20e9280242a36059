"""What the layers take: shared by the stamps of one pass, only of committed steps, and without a change of any bit."""

import pytest
import torch
from support.set_clock import SetClock

from elaswave.engines.pipeline.execution.layer_timer import LAYER_WORDS, LayerTimer
from elaswave.engines.pipeline.planner.plan import FORWARD, INPUT, WEIGHTS


@pytest.fixture
def clock() -> SetClock:
    return SetClock()


@pytest.fixture
def timer(clock: SetClock) -> LayerTimer:
    found = LayerTimer(4, clock)
    found.begin(is_whole_step=True)
    return found


def forward(
    timer: LayerTimer, clock: SetClock, seconds: dict[int, float], loss: float = 0.0, work: float = 2
) -> torch.Tensor:
    """A pass through layers that take so long; returns what came out of the first of them."""
    began, times_layers = timer.now(), timer.should_time_layers(min(seconds))
    first = torch.ones(3, requires_grad=True) * 2
    for layer, each in seconds.items():
        clock.now += each
        if times_layers:
            timer.note_layer(layer, first if layer == min(seconds) else None)
    clock.now += loss
    timer.note_pass(FORWARD, min(seconds), max(seconds) + 1, began, work)
    return first


def reported(timer: LayerTimer, held: tuple[int, ...], width: int = 4) -> list[list[int]]:
    row = timer.report_layers(held, [1.0, 1.0, 1.0, 3.0], width)
    assert len(row) == width * LAYER_WORDS
    return [row[i : i + LAYER_WORDS] for i in range(0, len(row), LAYER_WORDS)]


def test_a_segments_time_is_split_by_layer_and_the_loss_counts_for_the_last(timer: LayerTimer, clock: SetClock):
    forward(timer, clock, {2: 1.0, 3: 2.0}, loss=0.5)
    forward(timer, clock, {2: 1.0, 3: 2.0}, loss=0.5)
    timer.commit()
    rows = reported(timer, (2, 3))
    assert rows[:2] == [[2_000_000_000, 0, 0, 4], [5_000_000_000, 0, 0, 4]]
    assert rows[2:] == [[0] * LAYER_WORDS] * 2
    assert reported(timer, (2, 3)) == [[0] * LAYER_WORDS] * 4, "each is told once"


def test_all_layers_of_a_segment_share_the_sleep_of_a_simulated_clock(timer: LayerTimer, clock: SetClock):
    for layer, seconds in {2: 1.0, 3: 2.0}.items():
        clock.now += seconds
        timer.note_layer(layer, None)
    timer.note_idle()
    clock.now += 3.0
    timer.note_pass(FORWARD, 2, 4, 0.0, 2)
    timer.commit()
    assert [row[FORWARD] for row in reported(timer, (2, 3))] == [2_000_000_000, 4_000_000_000, 0, 0]


def test_the_gradient_that_arrives_between_two_layers_tells_them_apart(timer: LayerTimer, clock: SetClock):
    output = forward(timer, clock, {0: 1.0, 1: 1.0})
    began = timer.now()
    tail = output.clone()
    tail.register_hook(lambda gradient: setattr(clock, "now", clock.now + 3.0))  # layer 1 goes back
    tail.sum().backward()
    clock.now += 1.0  # and layer 0
    timer.note_pass(INPUT, 0, 2, began, 2)
    timer.commit()
    assert [row[INPUT] for row in reported(timer, (0, 1))] == [1_000_000_000, 3_000_000_000, 0, 0]


def test_untimed_layers_share_a_pass_by_their_estimated_costs(timer: LayerTimer, clock: SetClock):
    forward(timer, clock, {2: 1.0, 3: 1.0})
    began = timer.now()
    clock.now += 4.0
    timer.note_pass(WEIGHTS, 2, 4, began, 2)
    timer.commit()
    assert [row[WEIGHTS] for row in reported(timer, (2, 3))] == [1_000_000_000, 3_000_000_000, 0, 0]


def test_what_an_interrupted_attempt_took_does_not_count(timer: LayerTimer, clock: SetClock):
    forward(timer, clock, {0: 1.0})
    timer.begin(is_whole_step=False)
    forward(timer, clock, {0: 1.0})
    timer.commit()
    assert reported(timer, (0,)) == [[0] * LAYER_WORDS] * 4
    timer.begin(is_whole_step=True)
    forward(timer, clock, {0: 2.0}, work=7)
    timer.commit()
    assert reported(timer, (0,))[0] == [2_000_000_000, 0, 0, 7]


def test_only_the_first_pass_of_a_segment_is_timed_by_layer(timer: LayerTimer, clock: SetClock):
    assert timer.should_time_layers(0)
    forward(timer, clock, {0: 1.0})
    assert not timer.should_time_layers(0)
    assert timer.should_time_layers(2)
    timer.begin(is_whole_step=True)
    assert timer.should_time_layers(0)


def test_the_wait_for_a_mate_counts_for_no_layer(timer: LayerTimer, clock: SetClock):
    began = timer.now()
    for layer, seconds in {2: 1.0, 3: 2.0}.items():
        clock.now += seconds
        exchange_began = timer.now()
        clock.now += 10.0
        timer.skip_since(exchange_began)
        timer.note_layer(layer, None)
    timer.note_pass(FORWARD, 2, 4, began, 2)
    timer.commit()
    assert [row[FORWARD] for row in reported(timer, (2, 3))] == [1_000_000_000, 2_000_000_000, 0, 0]
