"""What an estimate is given: a model's size, its workers, and the speeds that are assumed for their hardware."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from elaswave.config import Numerics
from elaswave.engines.sharded.grid import Grid


def _assumed(value: float, about: str, *, of_experts: bool = False) -> Any:
    """Declare a field of `JobSize` with an assumed default `value`, which `about` describes to the user."""
    return field(default=value, metadata={"about": about, "of_experts": of_experts})


@dataclass(frozen=True, slots=True, kw_only=True)
class JobSize:
    """A model, its workers with a device each, and the assumptions about them.

    `copies` is the setting `snapshot.copies`; `is_exact` and `is_compact` tell `training.numerics`. `compact` costs an
    unsharded model as much as `fast`. `tp`, `cp` and `ep` are the degrees of tensor, context and expert parallelism.
    """

    model_parameters: float
    expert_parameters: float = 0.0  # those of the model's that are in routed experts
    workers: int = 8
    per_node: int = 8
    copies: int = 2
    tp: int = 1
    cp: int = 1
    ep: int = 1
    is_exact: bool = True
    is_compact: bool = False
    tokens: float = _assumed(16_384, "tokens of a step, divided by the number of workers")
    batches: float = _assumed(4, "batches in which a worker computes them")
    flops: float = _assumed(400e12, "operations per second that the model reaches on a device")
    float32_flops: float = _assumed(50e12, "the same for a CONFIG that computes in float32")
    sequence_length: float = _assumed(4096, "tokens of a sequence")
    attention_flops: float = _assumed(494e12, "operations per second in attention, here by cuDNN")
    deterministic_flops: float = _assumed(191e12, "the same by the deterministic kernel, here FlashAttention-2")
    python_calls: float = _assumed(3e6, "calls of functions per second in the host's Python")
    device_memory: float = _assumed(141e9, "bytes of a device")
    device_speed: float = _assumed(4.2e12, "bytes per second that a device reads or writes in its memory")
    nvlink: float = _assumed(360e9, "bytes per second between the devices of a host")
    network: float = _assumed(25e9, "bytes per second between hosts, for each worker")
    pcie: float = _assumed(50e9, "bytes per second between device and host")
    host_memory: float = _assumed(250e9, "bytes of the host's memory for each worker")
    host_reads: float = _assumed(6e9, "bytes per second that a worker gets from others through the host's memory")
    host_sums: float = _assumed(16e9, "bytes per second that a worker adds up on the host")
    pinning: float = _assumed(4e9, "bytes per second of new host memory that a worker pins")
    nccl_start: float = _assumed(3, "seconds in which NCCL forms among 8 workers; it grows with their square root")
    worker_start: float = _assumed(30, "seconds until a replacement is ready to join")
    active_share: float = _assumed(0.0625, "share of the experts that compute each token", of_experts=True)
    expert_count: float = _assumed(128, "experts of a layer", of_experts=True)
    expert_width: float = _assumed(768, "hidden size within an expert", of_experts=True)

    @property
    def numerics(self) -> Numerics:
        return Numerics.EXACT if self.is_exact else Numerics.COMPACT if self.is_compact else Numerics.FAST

    @property
    def active_parameters(self) -> float:
        return self.model_parameters - self.expert_parameters * (1 - self.active_share)

    @property
    def layers(self) -> float:
        """The estimated number of layers, each with a `fully_shard` of its own.

        Usual models have 16 with 1B parameters, 32 with 8B, and 66 with 70B.
        """
        return max(1.0, 16 * (self.model_parameters / 1e9) ** (1 / 3))

    @property
    def width(self) -> float:
        """The estimated hidden size, given that a token uses 12 * width**2 parameters in each layer."""
        return (self.active_parameters / (12 * self.layers)) ** 0.5

    @property
    def partners(self) -> int:
        """The number of workers in a model-parallel group."""
        return Grid.of_one_group(self.tp, self.cp, self.ep).mp_size

    @property
    def shards(self) -> int:
        return self.workers // self.partners


class Gpu(NamedTuple):
    """The data sheet of a kind of GPU with NVLink, and the share of its operations in bfloat16 that a model reaches."""

    device_memory: float  # a GB is taken as 10^9 bytes, which leaves the rest of a GiB to CUDA and NCCL
    flops: float  # dense
    float32_flops: float
    device_speed: float
    nvlink: float  # in both directions, as `pcie`
    pcie: float
    share: float = 0.4
    source: str = "NVIDIA's data sheet, of whose operations a model reaches 40 %"

    def assumptions(self) -> dict[str, float]:
        """Return the fields of `JobSize` for this kind, which reaches as much of its data sheet as an H200 does."""
        usual, sheet = JobSize(model_parameters=0), GPUS["H200"]
        names = "device_memory", "float32_flops", "device_speed", "nvlink", "pcie"
        assumed = {name: getattr(usual, name) * getattr(self, name) / getattr(sheet, name) for name in names}
        speed = self.flops * self.share / (sheet.flops * sheet.share)
        return assumed | {
            name: getattr(usual, name) * speed for name in ("flops", "attention_flops", "deterministic_flops")
        }


# The SXM parts, as https://acecloud.ai/blog/nvidia-b200-vs-h200-h100-a100 and
# https://hmc-tech.com/gpus/nvidia-a100-sxm-vs-nvidia-b200 quote their data sheets. The A100's share is that of Llama 3
# 70B in docs/performance.md of https://github.com/pytorch/torchtitan; the others' is assumed.
GPUS = {
    "A100": Gpu(80e9, 312e12, 19.5e12, 2.04e12, 600e9, 64e9, 0.52, "NVIDIA's data sheet, and torchtitan's 52 % of it"),
    "H100": Gpu(80e9, 989e12, 67e12, 3.35e12, 900e9, 128e9),
    "H200": Gpu(141e9, 989e12, 67e12, 4.8e12, 900e9, 128e9),
    "B200": Gpu(180e9, 2250e12, 75e12, 8e12, 1800e9, 128e9),
}
