"""Measures what each layer takes on a device, from the counters of torch's allocator, which need no wait for it.

The peak counter belongs to the script, so it is only read. If it has changed between two readings, the peak lies
between them. Peaks below an earlier one stay unseen, but those that decide whether a step fits are the highest.
"""

from collections import defaultdict
from functools import partial

import torch

from elaswave.base.device import CPU, allocated_memory
from elaswave.engines.pipeline.planner.fitting import LayerPeaks


class MemoryMeter:
    """This worker's readings. A stage calls it only while it `is_on`, which is in few steps.

    Attributes:
        layers: the peaks of the layers that this worker has computed.
    """

    def __init__(self, device: torch.device = CPU) -> None:
        self._device = device
        self.is_on = False
        self.layers = defaultdict[int, LayerPeaks](LayerPeaks)
        self._warm = set[int]()  # layers past their first passes, in which libraries allocate their workspaces
        self._now = self._peak = 0  # at the last reading
        self._before_passes: int | None = None
        self._most = 0  # in this step's passes

    def begin(self, *, is_on: bool) -> None:
        """Start a step, and say whether its memory is measured; on a CPU it never is."""
        self.is_on = is_on and self._device != CPU
        self._before_passes = None
        self._most = 0

    def skip(self) -> int:
        """Take a reading that no layer is charged for, and return the peak bytes in use since the last one."""
        before, peak_before = self._now, self._peak
        self._now, self._peak = allocated_memory(self._device)
        return max(before, self._now) if self._peak == peak_before else self._peak

    def note_pause(self) -> None:
        """Take a reading between two passes; the first one is the baseline for the step's passes."""
        most = self.skip()
        if self._before_passes is None:
            self._before_passes = most = self._now
        self._most = max(self._most, most)

    def note_forward(self, layer: int, output: torch.Tensor | None = None) -> None:
        """Record the bytes that a layer's forward has saved; a hook on `output` measures the next layer's backward."""
        change = self._note_scratch(layer)
        if layer in self._warm:
            self.note(layer, LayerPeaks(saved=change))
        if output is not None:
            output.register_hook(partial(self.note_backward, layer + 1))

    def note_backward(self, layer: int, _: object = None) -> None:
        """Record the bytes that a layer keeps after its backward pass, for its postponed weight gradients."""
        change = self._note_scratch(layer)
        if layer in self._warm:
            self.note(layer, LayerPeaks(kept=self.layers[layer].saved + change))
        self._warm.add(layer)

    def _note_scratch(self, layer: int) -> int:
        """Record what a layer's pass has needed only while it ran, and return by how much it has changed the memory."""
        before = self._now
        most = self.skip()
        self._most = max(self._most, most)
        self.note(layer, LayerPeaks(scratch=most - max(before, self._now)))
        return self._now - before

    def note(self, layer: int, peaks: LayerPeaks) -> None:
        self.layers[layer] = self.layers[layer].merged(peaks)

    def end_step(self) -> tuple[int, int, int]:
        """Return the bytes in use after the update, and the most that the passes and the update were seen to add."""
        if self._before_passes is None:  # an idle worker
            self.skip()
        in_passes = self._most - max(self._before_passes or 0, self._now)
        most = self.skip()
        return self._now, in_passes, most - self._now
