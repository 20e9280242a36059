"""Runs of experiment trackers, which go on when the worker that logs is lost."""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from elaswave.launch.worker import successor
from elaswave.run import run_folder

MLFLOW = "mlflow"
WANDB = "wandb"
VARIABLES = {MLFLOW: "MLFLOW_RUN_ID", WANDB: "WANDB_RUN_ID"}  # from which they take the id of a run


def open_run_ids() -> dict[str, str]:
    """Return the ids of this process's open runs, by tracker, without importing any tracker."""
    mlflow = getattr(sys.modules.get(MLFLOW), "active_run", lambda: None)()
    wandb = getattr(sys.modules.get(WANDB), "run", None)
    run_ids = {MLFLOW: mlflow and mlflow.info.run_id, WANDB: wandb and wandb.id}
    return {name: run for name, run in run_ids.items() if run}


def _run_name() -> str:
    """Return the name of the run folder, which `session` makes the id of W&B's run."""
    return Path(os.environ.get(run_folder.RUN_FOLDER_VARIABLE, "")).name


class Trackers:
    """Runs of experiment trackers, which go on when the worker that logs is lost, and in a resumed job.

    The worker that logs reports their ids to the others, and they are part of the job's state.
    """

    def __init__(self, training_index: int = 0) -> None:
        self._training_index = training_index
        self.find_run_ids: Callable[[], Mapping[str, str]] = open_run_ids
        self.run_ids: dict[str, str] = {}

    def report(self) -> dict[str, str] | None:
        """Return the run ids that the other workers don't know yet; None if there are none."""
        return {name: run for name, run in self.find_run_ids().items() if self.run_ids.get(name) != run} or None

    def learn(self, reports: Sequence[Mapping[str, str] | None]) -> None:
        """Add the run ids that the logging worker has reported, and leave them for the main worker's successor."""
        for run_ids in filter(None, reports):
            self.run_ids |= run_ids
            self._tell_successor()

    def _tell_successor(self) -> None:
        """Leave the run ids for the main worker's successor.

        It opens the runs in the script's setup, before it has heard from the others.
        """
        variables = {VARIABLES[name]: run for name, run in self.run_ids.items() if run != _run_name()}
        successor.note_tracker_runs(self._training_index, variables)

    def resume(self, run_ids: Mapping[str, str], *, logs: bool) -> None:
        """Adopt the trackers' run ids from a saved state, and continue those runs if this is the worker that `logs`."""
        self.run_ids = dict(run_ids)
        self._tell_successor()
        if logs:
            self.take_over()

    def take_over(self) -> None:
        """Let this worker's trackers continue the known runs, as it logs from now on."""
        by_launcher = _run_name()
        for name in self.run_ids.keys() - self.find_run_ids().keys():
            if os.environ.get(VARIABLES[name], by_launcher) == by_launcher:  # an id that the user has set stays
                os.environ[VARIABLES[name]] = self.run_ids[name]
                os.environ.setdefault("WANDB_RESUME", "allow")
