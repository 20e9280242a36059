"""A Trainer with tensor or context parallelism: what it is shown, and what it can't do."""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

from torch.utils.data import IterableDataset

from elaswave.errors import NotElastic
from elaswave.integrations.sharding.request import DISPATCHED, FP16_REFUSAL, Sharding
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.integrations.trainer.progress import other_modules
lazy from elaswave.integrations.sharding import parallelism, tensor_parallel

NOT_ELASTIC = "is not elastic with tensor or context parallelism"


def create_accelerator(trainer: Any, asked: Sharding | None, create: Callable[[], None]) -> Sharding | None:
    """Create the Trainer's accelerator by calling `create`, and return the sharding that its model needs.

    That is the sharding `asked` for by the arguments, or the tensor parallelism with which the model was loaded. The
    latter is hidden during `create`, as Accelerate would build a mesh for such a model.
    """
    is_divided = (getattr(trainer.model, "_tp_size", None) or 1) > 1
    if not (is_divided or (asked and asked.groups)):
        create()
        return asked
    sharding = tensor_parallel.sharding_for(trainer.model, asked)
    assert sharding is not None
    assert sharding.groups is not None
    with shadowed(trainer.model, _tp_size=None) if is_divided else nullcontext():
        create()
    parallelism.show_config(trainer.accelerator, sharding.groups)
    return sharding


def check_training(trainer: Any) -> None:
    """Raise NotElastic, before the first step, for what tensor or context parallelism excludes."""
    args = trainer.args
    if args.fp16 or args.fp16_full_eval or trainer.accelerator.scaler is not None:
        raise NotElastic("mixed precision", "fp16", *FP16_REFUSAL)
    for name in ("predict_with_generate", "bf16_full_eval"):
        if getattr(args, name, False):
            raise NotElastic(f"TrainingArguments.{name}", True, NOT_ELASTIC, "leave it out")
    for name, module in other_modules(trainer).items():
        if [*module.parameters()]:
            raise NotElastic("trainer", name, f"is a second model, which {NOT_ELASTIC}", "use FSDP or ZeRO alone")
    evaluated = trainer.eval_dataset.values() if isinstance(trainer.eval_dataset, dict) else [trainer.eval_dataset]
    for data in (trainer.train_dataset, *evaluated):
        if isinstance(data, IterableDataset) and args.accelerator_config.dispatch_batches is not False:
            remedy = "set dispatch_batches=False in accelerator_config"
            raise NotElastic("trainer", type(data).__name__, DISPATCHED, remedy)


def check_early_evaluation(sharding: Sharding) -> None:
    """Raise NotElastic for an evaluation before `train()` if the model has tensor or context parallelism."""
    if sharding.groups is not None:
        raise NotElastic("an evaluation", "before train()", NOT_ELASTIC, "set eval_on_start instead")
