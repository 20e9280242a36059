"""Chooses and prepares the device that a worker computes on, and reports its kind, memory and errors."""

import errno
import os
import re
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import torch

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.gpus import VISIBLE
from elaswave.errors import ConfigError, ElasWaveError, NotElastic

CPU = torch.device("cpu")


AUTO = "auto"
DRIVER = Path("/dev/nvidia0")  # exists where NVIDIA's driver has found a GPU
WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"
REPRODUCIBLE_WORKSPACES = (":4096:8", ":16:8")  # with other workspaces, products differ in their bits
FREED_TIMEOUT_S = 10.0  # timeout for the driver to free the memory of a dead process
FREED_POLL_S = 0.1  # interval at which the free memory is checked
FREED_STABLE_POLLS = 5  # after so many checks without a change, all memory is taken to be free
FAST_NUMERICS_REMEDY = "training.numerics = 'fast' if results may depend on which workers compute"
# torch has no class of errors for the host's allocator, nor for those of CUDA's libraries
LACK_OF_MEMORY = re.compile(
    "(can't|cannot) allocate memory|out of memory|bad_alloc|_STATUS_ALLOC_FAILED", re.IGNORECASE
)
_WITHOUT_UTILIZATION = set[str]()  # kinds of devices that don't report their utilization


def choose(wanted: str, local_rank: int) -> torch.device:
    """Return the device of the worker with this local rank. Workers share devices if there are too few.

    "auto" is the host's accelerator, or else the CPU. Raises ConfigError if torch can't find the wanted device.
    """
    if wanted == CPU.type:
        return CPU
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is not None and wanted in (AUTO, accelerator.type):
        return torch.device(accelerator.type, local_rank % torch.accelerator.device_count())
    why_not_found = why_gpu_is_not_found() if accelerator is None else ""
    if wanted == AUTO and not why_not_found:
        return CPU
    if accelerator is not None:
        available = f"only {accelerator.type!r}"
    else:
        available = f"no accelerator ({why_not_found})" if why_not_found else "no accelerator"
    remedy = f"use 'cpu', or set {VISIBLE}= to hide the GPU" if why_not_found else "use 'auto' or 'cpu'"
    problem = f"torch {torch.__version__} finds {available} here; see `elaswave doctor`, or {remedy}"
    raise ConfigError("training.device", wanted, problem)


def check_placement(used: Iterable[torch.device], chosen: torch.device, local_workers: int) -> None:
    """Raise ConfigError if a worker whose device is `chosen` keeps parameters on that of another worker of its node."""
    for device in used:
        if device.type == chosen.type != CPU.type and device.index != chosen.index and device.index < local_workers:
            why = (
                f"is the GPU of another worker, and this one has {chosen}; `.cuda()` and `.to('cuda')` mean GPU 0 in "
                "every process: use `model.to(job.device)`, and the same for batches"
            )
            raise ConfigError("job.keep", f"a parameter on {device}", why)


def visible_device_name(visible: str, count: int, local_rank: int) -> str:
    """Return the name of the only device that the worker with this local rank is to see.

    It is one of the `visible` list, or of all `count` devices if that is empty. Workers share if there are too few.
    """
    names = [name.strip() for name in visible.split(",")] if visible else [str(number) for number in range(count)]
    return names[local_rank % len(names)]


def why_gpu_is_not_found() -> str:
    """Return torch's reason for not finding this host's GPU.

    The reason is empty if the host has no GPU, or `CUDA_VISIBLE_DEVICES` hides it.
    """
    if not DRIVER.exists() or os.environ.get(VISIBLE, "0").strip() in ("", "-1"):
        return ""
    try:
        torch.cuda.init()
    except (AssertionError, RuntimeError) as error:
        return str(error).strip().partition("\n")[0].rstrip(".")
    return "it gives no reason"


def enter(device: torch.device, *, exactly: bool = True, replaces: bool = False) -> None:
    """Make a device the current one of this process, and prepare it for training.

    Args:
        exactly: it must give the same bits as other workers' devices; raises NotElastic if cuBLAS is set otherwise.
        replaces: this process replaces a dead one, so wait until the driver has freed that one's memory.
    """
    if device == CPU:
        return
    torch.accelerator.set_device_index(device.index)
    if exactly:
        torch.backends.cudnn.benchmark = False  # kernels must not be chosen by their speed
        if device.type == "cuda" and (workspace := os.environ.get(WORKSPACE, "")) not in REPRODUCIBLE_WORKSPACES:
            remedy = f"leave it out, use {REPRODUCIBLE_WORKSPACES[0]!r}, or {FAST_NUMERICS_REMEDY}"
            raise NotElastic(WORKSPACE, workspace, "matrix products are not deterministic", remedy)
    if replaces:
        wait_until_freed(lambda: memory(device).free_bytes)


def wait_until_freed(
    free: Callable[[], int], clock: Clock = SYSTEM, pause: Callable[[float], None] = time.sleep
) -> None:
    """Wait until the free memory stops growing: the driver frees a dead process's memory only after its end."""
    started = clock.monotonic()
    most_free = free()
    stable_polls = 0
    while stable_polls < FREED_STABLE_POLLS and clock.monotonic() - started < FREED_TIMEOUT_S:
        pause(FREED_POLL_S)
        free_now = free()
        stable_polls = 0 if free_now > most_free else stable_polls + 1
        most_free = max(free_now, most_free)


def _accelerators() -> list[torch.device]:
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None:
        return []
    return [torch.device(accelerator.type, index) for index in range(torch.accelerator.device_count())]


def kinds_and_sizes() -> list[tuple[str, int]]:
    """Return the kind and the memory size in bytes of each accelerator that this process finds."""
    return [(kind(device), memory(device).total_bytes) for device in _accelerators()]


def free_memory_and_utilization() -> list[tuple[int, int | None]]:
    """Return the free bytes and the `utilization` of each accelerator that this process finds."""
    return [(memory(device).free_bytes, utilization(device)) for device in _accelerators()]


class DeviceMemory(NamedTuple):
    free_bytes: int
    total_bytes: int


def memory(device: torch.device) -> DeviceMemory:
    """Return the free and total memory of a device in bytes; zeros for the CPU."""
    return DeviceMemory(0, 0) if device == CPU else DeviceMemory(*torch.accelerator.get_memory_info(device))


def peak_memory(device: torch.device) -> int:
    """Return this process's peak memory on a device in bytes; 0 for the CPU."""
    return 0 if device == CPU else torch.accelerator.max_memory_allocated(device)


def allocated_memory(device: torch.device) -> tuple[int, int]:
    """Return the bytes of this process's tensors on an accelerator, and their peak. The host doesn't wait for it."""
    statistics = torch.accelerator.memory_stats(device)
    return statistics.get("allocated_bytes.all.current", 0), statistics.get("allocated_bytes.all.peak", 0)


def usable_memory(device: torch.device) -> int:
    """Return the bytes of a device that this process has or could get, within its allowed fraction; 0 for the CPU."""
    if device == CPU:
        return 0
    free_bytes, total_bytes = memory(device)
    fraction = torch.cuda.get_per_process_memory_fraction(device) if device.type == "cuda" else 1.0
    return min(free_bytes + torch.accelerator.memory_reserved(device), int(fraction * total_bytes))


def never_used_memory(device: torch.device) -> int:
    """Return the bytes of a device that this process could get beyond its peak so far: the room for extra copies."""
    return max(0, usable_memory(device) - peak_memory(device))


def utilization(device: torch.device) -> int | None:
    """Return the recent utilization of a device in percent, or None where it isn't reported.

    A kind of device whose query has failed once is not queried again.
    """
    query = None if device == CPU else getattr(torch.get_device_module(device), "utilization", None)
    if query is None or device.type in _WITHOUT_UTILIZATION:
        return None
    try:
        return int(query(device))
    except Exception:  # for CUDA, it needs an extra package, a working driver and a permission
        _WITHOUT_UTILIZATION.add(device.type)
        return None


class Usage(TypedDict, total=False):
    """A worker's use of its device, as fields of the event of a step."""

    device: str
    device_bytes: int
    device_total: int
    device_busy: int


def usage(device: torch.device, *, exactly: bool = True) -> Usage:
    """Return a device's name, memory and utilization as fields for the event of a step. The CPU has none.

    With `exactly`, raises NotElastic if cuDNN chooses kernels by their speed.
    """
    if device == CPU:
        return {}
    if exactly and torch.backends.cudnn.benchmark:
        reason = "kernels chosen by their speed give other results on each worker"
        raise NotElastic("torch.backends.cudnn.benchmark", True, reason, f"remove it, or use {FAST_NUMERICS_REMEDY}")
    fields: Usage = {
        "device": str(device),
        "device_bytes": peak_memory(device),
        "device_total": memory(device).total_bytes,
    }
    if (percent := utilization(device)) is not None:
        fields["device_busy"] = percent
    return fields


def is_lack_of_memory(error: BaseException) -> bool:
    """Return whether an error says that an allocation of this process has failed, on the host or on a device."""
    if isinstance(error, MemoryError | torch.OutOfMemoryError):
        return True
    if isinstance(error, OSError):
        return error.errno == errno.ENOMEM
    is_of_library = isinstance(error, RuntimeError) and not isinstance(error, ElasWaveError)
    return is_of_library and LACK_OF_MEMORY.search(str(error)) is not None


def explain_error(error: BaseException, device: torch.device, remedy: str) -> None:
    """Add a note to a device's error that says what it means for this worker; `remedy` is against too little memory."""
    if isinstance(error, torch.OutOfMemoryError):
        error.add_note(f"elaswave: {device} has too little memory for this worker: {remedy}")
    elif is_lack_of_memory(error):
        where = device if isinstance(error, torch.AcceleratorError) else "the host or its device"
        error.add_note(
            f"elaswave: {'the host' if device == CPU else where} has too little memory for this worker: {remedy}"
        )
    elif isinstance(error, torch.AcceleratorError):
        error.add_note(
            f"elaswave: {device} has failed, and this process can't use it any more; a new process replaces this one"
        )
    elif "No available kernel" in str(error) and torch.are_deterministic_algorithms_enabled():
        error.add_note(
            "elaswave: cuDNN's attention is not deterministic, so torch leaves it out here; allow another backend in "
            f"sdpa_kernel, or use {FAST_NUMERICS_REMEDY}"
        )
    elif "deterministic backward" in str(error).lower():  # flash-attn, with some sizes of heads and some GPUs
        error.add_note(
            "elaswave: exact numerics ask flash-attn for its deterministic backward pass; set "
            f"FLASH_ATTENTION_DETERMINISTIC=0, or use {FAST_NUMERICS_REMEDY}"
        )
    elif isinstance(error, RuntimeError) and "use_deterministic_algorithms" in str(error):  # elaswave has set it
        instead = "import elaswave before the first product" if "CuBLAS" in str(error) else "replace it"
        error.add_note(
            f"elaswave: this operation is not deterministic on {device}; {instead}, or use {FAST_NUMERICS_REMEDY}"
        )


def kind(device: torch.device) -> str:
    """Describe a device's kind. It must be equal on all workers of a job, as other kinds give other bits."""
    if device == CPU:
        return CPU.type
    module = torch.get_device_module(device)
    parts = [module.get_device_name(device)] if hasattr(module, "get_device_name") else []
    if device.type == "cuda":
        properties = torch.cuda.get_device_properties(device)
        parts += [
            f"{properties.multi_processor_count} multiprocessors",
            f"CUDA {torch.version.cuda or torch.version.hip}",
        ]
        parts += [f"{name} in TF32" for name, is_tf32 in _tf32_settings().items() if is_tf32]
    return ", ".join([device.type, *parts])


def serial(device: torch.device) -> str:
    """Return the UUID that tells a GPU from all others, also on other hosts; empty for other devices."""
    return str(torch.cuda.get_device_properties(device).uuid) if device.type == "cuda" else ""


def _tf32_settings() -> dict[str, bool]:
    """Return whether matrix products and convolutions round float32 to TF32 on a GPU.

    Scripts choose that, and so does `NVIDIA_TF32_OVERRIDE`, in which nodes may differ.
    """
    matmul = torch.backends.cuda.matmul
    cudnn: Any = torch.backends.cudnn  # its type lacks the settings by operation
    if os.environ.get("NVIDIA_TF32_OVERRIDE") == "0":
        return {}
    return {"products": matmul.fp32_precision == "tf32", "convolutions": cudnn.conv.fp32_precision == "tf32"}


def generators(device: torch.device) -> list[torch.Generator]:
    """Return the default random generator of the host, and that of the device if it has one."""
    by_index = [] if device == CPU else getattr(torch.get_device_module(device), "default_generators", ())
    if not by_index:
        return [torch.default_generator]
    return [torch.default_generator, *by_index[device.index : device.index + 1]]


def accelerator_generators() -> Sequence[torch.Generator]:
    """Return the default random generators of all accelerators; none while this process uses no accelerator."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or not (module := torch.get_device_module(accelerator)).is_initialized():
        return ()
    return getattr(module, "default_generators", ())
