"""What measures the passes of a worker: their times and their memory."""

import torch

from elaswave.base.device import CPU
from elaswave.engines.pipeline.execution.layer_timer import DeviceLayerTimer, LayerTimer
from elaswave.engines.pipeline.execution.memory_meter import MemoryMeter


class Meters:
    """The timer and the memory meter for the `device` that computes, which is the CPU until a worker has its own."""

    def __init__(self, num_layers: int) -> None:
        self._num_layers = num_layers
        self.set_device(CPU)

    def set_device(self, device: torch.device) -> None:
        self.device = device
        self.timer = LayerTimer(self._num_layers) if device == CPU else DeviceLayerTimer(self._num_layers, device)
        self.memory = MemoryMeter(device)
