"""A Trainer's models on the sharded engine."""

from dataclasses import replace
from typing import Any

from torch import nn
from transformers import PreTrainedModel

from elaswave.integrations.sharding.model import mesh_of, shard_model
from elaswave.integrations.sharding.optimizers import make_optimizer, make_scheduler
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.trainer.generation import prepare_generation
from elaswave.integrations.trainer.progress import other_modules
from elaswave.job import Job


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
