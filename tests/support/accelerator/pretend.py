"""A pretended accelerator: with this folder on the path, torch has a device "pretend", as others have "cuda".

`device/device.cpp` says what it checks. It is compiled once per environment, by whoever needs it first.
"""

import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import torch

NAME = "pretend"
SOURCES = Path(__file__).with_name("device")
OPTIONS = ("-O1", "-std=c++20", "-shared", "-fPIC", f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}")


class Counts(NamedTuple):
    """What has happened on the device so far.

    Attributes:
        operations: that were begun.
        waits: of the host for the device that nobody asked for in so many words: `item`, blocking copies.
        drains: how often the host has waited until the first stream, which computes, had nothing left to do.
        bytes_in, bytes_out: copied to and from the device.
        bytes_now, bytes_most: in use, and at most.
    """

    operations: int
    waits: int
    drains: int
    bytes_in: int
    bytes_out: int
    bytes_now: int
    bytes_most: int


def compiler() -> str | None:
    """The C++ compiler; None where there is none."""
    return shutil.which(os.environ.get("CXX", "g++"))


def built() -> Path:
    """The compiled device, in the environment; made when the source, torch or the options are others than before.

    Raises:
        CalledProcessError: it does not compile.
    """
    sources = b"".join(path.read_bytes() for path in sorted(SOURCES.iterdir()))
    key = hashlib.sha256(sources + repr((torch.__version__, OPTIONS)).encode()).hexdigest()[:12]
    folder = Path(os.environ.get("PRETEND_CACHE", Path(torch.__file__).parents[1] / ".pretend"))
    target = folder / f"{key}.so"
    if target.exists():
        return target
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # it takes half a minute, and others want it as well
        if not target.exists():
            from torch.utils import cpp_extension  # takes half a second

            places = [f"-I{path}" for path in cpp_extension.include_paths()]
            places += [f"-L{path}" for path in cpp_extension.library_paths()]
            aside = folder / f"{key}.part"
            command = [compiler() or "g++", *OPTIONS, *places, str(SOURCES / "device.cpp"), "-lc10", "-ltorch_cpu"]
            subprocess.run([*command, "-o", str(aside)], check=True)
            aside.replace(target)
    return target


class _Device:
    """The loaded extension, and how it has been told to behave."""

    library: ctypes.CDLL | None = None
    limit, may_wait, looks, trouble = 0, True, 2, 0

    def tell(self, **changes: int) -> None:
        vars(self).update(changes)
        assert self.library is not None
        self.library.pretend_settings(ctypes.c_int64(self.limit), int(self.may_wait), int(self.looks), self.trouble)


_device = _Device()


def counts() -> Counts:
    """What has happened so far."""
    found = (ctypes.c_int64 * len(Counts._fields))()
    assert _device.library is not None
    _device.library.pretend_counts(found)
    return Counts(*found)


def watch() -> None:
    """Go on finding CPU code that touches device memory, after something else has taken SIGSEGV: pytest does."""
    assert _device.library is not None
    _device.library.pretend_watch()


def limit_memory(num_bytes: int) -> None:
    """Have no more than so much memory: what needs more raises torch.OutOfMemoryError."""
    _device.tell(limit=num_bytes)


def hang(*, hangs: bool = True) -> None:
    """Have nothing end any more that the device does: whoever waits for it waits until it does not hang."""
    _device.tell(trouble=int(hangs))


def breaks() -> None:
    """Have every operation fail from now on, as after an illegal memory access."""
    _device.tell(trouble=2)


@contextmanager
def no_waits() -> Iterator[None]:
    """In here, whatever has the host wait for the device without saying so raises."""
    _device.tell(may_wait=False)
    try:
        yield
    finally:
        _device.tell(may_wait=True)


def _module() -> ModuleType:
    """What `torch.get_device_module` gives, and torch asks for."""
    found = {
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "device_count": lambda: 1,
        "current_device": lambda: 0,
        "set_device": lambda device: None,
        "synchronize": lambda device=None: torch.accelerator.synchronize(),
        "current_stream": lambda device=None: torch.accelerator.current_stream(),
        "host_waits": lambda: counts().waits,
        "utilization": lambda device=None: 50,
        "get_device_name": lambda device=None: "pretended accelerator",
        "device": lambda device: nullcontext(),
        "Stream": torch.Stream,
        "Event": torch.Event,
        "stream": lambda stream: stream,
        "_is_in_bad_fork": lambda: False,
        "manual_seed_all": lambda seed: None,  # it draws from the CPU's generator
        "get_rng_state": lambda device=None: torch.get_rng_state(),
        "set_rng_state": lambda state, device=None: None,
        "get_amp_supported_dtype": lambda: [torch.bfloat16, torch.float16],
    }
    module = ModuleType(f"torch.{NAME}")
    vars(module).update(found)
    return module


def register() -> None:
    """Let torch know the device; torch calls this itself when it is imported."""
    if _device.library is not None:
        return
    _device.library = ctypes.CDLL(str(built()))
    torch.utils.rename_privateuse1_backend(NAME)
    sys.modules[f"torch.{NAME}"] = _module()
    torch._register_device_module(NAME, sys.modules[f"torch.{NAME}"])
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=True)
    autocast = vars(sys.modules[f"torch.{NAME}"])["_autocast"] = torch.library.Library("_", "IMPL")
    autocast.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")  # it casts nothing
    kernels = vars(sys.modules[f"torch.{NAME}"])["_kernels"] = torch.library.Library("aten", "IMPL")
    kernels.impl("histc", _histogram, "PrivateUse1")


def _histogram(x: torch.Tensor, bins: int = 100, low: float = 0, high: float = 0) -> torch.Tensor:
    """As on a GPU, also of integers."""
    return torch.histc(x.float(), bins, low, high, out=x.new_empty(bins, dtype=torch.float32)).to(x.dtype)
