"""Begins a next stage of a model's life from `checkpoint.init`: with its weights, and with what `init_keeps` names."""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from elaswave.core.member import Member
from elaswave.core.same_training import optimizer_settings
from elaswave.core.shared_reads import read_once
from elaswave.engines.pipeline.data.position import resumed_schedule
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule
from elaswave.engines.pipeline.shards.gradients import first_scales
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.errors import ConfigError
from elaswave.launch.command import short_path
from elaswave.state import weight_shards
from elaswave.state.checkpoint import migrate
from elaswave.state.checkpoint.manifests import INIT_SETTING, RESUME_SETTING, EarlierStage, Manifest, fixed_settings
from elaswave.state.checkpoint.recutting import Shapes, read_shard, scalars_for
from elaswave.state.checkpoint.stored_settings import initial_checkpoint
from elaswave.state.checkpoint.tensors import read_into, read_table
from elaswave.state.zero.schema import FRESH, MASTER

KEEPS_SETTING = "checkpoint.init_keeps"


@contextmanager
def naming_init() -> Generator[None]:
    """Let the errors about a checkpoint in this context name `checkpoint.init`."""
    try:
        yield
    except ConfigError as error:
        if error.key != RESUME_SETTING:
            raise
        raise ConfigError(INIT_SETTING, error.value, error.remedy) from error


def why_other_stage(member: Member, manifest: Manifest) -> str:
    """Return why a checkpoint's stage has begun from another checkpoint than this job's; empty if it hasn't.

    An unfinished stage goes on whatever its `init` has become, as the stage before may have been deleted or continued.
    """
    stored, present = manifest.setting("checkpoint", "init"), member.config.checkpoint.init
    if manifest.setting("checkpoint", "init_keeps") != [*member.config.checkpoint.init_keeps] and stored == present:
        return f"{KEEPS_SETTING} was {manifest.setting('checkpoint', 'init_keeps')}"
    initial = next((found for _, found in initial_checkpoint(member.config, member.run_folder)), None)
    if stored == present and (initial is None or not manifest.is_last or initial.run == manifest.run):
        return ""
    if initial is not None and manifest.stages and manifest.stages[-1].digest == initial.digest:
        return ""
    origin = manifest.stages and f"step {manifest.stages[-1].step} in {manifest.stages[-1].path}"
    return f"it began from {origin or 'no checkpoint'}, not from what {INIT_SETTING} = {present!r} has now"


def first_schedule(member: Member, schedule: SampleSchedule, manifest: Manifest, folder: Path) -> SampleSchedule:
    """Return the sample schedule of the new stage; if it keeps the data, each source goes on where it was."""
    config = member.config
    if "data" not in config.checkpoint.init_keeps:
        return schedule
    begun = {name for source in manifest.place.sources if source.count for name in (source.name, source.identity)}
    continued = [part.name for parts in schedule.tasks.values() for part in parts if {part.name, part.identity} & begun]
    if continued and (length := manifest.setting("model", "sequence_length")) != config.model.sequence_length:
        why = f"{continued[0]} was read in samples of {length}, and can't go on with another length; leave 'data' out"
        raise ConfigError(KEEPS_SETTING, [*config.checkpoint.init_keeps], f"{why}, or give this stage other sources")
    position = replace(schedule.origin, sources=manifest.place.sources, seed=manifest.place.seed)
    changed = ["training.seed "] * (manifest.setting("training", "seed") != config.training.seed)
    return resumed_schedule(
        schedule, position, folder, changed, has_data=manifest.has_corpus(member.data_identity, config)
    )


def fill(member: Member, shards: LocalShards, shapes: Shapes, manifest: Manifest, folder: Path) -> None:
    """Make a checkpoint's weights, and its optimizer's state if that is kept, this shard's state of step 0."""
    stored, wanted = manifest.whole_shapes, weight_shards.whole_shapes(shapes)
    if name := next((name for name in {**wanted, **stored} if stored.get(name) != wanted.get(name)), None):
        why = f"its {name} is {stored.get(name, 'missing')}, and this model's is {wanted.get(name, 'missing')}"
        remedy = "the weights' shapes must match; for adapters, export the checkpoint and name that in model.path"
        raise ConfigError(INIT_SETTING, str(folder), f"{why}; {remedy}")
    keeps_optimizer = "optimizer" in member.config.checkpoint.init_keeps
    if keeps_optimizer:
        _check_optimizer(member, manifest)
    slot = shards.optimizer.staging()
    slot.raw.zero_()
    read = partial(read_into, folder, table=read_once(member.world(), partial(read_table, folder)))
    tensors = slot.tensors if keeps_optimizer else {MASTER: slot.tensors[MASTER]}
    read_shard(read, manifest.shapes, shapes, shards.layout.ranges(shards.index), tensors)
    kept = {**scalars_for(manifest.scalars, manifest.shapes, shapes), **first_scales(member.config).to_scalars()}
    shards.optimizer.adopt(0, kept if keeps_optimizer else {FRESH: True})


def _check_optimizer(member: Member, manifest: Manifest) -> None:
    """Raise ConfigError if a checkpoint has the state of another kind of optimizer."""
    name, kind = manifest.setting("optimizer", "name"), manifest.made.get("optimizer.class")
    own_kind = optimizer_settings(member).get("optimizer.class")
    is_same = own_kind in (kind, migrate.new_name(kind)) if kind and own_kind else name == member.config.optimizer.name
    if not is_same:
        why = f"the checkpoint has the state of {kind or name}, which this optimizer can't use; leave 'optimizer' out"
        raise ConfigError(KEEPS_SETTING, [*member.config.checkpoint.init_keeps], why)


def record(member: Member, manifest: Manifest, folder: Path) -> None:
    """Add the checkpoint that the stage has begun from to the chain of stages, and tell the user."""
    kept = member.config.checkpoint.init_keeps
    stage = EarlierStage(path=str(folder), step=manifest.step, digest=manifest.digest, kept=kept)
    message = f"begins from {short_path(folder)}, and keeps: {', '.join(['weights', *kept])}"
    compared = fixed_settings(manifest, member.config.model_dump(mode="json"))
    # An override of the stage before that is left out is such a change, too.
    message += "".join(f"; {name} = {after!r}, was {before!r}" for name, before, after in compared if before != after)
    member.checkpoints.earlier_stages.note((*manifest.stages, stage), tells=member.index == 0, message=message)
