"""What a loop writes: its config and events for readers of the run folder, and the files of the script."""

import math
import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elaswave.base.files import write_file
from elaswave.config import ENDLESS, LOOP, Numerics
from elaswave.errors import ConfigError, ElasWaveError, PeerLost
from elaswave.launch import seal
from elaswave.run import run_folder
from elaswave.run.event_fields import Ballot, Commit, CommitFields, SizeFields
from elaswave.run.run_folder import write_config
from elaswave.script.data.epochs import Epochs
from elaswave.script.replay.replay import Kind
from elaswave.state.checkpoint import folders, kept_file
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.core.member import Member
    from elaswave.engines.loop.crew import Crew
    from elaswave.engines.loop.loop import Loop
    from elaswave.engines.loop.step import Step


class Reports:
    _epochs: Epochs

    def __init__(self, member: "Member", crew: "Crew") -> None:
        self._member = member
        self._crew = crew
        self._loop = self._per_step = self._voted = 0
        self._last = -1
        self._mine: list[int] = []

    def describe(self, loop: int, epochs: Epochs, steps: int | None = None) -> None:
        """Update the config: it has the last step of the present loop, or the given number of steps."""
        member = self._member
        self._loop = loop
        self._epochs = epochs
        self._last = epochs.last if self._last < 0 else self._last
        self._per_step = self._per_step or epochs.per_step
        last = epochs.last if steps is None else steps
        sizes = {"steps": last, "train_batch_size": self._per_step, "micro_batch_size": 1}
        model = member.config.model.model_copy(update={"name": LOOP})
        training = member.config.training.model_copy(update=sizes)
        member.config = member.config.model_copy(update={"model": model, "training": training})
        if member.run_folder is not None and (self._crew.is_first or (member.view is None and member.starts_as_main)):
            with suppress(OSError):  # a full disk must not end the training
                write_config(member.run_folder, member.config.model_dump(mode="json"))

    def ballot(self, step: "Step", mine: list[int]) -> None:
        """Record which batches this worker has put into the sums, before they count."""
        self._mine = mine
        self._voted = self._member.entered_epoch
        places = [(number, 0, 1) for number in mine]
        fields = self._size(step)
        self._member.recorder.emit(Ballot, step=step.number, epoch=self._voted, losses=mine, gradients=places, **fields)

    def commit(self, step: "Step", weighed: Digests, step_s: float) -> None:
        """Record a committed step, and what the script has logged; later if a device still weighs the weights."""
        member = self._member
        exact = member.config.training.numerics is not Numerics.FAST
        record = partial(
            member.recorder.emit,
            Commit,
            step=step.number,
            epoch=member.entered_epoch,
            voted=self._voted,
            loss=member.loss if math.isfinite(member.loss) else None,
            micro_batches=self._mine,
            step_s=step_s,
            **self._size(step),
            **self._end(),
            **member.device_usage(),
            **member.carrier.event_fields(),
        )
        others = {name: value for name, value in step.means.items() if name != "loss" and name[:1] != "_"}

        def tell() -> None:
            with suppress(RuntimeError):  # of a device that has failed; its next use raises it again
                record(digest=f"{weighed.total:016x}" if exact else None)  # fast sums give other bits in every run
            if others:
                member.log_values(others)

        member.recorder.defer(tell)
        if not exact or weighed.are_known:
            member.recorder.flush_deferred()

    def _size(self, step: "Step") -> SizeFields:
        """The number of batches in a step, if the config says something else."""
        return {} if len(step.batches) == self._per_step else {"of": len(step.batches)}

    def _end(self) -> CommitFields:
        """The last step of the loop, if it is known and the config says something else."""
        epochs = self._epochs
        is_new = self._loop or epochs.by_end or epochs.last != self._last
        return {"last": epochs.last} if is_new and epochs.last - epochs.before < ENDLESS else {}


MLFLOW = "mlflow"
WANDB = "wandb"
VARIABLES = {MLFLOW: "MLFLOW_RUN_ID", WANDB: "WANDB_RUN_ID"}  # from which they take the id of a run


def active() -> dict[str, str]:
    """Ids of this process's open runs, by tracker; imports no tracker."""
    mlflow = getattr(sys.modules.get(MLFLOW), "active_run", lambda: None)()
    wandb = getattr(sys.modules.get(WANDB), "run", None)
    found = {MLFLOW: mlflow and mlflow.info.run_id, WANDB: wandb and wandb.id}
    return {name: run for name, run in found.items() if run}


class Trackers:
    """Runs of experiment trackers, which go on when the worker that logs is lost, and in a resumed job.

    The worker that logs reports their ids to the others, and they are part of the job's state.
    """

    def __init__(self) -> None:
        self.find: Callable[[], Mapping[str, str]] = active
        self.known: dict[str, str] = {}

    def report(self) -> dict[str, str] | None:
        """Ids that the other workers don't know yet."""
        return {name: run for name, run in self.find().items() if self.known.get(name) != run} or None

    def learn(self, reports: Sequence[Mapping[str, str] | None]) -> None:
        for one in filter(None, reports):
            self.known |= one

    def resume(self, known: Mapping[str, str], *, logs: bool) -> None:
        """Continue with the runs of a state; `logs`: on this worker."""
        self.known = dict(known)
        if logs:
            self.take_over()

    def take_over(self) -> None:
        """This worker logs from now on: let its trackers continue the known runs."""
        by_launcher = Path(os.environ.get(run_folder.VARIABLE, "")).name  # set for W&B by `session`
        for name in self.known.keys() - self.find().keys():
            if os.environ.get(VARIABLES[name], by_launcher) == by_launcher:
                os.environ[VARIABLES[name]] = self.known[name]
                os.environ.setdefault("WANDB_RESUME", "allow")


WRITTEN_MAX = 64


class Files:
    """Files that a script lets one worker write for all; they exist on return, even if workers are lost meanwhile."""

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._written: list[str] = []  # where the last values of `save` lie, the newest last
        self._saves = 0  # values that the job has saved
        self._run = ""  # folder of the run that has saved the last one
        self._links: dict[Path, Path] = {}  # files in this worker's own folder, and those that they stand for
        self._missed: Path | None = None  # own path of the last value that was saved before this worker took part
        self._missed_saves = 0
        self._due: list[Path] = []
        self._folders: dict[Path, Path] = {}  # of this worker, and those that are used in their place
        self._results: dict[str, Any] = {}  # of `on_main`, by name of the function
        self._knows = False  # this worker has taken part when a file was written

    def _check_place(self, call: str, what: str) -> None:
        if self._loop.computing:
            why = "must come after the loop over the step's batches, where all workers have the same weights"
            raise ConfigError(call, what, why)
        self._loop.settle()

    def on_main(self, work: Callable[[], Any]) -> Any:
        name = getattr(work, "__qualname__", type(work).__name__)
        self._check_place("job.on_main", name)
        loop = self._loop
        crew = self._loop.crew
        if loop.member.done:
            return work() if loop.is_main else None
        if loop.replay.follows:
            value, why = loop.replay.take(Kind.RESULT) or (None, "")
            loop.replay.resume()
            if why:
                raise RuntimeError(f"another worker has failed in job.on_main: {why}")
            return value
        if loop.behind:
            return self._results.get(name)
        raised = list[Exception]()

        def attempt() -> tuple[Any, str]:
            value = None
            why = ""
            if loop.is_main:
                try:
                    value = work()
                except ElasWaveError:
                    raise
                except Exception as error:
                    raised.append(error)
                    why = f"{type(error).__name__}: {error}"
            rows = crew.gather(f"calls job.on_main for {name}", [value, why])
            return rows[crew.worker_ids.index(loop.main)]

        try:
            with loop.replay.unrecorded():
                value, why = crew.together(attempt)
        except PeerLost:  # the step will be offered again, and what it gets until then doesn't count
            return self._results.get(name)
        loop.replay.tell(Kind.RESULT, lambda: [value, why])
        if why:
            raise raised[0] if raised else RuntimeError(f"another worker has failed in job.on_main: {why}")
        self._results[name] = value
        return value

    def save(self, path: Path, value: Any) -> None:
        self._check_place("job.save", str(path))
        if value is None:
            if not self._loop.behind:
                self._due.append(path)  # the state includes what the script still does in this step
        elif self._loop.behind and not self._loop.member.done:
            if not self._loop.gives_up:
                self._missed = path
                self._missed_saves += 1
        elif used := self._write(path, lambda at: kept_file.save(at, value)):
            self._written = [*(other for other in self._written if other != str(used)), str(used)][-WRITTEN_MAX:]
            self._saves += 1
            self._run = str(self._loop.member.run_folder)
            self._unlink_deleted()
            if used != path and not self._link(used, path):
                kept_file.save(path, value)

    def state(self) -> dict[str, Any]:
        return {"written": self._written, "saves": self._saves, "run": self._run}

    def load(self, state: Mapping[str, Any] | None) -> None:
        """Older checkpoints have no such state."""
        if state is not None:
            self._written = [*state["written"]]
            self._saves = state["saves"]
            self._run = state["run"]

    def catch_up(self) -> None:
        """A worker that was behind has the state now: give it the files of the others, if its folder is its own."""
        missed = self._missed
        self._missed = None
        if missed is None or self._missed_saves != self._saves:
            return  # its last call isn't the job's last one, so their paths may differ for other reasons
        last = Path(self._written[-1])
        if folders.is_remote(missed) or missed == last or missed.name != last.name:
            return
        if not last.is_file():
            seal.print_line(
                f"{missed} may be missing, or an older file: job.save has written it to {last.parent}, the folder of "
                "another process, where it can't be found. Give what the script loads again one path in all processes"
            )
            return
        own, other = _differing_folders(missed, last)
        for used in map(Path, self._written):
            if other in used.parents:
                self._link(used, own / used.relative_to(other))
        if self._run == str(self._loop.member.run_folder):  # a resumed run writes nothing to the earlier one's folder
            self._folders[own] = other
            self._knows = True

    def _link(self, used: Path, own: Path) -> bool:
        """Put a file into this worker's own folder, too, if the script has made that; false if it can't be read here.

        Such scripts load from there what they have saved, as with the best weights in a temporary directory.
        """
        if folders.is_remote(own) or not own.parent.is_dir():
            return True

        def link_or_copy(hidden: Path) -> None:
            try:
                hidden.hardlink_to(used)
            except OSError:  # another file system, or one without links
                shutil.copyfile(used, hidden)

        try:
            write_file(own, link_or_copy)
        except OSError:
            return False
        self._links[own] = used
        return True

    def _unlink_deleted(self) -> None:
        """A script deletes its older checkpoints on one worker; their links would keep the disk full."""
        for own, used in [*self._links.items()]:
            if used.parent.is_dir() and not used.exists():
                own.unlink(missing_ok=True)
                del self._links[own]

    def write_due(self) -> None:
        """Write the states that the script has asked for, once the step's code has ended; raises as `_write` does."""
        due = self._due
        self._due = []
        for path in due:
            self._write(path, self._loop.checkpoints.write, state=True)

    def _write(self, path: Path, write: Callable[[Path], None], *, state: bool = False) -> Path | None:
        """Let the first worker write a file, or the next one if that is lost; returns where it is, once it exists.

        Some scripts have a folder for each process, named after its start. All files go to that of the first main
        worker, also when it is lost. Every worker raises an OSError if writing failed.
        """
        loop = self._loop
        crew = self._loop.crew
        path = next((to / path.relative_to(own) for own, to in self._folders.items() if own in path.parents), path)
        if loop.member.done:
            if crew.is_first:
                write(path)
            return None
        if loop.behind:
            return None

        def attempt() -> tuple[Path, list[str | None]]:
            error = None
            rows = crew.gather(f"calls job.save for {path.name}", [str(path), self._knows])
            main = rows[crew.worker_ids.index(loop.main)]
            used = next((one for one in (main, *rows) if one[1]), main)[0]
            self._knows = True
            at = path if used == str(path) else self._note(path, Path(used))
            with loop.whole() if state else nullcontext():
                if crew.is_first or (state and not loop.computes_alone):
                    try:
                        write(at)
                    except (OSError, RuntimeError) as raised:  # torch raises the latter when a disk is full
                        error = f"{at} was not written: {raised}"
            return at, crew.gather(f"calls job.save for {path.name}", error)

        with suppress(PeerLost):  # the step will be offered again
            used, errors = crew.together(attempt)
            if problem := next(filter(None, errors), None):
                raise OSError(problem)
            return used
        return None

    def _note(self, path: Path, used: Path) -> Path:
        """Remember which folder is used in place of this worker's own; returns `used`."""
        own, other = _differing_folders(path, used)
        self._folders[own] = other
        return used


def _differing_folders(own: Path, other: Path) -> tuple[Path, Path]:
    """Two different paths without the end that they have in common."""
    while own.name == other.name:
        own = own.parent
        other = other.parent
    return own, other
