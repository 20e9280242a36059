"""The device that a worker computes on, memory on it and on the host, and copies between the two."""

import contextlib
import ctypes
import mmap
import os
import queue
import resource
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple, TypedDict

import torch
from torch.utils._pytree import tree_map_only

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.log import worker_log
from elaswave.errors import ConfigError, NotElastic

CPU = torch.device("cpu")
HUGE_PAGE_BYTES = 2 << 20
MADV_HUGEPAGE = 14  # some builds of Python lack the name
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
"""Options of `mallopt`, https://man7.org/linux/man-pages/man3/mallopt.3.html"""
MMAP_BYTES = 32 << 20
"""The largest threshold that glibc accepts: larger pieces are always returned to the kernel when they are freed."""


def allocate(
    num_elements: int, dtype: torch.dtype, spare: int = 0, mapping: type[mmap.mmap] = mmap.mmap
) -> torch.Tensor:
    """Return a zeroed flat tensor on the host. A large one has its own memory mapping, which lives as long as it does.

    The mapping asks for huge pages. They are allocated and freed much faster, so a dead worker's sockets close sooner.

    Args:
        spare: further elements at the end, which may never be used and so are not on huge pages.
        mapping: the class of the mapping; with a subclass, as for pinned memory, a small tensor gets one too.
    """
    used_bytes = num_elements * dtype.itemsize
    num_elements = num_elements + spare
    num_bytes = num_elements * dtype.itemsize
    if num_bytes == 0:
        return torch.empty(0, dtype=dtype)
    if num_bytes < HUGE_PAGE_BYTES and mapping is mmap.mmap:
        return torch.zeros(num_elements, dtype=dtype)
    memory = mapping(-1, num_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        try:
            memory.madvise(mmap.MADV_HUGEPAGE, 0, -(-used_bytes // mmap.PAGESIZE) * mmap.PAGESIZE)
        except OSError:
            pass  # the kernel lacks transparent huge pages; small ones work as well
    return torch.frombuffer(memory, dtype=dtype, count=num_elements)


def scratch(num_elements: int, dtype: torch.dtype = torch.float32, device: torch.device = CPU) -> torch.Tensor:
    """Return an uninitialized flat tensor for one step. Large ones on the CPU get huge pages, which come faster."""
    large = device == CPU and num_elements * dtype.itemsize >= MMAP_BYTES
    return allocate(num_elements, dtype) if large else torch.empty(num_elements, dtype=dtype, device=device)


def touch_pages(memory: torch.Tensor) -> None:
    """Make the kernel allocate all pages of a flat uint8 tensor now; overwrites its content."""
    memory[:: mmap.PAGESIZE].zero_()


def release_freed_memory() -> None:
    """Return freed memory to the kernel; takes a few ms, and slows down the next allocations."""
    if _MALLOC_TRIM is not None:
        _MALLOC_TRIM(0)


@cache
def retain_freed_memory() -> None:
    """Make the allocator keep the memory that a step frees, as the next step needs the same amount.

    Otherwise new pages take up to a tenth of a small model's step. Call this after the first step, which needed more.
    """
    if _stop_trimming():
        release_freed_memory()


def _stop_trimming() -> bool:
    """Tell glibc's allocator to keep freed memory; return False without glibc, or if the user has tuned that."""
    environment = " ".join([*os.environ, os.environ.get("GLIBC_TUNABLES", "")]).lower()
    if _MALLOPT is None or any(name in environment for name in ("trim_threshold", "mmap_threshold")):
        return False
    _MALLOPT(M_TRIM_THRESHOLD, -1)  # never trim
    _MALLOPT(M_MMAP_THRESHOLD, MMAP_BYTES)
    return True


def reserve_heap(num_bytes: int) -> None:
    """Prepare the heap to grow quickly by so many bytes: on huge pages, and without giving any back in between.

    This takes only addresses, and not even those if they are limited.
    """
    piece_bytes = MMAP_BYTES - HUGE_PAGE_BYTES  # larger ones don't come from the heap
    limits = {resource.getrlimit(kind)[0] for kind in (resource.RLIMIT_AS, resource.RLIMIT_DATA)}
    if num_bytes < piece_bytes or limits != {resource.RLIM_INFINITY} or not _stop_trimming():
        return
    libc = ctypes.CDLL(None)
    libc.malloc.restype = ctypes.c_void_p
    # Allocating and freeing leaves the address range in the heap, now marked for huge pages.
    pieces = [libc.malloc(ctypes.c_size_t(piece_bytes)) for _ in range(num_bytes // piece_bytes)]
    for address in filter(None, pieces):
        offset = address % mmap.PAGESIZE
        libc.madvise(ctypes.c_void_p(address - offset), ctypes.c_size_t(offset + piece_bytes), MADV_HUGEPAGE)
        libc.free(ctypes.c_void_p(address))


_MALLOC_TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
_MALLOPT = getattr(ctypes.CDLL(None), "mallopt", None)


Scalars = Mapping[str, float | int | bool | None]  # JSON-able values by name
SCALES_PREFIX = "scale."  # name prefix of scalars that belong to the sums of gradients, not to an optimizer

ALIGNMENT = 64  # in bytes; every tensor begins at a multiple of this, which keeps vector loads aligned


class TensorBlock:
    """Named flat tensors in one buffer, `raw`; blocks of the same kinds and length have the same memory layout."""

    def __init__(
        self, kinds: Mapping[str, torch.dtype], num_elements: int, allocate: Callable[..., torch.Tensor] = allocate
    ) -> None:
        """Allocate one buffer, and cut from it a tensor of `num_elements` for each name and dtype in `kinds`."""
        self.kinds = dict(kinds)
        self.num_elements = num_elements
        starts = []
        size = 0
        for dtype in self.kinds.values():
            starts.append(size)
            size += -(-num_elements * dtype.itemsize // ALIGNMENT) * ALIGNMENT
        self.raw = allocate(size, torch.uint8)
        self.tensors: dict[str, torch.Tensor] = {
            name: self.raw[start : start + num_elements * dtype.itemsize].view(dtype)
            for start, (name, dtype) in zip(starts, self.kinds.items(), strict=True)
        }


class ShardSlot(TensorBlock):
    """A block of tensors that holds one version of a shard."""

    def __init__(
        self, kinds: Mapping[str, torch.dtype], num_elements: int, allocate: Callable[..., torch.Tensor] = allocate
    ) -> None:
        super().__init__(kinds, num_elements, allocate)
        self.version: int | None = None
        self.scalars: Scalars = {}  # not per element, such as step counters; equal on every shard of a version


AUTO = "auto"
DRIVER = Path("/dev/nvidia0")  # exists where NVIDIA's driver has found a GPU
VISIBLE = "CUDA_VISIBLE_DEVICES"
WORKSPACE = "CUBLAS_WORKSPACE_CONFIG"
REPRODUCIBLE_WORKSPACES = (":4096:8", ":16:8")  # with other workspaces, products differ in their bits
FREED_TIMEOUT_S = 10.0  # timeout for the driver to free the memory of a dead process
FREED_POLL_S = 0.1  # interval at which the free memory is checked
FREED_STABLE_POLLS = 5  # after so many checks without a change, all memory is taken to be free
FAST_NUMERICS_REMEDY = "training.numerics = 'fast' if results may depend on which workers compute"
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
        seen = f"only {accelerator.type!r}"
    else:
        seen = f"no accelerator ({why_not_found})" if why_not_found else "no accelerator"
    remedy = f"use 'cpu', or set {VISIBLE}= to hide the GPU" if why_not_found else "use 'auto' or 'cpu'"
    problem = f"torch {torch.__version__} finds {seen} here; see `elaswave doctor`, or {remedy}"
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
    """Return the free and total memory of a device in bytes, or zeros where torch doesn't report them."""
    if device == CPU or not hasattr(torch.accelerator, "get_memory_info"):
        return DeviceMemory(0, 0)
    return DeviceMemory(*torch.accelerator.get_memory_info(device))


def peak_memory(device: torch.device) -> int:
    """Return this process's peak memory on a device in bytes, or 0 where torch doesn't report it."""
    if device == CPU or not hasattr(torch.accelerator, "max_memory_allocated"):
        return 0
    return torch.accelerator.max_memory_allocated(device)


def usable_memory(device: torch.device) -> int:
    """Return the bytes of a device that this process has or could get, or 0 where torch doesn't report them."""
    if device == CPU or not hasattr(torch.accelerator, "get_memory_info"):
        return 0
    return memory(device).free_bytes + torch.accelerator.memory_reserved(device)


def never_used_memory(device: torch.device) -> int:
    """Return the bytes of a device that this process could get beyond its peak so far: the room for extra copies."""
    return max(0, usable_memory(device) - peak_memory(device))


def utilization(device: torch.device) -> int | None:
    """Return the recent utilization of a device in percent, or None where it isn't reported."""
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


def explain_error(error: BaseException, device: torch.device, remedy: str) -> None:
    """Add a note to a device's error that says what it means for this worker; `remedy` is against too little memory."""
    if isinstance(error, torch.OutOfMemoryError):
        error.add_note(f"elaswave: {device} has too little memory for this worker: {remedy}")
    elif isinstance(error, getattr(torch, "AcceleratorError", ())):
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
    """Return the UUID that tells a GPU from all others, also on other hosts; empty where torch doesn't know it."""
    return str(getattr(torch.cuda.get_device_properties(device), "uuid", "")) if device.type == "cuda" else ""


def _tf32_settings() -> dict[str, bool | str]:
    """Return whether matrix products and convolutions round float32 to TF32 on a GPU.

    Scripts choose that, and so does `NVIDIA_TF32_OVERRIDE`, in which nodes may differ.
    """
    matmul = torch.backends.cuda.matmul
    cudnn = torch.backends.cudnn
    if os.environ.get("NVIDIA_TF32_OVERRIDE") == "0":
        return {}
    if not hasattr(cudnn, "conv"):  # before torch 2.9
        return {"products": matmul.allow_tf32, "convolutions": cudnn.allow_tf32}
    return {"products": matmul.fp32_precision == "tf32", "convolutions": cudnn.conv.fp32_precision == "tf32"}


def generators(device: torch.device) -> list[torch.Generator]:
    """Return the default random generator of the host, and that of the device if it has one."""
    by_index = [] if device == CPU else getattr(torch.get_device_module(device), "default_generators", ())
    if not by_index:
        return [torch.default_generator]
    return [torch.default_generator, *by_index[device.index : device.index + 1]]


def seed(key: int) -> None:
    """Seed the generators of all accelerators that this process uses."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is not None and (module := torch.get_device_module(accelerator)).is_initialized():
        for generator in getattr(module, "default_generators", ()):
            generator.manual_seed(key)


Read = Callable[[Sequence[torch.Tensor]], list[torch.Tensor]]
"""Copies tensors to the host, and waits for all of them together."""
Wait = Callable[[torch.Event], None]
PendingRead = tuple[torch.Tensor, Callable[[torch.Tensor], object]]
"""A tensor that may be on a device, and the function that takes its copy on the host."""


PINNED_PIECE_BYTES = 256 << 20  # by others' measurements, the driver pins so many touched bytes in about 30 ms


class _RegisteredMapping(mmap.mmap):
    """A mapping registered with CUDA, which devices can access by DMA as long as it exists.

    While the driver pins, other threads' calls of CUDA may wait with Python's lock, which stops the heartbeats.
    """

    def __init__(self, *_: object, **__: object) -> None:
        """Pin the new mapping by registering it with CUDA. If that fails, warn once and leave the rest unpinned."""
        self._registered = list[int]()
        with contextlib.suppress(OSError, AttributeError):  # this must come before the pages are touched
            self.madvise(mmap.MADV_HUGEPAGE)
        memory = torch.frombuffer(self, dtype=torch.uint8)
        for piece in memory.split_with_sizes(self._piece_sizes(memory)):
            touch_pages(piece)  # otherwise the driver allocates them, and takes ten times as long
            if int(_driver().cudaHostRegister(piece.data_ptr(), len(piece), 0)):  # an error code
                with contextlib.suppress(RuntimeError):
                    # Consume CUDA's pending error, or the script's next kernel would raise it.
                    torch.zeros(1, device="cuda")
                _warn_of_unpinned_memory()
                return
            self._registered.append(piece.data_ptr())

    def _piece_sizes(self, memory: torch.Tensor) -> list[int]:
        return [len(memory)]

    def __del__(self) -> None:
        with contextlib.suppress(Exception):  # at the end of the process the driver may have been unloaded
            for address in self._registered:
                _driver().cudaHostUnregister(address)


class _RegisteredInPieces(_RegisteredMapping):
    """A mapping that is registered piece by piece: shared memory mostly has small pages, which take longer to pin."""

    def _piece_sizes(self, memory: torch.Tensor) -> list[int]:
        return _sizes_in_pieces(memory)


def _sizes_in_pieces(memory: torch.Tensor) -> list[int]:
    """Return how many elements of a contiguous tensor lie between successive multiples of `PINNED_PIECE_BYTES`."""
    first = PINNED_PIECE_BYTES - memory.data_ptr() % PINNED_PIECE_BYTES
    bounds = 0, *range(first, memory.nbytes, PINNED_PIECE_BYTES), memory.nbytes
    return [(stop - start) // memory.itemsize for start, stop in pairwise(bounds)]


def copy_in_pieces(target: torch.Tensor, source: torch.Tensor, *, non_blocking: bool = False) -> torch.Tensor:
    """Copy between tensors of one shape, of which one may be contiguous memory from `mapping_for`; return `target`.

    Such host memory is pinned in pieces of `PINNED_PIECE_BYTES`, and CUDA refuses a copy that spans two of them.
    """
    on_host = target if target.is_cpu else source
    if target.is_cpu == source.is_cpu or on_host.data_ptr() % PINNED_PIECE_BYTES + on_host.nbytes <= PINNED_PIECE_BYTES:
        return target.copy_(source, non_blocking=non_blocking)
    if not target.is_contiguous():
        return target.copy_(copy_in_pieces(target.new_empty(target.shape), source))
    sizes = _sizes_in_pieces(on_host)
    pairs = zip(target.view(-1).split_with_sizes(sizes), source.reshape(-1).split_with_sizes(sizes), strict=True)
    for of_target, of_source in pairs:
        of_target.copy_(of_source, non_blocking=non_blocking)
    return target


def _driver() -> Any:
    return torch.cuda.cudart()


@cache
def _warn_of_unpinned_memory() -> None:
    worker_log.warning("CUDA can't pin host memory, so copies from the GPU are slower; check free memory and ulimit -l")


def mapping_for(device: torch.device) -> type[mmap.mmap]:
    """Return the class of memory mapping that a device copies to fastest; all such copies need `copy_in_pieces`."""
    return _RegisteredInPieces if device.type == "cuda" else mmap.mmap


def pinned(num_elements: int, dtype: torch.dtype, spare: int = 0, *, device: torch.device) -> torch.Tensor:
    """Return a zeroed flat tensor in pinned host memory, with sizes as for `allocate`.

    For CUDA, plain memory is registered with the driver, as other workers can't always read CUDA's own pinned memory.
    """
    if device.type == "cuda":
        return allocate(num_elements, dtype, spare, _RegisteredMapping)
    return torch.zeros(num_elements + spare, dtype=dtype, pin_memory=num_elements > 0)


def copy_to_device(value: Any, device: torch.device) -> Any:
    """Copy all tensors of a value to a device. The host doesn't wait, and may overwrite its tensors at once."""
    if device == CPU:
        return value
    return tree_map_only(torch.Tensor, lambda x: _pinned(x).to(device, non_blocking=True), value)


def _pinned(x: torch.Tensor) -> torch.Tensor:
    """Return a host tensor in pinned memory, which the device can read asynchronously.

    Copies from other memory block the host. Empty tensors, and tensors on a device, are returned as they are.
    """
    return x.pin_memory() if x.is_cpu and x.numel() else x


def fetch(value: Any) -> Any:
    """Copy all tensors of a value to the host, and wait for them."""
    return tree_map_only(torch.Tensor, lambda x: x.detach().cpu(), value)


def record_event(device: torch.device) -> torch.Event:
    """Record and return an event that completes when the device has done all operations submitted so far."""
    event = torch.Event(device)
    event.record()
    return event


def untracked(tensor: torch.Tensor) -> torch.Tensor:
    """Return an alias of a tensor for which `record_stream` does nothing, as CUDA's allocator doesn't know its storage.

    NCCL's sends and receives call that, so their memory can't be reused until the device has caught up with the host.
    That is needless if the present stream waits for them: they then use a tensor as a kernel of this stream does.
    """
    if not (tensor.is_cuda and tensor.numel()):
        return tensor
    storage: Any = tensor.untyped_storage()[:]  # a slice keeps the whole alive
    return tensor.new_empty(0).set_(storage, tensor.storage_offset(), tensor.shape, tensor.stride())


EVENT_POLL_S = 2e-4  # interval at which a thread looks whether a device has finished
NOTIFIER_CLOSE_S = 2.0  # the thread may be stuck in the driver of a failed device


class DeviceNotifier:
    """Makes the completion of device events visible to an epoll loop."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._watched: queue.SimpleQueue[tuple[torch.Event, threading.Event] | None] = queue.SimpleQueue()
        self._is_closed = False
        self._thread = threading.Thread(target=self._listen, name="elaswave-device", daemon=True)
        self._thread.start()

    def _listen(self) -> None:
        """Poll each watched device event in the notifier's thread, and make `fd` readable when the event completes."""
        while (watched := self._watched.get()) is not None:
            event, done = watched
            with contextlib.suppress(RuntimeError):  # the next use of the device raises the error again
                torch.accelerator.set_device_index(event.device.index)  # a new thread would begin to use device 0
                while not (self._is_closed or event.query()):  # `synchronize` would keep a core busy
                    time.sleep(EVENT_POLL_S)
            done.set()
            os.eventfd_write(self.fd, 1)
        os.close(self.fd)

    def watch(self, event: torch.Event) -> Callable[[], bool]:
        """Signal `fd` when an event completes; returns a function that says whether it has."""
        done = threading.Event()
        self._watched.put((event, done))
        return done.is_set

    def clear(self) -> None:
        """Reset `fd`, so that it is not readable until the next event completes."""
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.fd)

    def close(self) -> None:
        """Stop the listening thread, and wait for its end.

        The process aborts if a thread frees an event while the interpreter ends.
        """
        self._is_closed = True
        self._watched.put(None)
        self._thread.join(NOTIFIER_CLOSE_S)


def begin_to_fetch(tensor: torch.Tensor) -> torch.Tensor:
    """Start to copy a tensor to the host; the result is complete after an event that is recorded next."""
    if tensor.is_cpu:
        return tensor
    return torch.empty_like(tensor, device=CPU, pin_memory=True).copy_(tensor, non_blocking=True)


def fetch_all(tensors: Sequence[torch.Tensor], wait: Wait = torch.Event.synchronize) -> list[torch.Tensor]:
    """Copy tensors to the host and return the copies, with one wait for each device."""
    copies = [begin_to_fetch(tensor) for tensor in tensors]
    for device in {tensor.device for tensor in tensors if not tensor.is_cpu}:
        wait(record_event(device))
    return copies


def finish_reads(pending: Sequence[PendingRead], read: Read = fetch_all, *others: torch.Tensor) -> list[torch.Tensor]:
    """Copy the `pending` tensors to the host, and pass each copy to the function that is paired with the tensor.

    `read` does all copying with a single wait. The tensors in `others` are copied along, and their copies are returned.
    """
    copies = read([*(tensor for tensor, _ in pending), *others])
    for (_, receive), copy in zip(pending, copies, strict=False):
        receive(copy)
    return copies[len(pending) :]


class HostCopies:
    """Copies tensors to the host on a separate stream, so that the device can compute at the same time."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.Stream(device)

    def begin(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> torch.Event:
        """Begin to copy tensors to pinned memory, given as (memory, tensor); returns the event of completion."""
        self._stream.wait_stream(torch.accelerator.current_stream())
        arrived = torch.Event(self._device)
        with self._stream:
            for memory, tensor in pairs:
                memory.copy_(tensor, non_blocking=True)
                tensor.record_stream(self._stream)
            arrived.record(self._stream)
        return arrived

    def join(self) -> None:
        """Order later work on the device after the copies, as it may change what they read."""
        torch.accelerator.current_stream().wait_stream(self._stream)
