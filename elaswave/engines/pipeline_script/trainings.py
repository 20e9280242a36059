"""Lets a script train one pipeline after another. Its processes stay in the job in between.

A new worker doesn't train what the others have finished. Its loop yields no step, and leaves the script with that
training's *outcome*: the weights and the variables. The workers keep this in memory, and write it to the run folder
only when their script joins again.
"""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any

import torch

from elaswave.base import omissions
from elaswave.base.files import write_file
from elaswave.core.interim import InterimMembership
from elaswave.core.member import Member
from elaswave.core.waiting import wait_alone
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.errors import LaunchError
from elaswave.launch import mailbox, write_sandbox
from elaswave.launch.worker import successor
from elaswave.script.next_training import stay_in_job
from elaswave.state.checkpoint import saved_values

CLOSED_FILE = "closed"  # in the run folder: the main worker has left the `with` block of its job
OUTCOME_FOLDER = "outcome"  # there, once the script has begun a further training
SCRIPT_FILE = "script.pt"
POLL_S = 0.1
NOT_WRITTEN = "a new worker will not get past the script's earlier training, whose outcome could not be written"


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """One worker's part of what a finished training has left to its script.

    Attributes:
        weights: copies of some weights by name, for the index of each worker whose share they are.
        write_script: writes the script's variables, with the number of workers.
        has_main_code: the script has asked for the main worker after its loop.
    """

    folder: Path
    weights: dict[int, dict[str, torch.Tensor]]
    write_script: Callable[[IO[bytes]], object]
    has_main_code: bool = False


def outcome_of(member: Member, model: ModelHandle, script: Mapping[str, Any]) -> Outcome:
    """Return this worker's part of the outcome. It has its neighbour's weights, too, who may fail before it writes."""
    assert member.run_folder is not None
    size = member.size
    shares = {member.index, (member.index + 1) % size}
    return Outcome(
        folder=member.run_folder / OUTCOME_FOLDER,
        weights={share: model.copies_of_weights(slice(share, None, size)) for share in shares},
        write_script=saved_values.saver({**script, "workers": size, "step": member.step, "loss": member.loss}),
    )


def is_closed(member: Member) -> bool:
    """Return whether the main worker has left the `with` block of this training."""
    folder = member.run_folder
    return member.client.newest_view.finished or (folder is not None and os.path.exists(folder / CLOSED_FILE))


def close(member: Member, main_id: str, outcome: Outcome) -> None:
    """Leave the `with` block of a training, and stay in the job. The main worker lets the others follow."""
    if main_id == member.client.worker_id:
        with suppress(OSError):  # they then follow when its script ends
            write_file(outcome.folder.with_name(CLOSED_FILE), "")
    _end_training(member, main_id, outcome)


def _end_training(member: Member, main_id: str, outcome: Outcome | None) -> None:
    """Keep this process in the job after a training; it has no `outcome` if it has only passed that training."""
    worker_ids = () if outcome is None else member.world().members
    stay_in_job(member, outcome, (main_id, *worker_ids), has_state=outcome is not None, is_after_pipeline=True)
    write_sandbox.file_history.end_training()


def begin_later_training(member: Member, membership: InterimMembership) -> None:
    """Write the outcome of the last training for new workers, and let the launcher replace this one again."""
    mailbox.post(mailbox.Topic.MAIN_WORK, None)
    member.checkpoints.set_training(member.training_index)
    outcome: Outcome | None = membership.engine_state
    if outcome is None:
        return
    if outcome.has_main_code:  # no survivor would have what that code has made
        successor.note_answer(member.starts_as_main, is_of_script=True)
    folder = outcome.folder
    own_id = member.client.worker_id
    with omissions.tolerated(NOT_WRITTEN):
        folder.mkdir(exist_ok=True)
        for share, weights in outcome.weights.items():
            if membership.worker_ids[share] in (own_id, *membership.gone()):
                write_file(folder / f"{share}.pt", partial(torch.save, weights))
        if next(filter(member.client.newest_view.member, membership.successors)) == own_id:
            write_file(folder / SCRIPT_FILE, partial(_write_with, outcome.write_script))
    outcome.weights.clear()


def _write_with(write: Callable[[IO[bytes]], object], path: Path) -> None:
    with path.open("wb") as file:
        write(file)


def is_past(member: Member) -> bool:
    """Return whether the workers that have finished this training have begun a further one."""
    return member.run_folder is not None and os.path.exists(member.run_folder / OUTCOME_FOLDER)


def pass_training(member: Member, model: ModelHandle) -> dict[str, Any]:
    """Give the model the outcome of a training that the others have finished; return what `outcome_of` has got."""
    write_sandbox.file_history.begin_training(member.training_index)
    script = saved_values.restored(_read(member, SCRIPT_FILE))
    for share in range(script["workers"]):
        model.load_state_dict(_read(member, f"{share}.pt"), strict=False)
    member.set_step(script["step"])
    member.set_loss(script["loss"])
    _end_training(member, "", None)
    return script


def _read(member: Member, name: str) -> Any:
    """Return the content of a file of the outcome, which a slower worker may still be writing."""
    assert member.run_folder is not None
    path = member.run_folder / OUTCOME_FOLDER / name
    pause = partial(time.sleep, POLL_S)
    if not wait_alone(member, path.exists, pause, member.config.elasticity.start_timeout_s):
        raise LaunchError(f"this worker can't get past training {member.training_index + 1}, as {path} is missing")
    return torch.load(path, weights_only=True)
