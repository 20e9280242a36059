"""Finds plain tensors that the script carries from step to step, and that a failure or a resume would spoil.

One that belongs to a local shard counts as lost when its worker may have got another shard, or another worker's tensor.
"""

import weakref
from collections.abc import Iterator, Mapping
from itertools import islice
from types import FrameType, ModuleType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.fsdp.dtensors import local_shard_of
from elaswave.engines.sharded.fsdp.held_tensors import storage_and_offset
from elaswave.engines.sharded.snapshots.committed import CommittedShards
from elaswave.errors import NotElastic, with_remedy
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.kind import Driver
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.objects import is_of_script
from elaswave.script.variables.undo import is_plain

NAMES_MAX = 3
OF_SHARDS = "of_shards"  # in a checkpoint: the number of workers, and the paths of the tensors of their shards
HAS_SHARD_SHAPE = (
    "outlives a step with the shape of this worker's shard, which is another one after a failure",
    "compute it from whole weights, or from the sharded parameter itself and give it to job.keep",
)
NOT_SAVED = (
    "the steps change {names}, which the Trainer's checkpoints lack: to resume with them, make them a module in an "
    "attribute of the Trainer"
)


class _TensorVersion(NamedTuple):
    tensor: weakref.ref[torch.Tensor]
    version: int


class ScriptTensors:
    """Watches the script's plain tensors between steps. It reads no values, so it doesn't wait for a device.

    Attributes:
        inspections_due: how many of the next steps need `inspect`, as the script has taken a new kind of shard.
    """

    def __init__(self, engine: ShardedCore, shards: CommittedShards) -> None:
        self._shards = shards
        self._engine = engine
        self._shard_shapes = set[torch.Size]()
        self._versions = dict[str, _TensorVersion]()
        self._of_shards = list[str]()
        self._workers: tuple[str, ...] = ()  # whose shards these tensors belong to
        self.inspections_due = 0

    def note_local(self, shard: torch.Tensor) -> None:
        """Note a shard that `to_local` returns, if the script itself has called that outside of a batch.

        Libraries call it, too, and so do layers for their activations.
        """
        loop = self._engine.loop
        # The script's call is the second frame; the first is that of the patched `to_local`.
        caller = None if loop.status.is_computing else next(islice(loop.script.frames(), 1, None), None)
        if caller is not None and is_of_script(caller.f_globals.get("__name__", "")):
            self.note_shard(shard)

    def note_shard(self, shard: torch.Tensor) -> None:
        """Note the shape of a local shard that the script has taken as a plain tensor."""
        if shard.shape not in self._shard_shapes and (self._engine.grid.shards > 1 or not self._engine.has_begun):
            self._shard_shapes.add(shard.shape)
            self.inspections_due = 2

    def note_recovery(self) -> None:
        """Count the tensors of shards as lost, if the workers have changed: a standby has built another shard."""
        if self._engine.loop.workers.ids != self._workers:
            self._engine.loop.script.changes.lost.update(self._of_shards)

    def for_checkpoint(self) -> dict[str, Any]:
        return {OF_SHARDS: [len(self._workers), self._of_shards]} if self._of_shards else {}

    def resume(self, checkpoint: Mapping[str, Any]) -> None:
        """Count a checkpoint's tensors of shards as lost, unless each worker gets back its own."""
        num_workers, paths = checkpoint.get(OF_SHARDS, (0, []))
        loop = self._engine.loop
        num_ranks = loop.ranks.sharded.size or 1  # an own loop has one set of variables for all workers
        if not num_workers == num_ranks == dist.get_world_size():
            loop.script.changes.lost.update(paths)

    def inspect(self) -> None:
        """Look, between two steps, for plain tensors that a failure or a resume would spoil.

        A tensor that has a local shard's shape and changes between steps is taken for a moving average of weights. That
        raises NotElastic while a framework's script can still fall back to running as under torchrun.
        """
        loop = self._engine.loop
        self.inspections_due = max(0, self.inspections_due - 1)
        previous = self._versions
        tensors = dict(self._tensors())
        self._versions = {
            path: _TensorVersion(weakref.ref(tensor), tensor._version) for path, tensor in tensors.items()
        }
        persistent = [path for path in tensors if path in previous]
        replaced = {path for path in persistent if previous[path].tensor() is not tensors[path]}
        modified_in_place = [
            path for path in persistent if path not in replaced and previous[path].version != tensors[path]._version
        ]
        shard_shaped = [path for path in persistent if tensors[path].shape in self._shard_shapes]
        moving_averages = [path for path in shard_shaped if path in modified_in_place or path in replaced]
        if (
            moving_averages
            and self._engine.grid.shards > 1
            and loop.status.kind.driver is Driver.FRAMEWORK
            and this_worker.may_fall_back
        ):
            raise NotElastic("a tensor", format_paths(moving_averages[:1]), *HAS_SHARD_SHAPE)
        self._of_shards = shard_shaped if self._engine.grid.shards * self._engine.grid.mp_size > 1 else []
        self._workers = loop.workers.ids
        if shard_shaped:
            loop.checks.hints.tell_any_script(
                "shards", f"{format_paths((moving_averages or shard_shaped)[:1])} {with_remedy(*HAS_SHARD_SHAPE)}"
            )
        changed = [path for path in (*modified_in_place, *sorted(replaced)) if tensors[path].ndim]
        if changed and loop.status.kind.driver is Driver.FRAMEWORK and self._engine.save_together is not None:
            loop.checks.hints.tell_any_script("not saved", NOT_SAVED.format(names=format_paths(changed[:NAMES_MAX])))

    def _tensors(self) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the plain floating-point tensors in the script's objects, with their paths.

        A variable of the script counts unless it is assigned anew.
        """
        engine = self._engine
        snapshotted = {storage_and_offset(local_shard_of(tensor)) for tensor in self._shards.tensors()}
        for container in engine.loop.script.reachable_objects():
            if container.path.endswith("._buffers"):  # part of a module's state
                continue
            is_variable = issubclass(type(container.thing), (FrameType, ModuleType))
            for path, _, value in container.parts():
                if type(value) is not torch.Tensor or not is_plain(value) or value.is_inference():
                    continue
                is_assigned_anew = is_variable and path in self._versions and self._versions[path].tensor() is not value
                if value.is_floating_point() and storage_and_offset(value) not in snapshotted and not is_assigned_anew:
                    yield path, value
