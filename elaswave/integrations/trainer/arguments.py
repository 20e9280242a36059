"""Training arguments, and changes to the Trainer's class, that are not elastic."""

from collections.abc import Callable
from typing import Any

from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.trainer.stock_loop import OTHER_LOOP
from elaswave.integrations.unedited.assigned_methods import move_assigned_methods
from elaswave.launch.worker.arrival import has_one_node

REFUSED: dict[str, tuple[Callable[[Any], Any], str, str]] = {
    "auto_find_batch_size": (bool, "a step must be the same on every worker", "set per_device_train_batch_size"),
    "enable_jit_checkpoint": (
        lambda value: value and not launched.has_launcher(),
        "is served by the job's launcher",
        "start the script with `elaswave run`",
    ),
    "train_sampling_strategy": (
        lambda value: value == "batch_rebalance",
        "is not elastic",
        "use random, sequential or group_by_length",
    ),
    "optim": (
        lambda value: "lomo" in str(value).lower() or "layerwise" in str(value).lower(),
        "steps in the backward pass, where a worker has only its own gradients",
        "use another optimizer",
    ),
    "use_adaptive_entropy": (bool, "each worker would adapt to its own batches", "give a fixed entropy_coef"),  # of TRL
}
"""The training arguments that may be refused, each with a test of its value, the reason, and what to do instead."""


def check_arguments(args: Any) -> None:
    """Refuse options that are not elastic."""
    launched.check_launcher()
    for name, (is_refused, reason, remedy) in REFUSED.items():
        value = getattr(args, name, None)
        if is_refused(value):
            raise NotElastic(f"TrainingArguments.{name}", str(value), reason, remedy)
    if option := _option_for_server(args):
        reason = "needs a vLLM server, and TRL's link to it doesn't survive a failure"
        raise NotElastic(f"TrainingArguments.{option}", getattr(args, option), reason, "generate in the workers")
    if args.save_on_each_node and not has_one_node():
        reason = "can't be kept when a node is replaced"
        remedy = "leave it out, and put output_dir on shared storage"
        raise NotElastic("TrainingArguments.save_on_each_node", True, reason, remedy)
    if not launched.unedited_script:
        refuse_split_batches(args, launched.initial_workers())
    if args.accelerator_config.dispatch_batches:
        reason = "one worker would load the batches of all"
        raise NotElastic("TrainingArguments.accelerator_config.dispatch_batches", True, reason, "leave it out")
    if args.n_gpu > 1:
        reason = "a worker uses one GPU"
        remedy = "start one worker for each GPU, with torchrun --nproc-per-node, or choose one by CUDA_VISIBLE_DEVICES"
        raise NotElastic("TrainingArguments.n_gpu", args.n_gpu, reason, remedy)


def _option_for_server(args: Any) -> str | None:
    """Return the name of the option by which a config of TRL asks for a vLLM server, or None."""
    if getattr(args, "use_vllm", False) and getattr(args, "vllm_mode", None) == "server":
        return "vllm_mode"
    if not hasattr(args, "use_vllm") and hasattr(args, "vllm_server_base_url"):  # asynchronous trainers always do
        return "vllm_server_base_url"
    return next((name for name in ("use_teacher_server", "teacher_model_server_url") if getattr(args, name, 0)), None)


def refuse_split_batches(args: Any, workers: int) -> None:
    """Refuse `split_batches` for a training whose loader is made as by a single process."""
    if args.accelerator_config.split_batches and workers > 1:
        reason = "is elastic only in a new run of an unedited script that doesn't generate"
        remedy = "leave it out, and divide per_device_train_batch_size by the number of workers"
        raise NotElastic("TrainingArguments.accelerator_config.split_batches", True, reason, remedy)


def check_assigned_methods() -> None:
    """Move methods that a library has assigned to the elastic Trainer's class to the plain class.

    They then run within the elastic methods, if these call their base. Raises NotElastic if `_run_epoch` was assigned.
    """
    if "_run_epoch" in move_assigned_methods():
        raise NotElastic("Trainer._run_epoch", "assigned", *OTHER_LOOP)
