"""What a framework's own checkpoints need of a job: its position, its folders, and how a run resumes."""

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from torch import nn

from elaswave.core.folder_trial import TrialFolder
from elaswave.errors import ElasWaveError
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import Job, loop_of
from elaswave.script.loop.checkpoints.position import Position, go_on, position_for_framework
from elaswave.script.loop.checkpoints.resume import marks_for_shapes
from elaswave.script.loop.kind import BY_RANK_KEY
from elaswave.state.checkpoint import folders


def has_entered(job: Job) -> bool:
    """Return whether this worker has met the others, so that it must not load a state of its own any more."""
    return job.member.is_in_job


def state(job: Job) -> dict[str, Any]:
    """Return the JSON for a framework's checkpoint with which a run continues on any number of workers."""
    loop = loop_of(job)
    return {
        "exponents": loop.gradients.exponents,
        "position": position_for_framework(loop),
        "trackers": loop.reports.trackers.run_ids,
    }


def resume(job: Job, loader: Any, position: Position | None, exponents: list[int]) -> int | None:
    """Let the next loop begin where `state` was taken. Returns the argument `epoch` of `Job.steps`."""
    if exponents and not has_entered(job):  # later the job also keeps the models of earlier trainings
        loop_of(job).gradients.resume(exponents)
    return None if position is None else go_on(loop_of(job), loader, position)


def may_resume(job: Job) -> bool:
    """Return whether the job may go on from a checkpoint of its own."""
    return bool(job.member.restart.checkpoint or job.member.config.checkpoint.resume)


def may_load_by_rank(job: Job, position: Position | None, models: Sequence[nn.Module]) -> bool:
    """Return whether data loading may see the ranks: in a new run, or in a resumed one that began that way."""
    saved = marks_of_run(job, position, models)
    return saved is None or BY_RANK_KEY in saved


def marks_of_run(job: Job, position: Position | None, models: Sequence[nn.Module]) -> Position | None:
    """Return the saved entries that say which rules of data loading a resumed run follows; None for a new run.

    `position` is that of the framework's checkpoint from which the training resumes, if any.
    """
    if position is None:
        weights = (weight for model in models for weight in model.parameters() if not nn.parameter.is_lazy(weight))
        position = marks_for_shapes(job.member, {tuple(weight.shape) for weight in weights})
    return position


def own_folder(job: Job, folder: str | os.PathLike[str], file_pattern: str = "", *, has_shards: bool = False) -> None:
    """Claim a folder for this job's checkpoints, so that no other job writes its own there.

    The folder is tested before the first step. With `has_shards`, several workers write there, so that no
    checkpoint is complete unless they share the folder.
    """
    with suppress(ElasWaveError, OSError):  # if it can't be used, the framework says so
        path = folders.parse_path(folder).absolute()
        records = job.member.ownership.add_framework_folder(path, file_pattern)
        job.member.folder_trial.add(TrialFolder(path, "the folder of checkpoints", has_shards, marks=records))


def keep_last_state(job: Job, kept_object: Any) -> None:
    """Let later checkpoints have a kept object's present state, as what follows the last step runs again."""
    ranks_of(loop_of(job)).last_step.keep_object(kept_object)


def keep_trained_weights(job: Job) -> None:
    """Copy the weights of a finished training before others are loaded, so that the job can still restart."""
    ranks_of(loop_of(job)).last_step.keep_weights()


def confirm_owner(job: Job) -> None:
    """Raise an error if another job has taken a folder. Call this before publishing or deleting a checkpoint."""
    job.member.ownership.confirm()


def advise(job: Job, how_to_resume: str) -> None:
    """Set the advice on how to resume that the user gets if the job fails."""
    job.member.checkpoints.set_script_advice(how_to_resume)


def run_name(job: Job) -> str:
    """Return a name that is unique to this run, and the same on all workers."""
    return job.member.checkpoints.run


def saved_step(job: Job) -> int:
    """Return the step of the framework's newest complete checkpoint."""
    return job.member.checkpoints.of_script.saved_step


def note_saved_step(job: Job, step: int) -> None:
    """Note that the framework's checkpoint of this step is complete."""
    job.member.checkpoints.of_script.set_saved_step(step)
