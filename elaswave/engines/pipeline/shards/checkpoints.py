"""Writes a pipeline's checkpoints. Each worker saves a copy of its own shard, so that training can go on."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from operator import methodcaller
from pathlib import Path
from typing import IO, NamedTuple

import torch

from elaswave.base.device_copies import Wait
from elaswave.base.tensor_blocks import Scalars, ShardSlot
from elaswave.core.checkpoints import writers_of
from elaswave.core.member import Member
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.optimizer.scheduled_options import ScheduledOptions
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.state.checkpoint.folders import Outcome
from elaswave.state.checkpoint.manifests import DataPosition
from elaswave.state.numerics.digests import combine
from elaswave.state.zero.interleaved_layout import Layout
from elaswave.state.zero.remap import Part
from elaswave.state.zero.schema import MASTER
lazy from elaswave.state.checkpoint.tensors import CheckpointPart, is_begun, write, write_parts

OWNER_BEGINS_S = 2.0  # a worker that has left the job with an error begins to write its own part within this time


class ArrivingShard(NamedTuple):
    """A shard that is still on its way from a device to the host."""

    part: "CheckpointPart"  # noqa: UP037 (a field would resolve the lazy import)
    shard: ShardSlot
    arrived: torch.Event


class SavedModel(NamedTuple):
    """What a checkpoint of some step has beside the shards."""

    layers: Layers
    attention: str
    schedules: Sequence[ScheduledOptions]
    position: DataPosition


class ShardSaver:
    """Gives this worker's shard to the job's checkpoints."""

    def __init__(self, member: Member, state: ShardedState, model_after: Callable[[int], SavedModel]) -> None:
        """Prepare to write this worker's shard of the training state to checkpoints in the background."""
        self._member = member
        self._checkpoints = member.checkpoints
        self._state = state
        self._model_after = model_after
        self._copy: ShardSlot | None = None  # the buffer from which the background thread writes
        self._arriving: ArrivingShard | None = None  # a shard to be written once its copy to the host has ended
        if self._checkpoints.are_on:
            import_module("elaswave.state.checkpoint.tensors")  # takes a second, for which no step should wait

    @property
    def is_busy(self) -> bool:
        return self._arriving is not None or self._checkpoints.is_writing

    def save_if_due(self, *, is_anyone_busy: bool) -> None:
        """Start to write the step that was just committed, if a checkpoint is due; `save_last` writes the last step.

        If some member is still busy with the previous checkpoint, this one is skipped.
        """
        step = self._member.step
        self._checkpoints.poll()
        if not self._checkpoints.is_due(step) or step == self._member.config.training.steps:
            return
        if is_anyone_busy:
            self._checkpoints.note_problem(step)
        else:
            self._member.body.save_when_settled(partial(self._save, step))

    def save_last(self) -> None:
        """Write the state after the last step, in the layout in which the job ends; every member calls it."""

        def begin() -> None:
            self._save(self._member.step)
            self.await_arrival()

        self._save_together(begin)

    def save_parts(self, parts: Mapping[int, Part], layout: Layout, digest: int, scalars: Scalars) -> None:
        """Write the last step from shards and snapshots, for members that can't restore it. Collective.

        Each member gives some `parts` of the layout, by shard, and together they give all.
        """
        member = self._member

        def write_served() -> None:
            writers = writers_of(member, 0)
            part_of = partial(self._part, member.step, layout, digest=digest, scalars=scalars, writers=writers)
            if served := [(part_of(index=index), parts[index].tensors) for index in sorted(parts)]:
                self._checkpoints.write(member.step, partial(write_parts, served))

        self._save_together(write_served)

    def _save_together(self, write_own: Callable[[], None]) -> None:
        """Write the last step by `write_own`, unless it is saved already or not wanted. Collective."""
        member = self._member
        checkpoints = self._checkpoints
        if not checkpoints.saves_at_end:
            return
        self.await_arrival()
        if checkpoints.is_unsaved(member.step, member.world()):
            # With checkpoints on, a job whose nodes don't share their folder is refused at its start.
            is_shared = (
                not checkpoints.keeps_only_last
                or member.run_folder is None
                or member.folder_trial.is_shared(
                    member.world(), member.run_folder, checkpoints.patience.quiet_max_s / 4
                )
            )
            checkpoints.write_last(member, write_own, member.world(), is_shared=is_shared)

    def writer_before_failing(self) -> Callable[[], None] | None:
        """Return what writes this worker's parts of the last step without the others; None if it lacks that step.

        An error may end one worker after another, with recoveries in between. So all write the layout in which they
        have committed the step, which they keep until a later one is verified.
        """
        shards = next((shards for shards in self._state.kept_shards() if shards.is_verified), None)
        if shards is None or shards.optimizer.versions != (
            self._member.step,
        ):  # the error came in or behind the update
            return None
        return partial(self._write_before_failing, shards)

    def _write_before_failing(self, shards: LocalShards) -> None:
        """Write this worker's shard, and from its snapshots those of workers that have died."""
        member = self._member
        step = member.step
        view = member.client.newest_view
        digests = shards.digests[step]
        own_shard, arrived = shards.optimizer.host_slot()
        if arrived is not None:
            arrived.synchronize()
        writers = f"{view.lineage} {digests}"
        part_of = partial(
            self._part, step, shards.layout, digest=combine(digests), scalars=own_shard.scalars, writers=writers
        )
        outcome = self._checkpoints.write(step, partial(write, part_of(index=shards.index), own_shard.tensors))
        alive = {*view.worker_ids(), member.client.worker_id}
        for shard, copy in shards.snapshots.copies.items():
            holders = (shards.owners[index] for index in (shard, *shards.snapshots.holders[shard]))
            is_left_to_this = next(filter(alive.__contains__, holders), None) == member.client.worker_id
            if outcome.part is None or shard == shards.index or not is_left_to_this:
                continue
            if step in copy.versions and shards.snapshot_digest(shard, step) == digests[shard]:
                content = partial(_write_for_owner, part_of(index=shard), shards.part(shard, step), outcome)
                outcome = self._checkpoints.write(step, content)

    def poll_arrival(self) -> None:
        """Start to write the checkpoint if its shard has arrived from the device by now; don't wait for it."""
        if self._arriving is not None and self._arriving.arrived.query():
            self.await_arrival()

    def await_arrival(self, wait: Wait = torch.Event.synchronize) -> None:
        """Wait until a checkpoint's shard has been copied from the device to the host, and start to write it."""
        if self._arriving is not None:
            part, shard, arrived = self._arriving
            wait(arrived)
            self._arriving = None
            self._start_writing(part, shard)

    def wait_saved(self, timeout_s: float | None) -> None:
        self.await_arrival()
        self._checkpoints.wait(timeout_s)
        self._checkpoints.poll()

    def _save(self, step: int) -> None:
        """Begin this worker's part of a step's checkpoint; it is written as soon as the host has the shard."""
        shards = self._state.shards
        shard, arrived = shards.optimizer.host_slot()
        writers = writers_of(self._member, shards.layout_number)
        part = self._part(step, shards.layout, shards.index, combine(shards.digests[step]), shard.scalars, writers)
        if arrived is None:
            self._start_writing(part, shard)
        else:
            self._arriving = ArrivingShard(part, shard, arrived)
            self.poll_arrival()

    def _part(
        self, step: int, layout: Layout, index: int, digest: int, scalars: Scalars, writers: str
    ) -> CheckpointPart:
        """Describe the part of a step's checkpoint that has the shard `index`; `digest` is the whole state's."""
        layers, attention, schedules, position = self._model_after(step)
        if writes := self._member.body.writes(to_save=True):
            digest = combine([digest, writes.change])
        return CheckpointPart(
            index=index,
            writers=f"{writers} {digest}" if writes else writers,
            spans=layers.parameter_table.named_spans(),
            ranges=layout.ranges(index),
            manifest=replace(
                self._checkpoints.manifest(self._member, step, digest, layers.parameter_table.shapes()),
                num_parts=layout.num_shards,
                scalars=scalars,
                model=layers.description,
                buffers=layers.script_modules.persistent_shapes(),
                attention=attention,
                schedules=tuple(schedule.state_for(step) for schedule in schedules),
                place=position,
                first_weights=layers.first_digest,
                stages=self._member.checkpoints.earlier_stages.read(),
            ),
            buffers=layers.script_modules.buffers(copies=True),
            files={**self._model_files(), **self._member.body.files()} if index == 0 else {},
            amend={MASTER: writes.applied_to} if writes else {},
        )

    def _model_files(self) -> dict[str, Callable[[IO[bytes]], object]]:
        return {name: methodcaller("write", content) for name, content in self._checkpoints.model_files.items()}

    def _start_writing(self, part: CheckpointPart, shard: ShardSlot) -> None:
        """Write a shard in the background, from a copy if further steps will overwrite it."""
        if part.manifest.step < self._member.config.training.steps:  # no step overwrites the last one
            shard = self._copy_of(shard)
        self._checkpoints.start_writing(part.manifest.step, partial(write, part, shard.tensors))

    def _copy_of(self, shard: ShardSlot) -> ShardSlot:
        """Copy a shard into a buffer that is reused from one checkpoint to the next, and return that buffer."""
        if self._copy is None or (self._copy.kinds, self._copy.num_elements) != (shard.kinds, shard.num_elements):
            self._copy = ShardSlot(shard.kinds, shard.num_elements)
        self._copy.raw.copy_(shard.raw)
        return self._copy


def _write_for_owner(part: CheckpointPart, snapshot: Part, so_far: Outcome, final: Path) -> Outcome:
    """Write a shard from its snapshot; if its owner has only left the job and writes it, return `so_far`."""
    time.sleep(OWNER_BEGINS_S)
    return so_far if is_begun(part, final) else write(part, snapshot.tensors, final)
