"""A Trainer's models on the sharded engine.

Several trainings with FSDP or ZeRO-3 share one job, which keeps their models until the script ends.
"""

from dataclasses import replace
from typing import Any, cast

from torch import nn
from transformers import PreTrainedModel

from elaswave.engines.sharded.fsdp.default_group import leave_group
from elaswave.engines.sharded.master_weights import optimized, remove_masters
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding.model import (
    input_casts,
    mesh_of,
    shard_model,
    shards_all_trained,
    tell_of_own_steps,
    use_masters,
)
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.parallelism import show_mesh
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.trainer.generation import prepare_generation
from elaswave.integrations.trainer.model_parallel import check_training
from elaswave.integrations.trainer.progress import other_modules
from elaswave.integrations.trainer.request import auto_values
from elaswave.job import Job, loop_of


def shard_models(trainer: Any, job: Job, sharding: Sharding, max_steps: int) -> list[nn.Module]:
    """Shard the trained model, and give it its optimizer. Returns the other models that were sharded, to be kept."""
    args = trainer.args
    mesh = mesh_of(job, sharding, args.device)
    if sharding.groups is not None:
        check_training(trainer)
        show_mesh(trainer.accelerator, mesh)
    recomputes = getattr(args, "activation_checkpointing", None) or args.gradient_checkpointing
    sharding = replace(sharding, activation_checkpointing=sharding.activation_checkpointing and not recomputes)
    other_models = other_modules(trainer).values()
    # The Trainer gives unsharded parameters groups of their own, but only if it finds the others sharded.
    has_optimizer_first = sharding.is_fsdp2 and shards_all_trained(trainer.model, sharding)
    if has_optimizer_first:
        trainer.create_optimizer()
    shard_model(trainer.model, sharding, mesh, optimizers=[trainer.optimizer] if trainer.optimizer else [])
    if not has_optimizer_first:
        _create_optimizer(trainer, sharding, max_steps)
    use_masters([trainer.optimizer])
    tell_of_own_steps([trainer.optimizer])

    trained = {parameter for group in trainer.optimizer.param_groups for parameter in group["params"]}
    pretrained_models = [
        model for model in other_models if any(isinstance(inner, PreTrainedModel) for inner in model.modules())
    ]
    for model in other_models:
        if model not in pretrained_models:
            model.to(args.device)
            continue
        follows_in_float32 = getattr(args, "sync_ref_model", False) and not sharding.stays_whole
        if trained.isdisjoint(map(optimized, model.parameters())) and not follows_in_float32:
            model.requires_grad_(False)  # a reference or a teacher, which needs no float32 weights
        # Its block classes may differ from the trained model's, and no backward pass frees its gathered weights.
        model_sharding = replace(sharding, block_classes=(), reshard_after_forward=True, activation_checkpointing=False)
        shard_model(model, model_sharding, mesh, optimizers=[trainer.optimizer])
    for model in () if sharding.stays_whole else (trainer.model, *pretrained_models):
        prepare_generation(model, job, reshards=sharding.reshard_after_forward or model is not trainer.model)
    loop_of(job).script.note_held([model for model in other_models if model not in pretrained_models])
    return pretrained_models


def end_zero_training(trainer: Any, job: Job) -> None:
    """End the job of a ZeRO training whose weights are unsharded, and drop its optimizer and scheduler.

    Such models don't need the job any more. DeepSpeed, too, begins a further training with a new optimizer.
    """
    loop = loop_of(job)
    kept = cast(RegisteredObjects, loop.kept)
    loop.engine.ends_unsharded = True
    launched.release_job(job)
    for model in kept.modules:
        remove_masters(model)
        if model in input_casts:
            input_casts.pop(model).remove()
    kept.units = ()
    leave_group()  # `save_pretrained` writes only on its rank 0, which may have failed
    for optimizer in kept.optimizers:
        optimizer.state.clear()
    trainer.accelerator.free_memory()
    trainer.optimizer = trainer.lr_scheduler = None


def _create_optimizer(trainer: Any, sharding: Sharding, max_steps: int) -> None:
    """Create the Trainer's optimizer, and its scheduler if a DeepSpeed config names one.

    The sections of that config choose the classes; the arguments fill in what is "auto" there.
    """
    auto = auto_values(trainer.args, max_steps)
    if sharding.optimizer is not None and trainer.optimizer is None:
        trained = [parameter for parameter in trainer.model.parameters() if parameter.requires_grad]
        device_type = "cpu" if sharding.offload else trainer.args.device.type
        trainer.optimizer = make_optimizer(sharding.optimizer, trained, auto["optimizer"], device_type)
    trainer.create_optimizer()
    if sharding.scheduler is not None:
        of_scheduler = auto["scheduler"] | {"warmup_min_lr": 0}
        trainer.lr_scheduler = make_scheduler(sharding.scheduler, trainer.optimizer, of_scheduler)
