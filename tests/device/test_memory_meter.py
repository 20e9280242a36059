"""The measured peaks of layers foretell a step's, and measuring leaves the script's counter alone."""

import gc

import pretend
import torch
from support.planning import config_of, model_of, view_of
from torch import nn

from elaswave.engines.pipeline.execution.memory_meter import MemoryMeter
from elaswave.engines.pipeline.planner.fitting import DeviceSizes, needs_of
from elaswave.engines.pipeline.planner.scheduler import make_plan

DEVICE = torch.device("pretend", 0)


def test_the_layers_peaks_add_up_to_that_of_the_passes_without_a_wait_or_a_reset():
    layers = [nn.Sequential(nn.Tanh(), nn.Sigmoid(), nn.Tanh()) for _ in range(4)]
    inputs = torch.ones(1 << 14, device=DEVICE, requires_grad=True)
    meter = MemoryMeter(DEVICE)
    gc.collect()
    torch.accelerator.reset_peak_memory_stats()
    before = pretend.counts()
    meter.begin(is_on=True)
    for _ in range(2):
        meter.note_pause()
        x = inputs
        for number, layer in enumerate(layers):
            x = layer(x)
            meter.note_forward(number, x if number < 3 else None)
        with torch.autograd.set_multithreading_enabled(False):  # a device's thread frees its last tensor at any time
            torch.autograd.grad(x, inputs, x)
        del x
        meter.note_backward(0)
    _, in_passes, _ = meter.end_step()
    after = pretend.counts()
    assert in_passes == after.bytes_most - before.bytes_now
    assert (after.waits, after.drains) == (before.waits, before.drains)
    assert {peaks.saved for peaks in meter.layers.values()} == {3 * inputs.nbytes}
    sizes = DeviceSizes(layers=tuple(meter.layers.values()), weight_bytes=0, sum_bytes=0, state_bytes=0)
    config, profile = config_of(2), model_of([1.0] * 4)
    (need,) = needs_of(config, profile, sizes, make_plan(config, None, view_of([0]), profile))
    assert abs(need.passes - in_passes) <= inputs.nbytes
