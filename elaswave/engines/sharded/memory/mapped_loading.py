"""Lets `fully_shard` read only this worker's shard of a parameter that is mapped from a file, and notes that file.

Weights that transformers or the script converts on the CPU are written to `TMPDIR`, one at a time, and mapped from
there. Each process converts all of them, but a node stores them once.
"""

from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.distributed.fsdp._fully_shard import _fsdp_init
from torch.distributed.fsdp._fully_shard._fsdp_param import FSDPParam
from torch.utils.weak import WeakIdKeyDictionary

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.dtensors import shard_rows
from elaswave.state.mapped_tensors import FileRegion, regions_of

MAPPED_LOADING = Patch(
    name="mapped-loading",
    replaces=(
        "torch.distributed.fsdp._fully_shard._fsdp_init:_move_states_to_device",
        "torch.distributed.fsdp._fully_shard._fsdp_param:FSDPParam._init_sharded_param",
    ),
    reason=(
        "`fully_shard` would copy whole parameters to the GPU before it cuts them, and forget which files they came "
        "from, so that frozen weights needed snapshots."
    ),
    tested="torch",
    switch="Only for parameters that are mapped from files: clone them before `fully_shard`.",
)

MAPPED_LOADING.check()

source_regions = WeakKeyDictionary[FSDPParam, FileRegion]()
"""The file that each sharded parameter was read from."""

_pending_regions = WeakIdKeyDictionary()  # regions by parameter, between the two calls below
_move_states_to_device = _fsdp_init._move_states_to_device
_init_sharded_param = FSDPParam._init_sharded_param


def read_shards_only() -> None:
    """Patch `fully_shard` for good, so that it reads only the local shard of a parameter that is mapped from a file."""
    _fsdp_init._move_states_to_device = _move_unmapped  # pyrefly: ignore [bad-assignment]
    FSDPParam._init_sharded_param = _shard_parameter  # pyrefly: ignore [bad-assignment]


def _move_unmapped(parameters: list[nn.Parameter], *args: Any) -> None:
    """Move parameters to the device as FSDP2 does, except those mapped from files, whose regions are noted."""
    regions = zip(parameters, regions_of(parameters), strict=True)
    _pending_regions.update({parameter: region for parameter, region in regions if region and parameter.ndim})
    _move_states_to_device([parameter for parameter in parameters if parameter not in _pending_regions], *args)


def _shard_parameter(
    fsdp_param: FSDPParam, parameter: nn.Parameter, device: torch.device, placement: Any, mesh_info: Any, *args: Any
) -> None:
    """Shard a parameter as FSDP2 does; of one that is mapped from a file, note the file and read only the shard.

    With a custom placement, the unsharded parameter is read.
    """
    if (region := _pending_regions.pop(parameter, None)) is not None:
        source_regions[fsdp_param] = region
    if region is None or device.type == "cpu":
        _init_sharded_param(fsdp_param, parameter, device, placement, mesh_info, *args)
        return
    on_device = _shard_on_device(parameter, device, mesh_info) if placement is None else parameter.detach().to(device)
    device_parameter = nn.Parameter(on_device, parameter.requires_grad)
    # torch marks a parameter with an attribute, to refuse one that two units share
    attributes_before = {*vars(device_parameter)}
    vars(device_parameter).update(vars(parameter))
    _init_sharded_param(fsdp_param, device_parameter, device, placement, mesh_info, *args)
    vars(parameter).update(
        {name: value for name, value in vars(device_parameter).items() if name not in attributes_before}
    )


def _shard_on_device(parameter: nn.Parameter, device: torch.device, mesh_info: Any) -> torch.Tensor:
    """Return a full-size tensor on the device in which only the local shard, which torch keeps, is filled."""
    rows = shard_rows(
        len(parameter), getattr(mesh_info, "shard_mesh_size", 1), getattr(mesh_info, "shard_mesh_rank", 0)
    )
    full_size = torch.empty(parameter.shape, dtype=parameter.dtype, device=device)
    full_size[rows.start : rows.stop].copy_(parameter.detach()[rows.start : rows.stop])
    return full_size
