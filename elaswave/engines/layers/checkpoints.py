"""Checkpoints of the sharded state: each worker writes its own shard, while training goes on."""

import sys
from dataclasses import replace
from functools import cached_property, partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from elaswave.base.device import Slot, Wait
from elaswave.config import Config
from elaswave.core.carrier import gather_rows
from elaswave.core.checkpoints import Checkpoints, Writer
from elaswave.core.member import Member
from elaswave.engines.layers.build import began_with_config_rates
from elaswave.engines.layers.holding import ShardedState
from elaswave.engines.layers.pipeline.stage import Stage
from elaswave.run.event_fields import Error
from elaswave.run.events import Recorder
from elaswave.state.checkpoint.folders import CONFIG_RATES
from elaswave.state.numerics.digests import combine

if TYPE_CHECKING:
    from elaswave.state.checkpoint.tensors import Part


class ShardCheckpoints(Checkpoints):
    """One worker's part in the checkpoints of a job; `stage` is its model, once it has one."""

    def __init__(self, config: Config, run_folder: Path | None, recorder: Recorder, state: ShardedState) -> None:
        super().__init__(config, run_folder)
        self._recorder = recorder
        self._state = state
        self._whole_config = config
        self.stage: Stage | None = None
        self._writer = Writer(recorder)
        self._begun = -1
        self._copy: Slot | None = None
        self._coming: tuple[Part, Slot, torch.Event] | None = None
        if self._config.every_steps:
            import_module("elaswave.state.checkpoint.tensors")  # takes a second, for which no step should wait

    @cached_property
    def _rates(self) -> str:
        return CONFIG_RATES if began_with_config_rates(self._whole_config) else ""

    @property
    def busy(self) -> bool:
        return self._coming is not None or self._writer.busy

    def after(self, job: Member, step: int, *, busy: bool) -> None:
        """Start to write a checkpoint after a commit, if it is due; `busy`: some worker still writes the last one."""
        self._writer.tell()
        if not self.due(step) or step == job.config.training.steps:
            return
        if busy:
            self._skip(step)
        else:
            self._write(job, step)

    def write_last(self, job: Member, timeout_s: float | None = None) -> None:
        """Write the state after the last step, in the layout in which the job ends; every member calls it.

        `timeout_s`, by default half the longest wait between members, limits the previous write, and again this one.
        """
        if not self._config.every_steps:
            return
        timeout_s = job.config.elasticity.collective_timeout_s / 2 if timeout_s is None else timeout_s
        self.finish(timeout_s)
        rows = gather_rows(job.world(), [self.busy, self._begun == job.step])
        if any(busy for busy, _ in rows):
            self._skip(job.step)
        elif not all(begun for _, begun in rows):
            self._write(job, job.step)
            self.finish(timeout_s)

    def write_alone(self, job: Member) -> None:
        """Write this worker's part of the last step before it ends with an error; if all workers do, it is complete."""
        step = job.step
        timeout_s = job.config.elasticity.leave_timeout_s / 2
        if not self._config.every_steps or step < 1 or self._begun == step or self._state.migration.pending:
            return
        self.settle()
        self._writer.wait(timeout_s)
        if self.busy:
            return
        self._write(job, step)
        self.settle()
        self._writer.wait(timeout_s)
        outcome = self._writer.take()  # its event would come too late
        if outcome is not None and outcome.path is not None:
            sys.stderr.write(
                f"elaswave: step {step} is saved. To go on, start again with --checkpoint.resume={outcome.path}\n"
            )

    def _skip(self, step: int) -> None:
        self._recorder.emit(Error, message=f"checkpoint of step {step} left out: the one before is still being written")

    def _write(self, job: Member, step: int) -> None:
        from elaswave.state.checkpoint.tensors import Part

        assert self.folder is not None
        assert self.stage is not None
        self._begun = step
        held = self._state.holding
        layers = self.stage.layers
        own, arrived = held.optimizer.committed_slot()
        manifest = self.manifest(job, step, combine(held.digests[step]), layers.table.shapes())
        part = Part(
            parent=self.folder,
            index=held.index,
            epoch=held.number,
            spans=layers.table.named_spans(),
            ranges=held.layout.ranges(held.index),
            manifest=replace(manifest, num_parts=held.layout.num_shards, scalars=own.scalars, rates=self._rates),
            keep=self._config.keep,
            buffers=layers.listed.buffers(),
        )
        if arrived is None:
            self._start(part, own)
        else:
            self._coming = part, own, arrived
            self.progress()

    def _start(self, part: "Part", own: Slot) -> None:
        from elaswave.state.checkpoint.tensors import write

        if self._copy is None or (self._copy.kinds, self._copy.num_elements) != (own.kinds, own.num_elements):
            self._copy = Slot(own.kinds, own.num_elements)
        self._copy.raw.copy_(own.raw)
        self._writer.start(part.manifest.step, partial(write, part, self._copy))

    def progress(self) -> None:
        if self._coming is not None and self._coming[2].query():
            self.settle()

    def settle(self, wait: Wait = torch.Event.synchronize) -> None:
        """Wait for a part that arrives from the device, before its host memory is reused, and start writing it."""
        if self._coming is not None:
            part, own, arrived = self._coming
            wait(arrived)
            self._coming = None
            self._start(part, own)

    def finish(self, timeout_s: float) -> None:
        self.settle()
        self._writer.wait(timeout_s)
        self._writer.tell()
