"""Properties of a machine that change numerical results although nothing is faulty."""

import hashlib
import os
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import torch

from elaswave.base import device

CPU_INFO = Path("/proc/cpuinfo")
NVIDIA_DRIVER = Path("/sys/module/nvidia/version")
FEATURES = ("cpu family", "model", "cache size", "flags", "cpu part", "features")  # of x86 and ARM, in `CPU_INFO`
KERNEL_VARIABLES = (
    "ATEN_",
    "DNNL_",
    "MKL_",
    "ONEDNN_",
    "OPENBLAS_",
    "TORCH_MKLDNN_",
)  # by which libraries choose kernels


def describe_machine(own_device: torch.device) -> str:
    """Describe all that changes results without any fault: processor, threads, driver, and choice of kernels.

    It is read anew each time, as scripts may change these settings at any time.
    """
    facts = [_describe_cpu(), torch.backends.cpu.get_cpu_capability(), f"{torch.get_num_threads()} threads"]
    facts += [f"{name}={value}" for name, value in sorted(os.environ.items()) if name.startswith(KERNEL_VARIABLES)]
    if own_device != device.CPU:
        facts.append(device.kind(own_device))
        with suppress(OSError):
            facts.append(f"driver {NVIDIA_DRIVER.read_text().strip()}")
    if torch.backends.cudnn.benchmark:
        facts.append("cudnn.benchmark")
    if not torch.are_deterministic_algorithms_enabled():
        facts.append("any algorithms")
    return ", ".join(filter(None, facts))


def fingerprint_of_host() -> str:
    """Return a digest that is equal on hosts whose CPUs and builds of torch should give bitwise equal results."""
    return _short_digest([describe_machine(device.CPU), torch.__config__.show()])


def _describe_cpu() -> str:
    """Return the CPU's name with a digest of its features, as clouds give many kinds of CPUs the same name."""
    core = _first_core()
    return f"{core.get('model name', 'CPU')} (features {_short_digest([*map(core.get, FEATURES)])})"


def _short_digest(facts: object) -> str:
    return hashlib.blake2b(repr(facts).encode(), digest_size=4).hexdigest()


def _first_core() -> dict[str, str]:
    """Return the fields of the first processor in `/proc/cpuinfo`, or nothing if that file can't be read."""
    with suppress(OSError), CPU_INFO.open() as lines:
        pairs = (line.partition(":") for line in takewhile(str.strip, lines))
        return {name.strip().lower(): value.strip() for name, _, value in pairs}
    return {}
