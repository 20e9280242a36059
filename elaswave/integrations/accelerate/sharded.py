"""What Accelerate's FSDP and DeepSpeed plugins ask for, done by the sharded engine.

Gradients are clipped as DeepSpeed's config says. With ZeRO, all workers run the hooks of `save_state`. If only the main
worker calls `save_model`, `get_state_dict` or `save_pretrained`, the others wait at `is_main_process`, and send their
shards. The model's `state_dict()` returns shards, except with ZeRO-1 and 2. A failure before the first step restarts
all workers.

`DummyOptim` and `DummyScheduler` become torch's classes.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import torch
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import DeepSpeedPlugin, DummyOptim, DummyScheduler
from accelerate.utils.constants import FSDP_MODEL_NAME, OPTIMIZER_NAME
from accelerate.utils.deepspeed import DeepSpeedSchedulerWrapper
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict
from torch.distributed.fsdp.wrap import size_based_auto_wrap_policy, transformer_auto_wrap_policy
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from elaswave.engines.sharded.master_weights import optimized, showing_masters
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding import fsdp1, parallelism, tensor_parallel
from elaswave.integrations.sharding.exports import prepare_exports
from elaswave.integrations.sharding.fsdp import checked_groups, read_fsdp, refuse_groups
from elaswave.integrations.sharding.fsdp_plugin import ShownPlugin
from elaswave.integrations.sharding.model import mesh_of, shard_model, tell_of_own_steps, use_masters
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.overflows import skip_overflows
from elaswave.integrations.sharding.pretrained import keep_weights_in_files
from elaswave.integrations.sharding.request import FP16_REFUSAL, Sharding, Wrapping
from elaswave.integrations.sharding.states import (
    Owners,
    accept_whole_state,
    load_by_shard,
    save_by_shard,
    write_on_main,
)
from elaswave.integrations.sharding.variables import (
    USE_DEEPSPEED,
    USE_FSDP,
    fsdp_options,
    is_on,
    parallelism_options,
    read_variables,
    show_plugins,
    take_variables,
)
from elaswave.integrations.sharding.zero_engine import ZeroEngine, show_distributed_type
from elaswave.integrations.sharding.zero_functions import serve_deepspeed
from elaswave.integrations.sharding.zero_plugin import fill_auto, fill_sizes, read_again, read_plugin
from elaswave.job import Job, loop_of
from elaswave.script.loop.main_worker.main_tasks import JointTask, main_tasks
from elaswave.state.checkpoint.verified_reads import load_file

WRAPPINGS = {
    None: Wrapping.ROOT_ONLY,
    transformer_auto_wrap_policy: Wrapping.BLOCKS,
    size_based_auto_wrap_policy: Wrapping.BY_SIZE,
}


def take_plugins(arguments: dict[str, Any]) -> ShardedModels | None:
    """Remove the sharding plugins from an `Accelerator`'s arguments, and return their `ShardedModels`, if any.

    Accelerate would otherwise shard by itself.
    """
    if (models := _read_plugins(arguments)) is not None:
        keep_weights_in_files(models.sharding)
        serve_deepspeed(models.sharding)
    return models


def _read_plugins(arguments: dict[str, Any]) -> ShardedModels | None:
    """Pop the plugins from an `Accelerator`'s arguments, and return the `ShardedModels` that they ask for, or None.

    The variables of `accelerate launch` count, too. DeepSpeed takes precedence over FSDP.
    """
    variables = take_variables()
    fsdp = arguments.pop("fsdp_plugin", None)
    config = arguments.pop("parallelism_config", None)
    degrees = parallelism_options(config, variables)
    deepspeed = arguments.pop("deepspeed_plugin", None) or arguments.pop("deepspeed_plugins", None)
    if isinstance(deepspeed, dict):
        reason = "all models are sharded alike"
        raise NotElastic("Accelerator.deepspeed_plugins", ", ".join(deepspeed), reason, "give one")
    if deepspeed is None and is_on(variables, USE_DEEPSPEED):
        deepspeed = DeepSpeedPlugin()
    if deepspeed is not None:
        refuse_groups(degrees)
        return ShardedModels(read_plugin(deepspeed), deepspeed=deepspeed)
    if fsdp is None and config is None:
        sharding = read_variables(variables)
        return None if sharding is None else ShardedModels(sharding)
    is_launched = is_on(variables, USE_FSDP)
    options = _options_of(fsdp) if fsdp else fsdp_options(variables) if is_launched else {}
    sharding = read_fsdp(options | degrees, source="fsdp_plugin.")
    sharding = checked_groups(sharding, asks_for_fsdp=fsdp is not None or is_launched)
    has_own_policy = fsdp is not None and fsdp.auto_wrap_policy not in WRAPPINGS
    return ShardedModels(sharding, fsdp1.wrap_policy_of(fsdp.auto_wrap_policy) if has_own_policy else None, fsdp=fsdp)


def _options_of(plugin: Any) -> dict[str, Any]:
    """Return the options of an FSDP plugin for `read_fsdp`.

    The plugin's other fields only tune FSDP1's speed, or the way in which it gathers a state.
    """
    if not isinstance(plugin.ignored_modules, str | None):
        reason = "are not elastic as objects"
        raise NotElastic("fsdp_plugin.ignored_modules", "modules", reason, "give a regular expression for their names")
    strategies = {name: getattr(plugin, name) for name in ("sharding_strategy", "reshard_after_forward")}
    as_they_are = (
        *("ignored_modules", "min_num_params", "cpu_ram_efficient_loading"),
        *("activation_checkpointing", "activation_checkpointing_offload"),
    )
    return {
        "version": plugin.fsdp_version,
        **{name: getattr(strategy, "name", strategy) for name, strategy in strategies.items()},
        **{name: getattr(plugin, name, None) for name in as_they_are},
        "auto_wrap_policy": WRAPPINGS.get(plugin.auto_wrap_policy, Wrapping.BLOCKS).value,
        "transformer_cls_to_wrap": plugin.transformer_cls_names_to_wrap,
        "cpu_offload": fsdp1.is_offloaded(plugin.cpu_offload),
        "mixed_precision_policy": fsdp1.precision_of(plugin.mixed_precision_policy),
        "state_dict_type": str(plugin.state_dict_type),
    }


class ShardedModels:
    """The sharded models of an `Accelerator`.

    This class also does what DeepSpeed's engine would do by itself: clip the gradients, and step its scheduler.

    Attributes:
        gradient_norm: the gradient norm of the last step, if the config clips.
    """

    def __init__(
        self,
        sharding: Sharding,
        wrap_policy: fsdp1.WrapPolicy | None = None,
        deepspeed: DeepSpeedPlugin | None = None,
        fsdp: Any = None,
    ) -> None:
        """Keep the settings of Accelerate's FSDP or DeepSpeed plugin, by which `prepare` shards models."""
        self.sharding = sharding
        self.deepspeed = deepspeed
        self.gradient_norm: torch.Tensor | None = None
        self._fsdp = fsdp
        self._shown: ShownPlugin | None = None
        self._splits_batches = False
        self._wrap_policy = wrap_policy
        self._schedules = list[LRScheduler]()  # the schedulers that replace a `DummyScheduler`
        self._gathers = dict[nn.Module, JointTask]()
        self._engines = list[ZeroEngine]()

    def configure(self, accelerator: Any) -> None:
        """Reconcile the accelerator's precision and accumulation with the requested sharding.

        Call this before a job is joined, so that an unedited script can keep its processes if this raises ConfigError.
        """
        if accelerator.mixed_precision not in ("no", "bf16"):
            raise NotElastic("Accelerator.mixed_precision", accelerator.mixed_precision, *FP16_REFUSAL)
        self._splits_batches = accelerator.split_batches
        sharding = self.sharding
        self.sharding = replace(
            sharding, bf16=accelerator.mixed_precision == "bf16" if sharding.bf16 is None else sharding.bf16
        )
        if sharding.groups is not None:
            parallelism.show_config(accelerator, sharding.groups)
        if sharding.is_fsdp2:
            self._shown = ShownPlugin(self.sharding, self._fsdp)
            self._shown.show()
        accelerator.device_placement = False  # a model goes to the device block by block
        if self.deepspeed is not None and sharding.zero is not None:
            steps = sharding.zero.accumulation_steps or accelerator.gradient_accumulation_steps
            accelerator.gradient_accumulation_steps = steps
            self.deepspeed.deepspeed_config["gradient_accumulation_steps"] = steps
            self.deepspeed.set_mixed_precision("bf16" if self.sharding.bf16 else "no")
            self.sharding = read_plugin(self.deepspeed)
            accelerator.deepspeed_config = self.deepspeed.deepspeed_config
            show_plugins(accelerator, deepspeed_plugin=self.deepspeed)
            show_distributed_type(accelerator)

    def join(self, job: Job, accelerator: Any) -> None:
        """Attach the job that the accelerator has joined, and create the device mesh for its models."""
        self._job = job
        self._mesh = mesh_of(job, self.sharding, accelerator.device)
        if self.sharding.groups is not None:
            parallelism.show_mesh(accelerator, self._mesh)

    def shard(self, objects: Sequence[Any]) -> list[Any]:
        """Shard the models among the arguments of `prepare`, and return the arguments.

        Real optimizers and schedulers take the place of DeepSpeed's dummies.
        """
        if self.deepspeed is not None and any(isinstance(given, nn.Module) for given in objects):
            self.sharding = read_again(self.deepspeed, self.sharding)
            fill_sizes(self.deepspeed, objects, launched.initial_workers(), splits_batches=self._splits_batches)
        real_by_dummy_id = {id(dummy): self._optimizer_for(dummy) for dummy in objects if isinstance(dummy, DummyOptim)}
        optimizers = [given for given in objects if isinstance(given, Optimizer)]
        if self.sharding.optimizer is not None and optimizers:
            raise ConfigError("deepspeed.optimizer", "given", "excludes an optimizer of the script; use a DummyOptim")
        if self.sharding.scheduler is not None and any(isinstance(given, LRScheduler) for given in objects):
            raise ConfigError(
                "deepspeed.scheduler", "given", "excludes a scheduler of the script; use a DummyScheduler"
            )
        optimizers += real_by_dummy_id.values()
        for model in (given for given in objects if isinstance(given, nn.Module)):
            sharding = tensor_parallel.sharding_for(model, self.sharding) or self.sharding
            shard_model(model, sharding, self._mesh, optimizers=optimizers, wrap_policy=self._wrap_policy)
            if self._shown is not None:
                self._shown.note_sharded(model)
            if self.sharding.zero is not None:
                self._engines.append(ZeroEngine(model, self._job, self.sharding.zero, bf16=bool(self.sharding.bf16)))
            if not self.sharding.stays_whole:
                prepare_exports(model, self._job)
                self._gathers[model] = JointTask("get_state_dict", partial(_unsharded_weights, model))
        use_masters(optimizers)
        tell_of_own_steps(optimizers)
        for owner in (
            given for given in (*objects, *real_by_dummy_id.values()) if isinstance(given, nn.Module | Optimizer)
        ):
            accept_whole_state(owner)
        for dummy in (given for given in objects if isinstance(given, DummyScheduler)):
            self._schedules.append(
                self._scheduler_for(dummy, real_by_dummy_id.get(id(dummy.optimizer), dummy.optimizer))
            )
            real_by_dummy_id[id(dummy)] = self._schedules[-1]
        return [real_by_dummy_id.get(id(given), given) for given in objects]

    def _optimizer_for(self, dummy: DummyOptim) -> Any:
        """Build the optimizer that the DeepSpeed config names, with the `DummyOptim`'s values in place of "auto"."""
        if self.sharding.optimizer is None:
            raise ConfigError("DummyOptim", "given", "needs an optimizer in the DeepSpeed config")
        auto = {"lr": dummy.lr, "weight_decay": dummy.weight_decay}
        fill_auto(self.deepspeed, auto, "optimizer.params.")
        device_type = "cpu" if self.sharding.offload else self._mesh.device_type
        return make_optimizer(self.sharding.optimizer, dummy.params, auto, device_type)

    def _scheduler_for(self, dummy: DummyScheduler, optimizer: Optimizer) -> Any:
        """Build the scheduler that a `DummyScheduler` stands for, by its callable or else the DeepSpeed config."""
        if dummy.lr_scheduler_callable is not None:
            return dummy.lr_scheduler_callable(optimizer)
        if self.sharding.scheduler is None:
            raise ConfigError("DummyScheduler", "given", "needs a scheduler in the DeepSpeed config")
        auto = {
            "warmup_min_lr": 0,
            "warmup_max_lr": getattr(dummy.optimizer, "lr", optimizer.defaults["lr"]),
            "warmup_num_steps": max(1, dummy.warmup_num_steps),
        }
        if dummy.total_num_steps is not None:  # scripts count the batches of all workers
            per_round = 1 if self._splits_batches else launched.initial_workers()
            auto["total_num_steps"] = math.ceil(dummy.total_num_steps / per_round)
        fill_auto(self.deepspeed, auto, "scheduler.params.")
        return make_scheduler(self.sharding.scheduler, optimizer, auto)

    def prepare_optimizer(self, optimizer: AcceleratedOptimizer) -> None:
        skip_overflows(optimizer, self._job, self.sharding)

    def prepare_schedule(self, scheduler: LRScheduler, optimizers: Sequence[AcceleratedOptimizer]) -> Any:
        """Wrap a scheduler that stands for a `DummyScheduler`; return None for other schedulers.

        Such a scheduler steps with its optimizer, whatever the script does.
        """
        if scheduler not in self._schedules:
            return None
        (optimizer,) = (prepared for prepared in optimizers if prepared.optimizer is scheduler.optimizer)
        optimizer.step = partial(_step_both, optimizer.step, scheduler, optimizer)
        return DeepSpeedSchedulerWrapper(scheduler, optimizer)

    def unsharded_weights(self, model: nn.Module) -> dict[str, Any]:
        """Return a model's unsharded weights. Only the main worker gets them if they have to be gathered."""
        if self.sharding.stays_whole:
            return _copied_weights(model)
        if model not in self._gathers:
            return _unsharded_weights(model)
        weights = dict[str, Any]()
        main_tasks.do_jointly(self._gathers[model], lambda: weights.update(_unsharded_weights(model)))
        return weights

    def save(self, folder: Path, models: Sequence[nn.Module], optimizers: Sequence[AcceleratedOptimizer]) -> None:
        """Write the models and optimizers to a folder, by shard or unsharded. All workers must call this."""
        cast(Any, loop_of(self._job).engine).unsharded_weights.adopt_changes()
        for name, model, owners in _files_of(models, optimizers):
            if self.sharding.sharded_checkpoints:
                save_by_shard(folder / name, model, owners)
            else:
                (owner,) = owners.values()
                path = folder / _unsharded_file_name(name)
                with showing_masters(models):
                    state = owner.state_dict()
                write_on_main(self._job, state, partial(_save_file, path))

    def load(self, folder: Path, models: Sequence[nn.Module], optimizers: Sequence[AcceleratedOptimizer]) -> None:
        """Load the models and optimizers from a folder that `save` has written, by shard or unsharded.

        Raises NotElastic for a checkpoint in another format, such as DeepSpeed's own.
        """
        for name, model, owners in _files_of(models, optimizers):
            if (folder / name).is_dir():
                with showing_masters(models, are_written=True):
                    load_by_shard(folder / name, model, owners)
            elif (path := folder / _unsharded_file_name(name)).is_file():
                (owner,) = owners.values()
                owner.load_state_dict(load_file(path))
            else:
                reason = (
                    f"has neither {name}/ nor {path.name}: DeepSpeed's own checkpoints, and unsharded ones, aren't read"
                )
                remedy = "resume it with ELASWAVE_OWN_PROCESSES=1, or load only its weights"
                raise NotElastic("a checkpoint", str(folder), reason, remedy)

    def clip(self, models: Sequence[nn.Module]) -> None:
        """Clip the gradients if the config asks for it. Call this when the gradients of a step are complete."""
        if self.sharding.clip_norm:
            parameters = [optimized(parameter) for model in models for parameter in model.parameters()]
            self.gradient_norm = nn.utils.clip_grad_norm_(parameters, self.sharding.clip_norm)
            for engine in self._engines:
                engine.gradient_norm = self.gradient_norm


def _unsharded_weights(model: nn.Module) -> dict[str, Any]:
    """Gather a model's unsharded weights on the host. Tied weights become one tensor, which is saved once."""
    weights = get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=True))
    full_tensors = dict[nn.Parameter, Any]()
    named = model.named_parameters(remove_duplicate=False)
    return weights | {
        name: full_tensors.setdefault(parameter, weights[name]) for name, parameter in named if name in weights
    }


def _copied_weights(model: nn.Module) -> dict[str, Any]:
    """Copy a model's weights to the host, where further steps don't change them. Tied weights stay one tensor."""
    state = model.state_dict(keep_vars=True)
    tensors = {id(value): value for value in state.values() if isinstance(value, torch.Tensor)}
    copies = {key: tensor.detach().to("cpu", copy=True) for key, tensor in tensors.items()}
    return {name: copies.get(id(value), value) for name, value in state.items()}


def _files_of(
    models: Sequence[nn.Module], optimizers: Sequence[AcceleratedOptimizer]
) -> Iterator[tuple[str, nn.Module, Owners]]:
    """Yield the file name, the model and the state's owners for each model and optimizer of a checkpoint.

    The names and keys are those of Accelerate with FSDP.
    """
    for number, model in enumerate(models):
        yield f"{FSDP_MODEL_NAME}_{number}", model, {"model": model}
    for number, prepared in enumerate(optimizers):
        trained = {parameter for group in prepared.param_groups for parameter in group["params"]}
        parts = [model for model in models if not trained.isdisjoint(map(optimized, model.parameters()))]
        owner = parts[0] if len(parts) == 1 else nn.ModuleList(parts)
        yield f"{OPTIMIZER_NAME}_{number}", owner, {"optimizer": prepared.optimizer}


def _unsharded_file_name(name: str) -> str:
    """Return the name of the file for an unsharded state; the first model or optimizer has no number."""
    return f"{name.removesuffix('_0')}.bin"


def _save_file(path: Path, state: Any) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    torch.save(state, path)


def _step_both(step: Callable[..., Any], scheduler: LRScheduler, optimizer: AcceleratedOptimizer, *args: Any) -> None:
    """Call the optimizer's original `step`, and then the scheduler's if the weights were updated, as in DeepSpeed."""
    step(*args)
    if optimizer.gradient_state.sync_gradients and not optimizer.step_was_skipped:
        scheduler.step()
