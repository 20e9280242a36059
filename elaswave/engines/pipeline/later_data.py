"""Gives a config's data to its pipeline, also that of a switch which was not there yet when the job began.

Such a task is opened before its first step, in a thread, as it may be tokenized for hours. The sample schedule is then
planned again from the same origin, so the bits are those of a resume that adds this switch.
"""

import threading
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path
from typing import cast

from elaswave.base.clock import Deadline
from elaswave.config import Config
from elaswave.config.training import Source, tasks_of
from elaswave.core.member import Member
from elaswave.core.step import exchange_reports
from elaswave.engines.pipeline.data.dataset import Dataset, named_tasks, split_data, tasks_in
from elaswave.engines.pipeline.data.files import Tell
from elaswave.engines.pipeline.data.job_files import (
    job_files,
    list_path,
    missing_lines,
    missing_sources,
    unmatched_lines,
    with_tasks,
)
from elaswave.engines.pipeline.data.listing import briefly
from elaswave.engines.pipeline.data.part import Part
from elaswave.engines.pipeline.data.sample_schedule import Tasks, schedule_samples
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.errors import ConfigError
from elaswave.launch.worker import sandbox_hooks
from elaswave.run.event_fields import Placed
from elaswave.run.events import Severity
from elaswave.run.telling import tell, tell_warning
lazy from elaswave.engines.pipeline.data.plan import check_epochs, tell_plan
lazy from elaswave.engines.pipeline.data.position import resumed_schedule

POLL_S = 1.0
REMINDER_S = 3600.0


class OpenTasks:
    """The data of a config's first tasks.

    Attributes:
        dataset, held_out: the samples to train on, and the held-out sets by name.
        tasks: the parts of all tasks; one that is not open has a single part without samples.
    """

    def __init__(
        self, config: Config, run_folder: Path | None, tell_line: Tell, earlier: OpenTasks | None = None
    ) -> None:
        """Open the tasks that the job begins with, or the `earlier` ones and the next."""
        self._config = config
        self._run_folder = run_folder
        self.files = job_files(config, run_folder, earlier.files if earlier else None)
        self.sources: dict[Source, Dataset] = dict(earlier.sources) if earlier else {}
        with briefly(tell_line) as tell_briefly:
            self.dataset, self.held_out = split_data(config, tell_briefly, self.files, self.sources)
        awaited = dict(list(tasks_of(config.data).items())[self.files.num_tasks :])
        lacking = next(iter(missing_sources(config)), None) if awaited else None
        self.tasks: Tasks = {
            **named_tasks(tasks_in(self.dataset), with_tasks(config, self.files.num_tasks), self.files),
            **{
                start: [Part((lacking or task[0]).path, "", 0, setting=(lacking or task[0]).key)]
                for start, task in awaited.items()
            },
        }

    def with_next(self, tell_line: Tell) -> OpenTasks:
        return OpenTasks(self._config, self._run_folder, tell_line, self)

    def is_next_listed(self) -> bool:
        """Return whether some worker of the job has begun to open the next task."""
        if self._run_folder is None or len(self.tasks) == self.files.num_tasks:
            return False
        return list_path(self._config, self._run_folder, self.files).exists()


class LaterData:
    """One worker's part in opening the tasks whose data comes later. All members have the same ones open."""

    def __init__(self, member: Member, model: ModelHandle, first: OpenTasks) -> None:
        """Let a model that was made for the `first` tasks train them, and all that the job has opened since."""
        self._member = member
        self._engine = cast(PipelineEngine, member.engine)
        self._model = model
        self._open = first
        self._next: Future[OpenTasks] | None = None
        self._num_recorded = first.files.num_tasks
        self._lines = list[str]()  # about the sources that were opened for the next step
        self._reminder = Deadline(0.0)
        sample_schedule = model.batches.sample_schedule
        model.batches.sample_schedule = schedule_samples(sample_schedule.config, first.tasks, sample_schedule.origin)
        model.evaluate_on(first.held_out)
        self._engine.data.later = self
        self.catch_up()
        self._lines.clear()

    def catch_up(self, count: int = 0) -> None:
        """Open as many tasks as another member has, or by default all that the job has listed."""
        while self._open.files.num_tasks < count if count else self._open.is_next_listed():
            self._adopt(self._opening().result())

    def await_step(self) -> bool:
        """Open the data of the next step if that is due. Collective, at the start of an attempt.

        Returns False if members must leave first. Raises ConfigError on all members if one can't open it.
        """
        member = self._member
        while member.step + 1 >= self._model.batches.sample_schedule.awaited_step:
            self._engine.wait_for_copies()
            if (opened := self._await_all(self._opening())) is None:
                return False
            self._adopt(opened)
            self._engine.open_step.begin()  # restart the step's timer
        if member.index == 0:
            self._tell()
        self._lines.clear()
        return True

    def _tell(self) -> None:
        """Record the sources that have come, for the audit of samples, and remind the user of those that have not."""
        member, recorder = self._member, self._member.recorder
        num_tasks = self._open.files.num_tasks
        if self._num_recorded < num_tasks:
            self._num_recorded = num_tasks
            sample_schedule = self._model.batches.sample_schedule
            step, sources = sample_schedule.origin.step, sample_schedule.sources()
            emit = partial(tell, recorder) if self._lines else recorder.emit
            message, severity = "; ".join(self._lines), Severity.INFO if self._lines else None
            narrowed = sample_schedule.narrowed()
            emit(
                Placed,
                step=step,
                sources=sources,
                narrowed=narrowed,
                checkpoint="",
                run="",
                message=message,
                severity=severity,
            )
            tell_plan(recorder, sample_schedule)
        if member.step == self._model.batches.sample_schedule.origin.step and num_tasks == len(self._open.tasks):
            for line in unmatched_lines(member.config, self._open.files):
                tell_warning(recorder, line)
        if num_tasks < len(self._open.tasks) and self._reminder.passed():
            self._reminder = Deadline(REMINDER_S)
            for line in missing_lines(member.config):
                tell_warning(recorder, line)

    def _opening(self) -> Future[OpenTasks]:
        """Begin to open the next task, unless an earlier attempt has. The thread keeps no process alive."""

        def open_next(future: Future[OpenTasks]) -> None:
            try:
                with sandbox_hooks.active.outside_of_sandbox():  # which shows a newcomer the files of the job's start
                    future.set_result(self._open.with_next(self._lines.append))
            except BaseException as error:
                future.set_exception(error)

        if self._next is None:
            self._next = Future()
            threading.Thread(target=open_next, args=[self._next], name="later-data", daemon=True).start()
        return self._next

    def _await_all(self, opening: Future[OpenTasks]) -> OpenTasks | None:
        """Wait until all members have opened the same samples; None if some must leave meanwhile."""
        member = self._member
        while True:
            member.liveness.note_loading(member.step)
            is_done = bool(wait([opening], POLL_S).done)
            error = opening.exception() if is_done else None
            identity = opening.result().dataset.identity() if is_done and not error else None
            rows, _ = exchange_reports(member, member.world(), [identity, error and str(error)])
            identities = {identity for identity, _ in rows}
            why = next((text for _, text in rows if text), None)
            if why or len(identities - {None}) > 1:
                why = why or "its samples differ between the workers; give all nodes the same files"
                raise error or ConfigError("data.switches", f"step {member.step + 1}", why)
            if None not in identities:
                return opening.result()
            if member.leaving.leavers:
                return None

    def _adopt(self, opened: OpenTasks) -> None:
        """Go on with more tasks; raise ConfigError if a source of the origin has come back with other contents."""
        member = self._member
        batches = self._model.batches
        origin = batches.sample_schedule.origin
        sample_schedule = schedule_samples(batches.sample_schedule.config, opened.tasks, origin)
        resumed = resumed_schedule(sample_schedule, origin, member.checkpoints.origin or Path(), (), has_data=False)
        check_epochs(resumed)
        batches.sample_schedule = resumed
        batches.read_from(opened.dataset)
        self._model.evaluate_on(opened.held_out)
        self._open = opened
        self._next = None
