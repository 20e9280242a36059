"""A Trainer whose script has asked for ZeRO: what DeepSpeed's engine would do, and what the script sees of it."""

import copy
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

from accelerate.utils.deepspeed import HfDeepSpeedConfig
from torch import nn
from transformers.integrations import deepspeed as integration

from elaswave.engines.deepspeed.config import ZeroConfig
from elaswave.engines.sharded.master_weights import optimized
from elaswave.integrations.interface.callers import is_script_reading
from elaswave.integrations.sharding.overflows import skip_overflows
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.sharding.variables import show_plugins
from elaswave.integrations.sharding.zero_engine import ZeroEngine, show_distributed_type
from elaswave.integrations.sharding.zero_parameters import show_parameters
from elaswave.integrations.trainer.progress import other_modules
from elaswave.job import Job, loop_of


class TrueForScript:
    """A flag that is true for the script's own code, and false for libraries."""

    def __bool__(self) -> bool:
        return is_script_reading("")  # no name: only a direct read by the script counts


@dataclass(frozen=True, eq=False)
class ConfigForScript:
    """A stand-in for transformers' DeepSpeed config, which shows ZeRO only to the script's own code.

    It answers `is_deepspeed_zero3_enabled` and `deepspeed_config`. transformers holds it weakly.
    """

    zero: ZeroConfig

    def is_zero3(self) -> bool:
        return self.zero.stage == 3 and is_script_reading("is_deepspeed_zero3_enabled")

    @property
    def config(self) -> Any:
        return self.zero.given if is_script_reading("deepspeed_config") else None


def act_as_deepspeed(trainer: Any, job: Job, sharding: Sharding) -> None:
    """Make a Trainer and its accelerator behave for the script as they do with DeepSpeed's engine.

    Call this when the Trainer has prepared its model and its optimizer.
    """
    zero = sharding.zero
    assert zero is not None
    accelerator = trainer.accelerator
    skip_overflows(trainer.optimizer, job, sharding)
    engine = ZeroEngine(trainer.model, job, zero, bf16=bool(sharding.bf16))
    for model in other_modules(trainer).values():
        show_parameters(model, cast(Any, loop_of(job).engine))
    trainer.deepspeed = engine
    trainer.is_deepspeed_enabled = TrueForScript()
    accelerator.clip_grad_norm_ = partial(_clip, engine)
    batches = trainer.args.gradient_accumulation_steps / accelerator.gradient_accumulation_steps
    accelerator.backward = partial(_backward, accelerator.backward, batches)
    accelerator.get_state_dict = partial(_state_of, engine)
    config = HfDeepSpeedConfig(copy.deepcopy(dict(zero.given)))
    plugin = SimpleNamespace(
        zero_stage=zero.stage, deepspeed_config=config.config, hf_ds_config=config, for_script=ConfigForScript(zero)
    )
    integration.set_hf_deepspeed_config(plugin.for_script)
    show_distributed_type(accelerator)
    show_plugins(
        accelerator, deepspeed_plugin=property(lambda _: plugin if is_script_reading("deepspeed_plugin") else None)
    )


def _backward(
    backward: Callable[..., None], batches: float, loss: Any, scale_wrt_gas: bool = True, **more: Any
) -> None:
    """Run `backward`, dividing a loss from the script's own code by the accumulated batches, as DeepSpeed does.

    DeepSpeed divides unless it is told not to, as it is by the Trainer's own `training_step`.
    """
    is_divided = scale_wrt_gas and batches != 1 and is_script_reading("")
    backward(loss / batches if is_divided else loss, **more)


def _clip(engine: ZeroEngine, parameters: Iterable[nn.Parameter], max_norm: float, norm_type: float = 2) -> Any:
    """Clip the gradients, and keep their norm for `get_global_grad_norm`. This replaces `clip_grad_norm_`."""
    engine.gradient_norm = nn.utils.clip_grad_norm_([*map(optimized, parameters)], max_norm, norm_type)
    return engine.gradient_norm


def _state_of(engine: ZeroEngine, model: Any, unwrap: bool = True) -> Any:
    """Return a model's state dict, in place of the accelerator's `get_state_dict`.

    With ZeRO-3, the trained model's weights are gathered, and only the main worker gets them.
    """
    is_partitioned = engine.zero_optimization_partition_weights() and model in (engine, engine.module)
    return engine._zero3_consolidated_16bit_state_dict() if is_partitioned else model.state_dict()
