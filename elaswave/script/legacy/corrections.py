"""Rules of a framework that earlier releases didn't follow, and how a run from such a release continues under them.

Its step size and position stay. It ends its present epoch in the order in which that began, so that no sample is lost
or repeated, and one line tells what is different from now on.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch.utils.data import IterableDataset

from elaswave.base.plugins import framework_table
from elaswave.config import ENDLESS
from elaswave.script.loop.kind import LoopKind

KEY = "corrected"  # in a state or a position: its first epoch with the framework's order
SET_EPOCH_KEY = "set_epoch_from"  # there, too: its first epoch with the framework's calls of the data set's `set_epoch`
SHARDS_KEY = "shards_from"  # there, too: its first epoch in which each rank reads its own shards of a stream
BY_RANK_KEY = "loads_by_rank"  # there, too: see `LoopKind.loads_by_rank`
BY_SUBSTEP_KEY = "batches_by_substep"  # there, too: see `LoopKind.batches_by_substep`
SANITY_KEY = "follows_sanity_check"  # there, too: see `LoopKind.follows_sanity_check`
AVERAGES_KEY = "averages_statistics"  # there, too: see `Cursor.averages_statistics`
REVISION_KEY = "rules"  # there, too: the revision of the rules by which it was trained
DATA = 1  # the revision that took the frameworks' rules for epochs and steps
WORLD = 2  # the one that shows scripts all ranks
ZERO = 3  # the one that follows the framework's rules for ZeRO
SET_EPOCH = 4  # the one that calls a data set's `set_epoch` as the frameworks do
EVALUATIONS = 5  # the one that gives each rank its own batches in a framework's evaluation
RANKS = 6  # the one in which a rank with a prepared loader adds up its own gradients as floats
COLLECTIVES = 7  # the one in which those in a batch have the values of all ranks, with every framework and engine
PARALLEL_MODE = 8  # the one in which the arguments of a framework say that it is distributed
VALIDATIONS = 9  # the one in which each rank of a framework runs its own validation, and has its say in callbacks
BARRIERS = 10  # the one in which a framework's barrier waits wherever the script calls it outside of batches
STAND_INS = 11  # the one in which a job ends rather than train by a collective that lacks a rank
PROCESS_GROUP = 12  # the one in which frameworks run their own collectives, and a batch is loaded as its rank
OWN_LOADERS = 13  # the one in which scripts hold the frameworks' loaders, and a framework divides each loss
BATCH_HOOKS = 14  # the one in which a framework's hooks run for each accumulated batch
GROUP_CONTRACT = 15  # the one in which survivors wait for a failed rank, and gathered objects are copies
FIRST_RANK = 16  # the one in which batch norms keep rank 0's statistics, and data follow a framework's sanity check
FIRST_STEP = 17  # the one in which a repeated first step repeats a framework's sanity check
NEWEST = FIRST_STEP
UNKNOWN_SIZE = (
    "the checkpoint is of a release that showed scripts a world size of 1, and its batch size {doubt}. The run goes "
    "on with {size}. If the script divides a batch size by the world size, samples may be repeated or lost: stop, "
    "give it the undivided one, and resume from this same checkpoint"
)
CALLS_SET_EPOCH = "the data set's set_epoch is called, beginning with the next whole epoch"
LEAVES_SET_EPOCH = "the stream's set_epoch is left to the script, beginning with the next whole epoch"
REAL_COLLECTIVES = (
    "the checkpoint is of an earlier release; from here on, as under torchrun, a collective in a batch returns the "
    "values of all ranks. If the loss uses them, later steps differ from what that release would have trained"
)
EVALUATES_BY_RANKS = (
    "an evaluation has the batches and the world size of all ranks, so its numbers may not be comparable with the best "
    "one so far"
)
VALIDATES_BY_RANKS = (
    "each rank runs its own validation, so a number from collected outputs or from a stream may not be comparable with "
    "the best one so far, and callbacks that monitor a value without sync_dist decide by those of all ranks"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Corrections:
    """How the rules of one loop of an adapter differ from those of earlier releases.

    Attributes:
        changes: texts for the user on what this loop does differently since the revision `DATA`.
        world_changes: such texts for the revision `WORLD`.
        rank_changes: such texts for the revision `RANKS`.
        loader_changes: such texts for the revision `OWN_LOADERS`.
        evaluates: the framework evaluates during this loop.
        divides_more: the framework evaluates a stream or a sharded model, whose ranks have had shares since
            `COLLECTIVES`.
        validates: the evaluation is a framework's validation, of which each rank has had its own since `VALIDATIONS`.
        has_told_mode: the script uses a library that reads its framework's `parallel_mode`.
    """

    changes: Sequence[str] = ()
    world_changes: Sequence[str] = ()
    rank_changes: Sequence[str] = ()
    loader_changes: Sequence[str] = ()
    evaluates: bool = False
    divides_more: bool = False
    validates: bool = False
    has_told_mode: bool = False

    def notice_for(self, saved: Mapping[str, Any], kind: LoopKind, *, has_zero: bool) -> str:
        """Return the warning that tells a run resumed from an earlier release what is trained differently from here on.

        `saved` is its state or position, and `has_zero` says that the script has asked for ZeRO. The warning is empty
        if that run would have continued in the same way.
        """
        revision = revision_of(saved)
        by_revision = {
            DATA: self.changes,
            WORLD: self.world_changes,
            ZERO: [framework_table("MESSAGES")["changes of zero"]] if has_zero else (),
            SET_EPOCH: _changes_of_set_epoch(kind) if revision < SET_EPOCH else (),  # it looks into the data set
            VALIDATIONS: self._changes_of_evaluations(revision) if kind.world_size > 1 else (),
            RANKS: self.rank_changes,
            OWN_LOADERS: self.loader_changes,
            PARALLEL_MODE: [framework_table("MESSAGES")["tells mode"]] if self.has_told_mode else (),
            PROCESS_GROUP: [framework_table("MESSAGES")["reads own shards"]] if kind.streams_of_ranks else (),
        }
        changes = [text for since, texts in by_revision.items() if revision < since for text in texts]
        if not changes:
            return ""
        return f"the checkpoint is of an earlier release; from here on, as under torchrun, {'; '.join(changes)}"

    def _changes_of_evaluations(self, revision: int) -> list[str]:
        """Return what changes in the evaluations of several ranks, for a run of a revision before `VALIDATIONS`."""
        if (revision < EVALUATIONS and self.evaluates) or (revision < COLLECTIVES and self.divides_more):
            return [EVALUATES_BY_RANKS]
        return [VALIDATES_BY_RANKS] if self.validates else []


def had_imitated_collectives(saved: Mapping[str, Any], *, has_real_ranks: bool) -> bool:
    """Return whether collectives in batches returned one rank's value for all, in the run that has saved this."""
    return bool(saved.get("step")) and revision_of(saved) < (RANKS if has_real_ranks else COLLECTIVES)


def _changes_of_set_epoch(kind: LoopKind) -> list[str]:
    """Return what changes in the calls of the data set's `set_epoch`.

    Earlier releases called that of streams, and no other.
    """
    if kind.loader is None or not hasattr(kind.loader.dataset, "set_epoch"):
        return []
    is_called = kind.dataset_epoch is not None
    if is_called == isinstance(kind.loader.dataset, IterableDataset):
        return []
    return [CALLS_SET_EPOCH if is_called else LEAVES_SET_EPOCH]


def data_marks(kind: LoopKind) -> dict[str, bool]:
    """Return the checkpoint entries for those rules of data loading that are fixed when a run starts."""
    rules = {
        BY_RANK_KEY: kind.loads_by_rank,
        BY_SUBSTEP_KEY: kind.batches_by_substep,
        SANITY_KEY: kind.follows_sanity_check,
    }
    return {key: True for key, holds in rules.items() if holds}


def marks(first_epoch: int, first_set_epoch: int = 0, first_epoch_by_shards: int = 0) -> dict[str, int]:
    """Return the entries by which a later release tells under which rules a state or position was trained.

    The arguments are the first epochs with the framework's data order, with its calls of `set_epoch`, and with its
    division of a stream.
    """
    return {KEY: first_epoch, SET_EPOCH_KEY: first_set_epoch, SHARDS_KEY: first_epoch_by_shards, REVISION_KEY: NEWEST}


def revision_of(saved: Mapping[str, Any]) -> int:
    """Return the revision of the rules by which a saved state or position was trained."""
    return saved.get(REVISION_KEY, DATA) if KEY in saved else 0


def averages_statistics(saved: Mapping[str, Any]) -> bool:
    """Return whether the run that has saved this averages the statistics of batch norms, also under a framework."""
    return saved.get(AVERAGES_KEY, revision_of(saved) < FIRST_RANK)


def saw_one_process(saved: Mapping[str, Any] | None, workers: int) -> bool:
    """Return whether the script has trained with a world size of 1, and now sees a larger one."""
    return bool(saved and saved["step"] and workers > 1 and revision_of(saved) < WORLD)


def unknown_size(size: int | None, doubt: str = "isn't stored") -> str:
    """Return the warning for an older checkpoint whose batch size isn't certain.

    `size` is the one that the run goes on with, and `doubt` completes "its batch size ...".
    """
    return UNKNOWN_SIZE.format(doubt=doubt, size=size or "the script's batches")


def first_corrected_epoch(saved: Mapping[str, Any], key: str = KEY) -> int:
    """Return the first epoch in which a saved run follows the framework's rule that `key` names.

    A run from before that rule follows it from its next whole epoch on.
    """
    if key in saved:
        return saved[key]
    if saved.get("place") is None:  # the oldest ones name no epoch, so theirs keep their order for good
        return ENDLESS
    epoch, batch = saved["place"]
    return epoch + 1 if batch else epoch
