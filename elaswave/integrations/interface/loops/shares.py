"""Decides where each rank gets its own share of a script's evaluation, and prepares the rank for it.

Ranks with their own workers always do. Elsewhere, a script that imports its adapter gets all batches, as documented.

A replacement begins an interrupted evaluation again. In the less common places, a failure has these effects:

- Before the first training loop, on one node: collectives pass through the run folder. The others wait at the next one,
  and the replacement repeats its share. A standby waits for its rank before that evaluation.
- With a sharded model, within a step: the step is repeated.
- With a sharded model, between loops or after the last: the job saves its last step, and restarts all workers from it.
- After `end_training`: all workers restart if a collective lacks that rank. If only the end of the loop lacks it, the
  job ends with an error.
"""

from collections.abc import Callable, Iterator
from enum import Enum, auto
from typing import Any, Protocol
from weakref import WeakSet

import torch
from torch.utils.data import DataLoader

from elaswave.core.interim import interim_membership
from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.evaluation import early_weights
from elaswave.integrations.interface.launched import evaluations, world
from elaswave.integrations.interface.loops.batchwise import BatchwiseTraining
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import loop_of
from elaswave.launch.worker import arrival
from elaswave.script.loop.loop import Loop

_evaluated_early = WeakSet[torch.nn.Module]()


class Share(Protocol):
    """A rank's part of an evaluation, as its framework deals it out with its `loader`."""

    loader: Any

    def __len__(self) -> int: ...

    def batches(self, epoch: int) -> Iterator[Any]: ...


ShareOf = Callable[[DataLoader, int, int], Share]


class Stage(Enum):
    """The situations in which each rank gets its own share of a script's evaluation."""

    BEFORE_TRAINING = auto()
    REAL_RANKS = auto()
    SHARDED = auto()
    AFTER_TRAINING = auto()


def stage_of(training: BatchwiseTraining, *, is_stream: bool) -> Stage | None:
    """Return the phase of the job if each rank would evaluate only its own shard of the data at this point.

    Returns None where every worker goes through all batches instead. `is_stream` says that the data set is iterable.
    """
    job = training.job
    loop = loop_of(job) if job._has_begun and not job.member.has_finished else None
    if loop is not None and loop.ranks.are_several and not is_stream:
        return Stage.REAL_RANKS
    if not launched.unedited_script or launched.initial_workers() == 1 or world.place is ScriptRegion.ALONE:
        return None
    if loop is not None:
        return _stage_in(loop)
    if job.member.has_finished:
        return Stage.AFTER_TRAINING if _are_all_after_training() else None
    is_first_training = job.member.interim_membership is None
    can_meet = is_first_training and arrival.has_one_node() and arrival.first_folder() is not None
    return Stage.BEFORE_TRAINING if can_meet and will_have_real_ranks(training) else None


def _are_all_after_training() -> bool:
    """Return whether the workers of all ranks have ended a training together, and no further one has begun."""
    membership = interim_membership()
    return membership is not None and membership.has_state and len(membership.worker_ids) == world.job_size


def _stage_in(loop: Loop) -> Stage | None:
    """Return how an evaluation within a training is sharded by rank, or None if each worker gets all batches.

    It is sharded only while every rank has a worker. A replay does as the other workers have done.
    """
    replay = loop.replay
    stage = Stage.REAL_RANKS if loop.engine.computes_alone else Stage.SHARDED
    if stage is Stage.REAL_RANKS and not loop.ranks.are_several:
        return None
    if stage is Stage.SHARDED and world.place is ScriptRegion.BATCH:
        return None
    if replay.is_following and not replay.is_live:
        return stage if exchange.were_others_divided(loop) else None
    return stage if stage is Stage.REAL_RANKS or len(loop.workers.ids) == launched.initial_workers() else None


def will_have_real_ranks(training: BatchwiseTraining) -> bool:
    """Return whether each worker will compute only its own rank's batches, as long as no worker is missing."""
    loop = loop_of(training.job)
    has_all = arrival.launched_workers() == launched.initial_workers()
    return has_all and loop.engine.computes_alone and loop.replay.is_recorded


def rank_in(stage: Stage, training: BatchwiseTraining) -> int:
    """Return the rank whose share this worker evaluates.

    Before the training, a standby has the rank of another worker until `begin`.
    """
    if stage is Stage.BEFORE_TRAINING:
        return exchange.launched_rank()
    return loop_of(training.job).ranks.own if stage is Stage.REAL_RANKS else world.rank


def begin(stage: Stage, training: BatchwiseTraining) -> None:
    """Prepare this worker to evaluate its rank's shard of the data, in the given phase of the job."""
    loop = loop_of(training.job)
    if stage is Stage.BEFORE_TRAINING:
        _begin_before_training(training)
    elif stage is Stage.SHARDED:
        loop.close_left_step()
    if stage is Stage.REAL_RANKS or (stage is Stage.SHARDED and not loop.is_catching_up):
        ranks_of(loop).begin_evaluation()
    evaluations.begin_share()


def _begin_before_training(training: BatchwiseTraining) -> None:
    """Give the models rank 0's weights for an evaluation before the training, as DDP would have by then.

    A standby first waits until it has a rank.
    """
    exchange.wait_for_rank(training.job)  # the script's sums are those of its rank, and no other worker copies them
    for number, module in enumerate(training.modules):
        if module not in _evaluated_early:
            _evaluated_early.add(module)
            early_weights.adopt_weights_of_main(module, number, exchange.launched_rank(), launched.initial_workers())
