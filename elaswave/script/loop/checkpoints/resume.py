"""How a training begins: which checkpoint it resumes from, and what the script gets of that."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import nn

from elaswave.base.log import worker_log
from elaswave.communicator.group import Group
from elaswave.config import LOOP_MODEL_NAME
from elaswave.core.member import Member
from elaswave.errors import ConfigError, ElasWaveError
from elaswave.launch import write_sandbox
from elaswave.launch.worker import arrival
from elaswave.script.data.seeds import SCRIPT_SEED_LIMIT
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints.saver import has_kept_models
from elaswave.script.loop.kind import Driver
from elaswave.script.variables.capture import value_files
from elaswave.script.variables.capture.records import as_bytes, as_tensor, values_of
from elaswave.script.variables.changes import within
from elaswave.script.variables.losses import ALL, LACKED, refuse
from elaswave.script.variables.structure import MODULES
from elaswave.state.checkpoint import folders, kept_file, migrate
from elaswave.state.checkpoint.manifests import RESUME_SETTING, Manifest, read_manifest
from elaswave.state.rng_resharding import key_of

INHERITED = (
    "journal",
    "journal_index",
    "exit_line",
    "skipped_paths",
    "causes",
    "values",
    "changes",
    "next_step",
    "ranks",
    "of_first_rank",
    "lacks_variables",
    "of_main",
    "written",
    "lost",
    "unfinished",
)
"""The entries of a checkpoint that describe the script; older checkpoints lack some. `next_step` is a file of its own,
see `verification`."""
RESUMES_TWICE = (
    "the script has opened {path}, which the run of this checkpoint has written. If it resumes from there and leaves "
    "out epochs, this run would count them twice, and end too early. Move that file away, or unset checkpoint.resume"
)


def try_folders(loop: CheckedLoop, group: Group | None) -> None:
    """Test the folders that the job will write to, before a training begins.

    All members of the group call this; raises ConfigError.
    """
    writes = loop.workers.has_state and loop.engine.writes_checkpoints and loop.saver.has_part
    loop.member.folder_trial.run(group, writes=writes)


def start_training(loop: CheckedLoop) -> int:
    """Begin a training in which no member has the state: read a checkpoint, or keep the script's initial state.

    Returns the index of the loop that the state belongs to.
    """
    training = loop.member.config.training
    loop.saver.informs_user = loop.workers.is_first
    state = loop.saver.resume(
        loop.cursor.script_seed,
        None if loop.engine.computes_alone else loop.workers.group,
        is_reviewed=loop.checks.rechecks.referee.going_back.search is not None,
    )
    loop.checkpointing.loaded_state = state
    loop.status.is_initial_worker = True
    seeds = loop.own_seeds
    if "seed" not in training.model_fields_set and loop.cursor.script_seed < SCRIPT_SEED_LIMIT:
        seeds = [loop.cursor.script_seed, *seeds]
    if seeds:
        loop.move_to(loop.member.step, seed=key_of(training.seed, *seeds))
    if state is None:
        return loop.status.index
    if loop.status.has_skipped_epochs and state["loop"] != loop.status.first_index:
        why = "is another one than `job.resume_epoch()` has found, before the data was known; name it by its path"
        raise ConfigError(RESUME_SETTING, str(loop.member.checkpoints.origin), why)
    inherit_script_state(loop, state)
    return state["loop"]


def loop_to_resume(loop: CheckedLoop) -> int:
    """Return the index of the loop whose checkpoint the training will resume from, or 0 if there is none.

    The data isn't known yet at this point.
    """
    origin = _origin_by_model(loop, loop.saver.damage_of)
    return 0 if origin is None else kept_file.loop_index_of(origin)


def marks_to_resume(loop: CheckedLoop) -> Mapping[str, Any]:
    """Return the manifest's scalars, such as the initial seed, of the checkpoint that the run will resume.

    The script's data may depend on them; see `start_seed`. This is read before the checkpoint is loaded. The result is
    empty if there is no checkpoint, or if it can't be used; the first worker reports such a checkpoint.
    """
    with suppress(ElasWaveError, OSError):
        if not arrival.is_late() and (origin := _origin_by_model(loop, folders.unchecked)) is not None:
            return read_manifest(origin).scalars
    return {}


def marks_for_shapes(member: Member, shapes: set[tuple[int, ...]]) -> Mapping[str, Any] | None:
    """Return the manifest's scalars of the checkpoint that a model with these parameter shapes will resume, if any.

    This is for an adapter that needs them before the job keeps that model.
    """
    with suppress(ElasWaveError, OSError):
        origin = _origin_for(member, lambda saved: shapes <= {*map(tuple, saved.shapes.values())}, folders.unchecked)
        return None if origin is None else read_manifest(origin).scalars
    return None


def _origin_by_model(loop: CheckedLoop, damage_of: folders.DamageCheck) -> Path | None:
    """Return the checkpoint to resume from, or None, for callers that don't know the data yet.

    With `auto`, the shapes of the model identify it. `damage_of` checks whether a candidate is damaged.
    """
    return _origin_for(loop.member, lambda manifest: has_kept_models(manifest, loop.kept), damage_of)


def _origin_for(member: Member, has_model: Callable[[Manifest], bool], damage_of: folders.DamageCheck) -> Path | None:
    """Return the checkpoint to resume from, or None. With `auto`, only one whose manifest `has_model` qualifies."""
    wanted = member.restart.checkpoint or member.config.checkpoint.resume
    if wanted != folders.AUTO:
        return folders.resolve(wanted, member.run_folder, damage_of) if wanted else None
    model = member.config.model.model_copy(update={"name": LOOP_MODEL_NAME})
    config = member.config.model_copy(update={"model": model})
    differs = lambda manifest: "" if has_model(manifest) else "of another model"  # noqa: E731
    return folders.find_resumable(config, member.run_folder, differs, member.training_index, damage_of)


# -- what a resumed run takes over -----------------------------------------------------------------------------


def adopt_marks(loop: CheckedLoop, saved: Mapping[str, Any]) -> None:
    """Adopt the numerics and the attention kernel of a saved state or position, and warn if it was migrated."""
    _check_batch_size(loop, saved)
    loop.gradients.adopt_marks(saved)
    loop.kernels.adopt_marks(saved)
    if loop.workers.is_first and (warning := migrate.loop_warning(saved, loop.status.kind.world_size)):
        worker_log.warning(warning)


def _check_batch_size(loop: CheckedLoop, saved: Mapping[str, Any]) -> None:
    """Raise ConfigError if a script's own loop goes on within an epoch, which it counts in batches of another size."""
    size = loop.data.batches.batch_size
    is_within_epoch = saved.get("place") and saved["place"][1] and saved.get("loop") == loop.status.index
    if is_within_epoch and saved.get("batch_size", size) != size and loop.status.kind.driver is Driver.JOB_STEPS:
        why = (
            f"the checkpoint is within an epoch of batches of {saved['batch_size']}, so samples would be lost and "
            "repeated; keep that size, and change batches_per_step of job.steps instead"
        )
        raise ConfigError("loader.batch_size", size, why)


def inherit_script_state(loop: CheckedLoop, checkpoint: Mapping[str, Any]) -> None:
    """Load the journal (replay log) of the checkpoint being resumed, and hold the script's variables for later.

    `checkpoint` has at least the entries about the script; `restore_script_state` sets the variables.
    """
    inherited = {name: checkpoint.get(name) for name in INHERITED}
    if of_ranks := migrate.variables_by_rank(checkpoint, _variables_within):
        inherited["ranks"] = loop.status.kind.world_size, of_ranks
    value_files.adopt(checkpoint.get("value_files"))
    loop.checkpointing.inherited_script_state = inherited
    loop.script.changes.skipped_paths.update(inherited["skipped_paths"] or ())
    loop.replayed.verification.reference = inherited["next_step"]
    knows_place = loop.status.first_index or loop.data.request.after or loop.data.request.first_epoch
    if checkpoint.get("loop") and loop.workers.is_first and not (loop.member.restart.request or knows_place):
        for path in islice(filter(write_sandbox.file_history.has_read, inherited["written"] or ()), 1):
            raise ConfigError(RESUME_SETTING, str(loop.member.checkpoints.origin), RESUMES_TWICE.format(path=path))
    loop.replayed.unfinished.expect(inherited["unfinished"])
    loop.replay.inherit(inherited)
    if loop.replay.has_inherited:
        loop.replayed.inspector.causes |= Counter(inherited["causes"] or {})


def _variables_within(encoded: torch.Tensor, paths: set[str]) -> torch.Tensor:
    """Return those of a rank's encoded variables that lie within some paths."""
    values = values_of(as_bytes(encoded))
    values.records = {path: values.records[path] for path in within(values.records, paths)}
    return as_tensor(values.encode())


def _changed_layers(loop: CheckedLoop, causes: Collection[str]) -> list[str]:
    """Return those of the paths for which steps needed a replay that are layers or weights, which have got hooks.

    No stored value brings these back. Whether the others are back is known when the values are restored.
    """
    if loop.member.config.elasticity.script_state.is_off:
        return []
    present = loop.script.small_values(0).by_path
    layers = {path for path, value in present.items() if issubclass(type(value.thing), nn.Module | nn.Parameter)}
    return [path for path in causes if path == MODULES or path in layers or "_hooks" in path]


def restore_script_state(loop: CheckedLoop) -> None:
    """Restore the script's variables in a resumed run, once the script has reached the checkpoint's loop.

    This includes the variables of each rank. What the checkpoint lacks stops the job; see `losses`.
    """
    inherited = loop.checkpointing.inherited_script_state
    loop.checkpointing.inherited_script_state = {}
    if inherited.get("causes") and (loop.status.first_index or not loop.replay.has_inherited):
        loop.script.changes.lost.update(_changed_layers(loop, inherited["causes"]))
    if inherited.get("lacks_variables"):
        refuse(LACKED, [ALL], loop.script.may_lose)
    loop.script.changes.lost.update(inherited.get("lost") or ())
    if values := loop.replayed.unfinished.values_to_restore(inherited.get("values") or ()):
        with loop.engine.restoring_variables():
            loop.script.restore(values, tells=loop.is_main)
    loop.script.restore_older(inherited.get("changes"), tells=loop.is_main)
    if of_main := inherited.get("of_main"):
        loop.script.main_values.load(of_main)
    loop.ranks.restore_variables(inherited)
    if loop.script.changes.unmade:
        loop.script.note_unmade({*loop.ranks.stored_paths(), *(of_main or {}).get("paths", ())})
    loop.replayed.unfinished.make_up()
