"""The sharding that a script has asked its framework for, and how the keys of a config are accounted for (pure)."""

from collections.abc import Container, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any

from elaswave.engines.deepspeed.settings import is_off
from elaswave.errors import ConfigError

AUTO = "auto"  # in a DeepSpeed config: the framework fills in its own value
NOT_SUPPORTED = "has no counterpart in elastic training; remove it, see docs/transformers.md"
FP16_REFUSAL = "is not elastic with a sharded model; use bf16"


class Wrapping(Enum):
    """Which modules are gathered one at a time; the root has all other parameters."""

    BLOCKS = "transformer_based_wrap"
    BY_SIZE = "size_based_wrap"
    ROOT_ONLY = "no_wrap"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharding:
    """What a script has asked for. None leaves a value to the framework's own arguments.

    Attributes:
        origin: for messages, such as "FSDP1" or "DeepSpeed ZeRO-3".
        reshard_after_forward: free a block's weights between its forward and backward pass.
        shard_size: workers in each replica of hybrid sharding; None for a single replica.
        shards_within_node: hybrid sharding with one replica on each node.
        offload: shards, gradients and the optimizer's state are in host memory.
        bf16: compute in bfloat16, with trained weights in float32.
        block_classes: names; by default those that the model declares.
        min_parameters: of a block, with `Wrapping.BY_SIZE`.
        ignored_modules: a regular expression for names of modules that stay whole.
        offload_activations: what activation checkpointing keeps is in host memory.
        efficient_loading: no process is to hold the whole model: `cpu_ram_efficient_loading`, or ZeRO-3's `zero.Init`.
        sharded_checkpoints: each worker is to write its own shard.
        exports_bf16: with `bf16`, the finished model is saved in bfloat16, as DeepSpeed does.
        ends_whole: after the training each process has the whole model, as it has with ZeRO below stage 3.
        clip_norm: 0 for no clipping.
        batch_size: samples of a step, over all workers.
        optimizer: the section of a DeepSpeed config, which may have "auto" values; `scheduler` likewise.
        without_effect: keys that were given, and only tune the speed or the output of FSDP1 or DeepSpeed.
    """

    origin: str = "FSDP2"
    reshard_after_forward: bool = True
    shard_size: int | None = None
    shards_within_node: bool = False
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
    ends_whole: bool = False
    clip_norm: float | None = None
    micro_batch_size: int | None = None
    accumulation_steps: int | None = None
    batch_size: int | None = None
    optimizer: Mapping[str, Any] | None = None
    scheduler: Mapping[str, Any] | None = None
    without_effect: tuple[str, ...] = ()


class Keys:
    """The keys of a config. Each is taken by its reader, known to change no result, or refused: none gets lost.

    Args:
        source: precedes a key in messages, such as "fsdp_config.".
    """

    def __init__(self, config: Any, source: str) -> None:
        if not isinstance(config, Mapping):
            raise ConfigError(source.rstrip("."), config, "must be a JSON object")
        self._left = {key: value for key, value in config.items() if value is not None}
        self._source = source

    def take(self, *names: str, default: Any = None) -> Any:
        """The value of the first of these synonyms that is given, and isn't "auto"."""
        values = [self._left.pop(name) for name in names if name in self._left]
        return next((value for value in values if value != AUTO), default)

    def flag(self, *names: str) -> bool | None:
        """Variables of the environment, and some JSON files, have these as text."""
        value = self.take(*names)
        if value is not None and str(value).lower() not in TRUTH:
            raise self.error(names[0], value, "use true or false")
        return None if value is None else TRUTH[str(value).lower()]

    def number(self, name: str, kind: type = int) -> Any:
        value = self.take(name)
        try:
            return None if value is None else kind(float(value))
        except (TypeError, ValueError, OverflowError):
            raise self.error(name, value, "use a number") from None

    def section(self, name: str) -> "Keys":
        return Keys(self.take(name, default={}), f"{self._source}{name}.")

    def error(self, name: str, value: Any, why: str) -> ConfigError:
        return ConfigError(f"{self._source}{name}", value, why)

    def finish(self, without_effect: Container[str]) -> tuple[str, ...]:
        """Returns the keys left that change no result; raises ConfigError with all others that turn something on."""
        refused = [
            key
            for key, value in self._left.items()
            if key not in without_effect and not is_off(value) and TRUTH.get(str(value).lower(), True)
        ]
        if refused:
            others = f"; likewise {', '.join(refused[1:])}" if refused[1:] else ""
            raise self.error(refused[0], self._left[refused[0]], NOT_SUPPORTED + others)
        return tuple(f"{self._source}{key}" for key in self._left)


TRUTH = dict.fromkeys(("1", "true", "yes", "y", "on"), True) | dict.fromkeys(("0", "false", "no", "n", "off"), False)
