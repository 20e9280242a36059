"""Sharded master weights of a model that stays unsharded, as with ZeRO-1 and 2; `unsharded_weights` trains such models.

Optimizers, snapshots and checkpoints have the masters, under the names of the model's parameters. They have the fields
of FSDP2's units and parameters that the engine reads, so it treats both alike. Between steps each unsharded weight
equals its master, rounded: it needs no snapshot.
"""

import math
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor

from elaswave.base.allocation import scratch
from elaswave.base.device import CPU
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of, on_mesh, rows_of
from elaswave.engines.sharded.fsdp.held_tensors import place_in_memory, point_to
from elaswave.engines.sharded.fsdp.in_place import free_parameter
from elaswave.engines.sharded.fsdp.meshes import mesh_info_of
from elaswave.engines.sharded.fsdp.units import buckets_by_model, trained_parts
from elaswave.engines.sharded.memory.mapped_loading import source_regions
from elaswave.state.mapped_tensors import regions_of
from elaswave.state.numerics.collectives import CollectiveGroup

BUCKETS = 64  # of a model, so that the buffers of one take little memory beside the weights
BUCKET_MIN = 1 << 14  # elements
BUCKET_MAX = 1 << 27

_by_weight: "WeakValueDictionary[int, Master]" = WeakValueDictionary()


class Master:
    """The sharded master of one parameter, whose unsharded weight is `whole`.

    Its shard is a view of that weight, unless it has another dtype or device.

    Attributes:
        is_stale: the master has changed, and the unsharded weight lacks the shards of the other workers.
    """

    def __init__(self, whole: nn.Parameter, mesh_info: Any, device: torch.device, *, bf16: bool, offload: bool) -> None:
        """Move the weight `whole` to `device`, and make its master from this worker's shard of it.

        Args:
            mesh_info: FSDP2's description of the workers that share the master.
            bf16: the weight becomes bfloat16; its master is float32 if it is trained.
            offload: the master lies on the host.
        """
        given = whole.data
        is_narrowed = bf16 and given.is_floating_point()
        self.whole = whole
        self._unsharded_param = whole  # FSDP2's name for it, which the engine reads
        self.mesh_info = mesh_info
        self.device = CPU if offload else device
        self.is_stale = True
        self._dtype = torch.float32 if is_narrowed and whole.requires_grad else given.dtype
        self._is_trained = whole.requires_grad
        whole.data = given.to(device, torch.bfloat16 if is_narrowed else given.dtype).contiguous()
        self.sharded_param: Any = nn.Parameter(self._new_shard(), whole.requires_grad)
        self._version = self.sharded_param._version
        if not self.is_view:
            local_shard_of(self.sharded_param).copy_(self._shard_in(given))
        _by_weight[id(whole)] = self

    def _shard_in(self, whole: torch.Tensor) -> torch.Tensor:
        """Return a view of this worker's shard of an unsharded tensor."""
        rows = rows_of(len(whole), self.mesh_info.shard_mesh_size, self.mesh_info.shard_mesh_rank)
        return whole.data[rows.start : rows.stop]

    def _new_shard(self) -> DTensor:
        """Return this worker's shard of the unsharded weight as a DTensor, and set the sizes that FSDP2 would have."""
        shape = self.whole.shape
        shard = self._shard_in(self.whole).to(self.device, self._dtype)
        self.sharded_size = shard.shape
        self.padded_sharded_param_size = _padded_shard(shape, self.mesh_info.shard_mesh_size)
        return on_mesh(shard, shape, self.mesh_info.mesh)

    @property
    def is_view(self) -> bool:
        """Whether the master's shard shares its memory with the unsharded weight."""
        return place_in_memory(local_shard_of(self.sharded_param)) == place_in_memory(self._shard_in(self.whole))

    def reshard_for(self, mesh_info: Any) -> None:
        """Reshard the master in place for other members, from the values of the unsharded weight."""
        self.mesh_info = mesh_info
        self.sharded_param.grad = None
        point_to(self.sharded_param, self._new_shard())

    def publish(self) -> None:
        """Copy the changed master into this worker's shard of the unsharded weight, and mark that weight as stale."""
        self.is_stale = True
        self._version = self.sharded_param._version
        if not self.is_view:
            self._shard_in(self.whole).copy_(local_shard_of(self.sharded_param))

    def adopt_changes(self) -> None:
        """Copy the elements that the script has changed in the unsharded weight into the master.

        The other elements keep their higher precision. If the script has changed the master itself, that is published
        instead.
        """
        if self.sharded_param._version != self._version:  # through the groups of an optimizer
            self.publish()
        elif not self.is_view:
            shard = local_shard_of(self.sharded_param)
            of_unsharded = self._shard_in(self.whole).to(shard.device)
            shard.copy_(torch.where(shard.to(of_unsharded.dtype) == of_unsharded, shard, of_unsharded))

    def assign(self, value: torch.Tensor) -> None:
        """Set both the unsharded weight and the master from an unsharded tensor."""
        self.whole.data.copy_(value.detach())
        local_shard_of(self.sharded_param).copy_(self._shard_in(value))

    def follow_freezing(self) -> None:
        """Give the unsharded weight and the master the same `requires_grad`, following the one that has changed.

        The script freezes the unsharded weight, and a state that is loaded freezes the master.
        """
        if self.whole.requires_grad != self.sharded_param.requires_grad:
            self.whole.requires_grad_(not self._is_trained)
            self.sharded_param.requires_grad_(not self._is_trained)
        self._is_trained = self.whole.requires_grad


class Bucket:
    """Masters whose weights are gathered together, and whose gradients are reduced together."""

    post_forward_mesh_info = None

    def __init__(self, masters: Sequence[Master]) -> None:
        self.fsdp_params = masters
        self.mesh_info = masters[0].mesh_info
        self.device = masters[0].whole.device

    def reshard(self) -> None:
        """Bring the masters' `requires_grad` up to date; the engine calls this before it reads the masters."""
        for master in self.fsdp_params:
            master.follow_freezing()

    def packed(self, gradients: Mapping[Master, torch.Tensor]) -> torch.Tensor:
        """Pack gradients into a row for each shard, as FSDP2 does to reduce them; zeros stand for missing gradients."""
        shards = self.mesh_info.shard_mesh_size
        trained = trained_parts(self)
        widths = [master.padded_sharded_param_size.numel() for master in trained]
        rows = scratch(shards * sum(widths), trained[0].whole.dtype, self.device).zero_().view(shards, -1)
        for master, columns in zip(trained, rows.split(widths, 1), strict=True):
            if master in gradients:
                for in_columns, in_gradient in _same_elements(columns, gradients[master].to_dense().contiguous()):
                    in_columns.copy_(in_gradient)
        return rows


def add_masters(
    model: nn.Module, mesh: DeviceMesh, left_out: Container[nn.Parameter], *, bf16: bool, offload: bool
) -> None:
    """Move a model's parameters to the mesh's device, one at a time, and give them sharded master weights.

    Nothing is sent. Parameters that are `left_out` get none; for `bf16` and `offload`, see `Master`.
    """
    wholes = [whole for whole in model.parameters() if whole not in left_out and master_of(whole) is None]
    if not wholes:
        return
    mesh_info, device = mesh_info_of(mesh)
    by_kind = dict[tuple[bool, torch.dtype], list[Master]]()
    for whole, region in zip(wholes, regions_of(wholes), strict=True):
        dtype_in_file = whole.dtype
        master: Any = Master(whole, mesh_info, device, bf16=bf16, offload=offload)
        if region is not None and master.sharded_param.dtype == dtype_in_file:
            source_regions[master] = region
        by_kind.setdefault((whole.requires_grad, whole.dtype), []).append(master)
    limit = min(BUCKET_MAX, max(BUCKET_MIN, sum(whole.numel() for whole in wholes) // BUCKETS))
    buckets = [Bucket(masters) for of_kind in by_kind.values() for masters in _runs(of_kind, limit)]
    buckets_by_model.setdefault(model, []).extend(buckets)


def _runs(masters: Sequence[Master], limit: int) -> list[list[Master]]:
    """Split the masters into consecutive runs of at most `limit` elements; a larger master is a run by itself."""
    runs = list[list[Master]]()
    room = -1  # so that the first master begins a run
    for master in masters:
        if master.whole.numel() > room:
            runs.append([])
            room = limit
        runs[-1].append(master)
        room -= master.whole.numel()
    return runs


def remove_masters(model: nn.Module) -> None:
    """Free a model's master weights after its training, which leaves it a plain unsharded model."""
    for bucket in buckets_by_model.pop(model, ()):
        for master in bucket.fsdp_params:
            del _by_weight[id(master.whole)]
            free_parameter(master, master.device)


def master_of(parameter: Any) -> Master | None:
    """Return the sharded master weight of an unsharded parameter, or None if it has none."""
    return _by_weight.get(id(parameter))


def optimized(parameter: Any) -> Any:
    """Return the tensor that an optimizer has for a parameter: its master's sharded parameter, or else itself."""
    return parameter if (master := master_of(parameter)) is None else master.sharded_param


@contextmanager
def showing_masters(models: Iterable[nn.Module], *, are_written: bool = False) -> Iterator[None]:
    """Let models have their masters as parameters in this context, as if FSDP2 had sharded them.

    With `are_written`, the masters are copied into the unsharded weights at its end.
    """
    tables = [module._parameters for model in models if _by_weight for module in model.modules()]
    places = [(table, name, master) for table in tables for name in table if (master := master_of(table[name]))]
    for table, name, master in places:
        table[name] = master.sharded_param
    try:
        yield
    finally:
        for table, name, master in places:
            table[name] = master.whole
            if are_written:
                master.publish()


def fill_from_owners(workers: CollectiveGroup, wholes: Sequence[torch.Tensor]) -> None:
    """Fill unsharded tensors of one dtype with the local shards of all workers, by an all-gather.

    This worker's own shard stays, even if the gather fails.
    """
    if workers.size == 1:
        return
    widths = [_padded_shard(whole.shape, workers.size).numel() for whole in wholes]
    own_row = scratch(sum(widths), wholes[0].dtype, wholes[0].device).zero_()
    for whole, piece in zip(wholes, own_row.split(widths), strict=True):
        elements = whole.view(-1)[workers.rank * len(piece) :][: len(piece)]
        piece[: len(elements)].copy_(elements)
    rows = scratch(workers.size * len(own_row), own_row.dtype, own_row.device).view(workers.size, -1)
    workers.all_gather(own_row, rows.view(-1))
    rows[workers.rank].copy_(own_row)
    for whole, columns in zip(wholes, rows.split(widths, 1), strict=True):
        for in_columns, in_whole in _same_elements(columns, whole):
            in_whole.copy_(in_columns)


def _padded_shard(shape: torch.Size, shards: int) -> torch.Size:
    """Return the shape of one shard of a tensor, padded so that all shards have equally many rows."""
    return torch.Size([math.ceil(shape[0] / shards), *shape[1:]])


def _same_elements(columns: torch.Tensor, whole: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield pairs of views of the same elements: in a buffer with a padded shard in each row, and in `whole`."""
    width = columns.shape[1]
    num_full, rest = divmod(whole.numel(), width or 1)
    yield columns[:num_full], whole.view(-1)[: num_full * width].view(num_full, width)
    if rest:
        yield columns[num_full, :rest], whole.view(-1)[-rest:]
