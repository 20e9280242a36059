"""A Trainer's models on the sharded engine."""

from dataclasses import replace
from typing import Any, cast

from torch import nn
from transformers import PreTrainedModel

from elaswave.engines.sharded import torch_fsdp
from elaswave.engines.sharded.kept import ShardedKept
from elaswave.integrations import launched
from elaswave.integrations.sharding.exports import end_exports
from elaswave.integrations.sharding.model import mesh_of, shard_model
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.trainer.generation import end_generation, prepare_generation
from elaswave.integrations.trainer.progress import other_modules
from elaswave.job import Job, loop_of


def shard_models(trainer: Any, job: Job, sharding: Sharding, max_steps: int) -> list[nn.Module]:
    """Shard the trained model, and give it its optimizer. Returns the other models that were sharded, to be kept."""
    args = trainer.args
    mesh = mesh_of(job, sharding, args.device)
    recomputes = getattr(args, "activation_checkpointing", None) or args.gradient_checkpointing
    sharding = replace(sharding, activation_checkpointing=sharding.activation_checkpointing and not recomputes)
    others = other_modules(trainer).values()
    shard_model(trainer.model, sharding, mesh, optimizers=[trainer.optimizer] if trainer.optimizer else [])
    prepare_generation(trainer.model, job, reshards=sharding.reshard_after_forward)
    _create_optimizer(trainer, sharding, max_steps)

    trained = {parameter for group in trainer.optimizer.param_groups for parameter in group["params"]}
    large = [model for model in others if any(isinstance(inner, PreTrainedModel) for inner in model.modules())]
    for model in others:
        if model not in large:
            model.to(args.device)
            continue
        if trained.isdisjoint(model.parameters()) and not getattr(args, "sync_ref_model", False):
            model.requires_grad_(False)  # a reference or a teacher, which needs no float32 weights
        # It may have other blocks, and no backward pass frees them.
        of_model = replace(sharding, block_classes=(), reshard_after_forward=True, activation_checkpointing=False)
        shard_model(model, of_model, mesh, optimizers=[trainer.optimizer])
        prepare_generation(model, job, reshards=True)
    return large


def end_with_whole_models(trainer: Any, job: Job, sharding: Sharding) -> None:
    """End the job, and leave plain models: scripts for ZeRO-1 and 2 use, merge and save them in one process.

    The optimizer's state is dropped, as no process has room for it. DeepSpeed, too, begins a further training anew.
    """
    loop = loop_of(job)
    loop.close_left_step()
    kept = cast(ShardedKept, loop.kept)
    kept.reshard()
    wholes = dict[Any, nn.Parameter]()  # by FSDP2's object for a parameter, which outlasts a recovery
    for _, unit in kept.units:
        for part in unit.fsdp_params:
            whole = part.sharded_param.detach().full_tensor().to(trainer.args.device)
            is_narrowed = sharding.bf16 and whole.is_floating_point() and part.sharded_param.requires_grad
            wholes[part] = nn.Parameter(whole.bfloat16() if is_narrowed else whole, part.sharded_param.requires_grad)
    loop.engine.ends_unsharded = True
    launched.release_job(job)
    kept.reshard()
    for module, unit in kept.units:
        torch_fsdp.undo_sharding(module, unit, wholes)
        end_generation(module)
    kept.units = ()
    end_exports(trainer.model)
    torch_fsdp.leave_group()  # `save_pretrained` writes only on its rank 0, which may have failed
    for optimizer in kept.optimizers:
        optimizer.state.clear()
    trainer.accelerator.free_memory()
    trainer.optimizer = trainer.lr_scheduler = None


def _create_optimizer(trainer: Any, sharding: Sharding, max_steps: int) -> None:
    """The sections of a DeepSpeed config take precedence over the arguments, which fill in what is "auto" there."""
    args = trainer.args
    if sharding.optimizer is not None and trainer.optimizer is None:
        auto = {
            "lr": args.learning_rate,
            "betas": (args.adam_beta1, args.adam_beta2),
            "eps": args.adam_epsilon,
            "weight_decay": args.weight_decay,
        }
        trained = [parameter for parameter in trainer.model.parameters() if parameter.requires_grad]
        trainer.optimizer = make_optimizer(sharding.optimizer, trained, auto)
    trainer.create_optimizer()
    if sharding.scheduler is not None:
        auto = {
            "warmup_min_lr": 0,
            "warmup_max_lr": args.learning_rate,
            "warmup_num_steps": args.get_warmup_steps(max_steps),
            "total_num_steps": max_steps,
        }
        trainer.lr_scheduler = make_scheduler(sharding.scheduler, trainer.optimizer, auto)
