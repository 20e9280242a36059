"""Checkpoints of the state that a loop keeps: when to write them, and which one to resume from."""

import os
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from elaswave.base.device import CPU, never_used_memory, record_event
from elaswave.core.carrier import gather_rows
from elaswave.core.checkpoints import Writer, changed, differs, made, record, tell_origin
from elaswave.errors import ConfigError
from elaswave.links.group import Group
from elaswave.script.data.epochs import SEEDS
from elaswave.script.kept import Kept
from elaswave.state import states
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.folders import Manifest, Outcome

if TYPE_CHECKING:
    from elaswave.core.member import Member


FILE = folders.KEPT_FILE


def write(final: Path, state: Mapping[str, Any], whole: Manifest) -> None:
    """Write a checkpoint; it appears complete or not at all.

    Raises a ConfigError if `read` would refuse the state, and an OSError if writing fails or something else has this
    name.
    """
    state = states.storable(state)
    if final.exists() and not (final / folders.FILE).is_file():
        raise FileExistsError(f"{final} exists, and is not a checkpoint")
    aside = final if folders.is_remote(final) else folders.partial(final.parent, whole.step, os.getpid())
    if aside is final:
        (final / folders.FILE).unlink(missing_ok=True)
    save(aside / FILE, state)
    folders.write_file(aside / folders.FILE, whole.text())
    if aside is not final:
        folders.publish(aside, final)


def save(path: Path, state: Any) -> None:
    """Write a file for `torch.load`; it appears complete or not at all."""
    if not folders.is_remote(path):
        path.parent.mkdir(parents=True, exist_ok=True)
    folders.write_file(path, partial(torch.save, state))


def load(path: Path) -> Any:
    with path.open("rb") as file:
        return states.from_storable(torch.load(file, weights_only=True, map_location="cpu"))


def read(folder: Path, *, whole: bool = True) -> dict[str, Any]:
    """Raises a ConfigError if it can't be read, or is of another kind of training.

    Sharded tensors are read `whole`, or stay marks.
    """
    is_cut = folders.read_manifest(folder).num_parts > 0
    path = folder / FILE
    if not path.is_file():
        why = "was not written by a training loop with job.keep; resume it with the script or config that wrote it"
        raise ConfigError(folders.KEY, str(folder), why)
    try:
        found = load(path)
    except Exception as error:  # torch raises whatever its unpickler meets
        raise ConfigError(folders.KEY, str(folder), f"cannot be read: {error}") from error
    return states.replace_marks(found, partial(_read_whole, folder)) if is_cut and whole else found


def _read_whole(folder: Path, number: int, leaf: states.Leaf) -> torch.Tensor:
    from elaswave.state.checkpoint.tensors import MASTER, pieces, read_into

    parts = []
    for partner in range(leaf.partners if leaf.is_divided else 1):
        found = torch.empty(leaf.size, dtype=torch.uint8)
        name = str(number * leaf.partners + partner)
        read_into(folder, [*pieces([(name, 0, leaf.size)], [(0, leaf.size)], {MASTER: found})])
        parts.append(found.view(leaf.dtype).view(leaf.part))
    return torch.cat(parts, leaf.along or 0) if len(parts) > 1 else parts[0]


def weights_in(folder: Path) -> dict[str, torch.Tensor]:
    """Weights and buffers of the kept modules, named as in their `state_dict()`; with several, behind their number."""
    states_left = iter(read(folder)["kept"])
    shapes = folders.read_manifest(folder).shapes
    found = list[Mapping[str, Any]]()
    for number in dict.fromkeys(name.partition(".")[0] for name in shapes):
        wanted = {name.partition(".")[2]: shape for name, shape in shapes.items() if name.startswith(f"{number}.")}
        state = next((state for state in states_left if _has(state, wanted)), None)
        if state is None:
            why = f"the state of module {number} has other names than its parameters; load {FILE} with torch.load"
            raise ConfigError(folders.KEY, str(folder), why)
        found.append(state)
    return {
        name if len(found) == 1 else f"{number}.{name}": value.clone(memory_format=torch.contiguous_format)
        for number, state in enumerate(found)
        for name, value in state.items()
        if isinstance(value, torch.Tensor)
    }


def _has(state: Any, shapes: Mapping[str, tuple[int, ...]]) -> bool:
    return isinstance(state, Mapping) and all(
        isinstance(state.get(name), torch.Tensor) and tuple(state[name].shape) == tuple(shape)
        for name, shape in shapes.items()
    )


SEED = "torch.manual_seed"
SHARE = 0.8  # of the device's unused memory that copies may take; some of it may lie in pieces


class Checkpoints:
    """Checkpoints of one worker, which has the whole state.

    Attributes:
        newest: step of the last one written or resumed from.
        tells: this worker tells the user for all from which one they resume.
    """

    def __init__(self, member: "Member", kept: Kept, state: Callable[[], dict[str, Any]]) -> None:
        self._member = member
        self._kept = kept
        self._state = state
        self._writer = Writer(member.recorder)
        self._begun = 0
        self.newest = 0
        self.tells = True
        member.checkpoints.is_later = member.training > 0
        if member.config.checkpoint.folder and member.checkpoints.folder is not None:
            member.checkpoints.folder = folders.of_training(member.checkpoints.folder, member.training)

    def due(self, crew: Group) -> bool:
        """Whether the last step is still to be saved; the same on all members, which all call it."""
        if not self._member.config.checkpoint.every_steps:
            return False
        self.newest = max(newest for (newest,) in gather_rows(crew, [self.progress()]))  # the writer knows first
        return self._member.step > self.newest

    def save(self) -> None:
        """Write the last step if need be, and delete old checkpoints; a full disk or an unstorable state ends no
        training.
        """
        member = self._member
        self.settle()
        if self.newest == member.step:
            return
        try:
            self.write(self._path())
            folders.prune(self._path(), member.config.checkpoint.keep)
        except (ConfigError, OSError, RuntimeError) as error:  # torch raises the latter when a disk is full
            record(member.recorder, Outcome(step=member.step, problem=str(error)))

    def write(self, path: Path) -> None:
        state = self._state()
        record(self._member.recorder, _written(path, state, self._manifest(self._kept.digest(), state)))

    def _path(self) -> Path:
        parent = self._member.checkpoints.folder
        assert parent is not None
        return folders.complete(parent, self._member.step)

    # -- in the background -------------------------------------------------------------------------------------

    @property
    def in_background(self) -> bool:
        """Whether to write periodic checkpoints in the background, from a copy of the state: if it is on a device."""
        return self._device != CPU

    @property
    def _device(self) -> torch.device:
        return next((parameter.device for parameter in self._kept.parameters() if not parameter.is_cpu), CPU)

    def begin(self, digest: str) -> None:
        """Write the state of the last step in the background; `digest`: of all weights, if known."""
        self.progress()
        member = self._member
        if self._begun == member.step:
            return  # repeated after the loss of a member
        if self._writer.busy:
            record(member.recorder, Outcome(step=member.step, problem="the previous one is still being written"))
            return
        work = self._writing(digest)
        self._begun = member.step
        self._writer.start(member.step, work)

    def _writing(self, digest: str) -> Callable[[], Outcome]:
        """Copy the state, and return what writes it.

        The copy is made on the device, as far as the training never needs that memory, so that the next step neither
        waits for the host's copy nor changes it.
        """
        member = self._member
        device = self._device
        state = self._state()
        whole = self._manifest(int(digest, 16) if digest else self._kept.digest(member.mesh.read), state)
        copies = [states.copy_state(state, self._copier())]
        copied = record_event(device)
        path = self._path()
        keep = member.config.checkpoint.keep

        def work() -> Outcome:
            torch.accelerator.set_device_index(device.index)  # every thread has its own
            stream = torch.Stream(device)
            stream.wait_event(copied)
            with stream:
                near = states.copy_state(copies.pop(), states.on_host)  # frees memory of the device
            outcome = _written(path, near, whole)
            folders.prune(path, keep)
            return outcome

        return work

    def _copier(self) -> Callable[[torch.Tensor], torch.Tensor]:
        """Copies tensors on their device while it has unused memory, and the others to the host."""
        member = self._member
        room = SHARE * never_used_memory(self._device)

        def copy_of(tensor: torch.Tensor) -> torch.Tensor:
            nonlocal room
            if tensor.is_cpu:
                return tensor.clone()
            if tensor.nbytes <= room:
                room -= tensor.nbytes
                with suppress(torch.OutOfMemoryError):  # the free memory may lie in pieces, or another process took it
                    return tensor.clone()
                room = 0
            member.await_device()  # next the host is deaf, but only as long as the copy takes
            return states.on_host(tensor)

        return copy_of

    def progress(self) -> int:
        """Emit an event about a checkpoint that has been written; returns the step of the newest complete one."""
        outcome = self._writer.tell()
        if outcome is not None and outcome.path is not None:
            self.newest = max(self.newest, outcome.step)
        return self.newest

    def settle(self) -> None:
        self._writer.wait(self._member.config.elasticity.collective_timeout_s / 2)
        self.progress()

    # -- which training it is ----------------------------------------------------------------------------------

    def _manifest(self, digest: int, state: Mapping[str, Any]) -> Manifest:
        member = self._member
        whole = member.checkpoints.manifest(member, member.step, digest, self._kept.shapes())
        return replace(whole, made=self._made(state["seed"][1]))

    def _made(self, script_seed: int) -> dict[str, str]:
        return made(self._member) | ({SEED: str(script_seed)} if script_seed < SEEDS else {})

    def resume(self, script_seed: int) -> Mapping[str, Any] | None:
        """The state that the config tells the run to resume from; `script_seed`: of torch's generator."""
        member = self._member
        wanted = self._member.config.checkpoint.resume
        if not wanted:
            if self.tells:
                member.checkpoints.warn_of_others()
            return None
        if wanted == folders.AUTO:
            other = partial(self._differs, script_seed)
            found = folders.find_resumable(member.config, member.run_folder, other, member.training, report_damage)
            if self.tells:
                tell_origin(found)
        else:
            found = folders.resolve(wanted, member.run_folder, report_damage)
        if found is None:
            return None
        state = self._read(found)
        whole = folders.read_manifest(found)
        state["per_step"] = whole.setting("training", "train_batch_size")
        for text in changed(member, whole, self._made(script_seed)) if self.tells else ():
            sys.stderr.write(f"elaswave: goes on as stored: {text}\n")
        self.newest = state["step"]
        member.checkpoints.origin = found
        return state

    def _read(self, folder: Path) -> dict[str, Any]:
        return read(folder)

    def _differs(self, script_seed: int, whole: Manifest) -> str:
        """A checkpoint may have more models, from a later loop.

        Some scripts have a new seed whenever they start, so only a training that has done its last step is told by it.
        """
        shapes = {name: tuple(shape) for name, shape in whole.shapes.items()}
        same = all(shapes.get(name) == shape for name, shape in self._kept.shapes().items())
        now = self._made(script_seed)
        if whole.step < whole.setting("training", "steps"):
            now.pop(SEED, None)
        return differs(self._member, whole, now, same_model=same)


def _written(path: Path, state: Mapping[str, Any], whole: Manifest) -> Outcome:
    write(path, state, whole)
    return Outcome(step=whole.step, path=path, num_bytes=(path / FILE).stat().st_size)
