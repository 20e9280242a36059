"""Puts off the start of CUDA's driver until a worker uses its GPU, or has claimed one.

Imports and argument parsers ask whether there is a GPU, and of which kind. That would start the driver, after which a
process can't choose its GPU any more. Such questions are answered from the agent's list.

Only private functions are replaced: torch's compiler knows the public ones by their identity.
"""

import os
import sys
from collections.abc import Callable
from functools import cache
from importlib import import_module
from typing import Any

from elaswave.base.gpus import VISIBLE, Gpu, GpuModel
from elaswave.base.patches import Patch
from elaswave.launch.worker.arrival import is_spare
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.gpu_claim import GPUS_OF_RANKS, gpu_claim
from elaswave.launch.worker.import_hooks import AfterImport
from elaswave.launch.worker.status import this_worker

GPU_GATE = Patch(
    name="gpu-gate",
    replaces=(
        "torch._C:{_cuda_init, _cuda_getDevice, _cuda_setDevice, _cuda_getDeviceCount}",
        "torch.cuda:{_lazy_init, _device_count_nvml}",
    ),
    reads=("sys:_getframe",),
    reason=(
        "Until a worker first uses its GPU, questions about it are answered without starting the driver. So no import "
        "keeps a worker from choosing its GPU, and a standby loads its data before it has one."
    ),
    tested="torch",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)


class KnownProperties:
    """Stands for torch's properties of a device; to ask for any other is a use of the GPU."""

    def __init__(self, index: int, model: GpuModel) -> None:
        vars(self).update(model._asdict())
        self._index = index

    def _real(self) -> object:
        """Initialize CUDA, and return torch's own properties of the device."""
        cuda = sys.modules["torch.cuda"]
        cuda.init()
        return cuda.get_device_properties(self._index)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._real(), name)

    def __repr__(self) -> str:
        return repr(self._real())


class DeferredCudaInit:
    """Answers torch's questions about GPUs without the driver, and removes itself when torch initializes CUDA."""

    def __init__(self, torch: Any) -> None:
        """Replace torch's functions that would start CUDA's driver, so that this process can still choose its GPU."""
        self._questions = {torch.cuda.current_device.__code__, torch.cuda.get_device_properties.__code__}
        replacements = {
            (torch._C, "_cuda_init"): self._initialize,
            (torch._C, "_cuda_getDevice"): self._current_index,
            (torch._C, "_cuda_setDevice"): self._set_index,
            (torch._C, "_cuda_getDeviceCount"): self._count_as_driver,
            (torch.cuda, "_device_count_nvml"): self._count_as_nvml,
            (torch.cuda, "_lazy_init"): self._initialize_unless_asking,
        }
        self._places = [*replacements]
        self._plain: dict[str, Callable[..., Any]] = {name: getattr(module, name) for module, name in replacements}
        self._is_open = False  # CUDA is initialized: replacements that other modules still hold just call torch
        for (module, name), replacement in replacements.items():
            setattr(module, name, replacement)
        torch.cuda._get_device_properties = self._properties  # torch defines it as it initializes CUDA

    @property
    def _shown(self) -> list[Gpu]:
        """The GPUs that torch is told of without starting the driver; empty once the real driver has to answer."""
        if self._is_open or gpu_claim.seen:
            return []
        return gpu_claim.candidates[:1] if gpu_claim.is_exclusive else gpu_claim.candidates

    def _initialize(self) -> None:
        """Let the worker claim its GPU, restore torch's own functions, and initialize CUDA; replaces `_cuda_init`."""
        gpu_claim.before_first_use()
        self._is_open = True
        for module, name in self._places:
            setattr(module, name, self._plain[name])
        self._plain["_cuda_init"]()

    def _initialize_unless_asking(self) -> None:
        """Initialize CUDA as `_lazy_init` does, unless the caller's question can be answered without the driver."""
        gpu_claim.fix_visible()
        if not self._shown or sys._getframe(1).f_code not in self._questions:
            self._plain["_lazy_init"]()

    def _properties(self, index: int) -> KnownProperties:
        return KnownProperties(index, self._shown[index].model)

    def _current_index(self) -> int:
        return 0 if self._shown else self._plain["_cuda_getDevice"]()

    def _set_index(self, index: int) -> None:
        """Initialize CUDA and select a device, except in a standby that has no GPU yet; replaces `_cuda_setDevice`."""
        if not this_worker.lacks_gpu:  # a standby will see only one GPU, so it has nothing to select
            self._plain["_lazy_init"]()
            self._plain["_cuda_setDevice"](index)

    def _count_as_driver(self) -> int:
        """Return the number of GPUs from the agent's list if possible, so that the driver doesn't start."""
        gpu_claim.fix_visible()
        return len(self._shown) or self._plain["_cuda_getDeviceCount"]()

    def _count_as_nvml(self) -> int:
        """Return the number of GPUs that this process sees or will see; ask NVML only if that isn't known."""
        return len(gpu_claim.seen or self._shown) or self._plain["_device_count_nvml"]()


def install_with_torch() -> None:
    """Make torch defer the start of CUDA's driver until the GPU is used, as soon as torch is imported.

    Call this before the script's first line.
    """
    if GPUS_OF_RANKS in os.environ and is_spare():
        os.environ[VISIBLE] = os.environ[GPUS_OF_RANKS]
        AfterImport(["torch"], lambda _: _keep_standby_off_gpus()).begin()
    elif gpu_claim.candidates:
        AfterImport(["torch"], lambda _: install()).begin()


def _keep_standby_off_gpus() -> None:
    """Keep a standby from using a GPU until it has a rank.

    With `--virtual-local-rank` a script takes GPU 0, and which one that is depends on the rank that it replaces.
    """
    if install():
        gpu_claim.make_exclusive(0, _wait_for_rank)
    elif sys.modules["torch"].accelerator.current_accelerator() is not None:
        _wait_for_rank()  # without the patch, the first use of the GPU can't be intercepted


def _wait_for_rank() -> None:
    import_module("elaswave.core.joining").wait_for_local_rank()


@cache
def install() -> bool:
    """Make torch defer the start of CUDA's driver; return False if this process must choose its GPU by index.

    That is so if the agent knows no GPU, or if torch doesn't fit.
    """
    if not (gpu_claim.candidates and is_worker()) or GPU_GATE.problem():
        return False
    GPU_GATE.check()
    torch = sys.modules["torch"]
    if not torch.cuda.is_initialized():
        DeferredCudaInit(torch)
    return True
