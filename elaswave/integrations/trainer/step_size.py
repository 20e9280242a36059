"""The size of a step in a run that an earlier release has begun.

That told scripts a world size of 1. One that divides a batch by it now asks for smaller steps than its run has had.
"""

import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from elaswave.script.loop import corrections


def keep_step_size(trainer: Any, checkpoint: str | None, saved: Mapping[str, Any]) -> list[int] | None:
    """Give the Trainer the batch size and accumulation of its run; returns both if the script asks for others.

    `saved`: the checkpoint's `Scales`.
    """
    args = trainer.args
    asked = [trainer._train_batch_size, args.gradient_accumulation_steps]
    workers = saved.get("workers", 1)
    position = saved.get("position")
    if kept := saved.get("step_size"):
        trainer._train_batch_size, args.gradient_accumulation_steps = kept
    elif checkpoint and position and workers > 1 and corrections.revision_of(position) < corrections.WORLD:
        state = json.loads(Path(checkpoint, "trainer_state.json").read_text(encoding="utf-8"))
        trainer._train_batch_size = state.get("train_batch_size") or asked[0]
        epoch, batch = position["place"]
        args.gradient_accumulation_steps = accumulation_of_run(
            steps=position["step"] - position["before"],
            epochs=[*[_batches_in_epoch(trainer)] * epoch, batch],
            workers=workers,
            asked=asked[1],
        )
    kept = [trainer._train_batch_size, args.gradient_accumulation_steps]
    if kept == asked:
        return None
    args.per_device_train_batch_size = kept[0]
    return kept


def accumulation_of_run(*, steps: int, epochs: list[int], workers: int, asked: int) -> int:
    """By which so many steps have had the batches of `epochs`; `asked` if that fits, or if nothing does."""
    undivided = asked * workers
    others = sorted(range(asked, undivided + workers), key=lambda accumulation: abs(accumulation - undivided))
    for accumulation in (asked, *others):
        if sum(math.ceil(batches / (accumulation * workers)) for batches in epochs) == steps:
            return accumulation
    return asked


def _batches_in_epoch(trainer: Any) -> int:
    try:
        return len(trainer.get_train_dataloader())
    except TypeError:  # a stream has no length
        return 0
