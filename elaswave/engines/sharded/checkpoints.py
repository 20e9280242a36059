"""Checkpoints of a sharded state: every worker writes its shard, from memory that later steps don't change.

A checkpoint with expert parallelism resumes without it, and the other way round, unless tensor parallelism is used. The
last digits then differ.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import torch

from elaswave.base.log import log
from elaswave.communicator.group import Group
from elaswave.core.checkpoint_writer import CheckpointWriter, OnComplete
from elaswave.core.checkpoints import Content
from elaswave.core.shared_reads import read_once
from elaswave.engines.sharded.fsdp.dtensors import tensor_info_of
from elaswave.engines.sharded.grid import NOW_DIVIDED, Grid, fit_grid
from elaswave.engines.sharded.recovery.incomplete_groups import IncompleteGroups
from elaswave.engines.sharded.snapshots.frozen_weights import replace_frozen_placeholders
from elaswave.engines.sharded.snapshots.resharding import adapt_to_model_parallelism, layout, unit_sizes
from elaswave.engines.sharded.snapshots.snapshot import Snapshot
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import ConfigError
from elaswave.script.loop.checkpoints import saver
from elaswave.script.loop.checkpoints.state import script_state_of
from elaswave.state.checkpoint import folders, kept_file, saved_values
from elaswave.state.checkpoint.folders import Outcome
from elaswave.state.checkpoint.manifests import Manifest
from elaswave.state.checkpoint.tensors import (
    CheckpointPart,
    PieceTable,
    Span,
    pieces,
    read_into,
    read_table,
    write,
    write_parts,
)
from elaswave.state.placeholders import ShardedTensorInfo, replace_placeholders, tensor_infos_in
from elaswave.state.zero.interleaved_layout import Layout
from elaswave.state.zero.schema import MASTER

SHARD_READER = "shard_reader"  # in a state that is resumed: returns a flat shard, given the grid and its number


def _byte_spans(sizes: Sequence[int]) -> list[Span]:
    """Return the range of bytes of each sharded tensor, named by its number."""
    starts = [*accumulate(sizes, initial=0)]
    return [(str(number), start, starts[number + 1]) for number, start in enumerate(starts[:-1])]


def read_flat_shard(
    folder: Path,
    layout: Layout,
    index: int,
    table: PieceTable | None = None,
    stored_sizes: Sequence[int] = (),
    *,
    verifies: bool = False,
) -> torch.Tensor:
    """Read the flat shard number `index` of a layout from a checkpoint of any number of workers.

    Args:
        table: the places of the checkpoint's pieces, if they have been read already.
        stored_sizes: the checkpoint's `unit_sizes`, if they differ from the layout's.
        verifies: see `read_into`.
    """
    flat_shard = torch.empty(layout.size(index), dtype=torch.uint8)
    read_into(
        folder,
        [*pieces(_byte_spans(stored_sizes or layout.unit_sizes), layout.ranges(index), {MASTER: flat_shard})],
        table,
        verifies=verifies,
    )
    return flat_shard


def checkpoint_part(
    common_state: Any,
    tensor_infos: tuple[ShardedTensorInfo, ...],
    grid: Grid,
    index: int,
    writers: str,
    manifest: Manifest,
) -> CheckpointPart:
    """Describe part `index` of a checkpoint: all that a worker needs to write it, except the shard's bytes.

    `common_state` is the state with placeholders in place of its sharded tensors, which `tensor_infos` describe; see
    `Snapshot`. `writers` names the job, view and layout, so that only parts of one save are joined.
    """
    shard_layout = layout(tensor_infos, grid)
    return CheckpointPart(
        index=index,
        writers=writers,
        spans=_byte_spans(shard_layout.unit_sizes),
        ranges=shard_layout.ranges(index),
        manifest=replace(manifest, num_parts=shard_layout.num_shards),
        files={folders.KEPT_FILE: saved_values.saver(common_state)},
    )


def _with_frozen_tensor_infos(snapshot: Snapshot) -> tuple[Any, tuple[ShardedTensorInfo, ...]]:
    """Return a snapshot's common state and tensor infos, with the frozen parameters added as sharded tensors.

    Snapshots leave out frozen parameters, but a checkpoint must not depend on the files of the pretrained model.
    """
    numbered = enumerate(snapshot.frozen.items(), len(snapshot.tensor_infos))
    placeholders = {frozen_index: shard.tensor_info.placeholder(index) for index, (frozen_index, shard) in numbered}
    tensor_infos = *snapshot.tensor_infos, *(shard.tensor_info for shard in snapshot.frozen.values())
    return replace_frozen_placeholders(snapshot.common_state, placeholders.__getitem__), tensor_infos


def _with_frozen_shards(snapshot: Snapshot) -> torch.Tensor:
    """Return this worker's flat shard, followed by its shards of the frozen parameters, read from their files."""
    own_shard = snapshot.shards[snapshot.own_shard_id]
    if not snapshot.frozen:
        return own_shard
    sizes = [len(shard.source.elements) * shard.source.dtype.itemsize for shard in snapshot.frozen.values()]
    extended = torch.empty(len(own_shard) + sum(sizes), dtype=torch.uint8)
    head, *frozen_buffers = extended.split([len(own_shard), *sizes])
    head.copy_(own_shard)
    for shard, target in zip(snapshot.frozen.values(), frozen_buffers, strict=True):
        shard.read_into(target)
    return extended


class ShardSaver(saver.StateSaver):
    """Writes this worker's part of a checkpoint from its snapshot, and reads its shard on a resume."""

    in_background = True

    def __init__(self, engine: ShardedTraining, incomplete_groups: IncompleteGroups) -> None:
        super().__init__(engine.member, engine.registered, dict)
        self._incomplete_groups = incomplete_groups
        self._engine = engine
        self._framework_writer = engine.member.checkpoints.of_script  # writes the checkpoints of the script's framework

    @property
    def _group(self) -> Group:
        return self._member.engine.group_with_state(self._member.world())

    @property
    def has_part(self) -> bool:
        """Whether this worker writes a part of the checkpoint: usually, only the first replica's workers do."""
        assigned_parts = self._incomplete_groups.assigned_checkpoint_parts()
        return self._engine.registered.is_first_replica if assigned_parts is None else bool(assigned_parts.numbers)

    def start_script_checkpoint(self, step: int, write_part: Callable[[], Outcome], on_complete: OnComplete) -> None:
        """Start to write a checkpoint of the script's framework in the background.

        If an earlier one is still being written, this one is skipped, and the problem is noted.
        """
        if self._framework_writer.is_writing:
            self._framework_writer.note_problem(step)
        else:
            self._framework_writer.write_in_background(step, write_part, on_complete)

    def wait_for_script_checkpoints(self) -> None:
        """Wait until each checkpoint of the script's framework is complete or has failed; all workers call this."""
        self._framework_writer.finish_saves(self._group)

    def wait(self, timeout_s: float | None = None) -> None:
        super().wait(timeout_s)
        self._framework_writer.wait(timeout_s)
        self._framework_writer.poll()

    def write(self, path: Path) -> None:
        """Write a checkpoint to `path` now, and raise OSError if that fails; all workers call this."""
        writer = CheckpointWriter(self._member.recorder, self._checkpoints.patience, is_silent=True)
        writer.saved_step = -1  # so that step 0 does not count as saved already
        if self.has_part:
            writer.write_now(self.step, partial(self._snapshot(self._engine.loop.status.weights_digest), path))
        if self._member.has_finished:
            writer.tell_own_problems()
        else:
            writer.finish_saves(self._group)
        if writer.last_failure:
            raise OSError(writer.last_failure)

    def report(self) -> list[Any]:
        """Return the status of this worker's writes: first of the job's checkpoints, then of the framework's."""
        return [*super().report(), self._framework_writer.save_report()]

    def learn(self, reports: Sequence[Any], *, informs_user: bool) -> None:
        """Update the status of the checkpoints from each worker's `report` in the present, uncommitted step.

        A report's first item is for the job's checkpoints, and its second for those of the script's framework. With
        `informs_user`, this worker logs the problems of all.
        """
        super().learn(reports, informs_user=informs_user)
        self._framework_writer.learn(
            self._member.step + 1, [report[1] for report in reports], informs_user=informs_user
        )

    @property
    def step(self) -> int:
        return self._engine.shards.committed().step

    def _read(self, folder: Path, readers: Group | None) -> dict[str, Any]:
        """Read a checkpoint's state, with placeholders for its sharded tensors.

        With `readers`, the workers that resume together, the state also gets a function that reads a shard, as
        `SHARD_READER`.
        """
        state = read_once(readers, partial(kept_file.read, folder, fills_marks=False))
        if readers is not None and (stored_infos := tensor_infos_in(state)):
            tensor_infos = self._adapt_to_model_parallelism(folder, stored_infos)
            if tensor_infos != stored_infos:
                state = replace_placeholders(state, lambda number, _: tensor_infos[number].placeholder(number))
                if self.informs_user:
                    log.info(NOW_DIVIDED)
            state[SHARD_READER] = self._shard_reader(folder, tensor_infos, unit_sizes(stored_infos), readers)
        return state

    def _adapt_to_model_parallelism(
        self, folder: Path, stored: Sequence[ShardedTensorInfo]
    ) -> tuple[ShardedTensorInfo, ...]:
        """Adapt the descriptions of a checkpoint's sharded tensors to this run's model parallelism.

        So a run can resume with another expert parallelism. Raises ConfigError if a tensor is divided incompatibly.
        """
        degrees = self._engine.script_grid.degrees
        fsdp_params = (fsdp_param for _, unit in self._engine.registered.units for fsdp_param in unit.fsdp_params)
        parameters = [*{tensor_info_of(fsdp_param.sharded_param, degrees) for fsdp_param in fsdp_params}]
        tensor_infos = list[ShardedTensorInfo]()
        for tensor_info in stored:
            if (adapted := adapt_to_model_parallelism(tensor_info, parameters)) is None:
                why = f"has layers that are divided by {tensor_info.mp_size}; use as many partners, or its weights"
                raise ConfigError("checkpoint.resume", str(folder), f"{why}: elaswave export")
            tensor_infos.append(adapted)
        return tuple(tensor_infos)

    def _shard_reader(
        self, folder: Path, tensor_infos: tuple[ShardedTensorInfo, ...], stored_sizes: Sequence[int], readers: Group
    ) -> Callable[[Grid, int], torch.Tensor]:
        """Return a function that reads one shard of the checkpoint, given a grid and the shard's number.

        With replicas, one worker reads each shard at once and sends it to the others that need it, as a failure at this
        point makes all of them resume anew. The function returns that shard, or else reads without other workers.
        """
        table = read_once(readers, partial(read_table, folder))
        prefetched: dict[tuple[Grid, int], torch.Tensor] = {}

        def read_shard(grid: Grid, shard_id: int) -> torch.Tensor:
            if (grid, shard_id) in prefetched:
                return prefetched.pop((grid, shard_id))
            return read_flat_shard(folder, layout(tensor_infos, grid), shard_id, table, stored_sizes)

        script_grid = self._engine.script_grid
        if script_grid.replicas > 1 and readers.size % script_grid.mp_size == 0:
            grid = fit_grid(script_grid, readers.size)
            shard_id = grid.shard_id_of(readers.rank)
            replicas = grid.ranks_along("replicas", readers.rank)
            prefetched[grid, shard_id] = read_once(readers, partial(read_shard, grid, shard_id), replicas)
        return read_shard

    def start_saving(self, digest: str) -> None:
        if self.has_part:
            super().start_saving(digest)

    def _content(self) -> Content:
        if not self.has_part:
            return lambda _: Outcome(step=self._member.step)
        return self._snapshot(self._engine.loop.status.weights_digest)

    def _snapshot(self, digest: str) -> Content:
        """Return a function that writes this worker's shards of the last snapshot to a checkpoint folder."""
        snapshot = self._engine.shards.committed()
        common_state, tensor_infos = _with_frozen_tensor_infos(snapshot)
        state = {**common_state, **script_state_of(self._engine.loop), **self._engine.script_tensors.for_checkpoint()}
        manifest = self._manifest(int(digest or "0", 16), state)
        # While a model-parallel group is incomplete, survivors write the failed workers' parts, too.
        if (assigned_parts := self._incomplete_groups.assigned_checkpoint_parts()) is not None:
            save_id = (
                f"{snapshot.writers} {assigned_parts.epoch}"  # the failed worker may have begun a part of this step
            )
            parts = [
                checkpoint_part(state, tensor_infos, snapshot.grid, part, save_id, manifest)
                for part in assigned_parts.numbers
            ]
            return partial(write_parts, [(part, {MASTER: snapshot.shards[part.index]}) for part in parts])
        part = checkpoint_part(state, tensor_infos, snapshot.grid, snapshot.own_shard_id, snapshot.writers, manifest)
        return lambda path: write(part, {MASTER: _with_frozen_shards(snapshot)}, path)
