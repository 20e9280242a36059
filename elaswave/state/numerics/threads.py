"""Settings of torch without which two processes get different bits from the same computation."""

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch

from elaswave.base.device import CPU
from elaswave.errors import ConfigError
from elaswave.state.numerics.autotuning import pin_autotuning


def pin_threads(num_threads: int, *, exactly: bool = True) -> None:
    """Fix the number of torch's threads, and allow only deterministic kernels, or leave these to the script."""
    torch.set_num_threads(num_threads)
    if not exactly:
        return
    os.environ.setdefault("FLASH_ATTENTION_DETERMINISTIC", "1")  # transformers' flash-attn ignores torch's own setting
    # as `torch.use_deterministic_algorithms`, without importing the compiler: that's half of a worker's start
    os.environ["TORCHINDUCTOR_DETERMINISTIC"] = "1"  # for the compiler, in case it is imported later
    if "torch._inductor" in sys.modules:
        torch.use_deterministic_algorithms(True)
    else:
        torch.set_deterministic_debug_mode("error")
    # memory that is always written before it is read needn't be filled, which would take as long as writing it again
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[missing-attribute]  # a property
    pin_autotuning()


def has_idle_core(workers: int) -> bool:
    """Whether this host has more cores than so many workers use, as far as this process may use them."""
    return hasattr(os, "sched_getaffinity") and len(os.sched_getaffinity(0)) > workers * torch.get_num_threads()


# Denormals, numbers so close to zero that they lose digits, are slow on some processors. Flushing them changes bits.

SETTING = "training.denormals"
PER_THREAD = 1 << 16  # elements per thread that are enough for torch to use all its threads
OMP_PAUSE_SOFT = 1
_OPENMP = re.compile(r"/lib(gomp|iomp5|omp)\b[^/]*\.so[^/]*$")


def are_flushed() -> bool:
    return sys.float_info.min / 2 == 0.0


@cache
def can_flush() -> bool:
    before = are_flushed()
    able = torch.set_flush_denormal(True)
    torch.set_flush_denormal(before)
    return able


def flush(on: bool, device: torch.device = CPU) -> None:
    """Turn flushing on or off, in this thread and all threads that torch uses for it, also for gradients on a device.

    New threads and processes inherit the setting; torch's existing threads are set one by one.
    """
    if on:
        for kind in (np.float32, np.float64):
            np.finfo(kind)  # numpy inspects the smallest numbers once; older versions warn if they are zero then
    if not torch.set_flush_denormal(on) and on:
        raise ConfigError(SETTING, "flush", "this processor can't flush denormals to zero; use 'keep'")
    if device != CPU:
        _OnDevice.apply(torch.zeros(1, device=device, requires_grad=True), on).backward()
    if torch.get_num_threads() > 1:
        _set_threads(on)


class _OnDevice(torch.autograd.Function):
    """Sets the thread that computes gradients on a device."""

    @staticmethod
    def forward(ctx: Any, value: torch.Tensor, on: bool) -> torch.Tensor:
        ctx.on = on
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        torch.set_flush_denormal(ctx.on)
        return gradients[0], None


def _set_threads(on: bool) -> None:
    size = torch.get_num_threads()

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p)
    def work(_: object) -> None:
        torch.set_flush_denormal(on)

    for library in _openmp():
        library.GOMP_parallel(work, None, size, 0)
    denormals = torch.full((size * PER_THREAD,), torch.finfo(torch.float32).tiny / 2, dtype=torch.float32).mul_(1.0)
    if on and denormals.count_nonzero():
        why = "torch's threads are already running, and can't be changed; use training.threads = 1, or 'keep'"
        raise ConfigError(SETTING, "flush", why)


def end_pools() -> bool:
    """End the threads of OpenMP, for which a fork would wait; they begin again when needed. False if that can't be."""
    libraries = [*_openmp()]
    can_pause = all(hasattr(library, "omp_pause_resource_all") for library in libraries)
    for library in libraries if can_pause else ():
        library.omp_pause_resource_all(OMP_PAUSE_SOFT)
    return can_pause or torch.get_num_threads() == 1


def _openmp() -> Iterator[ctypes.CDLL]:
    maps = Path("/proc/self/maps")
    lines = maps.read_text().splitlines() if maps.exists() else []
    for path in sorted({line.split(maxsplit=5)[-1] for line in lines if _OPENMP.search(line)}):
        library = ctypes.CDLL(path)
        if hasattr(library, "GOMP_parallel"):
            yield library
