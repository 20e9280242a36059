"""The files by which a survivor and the main worker's successor talk before that has joined; see `succession`.

Workers can enter a view only between two steps of a training. The successor is also needed in the midst of a step, and
after the last one, so these messages go through the run folder.
"""

import contextlib
import glob
import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Self

import torch

from elaswave.base.files import make_private_folder, write_file
from elaswave.base.topology import View
from elaswave.launch.worker import successor
from elaswave.run.run_folder import EVENTS_FOLDER, LATER_TRAINING, of_first_training
from elaswave.state import states

NEWEST_FILE = "newest"  # has the name of the newest request


class SuccessorRole:
    """The extent to which this process acts for the main worker whose successor it is.

    Attributes:
        is_main: the script runs with the survivors' state, and for real.
        has_taken_over: the script has run so before, and has left the write sandbox.
    """

    is_main = False
    has_taken_over = False


class ScriptPosition(NamedTuple):
    """A place in a run of the script: after so many events of a line of the journal, the nth time at a call site."""

    line: int
    num_events: int
    site: str
    times: int


class Request(NamedTuple):
    """Asks the successor to run the script up to where the survivor is.

    Attributes:
        journal: all lines of the journal.
        events: the events of the line that isn't complete yet, as JSON; None between two steps, where the successor can
            join.
        state: name of the file with the survivor's state at `point`; from there on the successor is the main worker.
    """

    journal: Any
    events: str | None
    state: str
    point: ScriptPosition | None


class Answer(NamedTuple):
    """The successor's reply to a request, when it has come as far as it can.

    Attributes:
        result: the value and the error of the `job.on_main` in which the successor waits, if it does.
        has_ended: the successor has run the script to its end.
    """

    result: list[Any] | None
    has_ended: bool


@dataclass(frozen=True, slots=True)
class Handover:
    """The folder for the successor of one main worker."""

    folder: Path

    @classmethod
    def of(cls, view: View, run_folder: Path | None) -> Self | None:
        """Return the folder through which a survivor passes its state to the failed main worker's replacement.

        Returns None unless the membership `view` expects such a successor, all nodes share the run folder, and that can
        be read.
        """
        if view.successor is None or run_folder is None:
            return None
        first = of_first_training(run_folder)
        try:
            trainings = first, *first.parent.glob(f"{glob.escape(first.name)}{LATER_TRAINING}*")
            events = [path for training in trainings for path in (training / EVENTS_FOLDER).glob("*.jsonl")]
        except OSError:
            return None
        visible_ids = {path.stem.rpartition("-")[2] for path in events}  # each worker writes a file there
        visible_nodes = {member.node_id for member in view.members if member.worker_id in visible_ids}
        is_shared = view.successor.replaces in visible_ids and visible_nodes == {peer.node_id for peer in view.members}
        return cls(successor.folder_in(run_folder) / view.main) if is_shared else None

    def write(self, value: Any) -> str:
        """Write a value to a new file, and return its name.

        Raises OSError, or RuntimeError as torch does when a disk is full.
        """
        name = f"{os.urandom(6).hex()}.pt"
        make_private_folder(self.folder)  # the script's values may have secrets
        write_file(self.folder / name, lambda path: torch.save(states.storable(value), path))
        return name

    def read(self, name: str) -> Any:
        return states.from_storable(torch.load(self.folder / name, weights_only=True, map_location="cpu"))

    def send(self, request: Request) -> str:
        """Write a request that takes the place of all earlier ones, and return its name."""
        name = self.write([request.journal, request.events, request.state, request.point and [*request.point]])
        write_file(self.folder / NEWEST_FILE, name)
        for path in self.folder.glob("[!.]*.pt"):  # hidden files are still being written
            if path.name not in (name, request.state):
                path.unlink(missing_ok=True)
        return name

    def receive(self, known_name: str) -> tuple[str, Request] | None:
        """Return the newest request with its name; None if there is none, or if it is the known one."""
        with contextlib.suppress(FileNotFoundError):
            if (name := (self.folder / NEWEST_FILE).read_text()) != known_name:
                request = Request(*self.read(name))
                return name, request._replace(point=request.point and ScriptPosition(*request.point))
        return None

    def answer(self, name: str, answer: Answer) -> None:
        with contextlib.suppress(FileNotFoundError):  # the survivor doesn't wait any more
            write_file(self.folder / f"{name}.json", json.dumps(answer))

    def answer_to(self, name: str) -> Answer | None:
        with contextlib.suppress(FileNotFoundError):
            return Answer(*json.loads((self.folder / f"{name}.json").read_text()))
        return None

    def remove(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
