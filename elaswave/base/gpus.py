"""Asks NVIDIA's driver about the GPUs of this host. Nothing here creates a context, or needs torch.

The driver reads `CUDA_VISIBLE_DEVICES` once, when a process starts it, and doesn't work in forks of that process. So
`GpuListing` runs this file as a program, which imports nothing of elaswave.
"""

import contextlib
import ctypes
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

VISIBLE = "CUDA_VISIBLE_DEVICES"
NODE_GPUS = "ELASWAVE_NODE_GPUS"  # for workers: what their agent has found at its start, as JSON
DRIVER = "libcuda.so.1"
LISTING_TIMEOUT_S = 60.0
NOT_INITIALIZED = 3
MULTIPROCESSOR_COUNT = 16
CAPABILITY_MAJOR = 75
CAPABILITY_MINOR = 76
"""Numbers from `cuda.h`: the error `NOT_INITIALIZED`, and three attributes of a device."""


class GpuModel(NamedTuple):
    """The properties of a GPU's model, under the names that torch's device properties have."""

    name: str
    major: int
    minor: int
    total_memory: int
    multi_processor_count: int


class Gpu(NamedTuple):
    label: str  # its entry in `VISIBLE`: mostly an index, which changes when a GPU before it is lost
    uuid: str  # as `VISIBLE` takes it
    model: GpuModel


def parse(text: str) -> list[Gpu]:
    """Read a list of GPUs from the JSON that this program prints. Empty text gives no GPUs."""
    return [Gpu(label, uuid, GpuModel(*model)) for label, uuid, model in json.loads(text or "[]")]


def select(gpus: Sequence[Gpu], visible: str | None) -> list[Gpu]:
    """Return the GPUs that a value of `CUDA_VISIBLE_DEVICES` names, in its order.

    None selects all GPUs. A value that names any GPU outside of `gpus` selects none.
    """
    if visible is None:
        return list(gpus)
    by_name = {name: gpu for gpu in gpus for name in (gpu.label, gpu.uuid)}
    names = [name.strip() for name in visible.split(",")]
    return [by_name[name] for name in names] if by_name.keys() >= {*names} else []


def has_driver_started() -> bool:
    """Return whether this process has initialized NVIDIA's driver, after which its visible GPUs can't change."""
    return ctypes.CDLL(DRIVER).cuDeviceGetCount(ctypes.byref(ctypes.c_int())) != NOT_INITIALIZED


def start_driver(visible: str | None) -> list[str]:
    """Initialize the driver with the `visible` GPUs, and return the UUIDs of this process's GPUs.

    `visible` counts only if the driver has not started before.
    """
    driver = ctypes.CDLL(DRIVER)
    _set_visible_for_driver(visible)
    error = driver.cuInit(0)
    _set_visible_for_driver(os.environ.get(VISIBLE))
    count = ctypes.c_int()
    if error or driver.cuDeviceGetCount(ctypes.byref(count)):
        return []
    return [_uuid(driver, index) for index in range(count.value)]


def _set_visible_for_driver(visible: str | None) -> None:
    """Set or unset `CUDA_VISIBLE_DEVICES` in the C environment, which the driver reads.

    `os.environ` stays as it is, as libraries expect indices there.
    """
    if visible is None:
        os.unsetenv(VISIBLE)
    else:
        os.putenv(VISIBLE, visible)


def _handle(driver: ctypes.CDLL, index: int) -> ctypes.c_int:
    handle = ctypes.c_int()
    driver.cuDeviceGet(ctypes.byref(handle), index)
    return handle


def _uuid(driver: ctypes.CDLL, index: int) -> str:
    """Return a GPU's UUID as `CUDA_VISIBLE_DEVICES` takes it: `GPU-...`, or `MIG-...` for a partition of a GPU."""
    board_uuid = ctypes.create_string_buffer(16)
    instance_uuid = ctypes.create_string_buffer(16)
    driver.cuDeviceGetUuid(board_uuid, _handle(driver, index))
    driver.cuDeviceGetUuid_v2(instance_uuid, _handle(driver, index))
    return f"{'GPU' if board_uuid.raw == instance_uuid.raw else 'MIG'}-{UUID(bytes=instance_uuid.raw)}"


def _model(driver: ctypes.CDLL, index: int) -> GpuModel:
    """Query the CUDA driver for a GPU's name, compute capability, memory size and number of multiprocessors."""
    handle = _handle(driver, index)

    def attribute(number: int) -> int:
        value = ctypes.c_int()
        driver.cuDeviceGetAttribute(ctypes.byref(value), number, handle)
        return value.value

    name = ctypes.create_string_buffer(256)
    size = ctypes.c_size_t()
    driver.cuDeviceGetName(name, len(name), handle)
    driver.cuDeviceTotalMem_v2(ctypes.byref(size), handle)
    capability = attribute(CAPABILITY_MAJOR), attribute(CAPABILITY_MINOR)
    return GpuModel(name.value.decode(), *capability, size.value, attribute(MULTIPROCESSOR_COUNT))


def _visible_gpus() -> list[Gpu]:
    """Start the driver, and list the GPUs that this process sees. This runs in the child process of `GpuListing`."""
    visible = os.environ.get(VISIBLE)
    uuids = start_driver(visible)
    labels = visible.split(",") if visible else [str(index) for index in range(len(uuids))]
    return [Gpu(labels[index].strip(), uuid, _model(ctypes.CDLL(DRIVER), index)) for index, uuid in enumerate(uuids)]


class GpuListing:
    """A listing of the GPUs that asks the driver in a new process, which may take seconds."""

    def __init__(self, visible: str | None = None) -> None:
        """Start the listing in the background; `visible` is its `CUDA_VISIBLE_DEVICES`, by default this process's."""
        self._gpus: list[Gpu] = []
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", __file__],
            env=None if visible is None else {**os.environ, VISIBLE: visible},
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._is_pending = True

    def result(self) -> list[Gpu]:
        """Wait for the listing, and return its GPUs; none if there is no driver, or it doesn't answer."""
        if self._is_pending:
            with contextlib.suppress(subprocess.TimeoutExpired, ValueError):
                self._gpus = parse(self._process.communicate(timeout=LISTING_TIMEOUT_S)[0])
            self.close()
        return self._gpus

    def close(self) -> None:
        self._is_pending = False
        self._process.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # a process that hangs in the driver can't be killed
            self._process.communicate(timeout=1.0)


if __name__ == "__main__":
    json.dump(_visible_gpus(), sys.stdout)
