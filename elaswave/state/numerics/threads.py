"""Settings of torch without which two processes get different bits from the same computation.

For transformers, `FLASH_ATTENTION_DETERMINISTIC=1` is set. torch reads cuBLAS's settings at the first matrix product.
"""

import ctypes
import os
import re
import sys
from collections.abc import Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch

from elaswave.base.device import CPU, REPRODUCIBLE_WORKSPACES, WORKSPACE
from elaswave.errors import ConfigError
from elaswave.launch.launch_settings import HAS_SET_WORKSPACE
from elaswave.state.numerics.autotuning import pin_autotuning

FLASH_ATTN_VARIABLE = "FLASH_ATTENTION_DETERMINISTIC"  # transformers' flash-attn ignores torch's own setting
COMPILER_VARIABLE = "TORCHINDUCTOR_DETERMINISTIC"  # for the compiler, in case it is imported later
STRICT = 2  # torch's debug mode in which an operation without a deterministic kernel raises


@dataclass(frozen=True, slots=True, kw_only=True)
class _ScriptChoices:
    """The determinism settings that a process had before its first exact training."""

    mode: int
    fills_memory: bool
    variables: Mapping[str, str | None]


_script_choices: _ScriptChoices | None = None  # None while they hold


def pin_threads(num_threads: int, *, exactly: bool = True) -> None:
    """Fix the number of torch's threads; with `exactly`, also allow only deterministic kernels.

    Otherwise the choice of kernels is left to the script.
    """
    torch.set_num_threads(num_threads)
    if exactly:
        _pin_kernels()
    else:
        _leave_kernels_to_script()


def _pin_kernels() -> None:
    """Make torch, cuBLAS, flash-attn and the compilers deterministic, and remember the script's own settings."""
    global _script_choices
    deterministic: Any = torch.utils.deterministic
    _script_choices = _script_choices or _ScriptChoices(
        mode=torch.get_deterministic_debug_mode(),
        fills_memory=deterministic.fill_uninitialized_memory,
        variables={name: os.environ.get(name) for name in (FLASH_ATTN_VARIABLE, COMPILER_VARIABLE)},
    )
    if HAS_SET_WORKSPACE in os.environ:  # an earlier training of this process may have removed it
        os.environ.setdefault(WORKSPACE, REPRODUCIBLE_WORKSPACES[0])
    os.environ.setdefault(FLASH_ATTN_VARIABLE, "1")
    os.environ[COMPILER_VARIABLE] = "1"
    _set_mode(STRICT)
    # memory that is always written before it is read needn't be filled, which would take as long as writing it again
    deterministic.fill_uninitialized_memory = False
    pin_autotuning()


def _leave_kernels_to_script() -> None:
    """Restore the script's own determinism settings, which elaswave's import or an earlier training has changed."""
    global _script_choices
    choices = _script_choices
    _script_choices = None
    if choices is not None:
        deterministic: Any = torch.utils.deterministic
        deterministic.fill_uninitialized_memory = choices.fills_memory
        if torch.get_deterministic_debug_mode() == STRICT:  # otherwise the script has chosen anew
            _set_mode(choices.mode)
        for name, value in choices.variables.items():
            if os.environ.pop(name, None) is not None and value is not None:
                os.environ[name] = value
    is_our_workspace = HAS_SET_WORKSPACE in os.environ and os.environ.get(WORKSPACE) == REPRODUCIBLE_WORKSPACES[0]
    if is_our_workspace and not torch.are_deterministic_algorithms_enabled():  # a script may have set the same
        del os.environ[WORKSPACE]


def _set_mode(mode: int) -> None:
    """Set the mode as `torch.use_deterministic_algorithms` does, but without importing the compiler.

    That import is half of a worker's start.
    """
    if "torch._inductor" in sys.modules:
        torch.use_deterministic_algorithms(mode > 0, warn_only=0 < mode < STRICT)
    else:
        torch._C._set_deterministic_algorithms(mode > 0, warn_only=0 < mode < STRICT)


def is_strictness_ours() -> bool:
    """Return whether torch allows only deterministic kernels, and the script had not asked for that itself."""
    return _script_choices is not None and _script_choices.mode < STRICT


@contextmanager
def any_kernels() -> Generator[None]:
    """Allow nondeterministic kernels in this context, in all threads of this process."""
    mode = torch.get_deterministic_debug_mode()
    torch._C._set_deterministic_algorithms(False)  # the public call would import the compiler, and change its setting
    try:
        yield
    finally:
        torch._C._set_deterministic_algorithms(mode > 0, warn_only=0 < mode < STRICT)


def has_idle_core(workers: int) -> bool:
    """Return whether this process may use more cores than so many workers occupy."""
    return len(os.sched_getaffinity(0)) > workers * torch.get_num_threads()


# Denormals, numbers so close to zero that they lose digits, are slow on some processors. Flushing them changes bits.

SETTING = "training.denormals"
PER_THREAD = 1 << 16  # elements per thread that are enough for torch to use all its threads
OMP_PAUSE_SOFT = 1
_OPENMP = re.compile(r"/lib(gomp|iomp5|omp)\b[^/]*\.so[^/]*$")


def are_flushed() -> bool:
    """Return whether this thread flushes denormal numbers to zero."""
    return sys.float_info.min / 2 == 0.0


@cache
def can_flush() -> bool:
    """Return whether this processor can flush denormals to zero; the current setting stays."""
    before = are_flushed()
    is_supported = torch.set_flush_denormal(True)
    torch.set_flush_denormal(before)
    return is_supported


def flush(on: bool, device: torch.device = CPU) -> None:
    """Turn the flushing of denormals on or off, in this thread and in all threads that torch uses for it.

    That includes the thread for gradients on `device`.

    New threads and processes inherit the setting; torch's existing threads are set one by one.
    """
    if not torch.set_flush_denormal(on) and on:
        raise ConfigError(SETTING, "flush", "this processor can't flush denormals to zero; use 'keep'")
    if device != CPU:
        _SetFlushingInBackward.apply(torch.zeros(1, device=device, requires_grad=True), on).backward()
    if torch.get_num_threads() > 1:
        _set_flushing_in_threads(on)


class _SetFlushingInBackward(torch.autograd.Function):
    """Sets the flushing of denormals in the thread that computes gradients on a device."""

    @staticmethod
    def forward(ctx: Any, value: torch.Tensor, on: bool) -> torch.Tensor:
        ctx.on = on
        return value.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        torch.set_flush_denormal(ctx.on)
        return gradients[0], None


def _set_flushing_in_threads(on: bool) -> None:
    """Turn flushing on or off in each of torch's OpenMP threads; raise ConfigError if it can't be turned on."""
    num_threads = torch.get_num_threads()

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p)
    def set_flushing(_: object) -> None:
        torch.set_flush_denormal(on)

    for library in _openmp():
        library.GOMP_parallel(set_flushing, None, num_threads, 0)
    # Test it with enough denormals for all threads: flushing turns them into zeros.
    denormals = torch.full((num_threads * PER_THREAD,), torch.finfo(torch.float32).tiny / 2, dtype=torch.float32).mul_(
        1.0
    )
    if on and denormals.count_nonzero():
        why = "torch's threads are already running, and can't be changed; use training.threads = 1, or 'keep'"
        raise ConfigError(SETTING, "flush", why)


def end_pools() -> bool:
    """End OpenMP's threads before a fork, whose child would wait for them; return False if that is impossible.

    They start again when they are needed.
    """
    libraries = [*_openmp()]
    can_pause = all(hasattr(library, "omp_pause_resource_all") for library in libraries)
    for library in libraries if can_pause else ():
        library.omp_pause_resource_all(OMP_PAUSE_SOFT)
    return can_pause or torch.get_num_threads() == 1


def _openmp() -> Iterator[ctypes.CDLL]:
    """Yield the OpenMP runtimes that this process has loaded."""
    maps = Path("/proc/self/maps")
    lines = maps.read_text().splitlines() if maps.exists() else []
    for path in sorted({line.split(maxsplit=5)[-1] for line in lines if _OPENMP.search(line)}):
        library = ctypes.CDLL(path)
        if hasattr(library, "GOMP_parallel"):
            yield library
