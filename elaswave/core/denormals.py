"""Decides once whether a run flushes denormals to zero, so that it is the same on all members and after a resume.

The job's checkpoints record that setting.

A worker whose CPU can't flush denormals exits with an error, unless the run keeps them.
"""

from collections.abc import Iterable
from typing import Any

from elaswave.config import DENORMALS_MARK, Denormals
from elaswave.core.member import Member
from elaswave.state.numerics import threads


def choose_denormals(member: Member, before: Denormals) -> None:
    """Set whether denormal floats are flushed to zero: by the config, or with `auto` as `before` the resume.

    Call it before the first step. For a new run, `before` is `AUTO`: it flushes them if the processor can.
    """
    training = member.config.training
    treatment = before if training.denormals is Denormals.AUTO else training.denormals
    if treatment is Denormals.AUTO:
        treatment = Denormals.FLUSH if threads.can_flush() else Denormals.KEEP
    training = training.model_copy(update={"denormals": treatment})
    member.set_config(member.config.model_copy(update={"training": training}))
    if treatment is Denormals.FLUSH:
        member.flush_denormals()


def denormals_of(optimizers: Iterable[Any]) -> Denormals:
    """Return whether the DeepSpeed run that trained these optimizers flushed denormals or kept them.

    Such a run marks its optimizers, and thereby every checkpoint with their state, even a script's own.
    """
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return Denormals.FLUSH if any(DENORMALS_MARK in group for group in groups) else Denormals.KEEP


def mark_denormals(optimizers: Iterable[Any], member: Member) -> None:
    """Record in the optimizers' parameter groups whether this run flushes denormals; see `denormals_of`."""
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        if member.config.training.denormals is Denormals.FLUSH:
            group[DENORMALS_MARK] = Denormals.FLUSH.value
        else:
            group.pop(DENORMALS_MARK, None)


def unmark_denormals(optimizers: Iterable[Any]) -> None:
    """Remove the mark of an old checkpoint: torch's `set_optimizer_state_dict` fails on keys that it doesn't know."""
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        group.pop(DENORMALS_MARK, None)
