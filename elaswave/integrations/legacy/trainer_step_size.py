"""A Trainer keeps the size of its run's steps; see `step_size`. Its checkpoints name the batch size."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch.utils.data import IterableDataset

from elaswave.config import ENDLESS
from elaswave.integrations.legacy import step_size
from elaswave.script.legacy.corrections import saw_one_process

UNKNOWN_ACCUMULATION = (
    "the checkpoint is of a release that showed scripts a world size of 1, and its accumulation can't be derived. The "
    "run goes on with {}. If the script divides that by the world size, samples may be repeated: stop, give it the "
    "undivided one, and resume from this same checkpoint"
)


def keep_step_size(
    trainer: Any, checkpoint: str | None, saved: Mapping[str, Any], world: step_size.World
) -> list[int] | None:
    """Give the Trainer the batch size and accumulation of its run; returns both if the script asks for others.

    `saved` has the attributes of the checkpoint's `Scales`.
    """
    args = trainer.args
    requested_sizes = [trainer._train_batch_size, args.gradient_accumulation_steps]
    workers = saved.get("workers", 1)
    if run_sizes := saved.get(step_size.KEY):
        trainer._train_batch_size, args.gradient_accumulation_steps = run_sizes
    elif checkpoint and workers > 1:
        state = json.loads(Path(checkpoint, "trainer_state.json").read_text(encoding="utf-8"))
        position = saved.get("position") or {"step": state["global_step"], "before": 0}
        if saw_one_process(position, workers):
            trainer._train_batch_size = state.get("train_batch_size") or requested_sizes[0]
            with world.alone():
                accumulation = _accumulation_of_run(trainer, position, workers)
            if accumulation is None:
                world.warn(UNKNOWN_ACCUMULATION.format(requested_sizes[1]))
            args.gradient_accumulation_steps = accumulation or requested_sizes[1]
    run_sizes = [trainer._train_batch_size, args.gradient_accumulation_steps]
    if run_sizes == requested_sizes:
        return None
    args.per_device_train_batch_size = run_sizes[0]
    return run_sizes


def _accumulation_of_run(trainer: Any, position: Mapping[str, Any], workers: int) -> int | None:
    """Infer an older run's accumulation from its position; None if none fits."""
    asked = trainer.args.gradient_accumulation_steps
    batches = _batches_in_epoch(trainer)
    position = {**position, "step": position["step"] - position["before"]}
    for accumulation in (asked, *step_size.undivided(asked, workers)) if position.get("place") else ():
        run = step_size.StoredRun(position=position, workers=workers, accumulation=accumulation)
        if run.fits(batches, drop_last=trainer.args.dataloader_drop_last):
            return accumulation
    return None


def _batches_in_epoch(trainer: Any) -> int:
    """Return the length of a Trainer's training loader; `ENDLESS` for an iterable data set or one without a length."""
    if isinstance(trainer.train_dataset, IterableDataset):  # its batches are counted through all passes
        return ENDLESS
    try:
        return len(trainer.get_train_dataloader())
    except TypeError:  # a stream has no length
        return ENDLESS
