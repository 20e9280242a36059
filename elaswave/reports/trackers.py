"""Gives TensorBoard and loggers the curves of a job: each point once, whichever worker has it, also through failures.

Every worker's trackers get all points, and those of the oldest member write them. So the next writer is a survivor,
which has seen the steps that the last one may have left unwritten. Besides events, trackers get from `Recorder.track`:

- `view`, with `step` and `is_oldest`, when the worker enters a view;
- `checkpoint`, with `step`, `path` and `run`, when the job goes on from one;
- `metrics` and `held_out` of other workers.
"""

import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

lazy from torch.utils.tensorboard import SummaryWriter

from elaswave.run.event_reading import RawEvent, as_number
from elaswave.run.events import LOGGED, Kind, logged_in

Values = dict[str, Any]
TRAIN_GROUP = "train/"
COMMIT_FIELDS = ("loss", "norm", "lr", "step_s", "energy_j", "samples", "total_tokens")
TRAIN_NAMES = {*COMMIT_FIELDS, "tokens_per_s", "skipped", "main_loss", "router_loss", "z_loss", "adapter_loss"}
HELD_OUT_FIELDS = ("loss", "perplexity", "accuracy")
TENSORBOARD_FOLDER = "tensorboard"
STEPS_KEPT = 64  # that a worker can write again, if the last writer has died with them in its queue


def points_of(event: RawEvent) -> Values:
    """Return what an event adds to the curves, by their names; the part before the first slash is their group."""
    match event["kind"]:
        case Kind.STEP_COMMITTED:
            group, values = TRAIN_GROUP, {name: event.get(name) for name in COMMIT_FIELDS}
            if event.get("skipped"):
                values["skipped"] = 1
            if event.get("tokens") and event["step_s"]:
                values["tokens_per_s"] = event["tokens"] / event["step_s"]
            if (auxiliary := event.get("auxiliary")) and event["loss"] is not None:
                values |= {"main_loss": event["loss"] - sum(auxiliary.values()), **auxiliary}
        case Kind.HELD_OUT:
            group, values = f"held_out/{event['name']}/", {name: event[name] for name in HELD_OUT_FIELDS}
        case Kind.RECOVERY if event["lost"]:
            group, values = "recovery/", {f"{name}_s": seconds for name, seconds in event["phases_s"].items()}
        case Kind.METRICS:
            group, values = LOGGED, logged_in(event)
        case _:
            return {}
    return {group + name: value for name, value in values.items() if value is not None}


class Tracker(ABC):
    """A sink that writes each point of the job's curves once, if this worker is the oldest member."""

    def __init__(self) -> None:
        self._is_writer = False
        self._view_step = 0  # the last committed one, when the present view began
        self._origin: RawEvent = {"step": -1}  # the checkpoint that the job goes on from
        self._written_steps = dict[str, int]()  # the last one of each curve

    def emit(self, event: RawEvent) -> None:
        if event["kind"] == Kind.VIEW:
            self._is_writer = event["is_oldest"]
            self._view_step = event["step"]
        elif event["kind"] == Kind.CHECKPOINT and "run" in event:
            self._origin = event
        elif event["kind"] != Kind.HELD_OUT or event["step"] != self._origin["step"]:  # the earlier run has that one
            self._take(event)

    def _take(self, event: RawEvent) -> None:
        """Write an event's points, without those that a repeated attempt or another worker has given already."""
        points = points_of(event) if self._is_writer else {}
        if new := {name: value for name, value in points.items() if self._written_steps.get(name) != event["step"]}:
            self._written_steps |= dict.fromkeys(new, event["step"])
            self._write(new, event)

    @abstractmethod
    def _write(self, points: Values, event: RawEvent) -> None: ...


@runtime_checkable
class Logger(Protocol):
    """The interface of a dashboard's logger, such as a run of `wandb`; may also have `finish()`."""

    def log(self, data: dict[str, Any], step: int | None = None) -> Any: ...


job_loggers = list[object]()
"""The loggers that this process was given, or has created. Another worker has its own, so a failure loses none."""


class LoggerSink(Tracker):
    """Passes the curves to a logger. Only the writer calls a function that creates it, and so opens the dashboard."""

    def __init__(self, logger: Logger | Callable[[], Any]) -> None:
        """Take a logger, or a function that creates one when it is first needed."""
        super().__init__()
        # A logger's class has `log`, too, but must be called like any other factory.
        ready = isinstance(logger, Logger) and not isinstance(logger, type)
        self._create_logger: Callable[[], Any] = (lambda: logger) if ready else logger  # type: ignore[assignment]
        if ready:
            job_loggers.append(logger)
        self._logger: Any = None

    def _write(self, points: Values, event: RawEvent) -> None:
        if self._logger is None:
            self._logger = self._create_logger()
            job_loggers.append(self._logger)
        self._logger.log({_short_name(name): value for name, value in points.items()}, step=event["step"])

    def close(self) -> None:
        if finish := getattr(self._logger, "finish", None):
            finish()


def _short_name(name: str) -> str:
    """Return a curve's name for loggers: the job's and the script's numbers have no group, unless they would clash."""
    of_script = name.removeprefix(LOGGED)
    return name.removeprefix(TRAIN_GROUP) if of_script == name or of_script in TRAIN_NAMES else of_script


class TensorBoard(Tracker):
    """Writes the curves into the run folder, behind those of the run that this one resumes.

    Each writer starts a file, in which it voids what earlier files have from its first step on. It begins with the
    steps that it has kept, so it doesn't matter how many of them the last writer has written.
    """

    def __init__(self, run_folder: str | Path) -> None:
        """Prepare to write into the run folder; the file is opened with the first point."""
        super().__init__()
        self._run_folder = Path(run_folder)
        self._open_writer = SummaryWriter
        self._writer: Any = None
        self._kept = dict[int, list[RawEvent]]()  # by step, from its commit on

    def _take(self, event: RawEvent) -> None:
        """Keep the events of the last steps while another worker writes, and write them first when this one does."""
        if self._is_writer:
            for each in chain(*self._kept.values(), [event]):
                super()._take(each)
            self._kept.clear()
        elif event["kind"] == Kind.STEP_COMMITTED:
            self._kept[event["step"]] = [event]
            self._kept.pop(event["step"] - STEPS_KEPT, None)
        elif event.get("step") in self._kept and points_of(event):
            self._kept[event["step"]].append(event)

    def _write(self, points: Values, event: RawEvent) -> None:
        if self._writer is None:
            self._link_earlier_files()
            first_step = min(self._kept, default=max(self._view_step, self._origin["step"]) + 1)
            self._writer = self._open_writer(str(self._run_folder / TENSORBOARD_FOLDER), purge_step=first_step)
        for name, value in points.items():
            if as_number(value) is not None:
                self._writer.add_scalar(name, value, event["step"], walltime=event["t"])

    def _link_earlier_files(self) -> None:
        """Begin this run's folder with hard links to the files of the run that wrote the checkpoint, if it is found."""
        if name := self._origin.get("run"):
            folders = (*Path(self._origin["path"]).resolve().parents, self._run_folder.parent / name)
            for earlier in (folder / TENSORBOARD_FOLDER for folder in folders if folder.name == name):
                with suppress(OSError):  # also if an earlier writer of this run has made the folder
                    shutil.copytree(earlier, self._run_folder / TENSORBOARD_FOLDER, copy_function=os.link)

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
