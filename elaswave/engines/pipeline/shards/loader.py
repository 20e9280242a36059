"""Finds the checkpoint that a pipeline starts from, and reads this worker's shard of it."""

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from elaswave.base.degrees import Degrees
from elaswave.communicator.reports import gather_json
from elaswave.config import DENORMALS_MARK, Denormals, settings_in
from elaswave.core.checkpoints import agree_on_origin, find_undamaged
from elaswave.core.denormals import choose_denormals
from elaswave.core.member import Member
from elaswave.core.same_training import changed_settings, optimizer_settings, refuse_start_over, why_other_training
from elaswave.core.shared_reads import read_once
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule, schedule_samples
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.registered import RegisteredOptimizer
from elaswave.engines.pipeline.shards.data_state import DataState
from elaswave.engines.pipeline.shards.gradients import first_scales
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.errors import ConfigError
from elaswave.launch.command import MAY_DIFFER, Command, may_differ
from elaswave.run.event_fields import Placed
from elaswave.run.events import Severity
from elaswave.run.telling import tell, tell_warning
from elaswave.state import weight_shards
from elaswave.state.checkpoint import folders, migrate
from elaswave.state.checkpoint.manifests import (
    BUFFERS_FILE,
    RESUME_SETTING,
    SEED_SETTING,
    Manifest,
    changes_in,
    check_manifest,
    digest_of_bytes,
    read_manifest,
)
from elaswave.state.zero.schema import FRESH
lazy from elaswave.engines.pipeline.data.plan import check_epochs, tell_plan
lazy from elaswave.engines.pipeline.data.position import describe_sources, first_schedule, resumed_schedule
lazy from elaswave.engines.pipeline.shards import next_stage
lazy from elaswave.state.checkpoint import export  # imports torch's compiler
lazy from elaswave.state.checkpoint.recutting import read_shard, scalars_for
lazy from elaswave.state.checkpoint.tensors import pieces, read_into, read_table

if TYPE_CHECKING:
    from elaswave.state.checkpoint.recutting import Read


class ShardLoader:
    """Finds the checkpoint that a job starts from, and reads this worker's shard of it."""

    def __init__(self, member: Member, layers: Layers, optimizer: RegisteredOptimizer, data: DataState) -> None:
        self._member = member
        self._table = layers.parameter_table
        self._first_weights = layers.model.first_weights
        self._first_digests = [layers.first_digest]  # for `auto` those of all members, as a script may seed by rank
        self._data = data
        self._optimizer = optimizer

    def find(self) -> Path | None:
        """Return the checkpoint that the job resumes, if any. Collective: all members get the same one."""
        member = self._member
        origin = self._search(member.restart.checkpoint or member.config.checkpoint.resume)
        if not member.restart.checkpoint:
            member.checkpoints.begin_from(origin)
            if origin is None and not member.training_index:
                refuse_start_over(member, self._why_other_training)
        return origin

    def _why_other_training(self, manifest: Manifest) -> str:
        """Return why `auto` must not resume a checkpoint; empty if it is of this job's training."""
        member = self._member
        seeds = manifest.place.seed, self._data.sample_schedule.origin.seed
        # Some scripts choose a new seed at each start, so an unfinished training goes on with its own.
        if None not in seeds and seeds[0] != seeds[1] and manifest.is_last:
            return f"{SEED_SETTING} = {seeds[0]}, this run has {seeds[1]}"
        if self._has_other_first_weights(manifest):
            return f"{self._key_of_weights()} had other weights"
        # Only a seeded script makes the same weights again, and perhaps not on another machine, where a run may go on.
        is_seeded = self._first_weights is None and None not in seeds and not member.training_index
        is_other = manifest.is_last and manifest.first_weights not in (None, *self._first_digests)
        if is_seeded and is_other and not (member.config.checkpoint.init or may_differ("weights", os.environ)):
            return f"the script has begun with other weights ({MAY_DIFFER}=weights allows that)"
        has_init = member.config.checkpoint.init or manifest.setting("checkpoint", "init")
        if has_init and (why := next_stage.why_other_stage(member, manifest)):
            return why
        same_model = manifest.whole_shapes == weight_shards.whole_shapes(self._table.shapes())
        return why_other_training(member, manifest, optimizer_settings(member), same_model=same_model)

    def _has_other_first_weights(self, manifest: Manifest) -> bool:
        own = self._first_weights
        is_other = own is not None and manifest.first_weights not in (None, own.digest)
        return is_other and not may_differ("weights", os.environ)

    def _key_of_weights(self) -> str:
        model = self._member.config.model
        return f"model.base = {model.base!r}" if model.base else f"model.path = {model.path!r}"

    def _check_model(self, manifest: Manifest, folder: Path) -> None:
        """Raise ConfigError unless the job has the frozen weights and the buffers of a checkpoint's training."""
        own = self._first_weights
        if own is not None and own.are_frozen and self._has_other_first_weights(manifest):
            why = f"has adapters for other weights than {self._key_of_weights()} has now. Put those back"
            anyway = Command.of_this_job().allowing("weights")
            raise ConfigError(RESUME_SETTING, str(folder), f"{why}. To go on anyway: {anyway}")
        stored = manifest.files.get(BUFFERS_FILE)
        if own and not own.are_frozen and stored and stored != digest_of_bytes(own.files.get(BUFFERS_FILE, b"")):
            why = "has other buffers than the job has found in model.path; name this very checkpoint"
            raise ConfigError(RESUME_SETTING, str(folder), why)

    def begin_anew(self) -> None:
        """Begin with step 1; raise ConfigError if the model was built for a checkpoint that the job doesn't take."""
        if self._first_weights is not None and not self._first_weights.are_read:
            why = "is gone or has other weights by now, and this training has no checkpoint; put it back as it was"
            raise ConfigError("model.path", self._member.config.model.path, why)
        self.begin(self._data.sample_schedule)

    def load_init(self, shards: LocalShards) -> tuple[Path, int, int | None]:
        """Fill this worker's new shard from `checkpoint.init`. Collective; returns its folder, and as `load` does."""
        member = self._member
        with next_stage.naming_init():
            folder = find_undamaged(
                member.world(), partial(folders.resolve, member.config.checkpoint.init, member.run_folder)
            )
            assert folder is not None
            manifest = read_manifest(folder)
            if "steps" in member.config.checkpoint.init_keeps:
                step, digest = self.load(shards, folder)
            else:
                step, digest = 0, None
                next_stage.fill(member, shards, self._table.shapes(), manifest, folder)
                self._check_model(manifest, folder)
                choose_denormals(member, Denormals.AUTO)
                self.begin(first_schedule(self._data.sample_schedule, member.data_identity, manifest, folder))
        next_stage.record(member, manifest, folder)
        return folder, step, digest

    def _search(self, wanted: str) -> Path | None:
        """Return the undamaged checkpoint that a value of `checkpoint.resume` leads to, if any. Collective."""
        if not wanted:
            return None
        if wanted != folders.AUTO:

            def newest(damage: folders.DamageCheck) -> Path:
                return export.newest(wanted, damage) or folders.resolve(wanted, self._member.run_folder, damage)

            return find_undamaged(self._member.world(), newest)
        member = self._member
        self._first_digests = gather_json(member.world(), self._first_digests[0])
        find = partial(
            folders.find_resumable, member.config, member.run_folder, self._why_other_training, member.training_index
        )
        return agree_on_origin(self._member, find_undamaged(self._member.world(), find))

    def begin(
        self, sample_schedule: SampleSchedule, checkpoint: Path | None = None, run: str = "", news: Sequence[str] = ()
    ) -> None:
        """Let the job follow a sample schedule, and record its origin; `run` has written the checkpoint."""
        sample_schedule.config.check_ramp(sample_schedule.origin.samples)
        if sample_schedule.has_plan:
            check_epochs(sample_schedule)
        self._data.follow(sample_schedule)
        if self._member.index != 0:
            return
        emit = partial(tell, self._member.recorder) if news else self._member.recorder.emit
        emit(
            Placed,
            step=sample_schedule.origin.step,
            sources=sample_schedule.sources(),
            narrowed=sample_schedule.narrowed(),
            checkpoint=str(checkpoint.absolute()) if checkpoint else "",
            run=run,
            message=f"resumed after step {sample_schedule.origin.step}: {'; '.join(news)}" if news else "",
            severity=Severity.INFO if news else None,
        )
        if sample_schedule.has_plan:
            tell_plan(self._member.recorder, sample_schedule)

    def load(self, shards: LocalShards, folder: Path) -> tuple[int, int | None]:
        """Fill this worker's new shard from a checkpoint, and return the checkpoint's step and digest.

        The checkpoint may also be a universal one of DeepSpeed, for which the digest is None.
        """
        if (universal := export.newest(str(folder))) is not None:
            return self._load_universal(shards, universal), None
        manifest = read_manifest(folder)
        self._member.checkpoints.set_origin(folder, manifest.step)
        choose_denormals(self._member, Denormals(manifest.setting("training", "denormals")))
        for schedule, state in zip(self._optimizer.schedules, manifest.schedules, strict=False):
            schedule.adopt(state)
        changed = check_manifest(manifest, self._member.config, folder)
        self._check_model(manifest, folder)
        self._member.checkpoints.earlier_stages.note(manifest.stages, tells=self._member.index == 0)
        self._data.open_tasks(0)  # a restart may go on behind a switch whose data has come later
        has_corpus = manifest.has_corpus(self._member.data_identity, self._member.config)
        sample_schedule = resumed_schedule(
            self._data.sample_schedule, manifest.place, folder, changed, has_data=has_corpus
        )
        news = changes_in(settings_in(manifest.config), self._member.config.model_dump(mode="json"), ["parallelism"])
        if not manifest.has_data(self._member.data_identity, self._member.config):
            changed = (*changed, f"data.corpus = {self._member.data_identity!r}, was {manifest.corpus!r}")
            news.append(describe_sources(sample_schedule))
        if "script" in self._member.checkpoints.code:  # which may have made its optimizer otherwise
            options = changed_settings(self._member, manifest, optimizer_settings(self._member))
            changed += tuple(text for text in options if text.startswith("optimizer."))
        self.begin(sample_schedule, folder, manifest.run, news)
        if self._member.index == 0:
            for text in changed:
                message = f"resumed with another setting, results will differ: {text}"
                tell_warning(self._member.recorder, message)
            if warning := migrate.warning(manifest.rules):
                tell_warning(self._member.recorder, warning)
        target = shards.optimizer.staging()
        spans = self._table.named_spans()
        table = read_once(self._member.world(), partial(read_table, folder))
        shapes = self._table.shapes()
        if manifest.shapes.keys() != shapes.keys() and manifest.whole_shapes == weight_shards.whole_shapes(shapes):
            self._load_cut_otherwise(shards, manifest, partial(read_into, folder, table=table))
            return manifest.step, None  # a digest depends on the order of the elements
        read_into(folder, list(pieces(spans, shards.layout.ranges(shards.index), target.tensors)), table)
        shards.optimizer.adopt(manifest.step, manifest.scalars)
        return manifest.step, int(manifest.digest, 16)

    def _load_cut_otherwise(self, shards: LocalShards, manifest: Manifest, read: Read) -> None:
        """Fill this worker's new shard from a checkpoint with other degrees of parallelism, and tell the user."""
        if self._member.index == 0:
            before = Degrees.of(partial(manifest.setting, "parallelism"))
            text = f"the checkpoint has parallelism.{before}, so the last digits will differ from those of its run"
            tell_warning(self._member.recorder, text)
        shapes = self._table.shapes()
        read_shard(
            read, manifest.shapes, shapes, shards.layout.ranges(shards.index), shards.optimizer.staging().tensors
        )
        scalars = scalars_for(manifest.scalars, manifest.shapes, shapes)
        shards.optimizer.adopt(manifest.step, {**scalars, **first_scales(self._member.config).to_scalars()})

    def _load_universal(self, shards: LocalShards, folder: Path) -> int:
        """Fill this worker's new shard from a universal checkpoint of DeepSpeed, and return its step."""
        schema = self._optimizer.rule.schema
        if schema.scalars.keys() - {"step"} or schema.group_scalars:
            why = "the optimizer keeps numbers that such a checkpoint lacks; use one of ElasWave's own"
            raise ConfigError("checkpoint.resume", str(folder), why)
        was_flushed = any(DENORMALS_MARK in group for group in export.settings_of(folder))
        choose_denormals(self._member, Denormals.FLUSH if was_flushed else Denormals.KEEP)
        shapes = self._table.shapes()
        read = partial(export.read_universal_into, folder)
        ranges = shards.layout.ranges(shards.index)
        read_shard(read, weight_shards.whole_shapes(shapes), shapes, ranges, shards.optimizer.staging().tensors)
        step = int(export.model_states(folder)["global_steps"])
        sample_schedule = self._data.sample_schedule
        phase = sample_schedule.phase_of(step)  # such a checkpoint has only the sum of all sources
        samples = max(phase.position.samples, int(export.model_states(folder)["global_samples"]))
        self.begin(
            schedule_samples(sample_schedule.config, sample_schedule.tasks, phase.position_at(step, samples)), folder
        )
        step_scalars = {
            f"{group}.{name}": step
            for group in range(len(self._optimizer.rule.groups.spans))
            for name in schema.scalars
        }
        shards.optimizer.adopt(step, {FRESH: False, **step_scalars, **first_scales(self._member.config).to_scalars()})
        return step
