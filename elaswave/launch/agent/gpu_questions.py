"""Tells libraries the GPUs' compute capability while the fork server imports them, without starting CUDA's driver.

torchao asks for it when it is imported, and transformers imports torchao wherever it is installed. A process that has
started the driver can't fork workers, and each of them would have to repeat all imports.
"""

import traceback
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch

from elaswave.base.gpus import GpuListing, GpuModel
from elaswave.base.patches import Patch

GPU_QUESTIONS = Patch(
    name="gpu-questions",
    replaces=("torch._C:_cuda_getDevice", "torch.cuda:_lazy_init"),
    reason="An import that asks for the GPU's compute capability would keep the fork server from forking workers.",
    tested="torch",
    switch="`ELASWAVE_FORK_SERVER=0`: each worker starts an interpreter.",
)


@cache
def _only_model() -> GpuModel | None:
    """Return the model of this host's GPUs; None if there are none, or the answer would depend on the worker."""
    models = {gpu.model for gpu in GpuListing().result()}
    return models.pop() if len(models) == 1 else None


@contextmanager
def answering_capability() -> Generator[None]:
    """Let `torch.cuda.get_device_capability` work without the driver; any other use of a GPU starts it as usual."""
    cuda: Any = torch.cuda
    compiled: Any = torch._C
    if not torch.version.cuda or cuda.is_initialized() or GPU_QUESTIONS.problem():
        yield
        return
    GPU_QUESTIONS.check()
    initialize, current_index = cuda._lazy_init, compiled._cuda_getDevice

    def initialize_unless_asked() -> None:
        is_asked = any(frame.f_code is cuda.get_device_capability.__code__ for frame, _ in traceback.walk_stack(None))
        if cuda.is_initialized() or not (is_asked and _only_model()):
            initialize()

    cuda._lazy_init = initialize_unless_asked
    cuda._get_device_properties = lambda _: _only_model()  # torch defines it only when it starts the driver
    compiled._cuda_getDevice = lambda: current_index() if cuda.is_initialized() else 0
    try:
        yield
    finally:
        cuda._lazy_init, compiled._cuda_getDevice = initialize, current_index
        if not cuda.is_initialized():
            del cuda._get_device_properties
