"""Files that a script lets one worker write for all, and other work of the main worker.

If each process gives `job.save` a folder of its own, such as a `TemporaryDirectory`, the file appears in all of them.
With one path on several hosts, it appears where they share the storage. A resumed run can't get back a file whose
folder was deleted: it says so, and leaves no older file in its place.
"""

import shutil
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

from elaswave.base.files import write_file
from elaswave.base.log import worker_log
from elaswave.base.user_code import name_of
from elaswave.errors import ConfigError, ElasWaveError, PeerLost
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints.position import position_for_script
from elaswave.script.loop.gradients.saved_scales import with_scales
from elaswave.script.loop.main_worker.main_restart import main_restart
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.outside_training import (
    ANOTHER_HAS_FAILED,
    OutsideTraining,
    try_write,
    value_of_main,
)
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.replay.replay import ReplayKind
from elaswave.state.checkpoint import folders, kept_file

WRITTEN_MAX = 64


class Files:
    """Files that a script lets one worker write for all; they exist on return, even if workers are lost meanwhile."""

    def __init__(self, loop: CheckedLoop) -> None:
        """Track the files that the main worker writes for all workers by `job.save`, and `job.on_main`'s results."""
        self._loop = loop
        self._saved_paths: list[str] = []  # where the last values of `save` lie, the newest last
        self._saving_run = ""  # folder of the run that has saved the last one
        self._links: dict[Path, Path] = {}  # files in this worker's own folder, and those that they stand for
        self._missed_path: Path | None = None  # own path of the last value that was saved before this worker took part
        self._missed_saves = 0
        self._first_missed_path: Path | None = None
        self._first_path = ""  # where the job's first value was saved, by the main worker
        self._due_checkpoints: list[Path] = []
        self._substitute_folders: dict[Path, Path] = {}  # maps this worker's folders to those that the job writes to
        self._results_of_main: dict[str, Any] = {}  # of `on_main`, by name of the function
        self._knows_folders = False  # this worker has taken part when a file was written

    def _check_between_batches(self, call: str, argument: str) -> None:
        """Raise ConfigError if a call comes within the loop over batches, and close a step that the script has left."""
        if self._loop.status.is_computing:
            why = "must come after the loop over the step's batches, where all workers have the same weights"
            raise ConfigError(call, argument, why)
        self._loop.close_left_step()

    def on_main(self, work: Callable[[], Any]) -> Any:
        """Run `work` on the main worker, and return its result on all; see `Job.on_main`.

        A replay gets the recorded result.
        """
        name = name_of(work)
        self._check_between_batches("job.on_main", name)
        loop = self._loop
        workers = self._loop.workers
        raised = list[Exception]()

        def try_work() -> list[Any]:
            """Call `work`, and return its result and an empty text, or None and the text of the script's error."""
            loop.note_answer(is_main=True)  # it may have become the main worker within this call
            try:
                return [work(), ""]
            except ElasWaveError:
                raise
            except Exception as error:
                raised.append(error)
                return [None, f"{type(error).__name__}: {error}"]

        if loop.replay.is_following and not loop.ranks.join_here():
            main_tasks.pass_point(f"job.on_main for {name}")
            if as_successor.is_main and loop.replay.is_at_pending:
                as_successor.result = try_work()
            recorded = loop.replay.take(ReplayKind.RESULT) or (None, "")
            as_successor.result = None
            loop.replay.resume()
            return value_of_main(recorded)
        if loop.is_catching_up:
            return self._results_of_main.get(name)

        activity = f"calls job.on_main for {name}"

        def attempt() -> tuple[Any, str]:
            """Run the work on the main worker, and return its result and error text on all. Raises PeerLost."""
            if 0 in loop.ranks.missing:
                loop.ranks.wait()
            main_restart.before_collective(loop, activity)
            result = [None, ""]
            if loop.is_main:
                answer = main_tasks.pass_point(f"job.on_main for {name}")
                with main_tasks.standing_in():
                    result = (answer and answer.result) or try_work()
            rows = workers.gather(activity, result)
            return rows[workers.ids.index(loop.status.main_id)]

        try:
            with loop.ranks.noting_shrinking(), loop.replay.unrecorded():
                value, why = workers.run_together(attempt)
        except PeerLost:  # the step will be offered again, and what it gets until then doesn't count
            return self._results_of_main.get(name)
        loop.replay.record(ReplayKind.RESULT, lambda: [value, why])
        if why:
            raise raised[0] if raised else RuntimeError(f"{ANOTHER_HAS_FAILED}: {why}")
        self._results_of_main[name] = value
        return value

    def save(self, path: Path, value: Any) -> None:
        """Let one worker write a value for all; see `Job.save`.

        None stands for the job's state, which is written once the step's code has ended.
        """
        self._check_between_batches("job.save", str(path))
        write = partial(self._save_value, value=value)
        if value is None:
            if not self._loop.is_catching_up:
                self._due_checkpoints.append(path)  # the state includes what the script still does in this step
                if not self._loop.status.is_in_step:
                    self.write_due()
        elif self._loop.is_catching_up:
            if not self._loop.status.step_is_abandoned:
                self._missed_path = path
                self._first_missed_path = self._first_missed_path or path
                self._missed_saves += 1
            # A successor's next lines may need the file, and the others wait before this one.
            if as_successor.is_main and (problem := try_write(write, self._in_substitute_folder(path))):
                raise OSError(problem)
        elif written_path := self._write(path, write):
            self._saved_paths = [
                *(other for other in self._saved_paths if other != str(written_path)),
                str(written_path),
            ][-WRITTEN_MAX:]
            self._loop.status.num_saves += 1
            self._first_path = self._first_path or str(written_path)
            self._saving_run = str(self._loop.member.run_folder)
            self._unlink_deleted()
            if written_path != path and not self._link(written_path, path):
                self._save_value(path, value)

    def save_after_training(self, outside: OutsideTraining, path: Path, value: Any) -> None:
        """Let the main worker write a value, or with None the job's state, after the job has ended."""
        loop = self._loop
        if value is None and not loop.engine.has_whole_state:
            why = "the state is sharded, and the job has ended; call it within `with ew.join() as job:`"
            raise ConfigError("job.save", str(path), why)
        if loop.workers.has_state or as_successor.is_main:  # a new worker has only followed the script
            write = loop.saver.write if value is None else partial(self._save_value, value=value)
            outside.save(self._in_substitute_folder(path), write)

    def _save_value(self, path: Path, value: Any) -> None:
        """Write a value, with the scales of the gradient sums added to each optimizer state in it."""
        position = position_for_script(self._loop)
        steps_done = position["step"] - position["before"]
        value = with_scales(value, steps_done, position["exponents"], self._loop.kernels.attention)
        self._loop.member.checkpoints.call_patiently(partial(kept_file.save, path, value))

    def state(self) -> dict[str, Any]:
        """Return where and how often `save` has written values, so that a new worker can find those files."""
        return {
            "written": self._saved_paths,
            "saves": self._loop.status.num_saves,
            "run": self._saving_run,
            "first": self._first_path,
        }

    def load(self, state: Mapping[str, Any] | None) -> None:
        """Load what `state` has returned. Older checkpoints have no such state, and give None."""
        if state is not None:
            self._saved_paths = [*state["written"]]
            self._loop.status.num_saves = state["saves"]
            self._saving_run = state["run"]
            self._first_path = state.get("first", "")

    def catch_up(self) -> None:
        """Link the files that the others have saved into this worker's folder, if its script has a folder of its own.

        This is called when a worker that was behind has got the state. Such a folder may be a per-process temporary
        directory, from which the script loads what it has saved.
        """
        missed = self._own_path_of_last_save()
        self._missed_path = None
        if missed is None:
            return
        last = Path(self._saved_paths[-1])
        if folders.is_remote(missed) or missed == last or missed.name != last.name:
            return
        if not last.is_file():
            with suppress(OSError):
                missed.unlink()  # job.save would have replaced it; the script must not load it for the newer one
            worker_log.warning(
                f"{missed} is missing until the script saves it again: job.save has written it to {last.parent}, the "
                "folder of another process, where it can't be found. Give what the script loads again one path in all "
                "processes"
            )
            return
        own_folder, job_folder = _differing_folders(missed, last)
        for written_path in map(Path, self._saved_paths):
            if job_folder in written_path.parents:
                self._link(written_path, own_folder / written_path.relative_to(job_folder))
        if self._saving_run == str(
            self._loop.member.run_folder
        ):  # a resumed run writes nothing to the earlier one's folder
            self._substitute_folders[own_folder] = job_folder
            self._knows_folders = True

    def _own_path_of_last_save(self) -> Path | None:
        """Return where this worker's script would have put the job's last saved value; None if that isn't known."""
        if self._missed_path is None or self._missed_saves == self._loop.status.num_saves:
            return self._missed_path
        # The replay has skipped some saves, but never the first, whose two paths show how the folders correspond.
        own_first = self._first_missed_path
        if not self._loop.replay.num_skipped or own_first is None or own_first == Path(self._first_path):
            return None
        own_folder, job_folder = _differing_folders(own_first, Path(self._first_path))
        last = Path(self._saved_paths[-1])
        return (
            own_folder / last.relative_to(job_folder)
            if own_folder != own_first and job_folder in last.parents
            else None
        )

    def _link(self, used: Path, own_path: Path) -> bool:
        """Link or copy the file at `used` to `own_path`, if the script has made that folder; return False on failure.

        Such scripts load from there what they have saved, as with the best weights in a temporary directory.
        """
        if folders.is_remote(own_path) or not own_path.parent.is_dir():
            return True

        def link_or_copy(hidden: Path) -> None:
            try:
                hidden.hardlink_to(used)
            except OSError:  # another file system, or one without links
                shutil.copyfile(used, hidden)

        try:
            write_file(own_path, link_or_copy)
        except OSError:
            return False
        self._links[own_path] = used
        return True

    def _unlink_deleted(self) -> None:
        """Remove this worker's links to files that were deleted.

        A script deletes its older checkpoints on one worker, and the links would keep the disk full.
        """
        for own_path, target in [*self._links.items()]:
            if target.parent.is_dir() and not target.exists():
                own_path.unlink(missing_ok=True)
                del self._links[own_path]

    @property
    def are_due(self) -> bool:
        return bool(self._due_checkpoints)

    def write_due(self) -> None:
        """Write the states that the script has asked for, once the step's code has ended; raises as `_write` does."""
        due = self._due_checkpoints
        self._due_checkpoints = []
        for path in due:
            self._write(path, self._loop.saver.write, is_checkpoint=True)

    def _write(self, path: Path, write: Callable[[Path], None], *, is_checkpoint: bool = False) -> Path | None:
        """Let the first worker write a file, or the next one if that is lost; returns where it is, once it exists.

        Some scripts have a folder for each process, named after its start. All files go to that of the first main
        worker, also when it is lost. Every worker raises an OSError if writing failed.
        """
        loop = self._loop
        workers = self._loop.workers
        path = self._in_substitute_folder(path)
        if loop.is_catching_up:
            return None

        def attempt() -> tuple[Path, list[str | None]]:
            """Agree on the path and write there; return the path, and each worker's error. Raises PeerLost."""
            error = None
            offers = workers.gather(f"calls job.save for {path.name}", [str(path), self._knows_folders])
            of_main = offers[workers.ids.index(loop.status.main_id)]
            known_paths = (offered for offered, knows_folders in (of_main, *offers) if knows_folders)
            used = next(known_paths, of_main[0])  # at the first save, the main worker's path
            self._knows_folders = True
            target = path if used == str(path) else self._note_substitute_folder(path, Path(used))
            with loop.engine.whole_state() if is_checkpoint else nullcontext():
                if workers.is_first or (is_checkpoint and not loop.engine.computes_alone):
                    error = try_write(write, target)
            return target, workers.gather(f"calls job.save for {path.name}", error)

        with suppress(PeerLost):  # the step will be offered again
            used, errors = workers.run_together(attempt)
            if problem := next(filter(None, errors), None):
                raise OSError(problem)
            return used
        return None

    def _in_substitute_folder(self, path: Path) -> Path:
        """Return the path in the folder that is used in place of this worker's own, or unchanged if there is none."""
        for own_folder, substitute in self._substitute_folders.items():
            if own_folder in path.parents:
                return substitute / path.relative_to(own_folder)
        return path

    def _note_substitute_folder(self, path: Path, used: Path) -> Path:
        """Remember that files for the folder of this worker's `path` go to that of `used`, and return `used`."""
        own_folder, other = _differing_folders(path, used)
        self._substitute_folders[own_folder] = other
        return used


def _differing_folders(own_path: Path, other: Path) -> tuple[Path, Path]:
    """Return two different paths without the end that they have in common."""
    while own_path.name == other.name:
        own_path = own_path.parent
        other = other.parent
    return own_path, other
