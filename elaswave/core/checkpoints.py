"""Checkpointing for every engine: when and where to write, and what to tell the user.

An engine supplies only the `Content`. Naming and retention are handled here.

Checkpoints are written in the background, except for an unsharded loop on CPUs and for DeepSpeed's engine.

Further trainings of one script use the subfolders `training-2/`, `training-3/` and so on. A checkpoint that
`checkpoint.resume` names applies to the first training. `auto` takes a finished training of a script's own loop only if
`torch.manual_seed` is the same.

A folder holds one line of checkpoints: a run may write there only if the folder is empty, or if it goes on from the
newest one. Without `checkpoint.every_steps`, the one step that is saved goes to `last/` in the run folder.
A last checkpoint that fails is tried again, and then in `other_places`.
"""

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from elaswave.base import outages
from elaswave.base.clock import SYSTEM
from elaswave.base.log import log
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.config import Config
from elaswave.core.checkpoint_writer import CheckpointWriter, Patience
from elaswave.core.earlier_stages import EarlierStages
from elaswave.core.identity import former_script_digests, script_digest, versions
from elaswave.core.member_core import MemberCore
from elaswave.core.same_training import optimizer_settings, script_arguments
from elaswave.core.wrong_results import LEFT_OUT_FILE, note_left_out
from elaswave.errors import ConfigError, WorkersDiffer
from elaswave.launch.command import Command, may_differ, short_path
from elaswave.launch.stop_deadline import StopEstimate
from elaswave.launch.worker import sandbox_hooks
from elaswave.run.event_fields import Resumed
from elaswave.run.events import Kind, Recorder
from elaswave.run.run_folder import first_run_folder, parent_of_runs, utc_stamp
from elaswave.run.telling import is_followed, tell_warning
from elaswave.state.checkpoint import folders, other_places, pruning
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.folders import Outcome
from elaswave.state.checkpoint.manifests import RESUME_SETTING, Manifest, changed_code, digest_of_bytes, read_manifest

OWN_NAMES = ("step-", "training-", ".")
"""Name prefixes of the job's own files in its folder, where the script may save, too. Restarted workers must find
them."""

RETRY_AFTER_S = 1.0  # between the two tries of a last checkpoint in its own folder

NOT_SHARED = "workers find different checkpoints; put checkpoint.folder on storage that all hosts share"

Content = Callable[[Path], Outcome]
"""A function that writes this worker's files of the checkpoint at a path; it has that name only when it is complete."""


class Format(NamedTuple):
    """The functions that find and prune checkpoints of one format in their folder."""

    newest: Callable[[Path, str | None], Path | None]  # given the folder, and a run's name or None for any
    prune: Callable[[Path, int], None]  # given the checkpoint that was just written, and how many to keep
    code: Callable[[Path], Mapping[str, str]]  # given a checkpoint; see `Manifest.code`
    has_manifests: bool = False


class Checkpoints(CheckpointWriter):
    """Writes one worker's parts of the job's own checkpoints, and knows when and where they are saved.

    Attributes:
        of_script: the checkpoints that the script's framework asks for, in its own places.
        origin: the checkpoint that the run has resumed from.
        origin_step: the step of that checkpoint, which its name need not tell; 0 without one.
        tried_step: the step that `write_last` has tried to save, in all places.
        script_advice: how to resume, if a framework writes the checkpoints.
        stop_estimate: how long it takes to stop and save.
        keeps_only_last: checkpoints are off, but the step at which the job ends is saved.
        code: the digests of the script and of the model's structure; see `Manifest.code`.
        model_files: what each checkpoint has of a config's model beside its weights, by name.
    """

    def __init__(self, config: Config, run_folder: Path | None, recorder: Recorder) -> None:
        """Set up a worker's checkpointing: choose the job's checkpoint folder, and name the run that writes there."""
        super().__init__(recorder, Patience(config.elasticity.collective_timeout_s / 2, self._on_wait))
        self._show_progress: Callable[[], None] = lambda: None
        self._config = config.checkpoint
        self._run_folder = run_folder
        now_s = SYSTEM.wall()
        self.run = run_folder.name if run_folder else f"{utc_stamp(now_s)}-{now_s:.6f}"
        self._job_folder = checked_folder(config, run_folder)
        if self._config.folder and self._job_folder is not None and not folders.is_remote(self._job_folder):
            # A restarted worker must see the job's checkpoints as they are now, not as they were at the start.
            sandbox_hooks.active.leave_out([f"{self._job_folder}/{start}" for start in OWN_NAMES])
        is_only_last = run_folder is not None and not self.are_on
        if is_only_last:
            self._job_folder = run_folder / folders.LAST_SUBFOLDER
        self._is_in_run_folder = is_only_last or not self._config.folder
        self.code = {"script": script} if (script := script_digest(os.environ)) else {}
        self.model_files: Mapping[str, bytes] = {}
        self.earlier_stages = EarlierStages(run_folder, recorder)
        self._arguments = script_arguments()
        self._training = 0
        self._keeps_older = False
        self.keeps_only_last = False
        prune = partial(pruning.prune, stays=self._is_spared, milestones=set())
        self.format = Format(folders.newest_of_run, prune, _code_in_manifest, has_manifests=True)
        self.of_script = CheckpointWriter(recorder, self.patience)
        self.origin: Path | None = None
        self.origin_step = 0
        self.tried_step = 0
        self._known_step = 0  # the `stored_step` of other members
        self._other_folder: Path | None = None  # where the last step is, as its own folder has failed
        self._whereabouts = ""  # what the user was told of a last checkpoint that is not in its own folder
        self._first_failure = ""
        self.script_advice = ""
        self._needed_settings = dict[str, str]()
        self.stop_estimate = StopEstimate(config.elasticity, first_run_folder())

    def set_origin(self, folder: Path, step: int) -> None:
        """Record the checkpoint that the run resumes from, and take over what its result lacks."""
        self.origin = folder
        self.origin_step = step
        with contextlib.suppress(ConfigError):  # other formats have no manifest
            if left_out := read_manifest(folder).left_out:
                note_left_out(left_out)
        run = folders.run_of(folder)
        self._recorder.track(Kind.CHECKPOINT, step=step, path=str(folder), run=run)
        if run != self.run:  # otherwise it has only gone back
            self._recorder.emit(Resumed, step=step, path=str(folder))

    @property
    def stored_step(self) -> int:
        """The step of the newest checkpoint that the run has written, or has resumed from."""
        return max(self.saved_step, self.origin_step, self._known_step)

    def learn_stored_step(self, step: int) -> None:
        """Take the `stored_step` of other members, which a new one can't know."""
        self._known_step = step

    def call_while_waiting(self, show_progress: Callable[[], None]) -> None:
        """Have a function called every second in which this worker waits for a write."""
        self._show_progress = show_progress

    def _on_wait(self, seconds: float) -> None:
        self.stop_estimate.note_writing(seconds)
        self._show_progress()

    def note_structure(self, digest: str) -> None:
        """Record the structure that the model has before its training, if the engine knows it."""
        if digest:
            self.code.setdefault("model", digest)

    def set_model_files(self, files: Mapping[str, bytes]) -> None:
        self.model_files = files

    def set_format(self, checkpoint_format: Format) -> None:
        self.format = checkpoint_format

    def require_setting(self, key: str, value: str) -> None:
        """Add a setting to the command that resumes, which would be refused without it."""
        self._needed_settings[key] = value

    def set_script_advice(self, how_to_resume: str) -> None:
        self.script_advice = how_to_resume

    # -- when and where --------------------------------------------------------------------------------------------

    @property
    def are_on(self) -> bool:
        return self._config.every_steps > 0

    @property
    def saves_at_end(self) -> bool:
        return self.are_on or self.keeps_only_last

    def keep_last_step(self) -> None:
        """Arrange to save the last step although checkpoints are off, if `checkpoint.save_last` is set.

        This is for a job that ends early, is to restart, or has no script that could save the model.
        """
        self.keeps_only_last = self._config.save_last and not self.are_on and self._run_folder is not None

    def choose_run_folder(self) -> Path:
        """Return the run folder. A process without a launcher gets one here, where its last step can be saved."""
        if self._run_folder is None:
            self._run_folder = parent_of_runs(os.environ) / self.run
            if not self.are_on:
                self._job_folder = self._run_folder / folders.LAST_SUBFOLDER
                self._is_in_run_folder = True
        return self._run_folder

    def is_due(self, step: int) -> bool:
        """Return whether this step is saved: by the interval, or in place of a checkpoint that a failure has cost."""
        return self.are_on and (step % self._config.every_steps == 0 or step == self.due_step)

    def is_milestone(self, step: int) -> bool:
        """Return whether this step's checkpoint is kept for ever: by the interval, or in place of one that was lost."""
        interval = self._config.save_retain_interval
        last_saved = min(step - 1, self.stored_step)
        return interval > 0 and step // interval > last_saved // interval

    def note_commit(self, step: int) -> None:
        self._has_stalled = False
        self._other_folder = None
        self._whereabouts = ""
        if self.is_due(step):
            self.note_saving(step)

    def note_failure(self) -> None:
        super().note_failure()
        self.of_script.note_failure()

    def find_published(self) -> None:
        """Look for the checkpoint that a failure may have interrupted: its writer may have published it, and died.

        One member does so, and the others learn of it with the next reports.
        """
        step = self._interrupted_step
        if step > self.saved_step and self.folder is not None:
            run = outages.attempt(partial(folders.run_of, self.path_of(step)), None)
            self.saved_step = max(self.saved_step, step if run == self.run else 0)

    def finish_all_saves(self, group: Group, timeout_s: float | None = None) -> bool:
        """Wait until the job's and the script's checkpoints are complete or have failed; see `finish_saves`."""
        return all([self.finish_saves(group, timeout_s), self.of_script.finish_saves(group, timeout_s)])

    def is_unsaved(self, step: int, group: Group) -> bool:
        """Wait for all earlier checkpoints, and return whether the last step is still to be written. Collective."""
        self.finish_all_saves(group)
        return self.saves_at_end and step > self.saved_step

    @property
    def why_unsaved(self) -> str:
        """The message about a failed last checkpoint of the job or the script; empty if both are complete."""
        if self._whereabouts:
            return f"{self._first_failure}. {self._whereabouts}"
        return self.last_failure or self.of_script.last_failure

    def set_training(self, number: int) -> None:
        """Select the checkpoints of the script's training with this index; each training has its own."""
        self._training = number

    @property
    def folder(self) -> Path | None:
        """The checkpoint folder of the script's current training; None if the job has none."""
        return self._other_folder or self.own_folder

    @property
    def is_elsewhere(self) -> bool:
        """Whether `folder` is another place for the last checkpoint, as its own folder has failed."""
        return self._other_folder is not None

    @property
    def own_folder(self) -> Path | None:
        """The folder that the checkpoints of the current training belong in, wherever the last one is saved."""
        if self._job_folder is None or self._is_in_run_folder:  # each training has a run folder of its own
            return self._job_folder
        return folders.of_training(self._job_folder, self._training)

    def path_of(self, step: int) -> Path:
        assert self.folder is not None
        return folders.path_of_step(self.folder, step)

    def manifest(self, member: MemberCore, step: int, digest: int, shapes: Mapping[str, tuple[int, ...]]) -> Manifest:
        """Return the manifest of a step's checkpoint, given the state's digest and the parameters' shapes by name."""
        return Manifest(
            step=step,
            digest=f"{digest:016x}",
            num_parts=0,  # filled in when the checkpoint is written
            scalars={},
            shapes=shapes,
            config=member.config.model_dump(mode="json"),
            corpus=member.data_identity,
            versions=versions(member.device_kind),
            run=self.run,
            made=optimizer_settings(member),
            code=self.code,
            is_milestone=self.is_milestone(step),
            left_out=outages.attempt((self._run_folder / LEFT_OUT_FILE).read_text, "") if self._run_folder else "",
            files=self._digests_of_model,
            arguments=self._arguments,
        )

    @cached_property
    def _digests_of_model(self) -> dict[str, str]:
        return {name: digest_of_bytes(content) for name, content in self.model_files.items()}

    # -- whose checkpoints they are --------------------------------------------------------------------------------

    def begin_from(self, origin: Path | None) -> None:
        """Check that this run may begin from the checkpoint that `checkpoint.resume` has led to, or from none.

        Raises ConfigError if `auto` has found that of other code, or if the run would write over those of another.
        """
        config = self._config
        if origin is None or config.resume != folders.AUTO:
            self._check_folder(origin)
        if config.resume != folders.AUTO:
            return
        if origin is None:
            self._check_start_over()
        elif changed := self._changed_since(origin):
            self._refuse_edit(changed, origin, Command.of_this_job().allowing("script"))
        elif self.format.has_manifests and self._run_folder is not None and not config.folder:
            with sandbox_hooks.active.outside_of_sandbox(), contextlib.suppress(OSError):
                pruning.take_over(origin, self._run_folder)

    def _check_start_over(self) -> None:
        """Raise ConfigError if `auto` has passed over the run before for an edit, or as it searches another folder."""
        if (self._config.folder and self.are_on) or (self._config.init and not self._config.folder):
            return
        skipped = next(folders.candidates(folders.AUTO, "", self._run_folder), None)
        if skipped is None:
            return
        resuming = Command.of_this_job().resuming(short_path(skipped), folders.AUTO)
        if self._config.folder:
            why = f"gets no checkpoints without checkpoint.every_steps. To resume the run before: {resuming}"
            raise ConfigError("checkpoint.folder", self._config.folder, why)
        if "script" in self._changed_since(skipped):
            self._refuse_edit(["script"], skipped, resuming)

    def _changed_since(self, checkpoint: Path) -> list[str]:
        """Return the names of the code that has changed since a checkpoint was written."""
        stored = self.format.code(checkpoint)
        changed = changed_code(stored, self.code)
        if "script" in changed and stored["script"] in former_script_digests(os.environ):
            changed.remove("script")
        return changed

    def _refuse_edit(self, changed: Sequence[str], checkpoint: Path, anyway: Command) -> None:
        """Raise ConfigError for code that has `changed` since a checkpoint, unless the user allows that."""
        if not may_differ("script", os.environ):
            place = "checkpoint.folder" if self._config.folder else "run.name or --rdzv-id"
            why = (
                f"the {' and the '.join(changed)} changed after {short_path(checkpoint)} was written. To begin anew, "
                f"choose another {place}. To resume anyway: {anyway}"
            )
            raise ConfigError(RESUME_SETTING, folders.AUTO, why)

    def _check_folder(self, origin: Path | None) -> None:
        """Raise ConfigError unless `checkpoint.folder` is empty, or the run goes on from its newest checkpoint."""
        if not (self.are_on and self._config.folder) or self.folder is None:
            return
        newest = self.format.newest(self.folder, None)
        if newest is None or folders.run_of(newest) == self.run:
            return
        # A setting that names the whole folder passes over damaged checkpoints.
        named = self.folder if self._config.resume == folders.AUTO else folders.parse_path(self._config.resume)
        if origin is not None and (origin.resolve() == newest.resolve() or named.resolve() == self.folder.resolve()):
            return
        remedy = "name another folder for this one"
        if self._config.resume != folders.AUTO:
            command = Command.of_this_job().resuming(folders.AUTO, self._config.resume)
            remedy += f", or go on with that run: {command}"
        why = f"has checkpoints of another run, up to {short_path(newest)}, which this run would replace; {remedy}"
        raise ConfigError("checkpoint.folder", self._config.folder, why)

    # -- writing ---------------------------------------------------------------------------------------------------

    def write(self, step: int, content: Content, spent_s: float = 0.0) -> Outcome:
        """Write the checkpoint of a step synchronously; `spent_s`: how long the engine has worked on it before."""
        return self.write_now(step, partial(content, self.path_of(step)), partial(self._prune, spent_s))

    def start_writing(self, step: int, content: Content) -> None:
        """Write the checkpoint of a step asynchronously; what `content` reads must not change meanwhile."""
        self.write_in_background(step, partial(content, self.path_of(step)), partial(self._prune, 0.0))

    def _prune(self, spent_s: float, complete: Outcome, writing_s: float) -> None:
        """Delete old checkpoints once a new one is `complete`, and record its duration, to estimate that of a stop.

        That duration is `spent_s` in the engine, and `writing_s` from the start of the write.
        """
        assert complete.path is not None
        self.stop_estimate.note_checkpoint(spent_s + writing_s)
        self.format.prune(complete.path, self._config.keep)

    # -- the last one ----------------------------------------------------------------------------------------------

    def write_last(
        self, member: MemberCore, write: Callable[[], None], group: Group | None = None, *, is_shared: bool = True
    ) -> None:
        """Save the member's step, which no further one may follow. If that fails, try again, and then elsewhere.

        Args:
            write: writes this worker's part to `path_of` that step; with a group, it may only begin to.
            group: all workers that call this together; None if an error ends them one by one.
            is_shared: false if the nodes are known not to share the folder.
        """
        step = self.tried_step = member.step
        self._other_folder = None
        self._whereabouts = self._first_failure = ""
        self._waits_for_mounts = is_shared

        def gather(value: Any) -> list[Any]:
            return [value] if group is None else gather_json(group, value)

        for _ in self._tries(member, gather, is_together=group is not None):
            self._written = None
            write()
            if group is None:
                has_failed = self.tell_own_problems() and self.saved_step < step
            else:
                self.finish_saves(group)
                has_failed = self.saved_step < step
            self._first_failure = self._first_failure or self.last_failure
            if not has_failed:
                if self._other_folder is not None and self.saved_step == step:
                    self._whereabouts = self._describe_other_place(step, gather(os.uname().nodename)[0])
                break
            if group is not None and self._complete_apart(gather):
                break
        self._waits_for_mounts = True
        if self._whereabouts and (group is None or group.rank == 0):
            tell_warning(self._recorder, self._whereabouts)
            if is_followed():  # the command prints the events, but their folder may have failed with the checkpoints'
                log.warning(self._whereabouts)

    def _tries(self, member: MemberCore, gather: Callable[[Any], list[Any]], *, is_together: bool) -> Iterator[None]:
        """Make `folder` each place in turn at which a last checkpoint is tried. Collective, after the first."""
        own_folder = self.own_folder
        assert own_folder is not None
        yield
        if not any(gather(self._has_stalled)):  # storage that stalls has had its time
            time.sleep(RETRY_AFTER_S)
            yield
        self._other_folder = other_places.in_run_folder(own_folder, self._run_folder)
        if self._other_folder is not None:
            yield
        temporary = None
        try:
            temporary = other_places.make_temporary(f"{member.client.newest_view.lineage}-{member.training_index}")
        except OSError as error:
            self._fail(member.step, str(error), informs_user=True)
        if all(gather(temporary is not None)):
            self._other_folder = temporary
            self._waits_for_mounts = False
            yield
        self._other_folder = None
        if temporary is not None and is_together:  # otherwise others may still write there
            shutil.rmtree(temporary, ignore_errors=True)

    def _describe_other_place(self, step: int, host: str) -> str:
        """Say where the last step is, and how to resume from there."""
        path = self.path_of(step)
        text = f"Step {step} is saved in {path} on {host} instead; keep it on lasting storage that all nodes see"
        if self._training:  # it is found only in its own folder
            return f"{text}. Move it into {self.own_folder}, and resume: {self.resume_command(path)}"
        return f"{text}. To resume: {self.resume_command(path)}"

    def _complete_apart(self, gather: Callable[[Any], list[Any]]) -> bool:
        """Make a checkpoint of parts that are all written, but on disks that the nodes don't share. Collective.

        It is whole once the user has copied them together. Returns False if parts are missing.
        """
        part = self._written
        apart = part and part.apart
        own_listings = []
        with contextlib.suppress(OSError):
            if part and apart:
                own_listings = self.watch(lambda: [*map(apart.listing, (part.number, *part.further))])
        listings = [listing for of_member in gather(own_listings) for listing in of_member]
        is_complete = False
        with contextlib.suppress(OSError, ValueError):
            if part and apart and part.number == 0 and len(listings) == part.num_parts:
                self.watch(partial(apart.complete, listings))
                is_complete = True
        rows = gather([is_complete, os.uname().nodename, apart and str(apart.folder)])
        folder = next((folder for has_completed, _, folder in rows if has_completed), None)
        if folder is not None:
            places = ", ".join(dict.fromkeys(f"{host}:{place}/" for _, host, place in rows if place))
            self._whereabouts = (
                f"Its parts are saved in {places}. Copy them all into {folder} on every node, or into one folder that "
                f"all nodes see and the command names. To resume: {self.resume_command(Path(folder), is_apart=True)}"
            )
        return folder is not None

    # -- older ones, to go back to ---------------------------------------------------------------------------------

    def keep_older(self, *, is_on: bool) -> None:
        """Make pruning spare some older checkpoints, to roll back to after silent data corruption."""
        self._keeps_older = is_on and self._config.num_older > 0 and self.are_on

    def _is_spared(self, step: int, newest: int) -> bool:
        """Return whether a checkpoint stays by its step alone, so that its manifest needn't be read."""
        config = self._config
        return self._is_retained(step) or (
            self._keeps_older and pruning.is_rollback_point(step, newest, config.every_steps, config.num_older)
        )

    def _is_retained(self, step: int) -> bool:
        return self._config.save_retain_interval > 0 and step % self._config.save_retain_interval == 0

    def keep_all(self) -> None:
        """Delete no checkpoint from now on, as later ones may be worse."""
        self._keeps_older = False
        self.format = self.format._replace(prune=lambda *_: None)

    def drop_older(self) -> None:
        """Delete what unfinished saves have left, and what `keep_older` has spared, as the training is over.

        One worker calls this, when all checkpoints are complete.
        """
        if self.folder is None or not (self.format.has_manifests and (self.are_on or self._is_in_run_folder)):
            return
        if self._whereabouts:  # parts on several nodes look unfinished
            return
        with contextlib.suppress(OSError):
            folders.remove_unfinished(self.folder)
            if self._keeps_older and (newest := self.newest()) is not None:
                pruning.prune(newest, self._config.keep, lambda step, _: self._is_retained(step))

    def remove_after(self, step: int) -> None:
        """Delete this run's checkpoints of later steps, which may be corrupted."""
        for path in folders.list_checkpoints(self.folder, self.run) if self.folder is not None else ():
            if folders.step_of(path) > step:
                folders.remove(path)

    # -- what users are told ---------------------------------------------------------------------------------------

    def stop_message(self, step: int) -> str:
        """Return the message for a job that has stopped after `step`: how to resume, or that it was not saved."""
        if not self.saves_at_end:
            return "Nothing was saved, as checkpoint.every_steps is 0 and checkpoint.save_last is off."
        if self._whereabouts:
            return self._whereabouts
        newest = self.newest() or self.origin
        if newest is None or not newest.name.startswith(self.path_of(step).name):
            return f"That step could not be saved. {self.advice()}"
        return f"To resume: {self.resume_command(newest)}"

    def failure_advice(self, step: int) -> str:
        """Return the message for a job that has saved `step` after an error."""
        command = self.resume_command(self.newest() or self.path_of(step), after_edit=True)
        return f"step {step} is saved. To resume: {command}"

    def advice(self) -> str:
        """Return advice for the user on how to continue a job that has ended early."""
        if self._whereabouts:
            return self._whereabouts
        if (newest := self.newest()) is not None:
            return f"To resume from the newest checkpoint: {self.resume_command(newest)}"
        if self._config.resume == folders.AUTO:
            return f"It has written no checkpoint. To begin as before: {self.resume_command(folders.AUTO)}"
        if self._config.resume:
            with contextlib.suppress(ConfigError):
                earlier_checkpoint = folders.resolve(self._config.resume, self._run_folder)
                return f"It has written no checkpoint. To resume as before: {self.resume_command(earlier_checkpoint)}"
        if self.script_advice and not self.are_on:
            return self.script_advice
        hint = "" if self.are_on else ", and set checkpoint.every_steps"
        return f"There is no checkpoint: start the job again from step 1{hint}"

    def newest(self) -> Path | None:
        """Return this run's newest complete checkpoint, or None; if the storage fails, the last one known as saved."""
        try:
            return None if self.folder is None else self.format.newest(self.folder, self.run)
        except OSError:
            return self.path_of(self.saved_step) if self.saved_step else None

    def resume_command(self, checkpoint: Path | str, *, after_edit: bool = False, is_apart: bool = False) -> str:
        """Return the command line that resumes this job from a checkpoint.

        It may say `auto` in place of the path: of several trainings in a script, each finds its own checkpoint only
        with `auto`. `after_edit` says that the user will have changed the script by then, and `is_apart`
        that the checkpoint's parts are on several nodes.
        """
        is_elsewhere = not self._training and (self.is_elsewhere or is_apart)
        uses_auto = self._training or (self._config.resume == folders.AUTO and not self._is_in_run_folder)
        uses_auto = uses_auto and not is_elsewhere
        value = folders.AUTO if uses_auto else short_path(checkpoint)
        command = Command.of_this_job().resuming(value, self._config.resume).with_settings(self._needed_settings)
        if self._training and self._is_in_run_folder and self._config.folder:
            command = command.with_settings({"checkpoint.folder": ""})  # `auto` would search only there
        elif is_elsewhere and self._config.folder:
            command = command.with_settings({"checkpoint.folder": ""})  # it has failed, and lacks this step
        return str(command.allowing("script") if uses_auto and after_edit else command)


def _code_in_manifest(checkpoint: Path) -> Mapping[str, str]:
    """Return the digests of the code that has written a checkpoint; none if its manifest can't be read."""
    with contextlib.suppress(ConfigError):
        return read_manifest(checkpoint).code
    return {}


def checked_folder(config: Config, run_folder: Path | None) -> Path | None:
    """Return the job's checkpoint folder; raise ConfigError if it should write checkpoints, and has no folder."""
    folder = folders.folder_of_job(config, run_folder)
    if folder is None and config.checkpoint.every_steps:
        raise ConfigError("checkpoint.folder", "", "this job has no run folder; name a folder")
    return folder


def writers_of(member: MemberCore, layout_number: int) -> str:
    """Return an id for the set of workers that write one checkpoint together; see `CheckpointPart.writers`.

    It consists of the job's random name, the index of the training, the membership epoch and the shard layout. The
    epoch tells a job's restarts apart, after which its layouts are numbered anew.
    """
    return f"{member.client.newest_view.lineage} {member.training_index} {member.entered_epoch} {layout_number}"


# -- which checkpoint a run resumes from ---------------------------------------------------------------------------


def find_undamaged(
    group: Group, find: Callable[[folders.DamageCheck], Path | None], check: folders.DamageCheck = report_damage
) -> Path | None:
    """Return the checkpoint that `find` chooses when it is given a test for damaged checkpoints.

    Collective: one member reads the files for all. Raises WorkersDiffer if the members choose different ones.
    """
    damages: dict[str, str] = {}
    if group.rank == 0:
        with contextlib.suppress(ConfigError):  # all raise it below
            # This first search only collects the damage of each folder that it looks at.
            find(lambda folder: damages.setdefault(str(folder), check(folder)))
    damages_of_rank_0 = gather_json(group, damages)[0]
    chosen = find(lambda folder: damages_of_rank_0.get(str(folder), ""))
    if len(set(gather_json(group, chosen and chosen.name))) > 1:
        raise WorkersDiffer(RESUME_SETTING, str(chosen or folders.AUTO), NOT_SHARED)
    return chosen


def agree_on_origin(member: MemberCore, origin: Path | None) -> Path | None:
    """Check that all members found the same checkpoint for `checkpoint.resume = "auto"`, and tell the user."""
    if len(set(gather_json(member.world(), origin and str(origin)))) > 1:
        raise ConfigError(RESUME_SETTING, folders.AUTO, NOT_SHARED)
    if member.rank == min(member.client.newest_view.ranks()) and (origin or not member.config.checkpoint.init):
        print_origin(member, origin)
    return origin


def print_origin(member: MemberCore, origin: Path | None) -> None:
    """Tell the user what `auto` has found, or passed over."""
    if origin is not None:
        log.info(f"resumes from {origin}")
    elif not member.config.checkpoint.folder and (
        skipped := next(folders.candidates(folders.AUTO, "", member.run_folder), None)
    ):
        log.warning(f"begins with step 1: {short_path(skipped)} is of another training, and stays")
    else:
        log.info("begins with step 1: this job has no checkpoint yet")
