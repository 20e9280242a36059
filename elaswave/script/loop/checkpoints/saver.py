"""Writes the unsharded state of a loop to checkpoints, and reads it to resume."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch

from elaswave.base.device import CPU, never_used_memory
from elaswave.base.device_copies import record_event
from elaswave.base.log import log
from elaswave.communicator.group import Group
from elaswave.core.checkpoint_writer import describe_failure
from elaswave.core.checkpoints import Content, find_undamaged, print_origin
from elaswave.core.member import Member
from elaswave.core.same_training import (
    changed_settings,
    check_saved_options,
    optimizer_settings,
    refuse_start_over,
    why_other_training,
)
from elaswave.errors import Fenced, PeerLost
from elaswave.launch.unedited import start_seed
from elaswave.launch.worker.status import this_worker
from elaswave.run.event_fields import Checkpoint
from elaswave.script.data.seeds import SCRIPT_SEED_LIMIT
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.kind import BY_RANK_KEY, BY_SUBSTEP_KEY, SANITY_KEY
from elaswave.script.replay.verification import read_reference
from elaswave.state import state_copies
from elaswave.state.checkpoint import folders, kept_file, migrate
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.folders import Outcome
from elaswave.state.checkpoint.manifests import SEED_SETTING, Manifest, read_manifest

COPIES_SHARE = 0.8  # of the device's unused memory that copies may take; some of it may lie in pieces


def has_kept_models(manifest: Manifest, kept: KeptObjects) -> bool:
    """Return whether a checkpoint has all parameters of the kept models, in the same shapes. It may have more."""
    shapes = {name: tuple(shape) for name, shape in manifest.shapes.items()}
    return all(shapes.get(name) == shape for name, shape in kept.shapes().items())


class StateSaver:
    """Writes the unsharded state, which this worker has, to the job's checkpoints, and reads it to resume.

    Attributes:
        informs_user: this worker tells the user, for all workers, from which checkpoint they resume.
        damage_of: checks a checkpoint that the run may resume from; it reads each only once.
    """

    def __init__(self, member: Member, kept: KeptObjects, state: Callable[[], dict[str, Any]]) -> None:
        """Prepare to save and load checkpoints of replicated (unsharded) training state, which `state` returns."""
        self._member = member
        self._checkpoints = member.checkpoints
        self._kept = kept
        self._state = state
        self.informs_user = True
        self.damage_of = cache(report_damage)
        member.checkpoints.set_training(member.training_index)

    @property
    def step(self) -> int:
        """The step of the state that would be written now."""
        return self._member.step

    @property
    def has_part(self) -> bool:
        """Whether this worker has a part of the state that no other worker writes."""
        return True

    def write_step(self) -> None:
        """Write a checkpoint of the last step, unless that was done.

        A full disk or a state that can't be stored doesn't end the training.
        """
        step = self._member.step
        self.wait()
        if self._checkpoints.saved_step == step:
            return
        try:
            content = self._content()
        except PeerLost, Fenced:
            raise
        except Exception as error:  # the script's `state_dict` may raise anything
            self._checkpoints.note_problem(step, describe_failure(error))
        else:
            self._checkpoints.write(step, content)

    def save(self) -> None:
        """Write the last step without the other workers, before this one ends."""
        self._checkpoints.write_last(self._member, self.write_step)

    def write(self, path: Path) -> None:
        """Write the state where the script wants it; errors are raised."""
        outcome = self._checkpoints.watch(partial(self._content(), path))
        self._member.recorder.emit(Checkpoint, step=outcome.step, path=str(path), bytes=outcome.num_bytes)

    def _content(self) -> Content:
        """Return a function that writes the present state, without a copy; any thread may call it."""
        device = self._device
        state = self._state()
        manifest = self._manifest(self._kept.digest(), state)

        def write_state(path: Path) -> Outcome:
            if device != CPU:
                torch.accelerator.set_device_index(device.index)  # every thread has its own
            return kept_file.write(state, manifest, path)

        return write_state

    # -- in the background -------------------------------------------------------------------------------------

    @property
    def in_background(self) -> bool:
        """Whether to write periodic checkpoints in the background, from a copy of the state: if it is on a device."""
        return self._device != CPU

    @property
    def _device(self) -> torch.device:
        return next((parameter.device for parameter in self._kept.parameters() if not parameter.is_cpu), CPU)

    def start_saving(self, digest: str) -> None:
        """Write the state of the last step in the background; `digest`: of all weights, if known."""
        checkpoints = self._checkpoints
        step = self._member.step
        checkpoints.poll()
        if checkpoints.started_step == step:
            return  # repeated after the loss of a member
        if checkpoints.is_writing:
            checkpoints.note_problem(step)
        else:
            checkpoints.start_writing(step, self._snapshot(digest))

    def _snapshot(self, digest: str) -> Content:
        """Copy the present state, and return a function that writes the copy to a path.

        `digest` is that of all weights in hex, or empty if it must be computed.

        The copy is made on the device, as far as the training never needs that memory, so that the next step neither
        waits for the host's copy nor changes it.
        """
        device = self._device
        state = self._state()
        manifest = self._manifest(
            int(digest, 16) if digest else self._kept.digest(self._member.communicator.read), state
        )
        copies = [state_copies.copy_state(state, self._copier())]
        copied = record_event(device)

        def write_copy(path: Path) -> Outcome:
            torch.accelerator.set_device_index(device.index)  # every thread has its own
            stream = torch.Stream(device)
            stream.wait_event(copied)
            with stream:
                host_copy = state_copies.copy_state(copies.pop(), state_copies.on_host)  # frees memory of the device
            return kept_file.write(host_copy, manifest, path)

        return write_copy

    def _copier(self) -> Callable[[torch.Tensor], torch.Tensor]:
        """Return a function that copies a tensor on its device while that has unused memory, and else to the host."""
        member = self._member
        free_bytes = COPIES_SHARE * never_used_memory(self._device)

        def copy_of(tensor: torch.Tensor) -> torch.Tensor:
            nonlocal free_bytes
            if tensor.is_cpu:
                return tensor.clone()
            if tensor.nbytes <= free_bytes:
                free_bytes -= tensor.nbytes
                with suppress(torch.OutOfMemoryError):  # the free memory may lie in pieces, or another process took it
                    return tensor.clone()
                free_bytes = 0
            member.await_device()  # wait here, where failures are noticed: the blocking copy can't notice them
            return state_copies.on_host(tensor)

        return copy_of

    def report(self) -> list[Any]:
        """Return a `SaveReport` for each series of checkpoints, which the other members get in every step."""
        return [self._checkpoints.save_report()]

    def learn(self, reports: Sequence[Any], *, informs_user: bool) -> None:
        """Record the progress and the failures of all members' checkpoint writes, given each one's `report`.

        `informs_user`: this is the one worker that prints the warnings about them.
        """
        # The reports belong to the step in progress; entry 0 is about the job's own series of checkpoints.
        self._checkpoints.learn(self._member.step + 1, [report[0] for report in reports], informs_user=informs_user)

    def wait(self, timeout_s: float | None = None) -> None:
        self._checkpoints.wait(timeout_s)
        self._checkpoints.poll()

    # -- which training it is ----------------------------------------------------------------------------------

    def _manifest(self, digest: int, state: Mapping[str, Any]) -> Manifest:
        """Return a checkpoint's metadata: its step, hash and shapes, and the settings that a resumed run compares."""
        member = self._member
        manifest = member.checkpoints.manifest(member, member.step, digest, self._kept.shapes())
        marks = start_seed.marks() | {key: True for key in (BY_RANK_KEY, BY_SUBSTEP_KEY, SANITY_KEY) if key in state}
        # `state["seed"]` has the job's seed, and then the script's.
        return replace(manifest, made=self._settings(state["seed"][1]), scalars=marks)

    def _settings(self, script_seed: int) -> dict[str, str]:
        """Return the optimizer's settings and the script's seed, which a resumed run compares with its checkpoint's.

        The seed is left out unless the script has set it.
        """
        return optimizer_settings(self._member) | (
            {SEED_SETTING: str(script_seed)} if script_seed < SCRIPT_SEED_LIMIT else {}
        )

    def resume(self, script_seed: int, readers: Group | None, *, is_reviewed: bool = False) -> Mapping[str, Any] | None:
        """Read the state that a restart goes back to, or that the config says to resume from; None if there is none.

        Args:
            script_seed: the seed that the script has given to torch.
            readers: all workers that call this, if others do.
            is_reviewed: the run repeats steps to search for a wrong one, so its first step gets no further check.
        """
        member = self._member
        wanted = member.restart.checkpoint or member.config.checkpoint.resume
        if not wanted:
            member.checkpoints.begin_from(None)
            return None
        if wanted == folders.AUTO:
            why_other = partial(self._why_other_training, script_seed)
            find = partial(folders.find_resumable, member.config, member.run_folder, why_other, member.training_index)
        else:
            find = partial(folders.resolve, wanted, member.run_folder)
        origin = find(self.damage_of) if readers is None else find_undamaged(readers, find, self.damage_of)
        if not member.restart.checkpoint:
            member.checkpoints.begin_from(origin)
            if origin is None and not member.training_index:
                refuse_start_over(member, partial(self._why_other_training, script_seed))
        if wanted == folders.AUTO and self.informs_user:
            print_origin(member, origin)
        has_resumed_before = member.training_index > 0 and bool(this_worker.has_resumed)
        this_worker.note_origin(is_checkpoint=origin is not None or has_resumed_before)
        if origin is None:
            return None
        state = migrate.loop_state(self._read(origin, readers))
        manifest = read_manifest(origin)
        check_saved_options(member, manifest, origin)
        state["next_step"] = None if is_reviewed else read_reference(origin)  # a review compares steps itself
        state["per_step"] = manifest.setting("training", "train_batch_size")
        for text in changed_settings(member, manifest, self._settings(script_seed)) if self.informs_user else ():
            log.warning(f"resumes with the checkpoint's setting: {text}")
        self._checkpoints.set_saved_step(state["step"])
        member.checkpoints.set_origin(origin, state["step"])
        return state

    def _read(self, folder: Path, readers: Group | None) -> dict[str, Any]:
        return kept_file.read(folder)

    def _why_other_training(self, script_seed: int, manifest: Manifest) -> str:
        """Return why a checkpoint belongs to another training, so that auto-resume skips it; empty if it fits.

        A checkpoint may contain more models, from a later loop. Some scripts choose a new seed whenever they start, so
        the seed is compared only if the checkpoint's training has done its last step.
        """
        same_model = has_kept_models(manifest, self._kept)
        settings = self._settings(script_seed)
        if not manifest.is_last:
            settings.pop(SEED_SETTING, None)
        return why_other_training(self._member, manifest, settings, same_model=same_model)
