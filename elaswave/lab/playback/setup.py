"""What is played: a model, its batches and its cluster, and the speeds that are assumed of that."""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any

from elaswave.lab.simulator.agreement import LEVEL_S

PLAIN = "plain"  # the contender without ElasWave; the others are named by their `training.numerics`


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """Of a Llama."""

    width: int
    layers: int
    heads: int
    key_heads: int
    inner_width: int
    vocabulary: int

    def scaled(self, layers: int) -> "Shape":
        """With fewer layers, and a vocabulary as much smaller: as much is hidden as in the whole model."""
        return replace(self, layers=layers, vocabulary=round(self.vocabulary * layers / self.layers))


SHAPES = {
    "tiny": Shape(width=256, layers=6, heads=4, key_heads=2, inner_width=512, vocabulary=768),
    "1B": Shape(width=2048, layers=16, heads=32, key_heads=8, inner_width=8192, vocabulary=32_000),
    "7B": Shape(width=4096, layers=32, heads=32, key_heads=32, inner_width=11_008, vocabulary=32_000),
    "8B": Shape(width=4096, layers=32, heads=32, key_heads=8, inner_width=14_336, vocabulary=128_256),
    "70B": Shape(width=8192, layers=80, heads=64, key_heads=8, inner_width=28_672, vocabulary=128_256),
}


class Recompute(StrEnum):
    """What the backward pass computes again, to save memory."""

    NONE = "none"
    SELECTIVE = "selective"  # all but attention and every second matrix product
    FULL = "full"


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """A training with AdamW on float32 weights, computed in bfloat16, with clipped gradients.

    Attributes:
        batches: of each worker in a step, each with `batch_size` sequences of `sequence_length` tokens.
        is_sharded: by FSDP2; else every worker has the whole model.
    """

    model: str
    workers: int
    per_node: int = 8
    batches: int = 1
    batch_size: int = 2
    sequence_length: int = 8192
    recompute: Recompute = Recompute.SELECTIVE
    is_sharded: bool = True
    copies: int = 2

    @property
    def tokens(self) -> int:
        """Of one worker in a step."""
        return self.batches * self.batch_size * self.sequence_length


def _assumed(value: float, about: str) -> Any:
    return field(default=value, metadata={"about": about})


@dataclass(frozen=True, slots=True, kw_only=True)
class Speeds:
    """Of one device and its host; by default what an H200 usually reaches of its data sheet."""

    product_flops: float = _assumed(600e12, "operations per second in large matrix products")
    attention_flops: float = _assumed(450e12, "operations per second in attention")
    device_speed: float = _assumed(4.2e12, "bytes per second that a device reads or writes in its memory")
    nvlink: float = _assumed(360e9, "bytes per second between the devices of a host")
    network: float = _assumed(45e9, "bytes per second between hosts, for each worker")
    pcie: float = _assumed(50e9, "bytes per second between device and pinned memory")
    host_reads: float = _assumed(6e9, "bytes per second of other copies on or between hosts")
    hop_s: float = _assumed(3e-6, "seconds that a collective takes for each worker, besides its bytes")
    launch_s: float = _assumed(6e-6, "seconds that the host takes to launch a kernel")
    call_s: float = _assumed(1.5e-6, "seconds that it takes for a view or an allocation")
    kernel_s: float = _assumed(2.5e-6, "seconds that the shortest kernel takes")
    agreement_s: float = _assumed(LEVEL_S, "seconds of an agreement for each level of its tree; 9 workers have one")
    contention: float = _assumed(0.08, "share by which kernels are slower beside an exchange")
