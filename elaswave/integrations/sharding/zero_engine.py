"""What scripts ask of DeepSpeed's engine, and of their framework about it. The frameworks themselves see none."""

import weakref
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch
from accelerate import PartialState
from accelerate.utils import DistributedType
from torch import nn

from elaswave.base.patches import Patch
from elaswave.engines.deepspeed.config import ZeroConfig
from elaswave.errors import NotElastic
from elaswave.integrations.interface.callers import is_script_reading
from elaswave.integrations.interface.launched import role
from elaswave.integrations.sharding.added_attributes import NOT_OFFERED, add_attribute, refuse_call
from elaswave.integrations.sharding.exports import write_whole_model
from elaswave.integrations.sharding.variables import show_plugins
from elaswave.integrations.sharding.zero_parameters import show_parameters
from elaswave.job import Job, loop_of
from elaswave.script.loop.main_worker.main_tasks import JointTask, main_tasks

ZERO_ENGINE = Patch(
    name="zero-engine",
    replaces=("torch.nn:Module.__dir__",),
    reads=("sys:_getframe",),
    reason=(
        "Scripts choose how to save by `distributed_type`, `is_deepspeed_enabled` and `is_deepspeed_zero3_enabled()`. "
        "The call stack tells whether a script asks, or a library that would start DeepSpeed. `Module` gets the "
        "engine's methods for prepared models."
    ),
    tested="accelerate",
    switch="Only in a script that asks for ZeRO; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)
OF_PREPARED_MODELS = (
    *("zero_optimization_stage", "zero_optimization_partition_weights", "zero_gather_16bit_weights_on_model_save"),
    *("bfloat16_enabled", "fp16_enabled", "get_global_grad_norm", "empty_partition_cache"),
    *("_zero3_consolidated_16bit_state_dict", "save_16bit_model", "save_checkpoint", "load_checkpoint"),
)

_engines: weakref.WeakKeyDictionary[nn.Module, ZeroEngine] = weakref.WeakKeyDictionary()


class ZeroEngine:
    """Stands for a `DeepSpeedEngine`, and passes other names on to its model, as that does.

    Attributes:
        gradient_norm: the gradient norm of the last step.
    """

    def __init__(self, model: nn.Module, job: Job, zero: ZeroConfig, *, bf16: bool) -> None:
        """Imitate DeepSpeed's engine for a sharded model, and add DeepSpeed's attributes to it and its parameters."""
        self._model: Callable[[], Any] = weakref.ref(model)
        self._job: Callable[[], Any] = weakref.ref(job)
        self._zero = zero
        self._bf16 = bf16
        self.config = zero.given
        self.gradient_norm: torch.Tensor | None = None
        self._gathers = {
            with_frozen: JointTask("consolidated_state_dict", partial(self._consolidate, lambda _: None, with_frozen))
            for with_frozen in (False, True)
        }
        _install()
        _engines[model] = self
        engine: Any = loop_of(job).engine
        show_parameters(model, engine)

    @property
    def module(self) -> nn.Module:
        return self._model()

    def __call__(self, *args: Any, **options: Any) -> Any:
        return self.module(*args, **options)

    def __getattr__(self, name: str) -> Any:
        """Forward public attributes to the model, as DeepSpeed's engine does; report others as unsupported."""
        if name.startswith("_"):
            raise AttributeError(name)
        if hasattr(self.module, name):
            return getattr(self.module, name)
        raise _NotOffered("deepspeed", f"engine.{name}", *NOT_OFFERED)

    save_checkpoint = refuse_call("engine.save_checkpoint")
    load_checkpoint = refuse_call("engine.load_checkpoint")

    def zero_optimization_stage(self) -> int:
        return self._zero.stage

    def zero_optimization_partition_weights(self) -> bool:
        return self._zero.stage == 3

    def zero_gather_16bit_weights_on_model_save(self) -> bool:
        return self._zero.gathers_weights_on_save

    def bfloat16_enabled(self) -> bool:
        return self._bf16

    def fp16_enabled(self) -> bool:
        return False

    def get_global_grad_norm(self) -> float | None:
        return None if self.gradient_norm is None else float(self.gradient_norm)

    def empty_partition_cache(self) -> None:
        """Do nothing: no gathered weights outlast a step."""

    def _zero3_consolidated_16bit_state_dict(self, exclude_frozen_parameters: bool = False) -> dict[str, Any] | None:
        """Return the unsharded weights on the main worker, and None on the others.

        If the main worker calls this alone, the others assist while they wait.
        """
        weights = dict[str, Any]()
        with_frozen = not exclude_frozen_parameters
        main_tasks.do_jointly(self._gathers[with_frozen], partial(self._consolidate, weights.update, with_frozen))
        return weights or None

    def _consolidate(self, use: Callable[[dict[str, Any]], None], with_frozen: bool) -> None:
        """Gather ZeRO-3's weights with all workers, and call `use` with them on the main one.

        Frozen parameters are included only `with_frozen`. Raises ValueError below stage 3.
        """
        if self._zero.stage < 3:
            raise ValueError("only ZeRO-3 has weights to consolidate; use the model's state_dict()")
        self._use_weights_on_main(use, with_frozen=with_frozen)
        loop: Any = loop_of(self._job())
        loop.engine.unsharded_tensors.receivers.add(loop.status.main_id)

    def save_16bit_model(
        self, save_dir: str, save_filename: str = "pytorch_model.bin", exclude_frozen_parameters: bool = False
    ) -> bool:
        """Save the unsharded weights to one file on the main worker. With ZeRO-3, all workers must call this."""

        def write(weights: dict[str, Any]) -> None:
            Path(save_dir).mkdir(parents=True, exist_ok=True)
            torch.save(weights, Path(save_dir, save_filename))

        self._use_weights_on_main(write, with_frozen=not exclude_frozen_parameters)
        return True

    def _use_weights_on_main(self, use: Callable[[dict[str, Any]], None], *, with_frozen: bool) -> None:
        """Call `use` with the unsharded weights on the main worker; with ZeRO-3, all workers gather them first."""
        model = self.module
        named = model.named_parameters(remove_duplicate=False)
        left_out = {name for name, parameter in named if not (with_frozen or parameter.requires_grad)}

        def use_state() -> None:
            use({name: value for name, value in model.state_dict().items() if name not in left_out})

        if self._zero.stage == 3:
            write_whole_model(self._job(), model, use_state, in_bf16=self._bf16, with_base=with_frozen)
        elif role.claim_main_task():
            use_state()


class _NotOffered(NotElastic, AttributeError):
    """The refusal of an attribute of DeepSpeed's engine; also an AttributeError, so that `hasattr` can answer."""


@cache
def _install() -> None:
    """Give `nn.Module` the methods of DeepSpeed's engine, once; only models that have a `ZeroEngine` show them."""
    ZERO_ENGINE.check()
    for name in OF_PREPARED_MODELS:
        add_attribute(nn.Module, name, _engines, partial(_of_engine, name))


def _of_engine(name: str, model: nn.Module) -> Any:
    return getattr(_engines[model], name)


def show_distributed_type(accelerator: Any) -> None:
    """Make an accelerator's `distributed_type` be `DEEPSPEED` for the script's own code, but not for libraries."""

    def read(state: Any) -> DistributedType:
        return DistributedType.DEEPSPEED if is_script_reading("distributed_type") else PartialState().distributed_type

    def write(state: Any, value: DistributedType) -> None:
        vars(state)["distributed_type"] = value

    show_plugins(accelerator, distributed_type=property(read, write))
