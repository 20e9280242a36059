"""Finds a rank that a model has stored, if its batches gather the values of all ranks.

Such a model finds its own part of the result by that number. A survivor would use its own in a failed rank's batch.

So a framework's loop falls back. A loop over a prepared loader only warns. A rank that is stored outside of the model
has the same effect, and is not found.
"""

from collections.abc import Sequence
from enum import Enum, auto
from typing import TYPE_CHECKING

from elaswave.base.log import worker_log
from elaswave.errors import NotElastic
from elaswave.launch.worker.status import this_worker
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.script.loop.steps.assignment import BatchAssignment

if TYPE_CHECKING:
    from elaswave.script.loop.ranks.ranks import Ranks

STORED_RANK = (
    "holds each worker's rank, and batches gather from all ranks. If the loss uses it, a worker that computes another "
    "rank's batch gets wrong gradients",
    "call torch.distributed.get_rank() in the batch, and don't store the result",
)


class _Comparison(Enum):
    NOT_NEEDED = auto()
    DUE = auto()
    DONE = auto()


class StoredRanks:
    """Compares the models' integers with the workers' ranks, once, in the first pass in which the script gathers."""

    def __init__(self, kept: KeptObjects, workers: ActiveWorkers, status: LoopStatus) -> None:
        """Prepare the check for a model that has cached its rank, which would be wrong for a failed rank's batch."""
        self._kept = kept
        self._workers = workers
        self._status = status
        self._comparison = _Comparison.NOT_NEEDED

    def note_gather(self) -> None:
        """Record that the script has gathered from all ranks in a batch, which makes the comparison due."""
        if self._comparison is _Comparison.NOT_NEEDED:
            self._comparison = _Comparison.DUE

    def report(self, assignment: BatchAssignment) -> list[str] | None:
        """Return the models' int attributes that equal this worker's rank, as they may be a cached `get_rank()`.

        Returns None unless the comparison is due.
        """
        if self._comparison is not _Comparison.DUE:
            return None
        rank = assignment.turn
        return [
            f"{path}.{name}"
            for model in self._kept.modules
            for path, module in model.named_modules(prefix=type(model).__name__)
            for name, value in vars(module).items()
            if type(value) is int and value == rank
        ]

    def review(self, reports: Sequence[Sequence[str] | None], ranks: "Ranks") -> None:
        """Warn of a model attribute that holds the rank on every worker, or raise NotElastic so the script falls back.

        A cached rank is wrong when a survivor computes a failed rank's batch. No fallback is needed if survivors wait
        for a replacement, as in a script's own loop.
        """
        if self._comparison is _Comparison.DUE:
            self._comparison = _Comparison.DONE
        if len(reports) < 2 or not all(reports):
            return
        if paths := set[str].intersection(*({*(report or ())} for report in reports)):
            refusal = NotElastic("the attribute", min(paths), *STORED_RANK)
            keeps_ranks = (ranks.size or ranks.sharded.size) and not self._status.kind.is_of_framework
            if this_worker.is_unedited and this_worker.may_fall_back and not keeps_ranks:
                raise refusal
            if self._workers.is_first:
                worker_log.warning(str(refusal))
