"""Runs of experiment trackers, which go on when the worker that logs is lost."""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from elaswave.run import run_folder

MLFLOW = "mlflow"
WANDB = "wandb"
VARIABLES = {MLFLOW: "MLFLOW_RUN_ID", WANDB: "WANDB_RUN_ID"}  # from which they take the id of a run


def open_run_ids() -> dict[str, str]:
    """Ids of this process's open runs, by tracker; imports no tracker."""
    mlflow = getattr(sys.modules.get(MLFLOW), "active_run", lambda: None)()
    wandb = getattr(sys.modules.get(WANDB), "run", None)
    run_ids = {MLFLOW: mlflow and mlflow.info.run_id, WANDB: wandb and wandb.id}
    return {name: run for name, run in run_ids.items() if run}


class Trackers:
    """Runs of experiment trackers, which go on when the worker that logs is lost, and in a resumed job.

    The worker that logs reports their ids to the others, and they are part of the job's state.
    """

    def __init__(self) -> None:
        self.find_run_ids: Callable[[], Mapping[str, str]] = open_run_ids
        self.run_ids: dict[str, str] = {}

    def report(self) -> dict[str, str] | None:
        """Ids that the other workers don't know yet."""
        return {name: run for name, run in self.find_run_ids().items() if self.run_ids.get(name) != run} or None

    def learn(self, reports: Sequence[Mapping[str, str] | None]) -> None:
        for run_ids in filter(None, reports):
            self.run_ids |= run_ids

    def resume(self, run_ids: Mapping[str, str], *, logs: bool) -> None:
        """Continue with the runs of a state; `logs`: on this worker."""
        self.run_ids = dict(run_ids)
        if logs:
            self.take_over()

    def take_over(self) -> None:
        """This worker logs from now on: let its trackers continue the known runs."""
        by_launcher = Path(os.environ.get(run_folder.RUN_FOLDER_VARIABLE, "")).name  # set for W&B by `session`
        for name in self.run_ids.keys() - self.find_run_ids().keys():
            if os.environ.get(VARIABLES[name], by_launcher) == by_launcher:
                os.environ[VARIABLES[name]] = self.run_ids[name]
                os.environ.setdefault("WANDB_RESUME", "allow")
