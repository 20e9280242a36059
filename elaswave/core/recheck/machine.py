"""What gives a worker other bits than the others, although its processor and its script are right."""

from contextlib import suppress
from pathlib import Path

import torch

from elaswave.base import device

CPU_INFO = Path("/proc/cpuinfo")
NVIDIA_DRIVER = Path("/sys/module/nvidia/version")


def describe_machine(own_device: torch.device) -> str:
    """As it is now, as scripts may change these settings at any time."""
    facts = [_cpu_model(), torch.backends.cpu.get_cpu_capability(), f"{torch.get_num_threads()} threads"]
    if own_device != device.CPU:
        facts.append(device.kind(own_device))
        with suppress(OSError):
            facts.append(f"driver {NVIDIA_DRIVER.read_text().strip()}")
    if torch.backends.cudnn.benchmark:
        facts.append("cudnn.benchmark")
    if not torch.are_deterministic_algorithms_enabled():
        facts.append("any algorithms")
    return ", ".join(filter(None, facts))


def _cpu_model() -> str:
    with suppress(OSError), CPU_INFO.open() as lines:
        for line in lines:
            if line.startswith(("model name", "CPU part")):
                return line.partition(":")[2].strip()
    return ""
