"""The sharding that a script has asked its framework for (pure)."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from elaswave.engines.deepspeed.config import ZeroConfig

FP16_REFUSAL = ("is not elastic with a sharded model", "use bf16")
DISPATCHED = (
    "is an iterable data set, which Accelerate's first process would deal out without regard to tensor or context "
    "parallelism"
)


class Wrapping(Enum):
    """The rule that says which modules are gathered one at a time; the root has all other parameters."""

    BLOCKS = "transformer_based_wrap"
    BY_SIZE = "size_based_wrap"
    ROOT_ONLY = "no_wrap"


@dataclass(frozen=True, slots=True, kw_only=True)
class Groups:
    """The degrees of a script with tensor or context parallelism. The ranks of a group get the same batch.

    Attributes:
        rotation: how context parallelism exchanges keys and values, by torch's name.
    """

    tensor: int = 1
    context: int = 1
    replicas: int = 1
    shards: int = 1
    rotation: str = "allgather"

    @property
    def size(self) -> int:
        return self.tensor * self.context

    @property
    def world_size(self) -> int:
        return self.replicas * self.shards * self.size


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharding:
    """The sharding that a script has asked for. None leaves a value to the framework's own arguments.

    Attributes:
        origin: the name of what was asked for, for messages, such as "FSDP1" or "DeepSpeed ZeRO-3".
        reshard_after_forward: free a block's weights between its forward and backward pass.
        shard_size: the number of workers in each replica of hybrid sharding; None for a single replica.
        shards_within_node: hybrid sharding with one replica on each node.
        groups: the degrees of tensor and context parallelism; None without either.
        offload: shards, gradients and the optimizer's state are in host memory.
        bf16: compute in bfloat16, with trained weights in float32.
        block_classes: the class names of the blocks to shard; by default those that the model declares.
        min_parameters: the least number of parameters in a block, with `Wrapping.BY_SIZE`.
        ignored_modules: a regular expression for names of modules that stay unsharded.
        offload_activations: what activation checkpointing keeps is in host memory.
        efficient_loading: no process is to hold the whole model: `cpu_ram_efficient_loading`, or ZeRO-3's `zero.Init`.
        sharded_checkpoints: each worker is to write its own shard.
        exports_bf16: with `bf16`, the finished model is saved in bfloat16, as DeepSpeed does.
        stays_whole: only master weights, gradients and the optimizer's state are sharded, as with ZeRO below stage 3.
        clip_norm: the largest gradient norm; 0 for no clipping.
        zero: the DeepSpeed config, if there is one.
        optimizer: the `optimizer` section of a DeepSpeed config, which may have "auto" values; `scheduler` likewise.
        without_effect: keys that were given, and only tune the speed or the output of FSDP1 or DeepSpeed.
    """

    origin: str = "FSDP2"
    reshard_after_forward: bool = True
    shard_size: int | None = None
    shards_within_node: bool = False
    groups: Groups | None = None
    offload: bool = False
    bf16: bool | None = None
    wrapping: Wrapping = Wrapping.BLOCKS
    block_classes: tuple[str, ...] = ()
    min_parameters: int = 0
    ignored_modules: str | None = None
    activation_checkpointing: bool = False
    offload_activations: bool = False
    efficient_loading: bool = False
    sharded_checkpoints: bool = False
    exports_bf16: bool = False
    stays_whole: bool = False
    clip_norm: float | None = None
    zero: ZeroConfig | None = None
    optimizer: Mapping[str, Any] | None = None
    scheduler: Mapping[str, Any] | None = None
    without_effect: tuple[str, ...] = ()

    @property
    def group_size(self) -> int:
        return 1 if self.groups is None else self.groups.size

    @property
    def broadcasts_weights(self) -> bool:
        """Whether all ranks start from rank 0's weights. Plain FSDP2 leaves each rank the shard of its own model."""
        is_broadcast = self.zero is not None or self.efficient_loading or self.origin == "FSDP1"
        return is_broadcast and not self.is_tensor_parallel

    @property
    def is_fsdp2(self) -> bool:
        """Whether Accelerate would shard the model by FSDP2."""
        return self.origin == "FSDP2" and not self.is_tensor_parallel

    @property
    def is_tensor_parallel(self) -> bool:
        """Whether the script asks for tensor parallelism. transformers shards such a model while it loads it."""
        return self.groups is not None and self.groups.tensor > 1
