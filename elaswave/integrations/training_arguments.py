"""Patches that make the `TrainingArguments` of transformers work in an elastic job.

Scripts may create the arguments before they import the Trainer. Models import the arguments' module, too, so the
launcher is not hidden from a script until it creates them.
"""

from typing import Any

import torch
from transformers import TrainingArguments

from elaswave.base.patches import Patch
from elaswave.integrations.interface import launched
from elaswave.integrations.sharding.pretrained import keep_weights_in_files
from elaswave.integrations.sharding.zero_functions import serve_deepspeed
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.integrations.trainer.request import take_sharding
from elaswave.integrations.trl.schedule import check_generation_batch

TRAINING_ARGUMENTS = Patch(
    name="training-arguments",
    replaces=(
        "transformers.training_args:TrainingArguments.__post_init__",
        "transformers.training_args:TrainingArguments._setup_devices",
        "transformers.training_args:TrainingArguments.should_log",
        "transformers.training_args:TrainingArguments.should_save",
        "transformers.training_args:TrainingArguments.main_process_first",
    ),
    reason="The arguments would take the first GPU, and let a fixed worker log and save.",
    tested="transformers",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

__all__ = ["TrainingArguments"]


def choose_device(args: Any) -> torch.device:
    """Return this worker's own device, and make the arguments count one GPU.

    This replaces `_setup_devices`, which would create a process group, take the first GPU for the model, and count all
    GPUs.
    """
    launched.hide_launcher()
    with launched.world.alone():
        device = _choose_device(args)
    if device.type != "cuda" or launched.device_index is None:
        return device
    args._n_gpu = 1
    torch.cuda.set_device(launched.device_index)
    return torch.device("cuda", launched.device_index)


def post_init(args: Any) -> None:
    """Hide the launcher and any request for sharding, then run the original `__post_init__`.

    The configs of TRL call this before they derive their own sizes.
    """
    launched.hide_launcher()  # from here on, a refusal lets an unedited script keep its own processes
    if sharding := take_sharding(args):  # DeepSpeed would start with the arguments, or with the next model
        keep_weights_in_files(sharding)
        serve_deepspeed(sharding)
    if isinstance(args.output_dir, str):  # a script may name it by the time at which its process starts
        args.output_dir = launched.name_of_main_worker(args.output_dir)
    with shadowed(args, fsdp=None):
        _post_init(args)
    check_generation_batch(args, launched.initial_workers())


TRAINING_ARGUMENTS.check()
_post_init = TrainingArguments.__post_init__
TrainingArguments.__post_init__ = post_init  # type: ignore[method-assign]
_choose_device = TrainingArguments._setup_devices.func
TrainingArguments._setup_devices.func = choose_device
launched.replace_roles(TrainingArguments, ("should_log", "should_save"), main_process_first=launched.main_process_first)
