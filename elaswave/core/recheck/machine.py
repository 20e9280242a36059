"""What gives a worker other bits than the others, although its processor and its script are right."""

import hashlib
import os
from contextlib import suppress
from itertools import takewhile
from pathlib import Path

import torch

from elaswave.base import device

CPU_INFO = Path("/proc/cpuinfo")
NVIDIA_DRIVER = Path("/sys/module/nvidia/version")
OF_SINGLE_CORES = ("processor", "cpu mhz", "bogomips", "apicid", "initial apicid", "core id", "physical id")
KERNEL_VARIABLES = ("ATEN_", "DNNL_", "MKL_", "ONEDNN_", "OPENBLAS_", "TORCH_MKLDNN_")


def describe_machine(own_device: torch.device) -> str:
    """As it is now, as scripts may change these settings at any time."""
    cpu = _first_core()
    model = cpu.get("model name") or cpu.get("cpu part", "")
    facts = [model, torch.backends.cpu.get_cpu_capability(), f"{torch.get_num_threads()} threads"]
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
    """Differs if anything does by which libraries choose a CPU's kernels; clouds give many CPUs the same name."""
    cpu = {name: value for name, value in _first_core().items() if name not in OF_SINGLE_CORES}
    variables = sorted(item for item in os.environ.items() if item[0].startswith(KERNEL_VARIABLES))
    facts = [describe_machine(device.CPU), cpu, variables, torch.__config__.show(), torch.backends.mkldnn.enabled]
    return hashlib.blake2b(repr(facts).encode(), digest_size=8).hexdigest()


def _first_core() -> dict[str, str]:
    with suppress(OSError), CPU_INFO.open() as lines:
        pairs = (line.partition(":") for line in takewhile(str.strip, lines))
        return {name.strip().lower(): value.strip() for name, _, value in pairs}
    return {}
