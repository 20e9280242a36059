"""Imports DeepSpeed."""

import os
from typing import Any

import torch

from elaswave.base.device import CPU
from elaswave.engines.deepspeed.internals import DEEPSPEED_INTERNALS
from elaswave.errors import ConfigError

ACCELERATOR_VARIABLE = "DS_ACCELERATOR"
INFERENCE_EXTENSION = "deepspeed_shm_comm"  # extension that DeepSpeed compiles on CPUs for inference


def import_deepspeed() -> Any:
    """Import and return DeepSpeed, without compiling extensions that training does not use."""
    if not torch.cuda.device_count():
        os.environ.setdefault(ACCELERATOR_VARIABLE, CPU.type)  # or it warns that it has found none
    try:
        import deepspeed
    except ImportError as error:
        why = "needs the package: pip install '.[deepspeed]' in ElasWave's clone"
        raise ConfigError("--deepspeed", "", why) from error
    DEEPSPEED_INTERNALS.check()
    deepspeed.ops.__compatible_ops__[INFERENCE_EXTENSION] = False
    return deepspeed
