"""A model of equal layers, each of which takes a fixed time: workers that outnumber cores compute as if on devices."""

import ctypes
import signal
import time
from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import nn
from torch.nn import functional

from elaswave.config import Config, Model
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.lab.bench.workloads.fixed_time import in_fixed_time, slow_down_on_signal

HEADS = 4


class Blocks:
    """A model of fixed-time layers with attention and a feed-forward network; each position predicts the next vector.

    A layer has 12 * width^2 parameters, without biases, so that its shards can be equal. Its forward takes `layer_s` at
    least, and its backward pass twice that.
    """

    tp_plan: Mapping[str, str] = {
        "blocks.*.attend": "colwise_qkv",
        "blocks.*.project": "rowwise",
        "blocks.*.widen": "colwise",
        "blocks.*.narrow": "rowwise",
    }

    def __init__(self, layers: int, width: int, layer_s: float) -> None:
        self._layers = layers
        self._make: Callable[[], nn.Module] = partial(PacedBlock, width, layer_s)

    def layers(self) -> list[LayerSpec]:
        """Return the model's layers, each of which keeps the shape (batch, sequence, width)."""
        return [LayerSpec(self._make, name=f"blocks.{number}") for number in range(self._layers)]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.mse_loss(output, targets, reduction="sum")


class Vectors:
    def __init__(self, sequence_length: int, width: int) -> None:
        self._shape = (sequence_length + 1, width)

    def __len__(self) -> int:
        return 1 << 16

    def sample(self, index: int) -> torch.Tensor:  # (sequence + 1, width)
        return torch.randn(self._shape, generator=torch.Generator().manual_seed(index))

    def identity(self) -> str:
        return f"random vectors {self._shape}"

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Split samples into input vectors and their successors as targets, each (batch, sequence, width)."""
        return rows[:, :-1], rows[:, 1:]


class FixedTimeLayer(nn.Module):
    """A layer whose forward pass takes at least `layer_s` seconds, and its backward pass `backward` times that."""

    def __init__(self, layer_s: float, backward: int) -> None:
        super().__init__()
        self.layer_s = layer_s
        self.backward = backward

    def forward(self, x: torch.Tensor) -> torch.Tensor:  # (batch, sequence, width) -> the same
        return in_fixed_time(self.compute, x, self.layer_s, self.backward)

    def compute(self, x: torch.Tensor) -> torch.Tensor:
        raise NotImplementedError


class FixedTimeLinear(FixedTimeLayer):
    def __init__(self, width: int, layer_s: float, backward: int) -> None:
        super().__init__(layer_s, backward)
        self.linear = nn.Linear(width, width, bias=False)

    def compute(self, x: torch.Tensor) -> torch.Tensor:
        return x + self.linear(x).tanh()


class PacedBlock(FixedTimeLayer):
    def __init__(self, width: int, layer_s: float) -> None:
        """Create the linear layers of a transformer block whose forward pass takes at least `layer_s` seconds."""
        super().__init__(layer_s, backward=2)
        self.attend = nn.Linear(width, 3 * width, bias=False)
        self.project = nn.Linear(width, width, bias=False)
        self.widen = nn.Linear(width, 4 * width, bias=False)
        self.narrow = nn.Linear(4 * width, width, bias=False)

    def compute(self, x: torch.Tensor) -> torch.Tensor:
        """Apply a pre-norm transformer block: causal self-attention, and then a feed-forward network."""
        width = x.shape[-1]
        query, key, value = (
            part.unflatten(2, (-1, width // HEADS)).transpose(1, 2)
            for part in self.attend(functional.layer_norm(x, (width,))).chunk(3, dim=2)
        )
        mixed = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.project(mixed.transpose(1, 2).flatten(2))
        return x + self.narrow(functional.gelu(self.widen(functional.layer_norm(x, (width,)))))


# What `elaswave bench soak` trains: layers that mostly sleep, so that eight workers share two cores; the same awake.

WIDTH = 64
SEQUENCE_LENGTH = 8
LAYER_S = 0.01
DEVICE_LAYER_S = 0.005


class Sleepy(Blocks):
    def __init__(self, config: Model) -> None:
        super().__init__(config.layers, WIDTH, LAYER_S)


class Awake(Blocks):
    def __init__(self, config: Model) -> None:
        super().__init__(config.layers, WIDTH, 0.0)


class OnDevice(Blocks):
    """The model of `elaswave bench throughput`'s jobs. The signal `HALF_SPEED` makes a straggler of its worker.

    A layer is a single matrix, so that fourteen workers don't wait for two cores.
    """

    def __init__(self, config: Model, *, backward: int = 2) -> None:
        """Set up fixed-time layers, whose backward pass takes `backward` times a forward, and handle `HALF_SPEED`."""
        super().__init__(config.layers, WIDTH, DEVICE_LAYER_S)
        self._make = partial(FixedTimeLinear, WIDTH, DEVICE_LAYER_S, backward)
        slow_down_on_signal()


class Numbers(Vectors):
    def __init__(self, config: Config) -> None:
        super().__init__(SEQUENCE_LENGTH, WIDTH)


class Obedient:
    """A callback by which workers can be made to hang from outside, and to give back memory that they keep for later.

    On SIGUSR2 the main thread sleeps while heartbeats go on. On SIGRTMIN the allocator returns what is free.
    """

    def __init__(self) -> None:
        """Make SIGUSR2 hang this worker's main thread, and SIGRTMIN return its free heap memory to the system."""
        signal.signal(signal.SIGUSR2, lambda number, frame: time.sleep(86_400))
        signal.signal(signal.SIGRTMIN, lambda number, frame: ctypes.CDLL(None).malloc_trim(0))
