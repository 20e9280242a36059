"""Chooses the precision in which a config trains a model of transformers, unless it names one."""

from collections.abc import Callable
from pathlib import Path

lazy import torch

from elaswave.config import Config, Precision, settings_in
from elaswave.run.run_folder import read_config
from elaswave.state.checkpoint.stored_settings import stored_settings
lazy from elaswave.base import device


def has_fast_bf16(config: Config) -> bool:
    """Return whether this worker has a GPU with bfloat16. A standby can ask before it has claimed one."""
    is_gpu = device.choose(config.training.device, 0).type == "cuda"
    return is_gpu and torch.cuda.is_bf16_supported(including_emulation=False)


def with_precision(
    config: Config, run_folder: Path | None, has_bf16: Callable[[Config], bool] = has_fast_bf16
) -> Config:
    """Give such a config the precision of its running job, or of the training that it resumes, or else of its device.

    So a training keeps its precision on any device, also the fp32 that a checkpoint has from an earlier default.
    """
    if config.model.name != "transformers" or "precision" in config.training.model_fields_set:
        return config
    of_job = {} if run_folder is None else read_config(run_folder)
    if earlier := settings_in(of_job) if of_job else stored_settings(config, run_folder):
        precision = earlier["training"]["precision"]
    else:
        precision = Precision.BF16 if has_bf16(config) else Precision.FP32
    if precision not in Precision:  # of a newer release; the resume tells that it changes
        return config
    training = config.training.model_copy(update={"precision": Precision(precision)})
    return config.model_copy(update={"training": training})
