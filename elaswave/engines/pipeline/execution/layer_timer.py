"""Measure the layers of this worker while it trains, with two clock readings per pass.

Times are wall times: a worker counts as slow if its work is late, for whatever reason. Messages contain the time of
sending: if a host's clock is ahead, messages from it seem faster, and those to it slower. Exchanges within a group
don't count, or the mates of a straggler would seem as slow as it is.
"""

from collections.abc import Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import torch

from elaswave.base.clock import SYSTEM, Clock
from elaswave.engines.pipeline.planner.plan import FORWARD, PASSES

LAYER_WORDS = PASSES + 1  # integers reported per layer: nanoseconds by kind of pass, and the work

IDLE = -1  # in place of a layer, in the stamp from which a pass only waits

PassKey = tuple[int, int, int]  # kind of pass, first layer, last layer + 1


class LayerTimer:
    """Sums the times of forward and backward passes over committed steps, until they are reported to the planner."""

    def __init__(self, num_layers: int, clock: Clock = SYSTEM) -> None:
        self.now = self._monotonic = clock.monotonic
        self._wall = clock.wall
        self._new_passes: list[tuple[PassKey, float, float]] = []  # of the open step, with seconds and work
        self._sums: dict[PassKey, list[float]] = {}  # seconds and work of committed steps
        self._layer_seconds = [[0.0] * num_layers for _ in range(PASSES)]
        self._timestamps: list[tuple[int, float]] = []  # layer, and the time at which the present pass finished it
        self._timed_segments: set[int] = set()  # first layers of the runs that this step has timed layer by layer
        self._is_on = False
        self._new_messages: list[tuple[int, float]] = []  # nanoseconds and work of this step's messages
        self._messages_ns = 0.0
        self._messages_work = 0.0

    # -- while computing ---------------------------------------------------------------------------------------

    def begin(self, *, is_whole_step: bool) -> None:
        """Start to time a step, and discard the times of an interrupted one; the rest of a step is not timed."""
        self._new_passes.clear()
        self._new_messages.clear()
        self._timestamps.clear()
        self._timed_segments.clear()
        self._is_on = is_whole_step

    def should_time_layers(self, start: int) -> bool:
        """Return whether to time each layer from `start` on: in one micro-batch per step, as that needs hooks."""
        return self._is_on and start not in self._timed_segments

    def note_layer(self, layer: int, output: torch.Tensor | None) -> None:
        """Record when a layer's forward ended, and have the arrival of its output's gradient recorded, too."""
        self._timestamps.append((layer, self.now()))
        if output is not None and output.requires_grad:
            output.register_hook(partial(self._note_gradient, layer))

    def _note_gradient(self, layer: int, gradient: torch.Tensor) -> None:
        """Record that the backward pass has finished the layer above `layer`, whose output gradient has arrived."""
        self._timestamps.append((layer + 1, self.now()))

    def note_idle(self) -> None:
        """Record that the present pass only waits from now on, as for a simulated clock; all its layers share that."""
        if self._timestamps:
            self._timestamps.append((IDLE, self.now()))

    def note_pass(self, kind: int, start: int, stop: int, began: float, work: float) -> None:
        """Record the time since `began` for a pass through the layers [start, stop) that has just ended.

        `kind` is FORWARD, INPUT or WEIGHTS, and `work` the size of the micro-batch; see `MicroBatches.work`.
        """
        if not self._is_on:
            return
        ended = self.now()
        self._new_passes.append(((kind, start, stop), ended - began, work))
        if self._timestamps:
            self._split_by_layer(kind, start, stop, began, ended)
        if kind == FORWARD:
            self._timed_segments.add(start)

    def skip_since(self, began: float) -> None:
        """Leave the time since `began` out of all measurements, by setting this timer's clock back."""
        skipped_s = self._monotonic() - began
        self.now = lambda: self._monotonic() - skipped_s

    def wall_ns(self) -> int:
        return round(1e9 * self._wall())

    def note_message(self, sent_ns: int, work: float) -> None:
        """Record how long a message took that this worker was waiting for; `sent_ns` is the sender's wall time."""
        if self._is_on:
            self._new_messages.append((self.wall_ns() - sent_ns, work))

    def _split_by_layer(self, kind: int, start: int, stop: int, began: float, ended: float) -> None:
        """Divide the time of a pass among its layers, by the times at which each layer was finished.

        The time after the last of these stamps goes to the last layer of the pass.
        """
        ended = dict(self._timestamps).get(IDLE, ended)
        timestamps = [(layer, at) for layer, at in self._timestamps if start <= layer < stop and at >= began]
        self._timestamps.clear()
        before = began
        for layer, at in timestamps:
            self._layer_seconds[kind][layer] += at - before
            before = at
        self._layer_seconds[kind][stop - 1 if kind == FORWARD else start] += ended - before

    # -- between steps -----------------------------------------------------------------------------------------

    def commit(self) -> None:
        """Add the measurements of the open step to the sums for the next report."""
        for key, seconds, work in self._new_passes:
            sums = self._sums.setdefault(key, [0.0, 0.0])
            sums[0] += seconds
            sums[1] += work
        self._new_passes.clear()
        for took_ns, work in self._new_messages:
            self._messages_ns += took_ns
            self._messages_work += work
        self._new_messages.clear()

    def report_messages(self) -> list[int]:
        """Return the nanoseconds that messages took since the last report, and the work of their micro-batches."""
        report = [max(0, round(self._messages_ns)), round(self._messages_work)]
        self._messages_ns = 0.0
        self._messages_work = 0.0
        return report

    def report_layers(
        self, held_layers: Sequence[int], costs: Sequence[float], num_rows: int, slowdown: float = 1.0
    ) -> list[int]:
        """Return the times and the work since the last report, as `LAYER_WORDS` integers per layer, for the planner.

        Args:
            costs: the layers' costs, by which times that were not measured by layer are split.
            num_rows: the number of layers to pad the report to, so that all members' reports have one length.
            slowdown: the effect of the device's clock, which is taken out of the times.
        """
        position = {layer: number for number, layer in enumerate(held_layers)}
        rows = [[0.0] * LAYER_WORDS for _ in range(num_rows)]
        for (kind, start, stop), (seconds, work) in self._sums.items():
            shares = self._layer_seconds[kind][start:stop]
            if not all(share > 0 for share in shares):
                shares = list(costs[start:stop])
            total = sum(shares)
            for layer, share in zip(range(start, stop), shares, strict=True):
                if layer in position:
                    rows[position[layer]][kind] += seconds * share / total * 1e9 / slowdown
                    rows[position[layer]][PASSES] += work if kind == FORWARD else 0
        self._sums.clear()
        return [round(value) for row in rows for value in row]


class _TimedPass(NamedTuple):
    """A pass on a device; its times are indices of events."""

    key: PassKey
    began: int
    ended: int
    work: float
    timestamps: list[tuple[int, float]]


class DeviceLayerTimer(LayerTimer):
    """A `LayerTimer` that uses events on a device. Times are indices of events until the step is committed."""

    def __init__(self, num_layers: int, device: torch.device, clock: Clock = SYSTEM) -> None:
        super().__init__(num_layers, clock)
        self._device = device
        self.now = self._record_event  # in place of the host's clock, as the host runs ahead of the device
        self._events: list[torch.Event] = []  # this step's timing events; a "time" is an index into these
        self._passes: list[_TimedPass] = []  # passes whose events `commit` will turn into seconds
        self._skipped = set[int]()  # events whose time since the one before doesn't count

    def _record_event(self) -> float:
        """Record a timing event on the device, and return its index, which stands for the time until `commit`."""
        if not self._is_on:
            return 0.0
        self._events.append(torch.Event(self._device, enable_timing=True))
        self._events[-1].record()
        return float(len(self._events) - 1)

    def begin(self, *, is_whole_step: bool) -> None:
        super().begin(is_whole_step=is_whole_step)
        self._events = []
        self._passes = []
        self._skipped.clear()

    def skip_since(self, began: float) -> None:
        """Leave the time between the event `began` and now out of all measurements."""
        self._skipped.update(range(int(began) + 1, int(self.now()) + 1))

    def note_pass(self, kind: int, start: int, stop: int, began: float, work: float) -> None:
        """Record a pass as `LayerTimer.note_pass` does, but by device events, which `commit` turns into seconds."""
        if not self._is_on:
            return
        self._passes.append(_TimedPass((kind, start, stop), int(began), int(self.now()), work, self._timestamps.copy()))
        self._timestamps.clear()
        if kind == FORWARD:
            self._timed_segments.add(start)

    def commit(self) -> None:
        """Convert the step's events to seconds, and add them to the sums. The device must have finished the step."""
        times = [self._events[0].elapsed_time(event) / 1e3 for event in self._events]
        if self._skipped:
            gaps = [(end - start) * (n not in self._skipped) for n, (start, end) in enumerate(pairwise(times), 1)]
            times = [*accumulate(gaps, initial=0.0)]
        for timed_pass in self._passes:
            began = times[timed_pass.began]
            ended = times[timed_pass.ended]
            self._new_passes.append((timed_pass.key, ended - began, timed_pass.work))
            if timed_pass.timestamps:
                self._timestamps = [(layer, times[int(event)]) for layer, event in timed_pass.timestamps]
                self._split_by_layer(*timed_pass.key, began, ended)
        self._events = []
        self._passes = []
        super().commit()
