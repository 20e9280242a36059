"""What a job adds to the Trainer's own checkpoints."""

import json
from pathlib import Path
from typing import Any

from transformers.trainer_callback import ExportableState, TrainerCallback

from elaswave.integrations.interface.runtime import Runtime
from elaswave.job import Job


class Scales(TrainerCallback, ExportableState):
    """Data for elastic training in the Trainer's checkpoints, so that a run can continue on any number of workers.

    Checkpoints store it under the name of this class, with the names of these attributes.

    Attributes:
        workers: the number of workers that the job started with, which sets the size of a step.
        exponents: the scales of the gradients' exact sums.
        position: the position in the data; None in older checkpoints.
        trackers: the ids of the trackers' runs that the job logs to.
        generation: for TRL's trainers, the number of micro-batches in a generation and of iterations over them; None in
            older checkpoints.
        step_size: the run's batch size and accumulation, if the script asks for others; see `keep_step_size`.
    """

    def __init__(self) -> None:
        self.workers = 1
        self.exponents = list[int]()
        self.position: dict[str, Any] | None = None
        self.trackers: dict[str, str] = {}
        self.generation: list[int] | None = None
        self.step_size: list[int] | None = None
        self._job: Job | None = None

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_job": None}

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": {name: value for name, value in vars(self).items() if name != "_job"}}

    @staticmethod
    def of(trainer: Any) -> "Scales":
        return next(callback for callback in trainer.callback_handler.callbacks if isinstance(callback, Scales))

    def attach_to(self, job: Job) -> None:
        self._job = job

    def update_from_job(self) -> None:
        """Take the job's present values; called before a checkpoint is written."""
        if self._job is not None:
            self.__dict__.update(Runtime(self._job).state())


def saved_scales(checkpoint: str | None) -> dict[str, Any]:
    """Return the attributes of `Scales` in a checkpoint; empty for a checkpoint of the plain Trainer."""
    path = Path(checkpoint or "") / "trainer_state.json"
    if checkpoint is None or not path.is_file():
        return {}
    callbacks = json.loads(path.read_text()).get("stateful_callbacks", {})
    return callbacks.get(Scales.__name__, {}).get("attributes", {})
