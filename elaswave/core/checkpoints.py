"""Checkpoints, whatever they contain: where they are, when and how they are written, and what users are told."""

import contextlib
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

from elaswave.base.clock import SYSTEM
from elaswave.config import Config
from elaswave.core.carrier import gather_json
from elaswave.core.identity import versions
from elaswave.errors import ConfigError
from elaswave.links.group import Group
from elaswave.run.event_fields import Checkpoint, Error
from elaswave.run.events import Recorder
from elaswave.run.run_folder import stamp
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.folders import Manifest, Outcome

if TYPE_CHECKING:
    from elaswave.core.member import Member

MACHINE_OPTIONS = ("capturable", "differentiable", "foreach", "fused")
"""Options of optimizers that only say how to compute, and may depend on the machine."""


class Checkpoints:
    origin: Path | None = None
    is_later = False  # the script has done another training before: only with `auto` each finds its own checkpoint
    script_advice = ""  # how to go on, where a framework writes the checkpoints

    def __init__(self, config: Config, run_folder: Path | None) -> None:
        self._config = config.checkpoint
        self._run_folder = run_folder
        now_s = SYSTEM.wall()
        self.run = run_folder.name if run_folder else f"{stamp(now_s)}-{now_s:.6f}"
        self.folder = folders.folder_of_job(config, run_folder)
        if self._config.every_steps and self.folder is None:
            raise ConfigError("checkpoint.folder", "", "this job has no run folder; name a folder")

    def newest_in(self, folder: Path) -> Path | None:
        return next(reversed(folders.list_checkpoints(folder, self.run)), None)

    def warn_of_others(self) -> None:
        """Tell the user, when a run begins with step 1, that it will delete checkpoints of an earlier one."""
        if (
            self._config.every_steps
            and self._config.folder
            and self.folder
            and (others := folders.list_checkpoints(self.folder))
        ):
            step = int(others[-1].name.partition("-")[2])
            text = f"{self.folder} has checkpoints of an earlier run, up to step {step}, which this run will replace"
            sys.stderr.write(f"elaswave: {text}; --checkpoint.resume=auto would go on from them\n")

    def due(self, step: int) -> bool:
        return self._config.every_steps > 0 and step % self._config.every_steps == 0

    def manifest(self, member: "Member", step: int, digest: int, shapes: Mapping[str, tuple[int, ...]]) -> Manifest:
        return Manifest(
            step=step,
            digest=f"{digest:016x}",
            num_parts=0,
            scalars={},
            shapes=shapes,
            config=member.config.model_dump(mode="json"),
            corpus=member.corpus,
            versions=versions(member.device_kind),
            run=self.run,
            made=optimizer_settings(member),
        )

    def stop_message(self, step: int) -> str:
        if not self._config.every_steps:
            return (
                "Nothing was saved, as checkpoint.every_steps is 0; with any other number the last step is saved, too."
            )
        newest = self.origin if self.folder is None else self.newest_in(self.folder) or self.origin
        if newest is None or newest.name != folders.path_of_step(newest.parent, step).name:
            return f"That step could not be saved. {self.advice()}"
        return f"To go on, start the same again with {self._option(newest)}"

    def _option(self, found: Path) -> str:
        return f"--checkpoint.resume={folders.AUTO if self.is_later else found}"

    def advice(self) -> str:
        if self.folder is not None and (newest := self.newest_in(self.folder)) is not None:
            return f"Start the job again with {self._option(newest)}"
        if self._config.resume == folders.AUTO:
            return "It has written no checkpoint: start it again, and it begins as it did before"
        if self._config.resume:
            with contextlib.suppress(ConfigError):
                before = folders.resolve(self._config.resume, self._run_folder)
                return f"It has written no checkpoint: start it again with --checkpoint.resume={before}, as before"
        if self.script_advice and not self._config.every_steps:
            return self.script_advice
        more = "" if self._config.every_steps else ", and set checkpoint.every_steps"
        return f"There is no checkpoint: start the job again from step 1{more}"


def optimizer_settings(member: "Member") -> dict[str, str]:
    """Settings of the optimizers as the script made them, which tell one training from another with the same model."""
    return {
        name: value
        for name, value in member.identity.items()
        if name.startswith(("optimizer.class", "optimizer.groups."))
        and name.rpartition(".")[2].partition(" ")[0] not in MACHINE_OPTIONS
    }


def changed_settings(member: "Member", manifest: Manifest, now: Mapping[str, str]) -> tuple[str, ...]:
    """Settings that were others when the training of a checkpoint began; older checkpoints don't have all."""
    now = {**now, "training.seed": str(member.config.training.seed)}
    then = {**manifest.made, "training.seed": str(manifest.setting("training", "seed"))}
    return tuple(
        f"{name} = {value}, this run has {now[name]}"
        for name, value in then.items()
        if name in now and now[name] != value
    )


def why_other_training(member: "Member", manifest: Manifest, now: Mapping[str, str], *, same_model: bool) -> str:
    """What shows that a checkpoint is of another training, see `changed_settings`; empty if nothing does."""
    if not same_model:
        return "of another model"
    if manifest.corpus and manifest.corpus != member.corpus:
        return "with other data"
    return "; ".join(changed_settings(member, manifest, now)[:3])  # enough for a message


def record(recorder: Recorder, outcome: Outcome) -> None:
    if outcome.problem is not None:
        recorder.emit(Error, message=f"checkpoint of step {outcome.step} was not written: {outcome.problem}")
    elif outcome.path is not None:
        recorder.emit(Checkpoint, step=outcome.step, path=str(outcome.path), bytes=outcome.num_bytes)


class Writer:
    """Writes one checkpoint at a time in a thread. An error is reported and costs only this checkpoint."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._thread: threading.Thread | None = None
        self._outcome: Outcome | None = None

    @property
    def busy(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def start(self, step: int, write: Callable[[], Outcome]) -> None:
        """Let a thread write the checkpoint of a step; what it reads must not change meanwhile."""
        if self.busy:
            raise ValueError("the previous checkpoint is still being written")
        self._thread = threading.Thread(target=self._run, args=(step, write), name="checkpoint", daemon=True)
        self._thread.start()

    def _run(self, step: int, write: Callable[[], Outcome]) -> None:
        try:
            self._outcome = write()
        except Exception as error:  # training continues after any error, also of torch's writer
            self._outcome = Outcome(step=step, problem=f"{type(error).__name__}: {error}")

    def wait(self, timeout_s: float) -> None:
        if self._thread is not None:
            self._thread.join(timeout_s)

    def take(self) -> Outcome | None:
        """What became of the last one; None while it is being written, and after it was returned once."""
        if self.busy:
            return None
        outcome = self._outcome
        self._outcome = None
        return outcome

    def tell(self) -> Outcome | None:
        """See `take`; also emits an event."""
        outcome = self.take()
        if outcome is not None:
            record(self._recorder, outcome)
        return outcome


def find_undamaged(group: Group, find: Callable[[folders.DamageCheck], Path | None]) -> Path | None:
    """What `find` returns when it is told which checkpoints are damaged; all members call this, and one reads them."""
    damages: dict[str, str] = {}
    if group.rank == 0:
        with contextlib.suppress(ConfigError):  # all raise it below
            find(lambda folder: damages.setdefault(str(folder), report_damage(folder)))
    agreed = gather_json(group, damages)[0]
    return find(lambda folder: agreed.get(str(folder), ""))


def agree_on_origin(member: "Member", found: Path | None) -> Path | None:
    """Check that all members found the same checkpoint for `checkpoint.resume = "auto"`, and tell the user."""
    names = set(gather_json(member.world(), found and str(found)))
    if len(names) > 1:
        why = "workers find different checkpoints; put checkpoint.folder on storage that all hosts share"
        raise ConfigError("checkpoint.resume", folders.AUTO, why)
    if member.rank == min(member.client.newest.ranks()):
        print_origin(found)
    return found


def print_origin(found: Path | None) -> None:
    why = f"goes on from {found}" if found else "begins with step 1: this job has no checkpoint yet"
    sys.stderr.write(f"elaswave: {why}\n")
