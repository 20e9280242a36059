"""Restricts a worker to its own GPU, as a framework that sees no launcher takes the first GPU, or all."""

import os
from typing import Any

import torch

from elaswave.base.device import visible_device_name
from elaswave.base.gpus import VISIBLE
from elaswave.base.internals import CUDA_INTERNALS
from elaswave.core.joining import wait_for_local_rank
from elaswave.launch.worker import arrival, gpu_gate
from elaswave.launch.worker.gpu_claim import gpu_claim
from elaswave.launch.worker.node_client import LOCAL_RANK, given_local_rank

SPREADING_MAPS = ("auto", "balanced", "balanced_low_0", "sequential")  # values of transformers' `device_map`


def hide_other_gpus() -> int | None:
    """Hide all GPUs but this worker's own.

    Returns the index of its GPU if the others stay visible, as the driver has started before; otherwise None.
    """
    if gpu_claim.candidates and gpu_gate.install():
        gpu_claim.make_exclusive(int(given_local_rank() or 0), wait_for_local_rank)
        index = gpu_claim.index if len(gpu_claim.seen) > 1 else None
    else:
        index = _hide_by_index()
    if index is not None:
        torch.cuda.set_device(index)
    return index


def on_own_gpu(device_map: Any) -> Any:
    """Return a `device_map` that uses this worker's GPU, as no map may take those of other workers.

    A map that names one GPU, mostly by the rank, means this worker's.
    """
    if not gpu_claim.is_exclusive:
        return device_map
    index = gpu_claim.index or 0
    if device_map in SPREADING_MAPS:
        return {"": index} if len(gpu_claim.seen) > 1 else device_map
    devices = device_map if isinstance(device_map, dict) else {"": device_map}
    named_gpus = {device for device in devices.values() if isinstance(device, int) or str(device).startswith("cuda")}
    if len(named_gpus) != 1:
        return device_map
    return {name: index if device in named_gpus else device for name, device in devices.items()}


def _hide_by_index() -> int | None:
    """Hide the other GPUs by the local rank, where NVIDIA's driver or elaswave's own agent is missing.

    Returns what `hide_other_gpus` returns.
    """
    count = torch.cuda.device_count()
    if count and arrival.is_spare() and LOCAL_RANK not in os.environ:
        wait_for_local_rank()  # a framework moves the model to a GPU, and that is in use until then
    if count <= 1:
        return None
    local_rank = int(given_local_rank() or 0)
    os.environ[VISIBLE] = visible_device_name(os.environ.get(VISIBLE, ""), count, local_rank)
    CUDA_INTERNALS.check()
    return None if torch._C._cuda_getDeviceCount() == 1 else local_rank % count
