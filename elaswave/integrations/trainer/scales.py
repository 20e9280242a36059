"""What a job adds to the Trainer's own checkpoints."""

import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from transformers.trainer_callback import ExportableState, TrainerCallback


@dataclass(eq=False)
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
    """

    workers: int = 1
    exponents: list[int] = field(default_factory=list)
    position: dict[str, Any] | None = None
    trackers: dict[str, str] = field(default_factory=dict)
    generation: list[int] | None = None

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": dict(vars(self))}

    @staticmethod
    def of(trainer: Any) -> Scales:
        return next(callback for callback in trainer.callback_handler.callbacks if isinstance(callback, Scales))


def saved_scales(checkpoint: str | None) -> dict[str, Any]:
    """Return the attributes of `Scales` in a checkpoint; empty for a checkpoint of the plain Trainer."""
    path = Path(checkpoint or "") / "trainer_state.json"
    if checkpoint is None or not path.is_file():
        return {}
    callbacks = json.loads(path.read_text()).get("stateful_callbacks", {})
    return callbacks.get(Scales.__name__, {}).get("attributes", {})
