"""Which device a worker gets, which kernels it may use there, and what threads and failures leave behind."""

import ctypes
import errno
import mmap
import os
import select
import subprocess
import sys
import weakref
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import elaswave as ew
from elaswave.base import device, device_copies
from elaswave.core.member import Member
from elaswave.errors import ConfigError
from elaswave.state.numerics.threads import pin_threads


@pytest.fixture
def eight(monkeypatch: pytest.MonkeyPatch):
    """A host with eight accelerators."""
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: torch.device("cuda"))
    monkeypatch.setattr(torch.accelerator, "device_count", lambda: 8)


def test_each_worker_of_a_host_has_one_and_shares_it_when_there_are_too_few(eight):
    assert [str(device.choose("auto", rank)) for rank in (0, 7, 9)] == ["cuda:0", "cuda:7", "cuda:1"]
    assert device.choose("cuda", 3) == torch.device("cuda", 3)
    assert device.choose("cpu", 3) == device.CPU


def test_without_an_accelerator_auto_is_the_cpu(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: None)
    assert device.choose("auto", 5) == device.CPU
    with pytest.raises(ConfigError, match=r"training.device = 'cuda': torch .* finds no accelerator here"):
        device.choose("cuda", 0)


def test_a_gpu_that_torch_does_not_find_is_no_reason_for_the_cpu(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def fail() -> None:
        raise RuntimeError("The NVIDIA driver on your system is too old (found version 12040).\nPlease update it")

    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda check_available: None)
    monkeypatch.setattr(torch.cuda, "init", fail)
    monkeypatch.setattr(device, "DRIVER", tmp_path / "nvidia0")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert device.choose("auto", 0) == device.CPU
    (tmp_path / "nvidia0").touch()
    for wanted in ("auto", "cuda"):
        with pytest.raises(
            ConfigError, match=r"no accelerator \(.* too old \(found version 12040\)\) here; .* use 'cpu'"
        ):
            device.choose(wanted, 0)
    assert device.choose("cpu", 0) == device.CPU
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert device.choose("auto", 0) == device.CPU


def test_another_kind_than_there_is_is_refused(eight):
    with pytest.raises(ConfigError, match="finds only 'cuda' here"):
        device.choose("xpu", 0)


@pytest.fixture
def current(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Devices that threads have chosen."""
    chosen = list[int]()
    monkeypatch.setattr(torch.accelerator, "set_device_index", chosen.append)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", True)
    return chosen


def test_products_repeat_their_bits_unless_fast_ones_are_wanted(current: list[int], monkeypatch: pytest.MonkeyPatch):
    cuda = torch.device("cuda", 3)
    assert (
        os.environ[device.WORKSPACE] in device.REPRODUCIBLE_WORKSPACES
    )  # set when elaswave was imported, before any product
    monkeypatch.setenv(device.WORKSPACE, ":4096:2:16:8")
    device.enter(cuda, exactly=False)
    assert torch.backends.cudnn.benchmark
    with pytest.raises(
        ConfigError, match=r"CUBLAS_WORKSPACE_CONFIG = ':4096:2:16:8': .* or training.numerics = 'fast'"
    ):
        device.enter(cuda)
    monkeypatch.setenv(device.WORKSPACE, ":16:8")
    device.enter(cuda)
    assert not torch.backends.cudnn.benchmark
    assert current == [3, 3, 3]


@pytest.mark.parametrize(
    ("message", "remedy"),
    [
        ("cumsum_cuda_kernel does not have a deterministic implementation, but you set {}", "replace it"),
        ("Deterministic backward not supported for hdim 256.", "FLASH_ATTENTION_DETERMINISTIC=0"),
        ("Deterministic behavior was enabled with either {} or {}, but ... it uses CuBLAS", "import elaswave before"),
    ],
)
def test_an_operation_without_deterministic_kernels_is_explained(message: str, remedy: str):
    error = RuntimeError(message.replace("{}", "'torch.use_deterministic_algorithms(True)'"))
    device.explain_error(error, torch.device("cuda", 0), "less")
    (note,) = error.__notes__
    assert remedy in note
    assert "training.numerics = 'fast'" in note


def test_an_import_asks_libraries_for_kernels_that_repeat_their_bits():
    wanted = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}
    environment = {name: value for name, value in os.environ.items() if name not in wanted}
    program = f"import os, elaswave; assert {wanted}.items() <= os.environ.items()"
    subprocess.run([sys.executable, "-c", program], env=environment, check=True, timeout=60)


@pytest.mark.parametrize(("exactly", "value"), [(True, "1"), (False, None)])
def test_only_exact_numerics_ask_for_deterministic_flash_attention(exactly, value):
    os.environ.pop("FLASH_ATTENTION_DETERMINISTIC", None)
    pin_threads(1, exactly=exactly)
    assert os.environ.get("FLASH_ATTENTION_DETERMINISTIC") == value


def test_workers_compare_how_their_gpus_round(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "A")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(multi_processor_count=9))
    kinds = [device.kind(torch.device("cuda", 0))]
    torch.backends.cuda.matmul.allow_tf32 = True
    try:
        kinds += [device.kind(torch.device("cuda", 0))]
        monkeypatch.setenv("NVIDIA_TF32_OVERRIDE", "0")
        kinds += [device.kind(torch.device("cuda", 0))]
    finally:
        torch.backends.cuda.matmul.allow_tf32 = False
    default, products = "convolutions in TF32", "products in TF32"
    assert [(default in one, products in one) for one in kinds] == [(True, False), (True, True), (False, False)]


def test_a_thread_that_waits_uses_the_devices_own_context_and_no_core(current: list[int]):
    class Event:
        device, looks = torch.device("cuda", 5), 3

        def query(self) -> bool:
            self.looks -= 1
            return not self.looks

    notifier = device_copies.DeviceNotifier()
    done = notifier.watch(Event())  # type: ignore[arg-type]
    assert select.select([notifier.fd], [], [], 30)[0]
    assert done()
    assert current == [5]
    notifier.close()


@pytest.mark.parametrize("completes", [True, False])
def test_a_closed_notifier_leaves_no_event_to_be_freed_while_the_interpreter_ends(completes, current, monkeypatch):
    class Event:
        device = torch.device("cuda", 5)

        def query(self):
            return completes

    monkeypatch.setattr(device_copies, "NOTIFIER_CLOSE_S", 30)
    notifier = device_copies.DeviceNotifier()
    event = Event()
    reference = weakref.ref(event)
    notifier.watch(event)
    del event
    notifier.close()
    assert reference() is None


def test_the_generators_of_any_accelerator_are_found(monkeypatch: pytest.MonkeyPatch):
    module = SimpleNamespace(is_initialized=lambda: True, default_generators=[torch.Generator(), torch.Generator()])
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("xpu"))
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    assert device.accelerator_generators() == module.default_generators


def test_memory_of_the_dead_is_waited_for_as_long_as_it_comes_back():
    free, pauses = iter([10, 10, 10, 30, 50, *[50] * device.FREED_STABLE_POLLS, 99]), []  # it comes back after a while
    device.wait_until_freed(lambda: next(free), pause=pauses.append)
    assert len(pauses) == 4 + device.FREED_STABLE_POLLS
    assert next(free) == 99


def test_workers_compare_the_kinds_of_their_own_devices(eight, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(device, "kind", str)
    config = ew.load_config(None, ["--training.device=auto"])
    clients = [SimpleNamespace(wait_for_local_rank=partial(tuple, (rank, False))) for rank in (0, 5)]
    kinds = [Member.device_kind.func(SimpleNamespace(config=config, client=client)) for client in clients]
    assert kinds == ["cuda:0", "cuda:5"]


def test_memory_that_cuda_is_told_of_is_taken_back_when_it_is_freed(monkeypatch: pytest.MonkeyPatch):
    known = set()

    class Driver:
        def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
            known.add(address)
            return 0

        def cudaHostUnregister(self, address: int) -> int:
            known.remove(address)
            return 0

    monkeypatch.setattr(torch.cuda, "cudart", Driver)
    memory = device_copies.pinned(1 << 20, torch.float32, device=torch.device("cuda", 0))
    part = memory[5:]
    assert known == {memory.data_ptr()}
    assert memory.sum() == 0
    del memory
    assert known
    del part
    assert not known


def test_shared_memory_is_pinned_in_pieces_that_have_their_pages(monkeypatch: pytest.MonkeyPatch):
    piece_bytes = 4 * mmap.PAGESIZE
    sizes = dict[int, int]()

    class Driver:
        def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
            resident = ctypes.create_string_buffer(size // mmap.PAGESIZE)
            assert ctypes.CDLL(None).mincore(ctypes.c_void_p(address), ctypes.c_size_t(size), resident) == 0
            assert all(page & 1 for page in resident.raw)
            sizes[address] = size
            return 0

        cudaHostUnregister = sizes.pop

    monkeypatch.setattr(torch.cuda, "cudart", Driver)
    monkeypatch.setattr(device_copies, "PINNED_PIECE_BYTES", piece_bytes)
    memory = device_copies.mapping_for(torch.device("cuda", 0))(-1, 3 * piece_bytes)
    assert (max(sizes.values()), sum(sizes.values())) == (piece_bytes, len(memory))
    del memory
    assert not sizes


def test_memory_that_cuda_does_not_register_leaves_no_error_for_later_kernels(monkeypatch: pytest.MonkeyPatch):
    last, zeros = list[str](), torch.zeros

    class Driver:
        def cudaHostRegister(self, address: int, size: int, flags: int) -> int:
            last.append("CUDA error: out of memory")
            return 2

    def kernel(*sizes: int, device: object = None, **more: Any) -> torch.Tensor:
        """Raises the last error and forgets it, as torch does after each launch."""
        if device == "cuda" and last:
            raise RuntimeError(last.pop())
        return zeros(*sizes, **more)

    monkeypatch.setattr(torch.cuda, "cudart", Driver)
    monkeypatch.setattr(torch, "zeros", kernel)
    assert device_copies.pinned(1 << 20, torch.float32, device=torch.device("cuda", 0)).sum() == 0
    torch.zeros(1, device="cuda")


@pytest.mark.parametrize(
    "allocate", [lambda size: torch.empty(size, dtype=torch.uint8), bytearray, lambda size: mmap.mmap(-1, size)]
)
def test_a_lack_of_host_memory_is_called_that_whoever_allocates(allocate):
    with pytest.raises((RuntimeError, MemoryError, OSError)) as caught:
        allocate(1 << 60)
    device.explain_error(caught.value, device.CPU, "less")
    assert caught.value.__notes__ == ["elaswave: the host has too little memory for this worker: less"]
    assert not device.is_lack_of_memory(OSError(errno.ENOSPC, "out of memory cards"))


def test_the_room_on_a_gpu_is_within_the_fraction_that_the_process_may_use(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda _: (600, 1000))
    monkeypatch.setattr(torch.accelerator, "memory_reserved", lambda _: 100)
    for fraction, usable in (1.0, 700), (0.25, 250):
        monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda _, fraction=fraction: fraction)
        assert device.usable_memory(torch.device("cuda", 0)) == usable
