"""Records only three micro-batches of a stage's step: the first two, and the last. The others repeat the second.

Their passes differ only in attention's pairs. All that lies between passes, such as messages, still runs for each.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partialmethod
from typing import Any

from elaswave.engines.pipeline.execution.stage import Stage
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.lab.playback import recorded_device
from elaswave.lab.playback.documents import pairs_of
from elaswave.lab.playback.kernels import KernelRecorder
from elaswave.lab.playback.python_calls import uncounted
from elaswave.lab.playback.recorded_device import TRACE
from elaswave.lab.playback.setup import Setup
from elaswave.lab.playback.trace import COMPUTE, Kind, Operation, RecordedPass, Repeat
from elaswave.state.numerics.flat_sums import MagnitudeReader

PASSES = {"forward": 1, "backward_input": 1, "backward_weight": 0}  # by method, its argument with the micro-batch
LAST_PASS = "backward_weight"
REPEATED = 1  # the first micro-batch also waits for the last step, and clears the sums
OPERATIONS_IN_SLICE = 16  # of a repeated pass; the kernels of other streams can run between its slices


@dataclass(slots=True, kw_only=True)
class _Original:
    """A pass that others repeat.

    Attributes:
        added_bytes, peak_bytes: the memory that it has kept, and the most that it has taken.
        magnitudes, layers: what it has told the stage's gradients, which are read after the last pass.
    """

    recorded: RecordedPass = field(default_factory=lambda: RecordedPass((), 1))
    result: Any = None
    added_bytes: int = 0
    peak_bytes: int = 0
    magnitudes: list[tuple[Any, ...]] = field(default_factory=list)
    layers: list[int] = field(default_factory=list)


class Repeater:
    """Numbers the passes of this process's stage in the trace, and repeats most of them."""

    def __init__(self, setup: Setup, recorder: KernelRecorder) -> None:
        """Patch the product for good. Nothing changes before `begin`."""
        self._setup = setup
        self._recorder = recorder
        self._numbers = dict[int, int]()  # of this pipeline's micro-batches, counted from 0
        self._passes = 0
        self._originals = dict[tuple[str, int], _Original]()  # by kind and first layer
        self._recording: _Original | None = None
        self._kept_bytes = dict[tuple[int, int], int]()  # by micro-batch and first layer
        recorder.pairs = pairs_of(setup, 0)

        def run(stage: Stage, name: str, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
            return self._run(name, method, stage, arguments, options)

        def add(reader: Any, method: Callable[..., None], *arguments: Any) -> None:
            if self._recording is not None:
                self._recording.magnitudes.append((reader, *arguments))
            method(reader, *arguments)

        def record(gradients: StageGradients, method: Callable[..., None], micro_batch: int, layers: Any) -> None:
            layers = [*layers]
            if self._recording is not None:
                self._recording.layers += layers
            method(gradients, micro_batch, layers)

        for name in PASSES:
            recorded_device.replace(Stage, name, partialmethod(run, name, getattr(Stage, name)))
        recorded_device.replace(MagnitudeReader, "add", partialmethod(add, MagnitudeReader.add))
        recorded_device.replace(StageGradients, "record", partialmethod(record, StageGradients.record))

    def begin(self, micro_batches: tuple[int, ...]) -> None:
        """Begin the step that is played, in which this stage computes these micro-batches."""
        self._numbers = {micro_batch: number for number, micro_batch in enumerate(sorted(micro_batches))}

    def _run(self, name: str, method: Callable[..., Any], stage: Stage, arguments: Any, options: Any) -> Any:
        micro_batch, start = arguments[PASSES[name] :][:2]
        if (number := self._numbers.get(micro_batch)) is None:
            return method(stage, *arguments, **options)
        with uncounted():
            self._recorder.pairs = pairs_of(self._setup, number)
            self._passes += 1
            TRACE.pass_number = self._passes
        if self._setup.records_every_pass or not REPEATED <= number < len(self._numbers) - 1:
            result = method(stage, *arguments, **options)
        elif number == REPEATED:
            original = self._originals[name, start] = self._record(lambda: method(stage, *arguments, **options))
            result = original.result
        else:
            original = self._originals[name, start]
            with uncounted():
                self._repeat(original, stage, micro_batch)
                self._take_memory(original, (micro_batch, start), is_last=name == LAST_PASS)
            result = original.result
        TRACE.pass_number = 0
        return result

    def _record(self, run: Callable[[], Any]) -> _Original:
        memory = self._recorder.memory
        first, held, peak = len(TRACE.operations), memory.held_bytes, memory.peak_bytes
        memory.peak_bytes = held
        earlier_calls = TRACE.host_calls, TRACE.python_calls  # which are no part of the pass
        original = self._recording = _Original()
        original.result = run()
        self._recording = None
        with uncounted():
            original.recorded = RecordedPass(_from_start(first, earlier_calls), self._recorder.pairs)
        original.added_bytes, original.peak_bytes = memory.held_bytes - held, memory.peak_bytes - held
        memory.peak_bytes = max(peak, memory.peak_bytes)
        return original

    def _repeat(self, original: _Original, stage: Stage, micro_batch: int) -> None:
        """Launch a pass in equal slices. If it waits for the device, the host gets no further than its last wait."""
        operations = original.recorded.operations
        count = 1 + len(operations) // OPERATIONS_IN_SLICE
        waits = [index for index, operation in enumerate(operations) if operation.kind is Kind.WAIT]
        repeat = Repeat(original.recorded, 1 / count, self._recorder.pairs)
        for number in range(count):
            earlier = TRACE.frontier(COMPUTE)
            TRACE.launch(Kind.REPEAT, Kind.REPEAT, repeat=repeat)
            if waits and number == waits[-1] * count // len(operations):
                TRACE.wait(Kind.REPEAT, earlier)  # the gap that follows a wait is a part of the slices
        for reader, *arguments in original.magnitudes:
            reader.add(*arguments)
        if original.layers:
            stage.gradients.record(micro_batch, original.layers)

    def _take_memory(self, original: _Original, key: tuple[int, int], *, is_last: bool) -> None:
        memory = self._recorder.memory
        memory.peak_bytes = max(memory.peak_bytes, memory.held_bytes + original.peak_bytes)
        added_bytes = -self._kept_bytes.get(key, 0) if is_last else original.added_bytes
        self._kept_bytes[key] = self._kept_bytes.get(key, 0) + added_bytes
        memory.held_bytes += added_bytes


def _from_start(first: int, earlier_calls: tuple[int, int]) -> tuple[Operation, ...]:
    """Return the trace's operations from index `first` on, between two marks; the first stands for all earlier ones."""
    pending = (*TRACE.frontier(COMPUTE).values(),)
    end = Operation(Kind.STEP, Kind.STEP, COMPUTE, pending, TRACE.host_calls, TRACE.python_calls)
    head, *others = (
        replace(operation, after=tuple(max(0, index + 1 - first) for index in operation.after))
        for operation in (*TRACE.operations[first:], end)
    )
    host_calls, python_calls = earlier_calls
    head = replace(head, host_calls=head.host_calls - host_calls, python_calls=head.python_calls - python_calls)
    return Operation(Kind.STEP, Kind.STEP, COMPUTE, (), 0, 0), head, *others
