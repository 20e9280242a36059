"""Finds a rank that a model has stored, if its batches gather the values of all ranks.

Such a model finds its own part of the result by that number. A survivor would use its own in a failed rank's batch.

So a framework's loop falls back. If it is too late for that, and in a loop over a prepared loader, the job can't
shrink. A rank that is stored outside of the model has the same effect, and is not found.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto

from elaswave.errors import NotElastic
from elaswave.integrations.ranks.mapping import RankMap
from elaswave.launch.worker.status import this_worker
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.status import LoopStatus
from elaswave.script.loop.steps.assignment import BatchAssignment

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

    def __init__(self, kept: KeptObjects, status: LoopStatus) -> None:
        """Prepare the check for a model that has cached its rank, which would be wrong for a failed rank's batch."""
        self._kept = kept
        self._status = status
        self._comparison = _Comparison.NOT_NEEDED

    def note_gather(self) -> None:
        """Record that the script has gathered from all ranks in a batch, which makes the comparison due."""
        if self._comparison is _Comparison.NOT_NEEDED:
            self._comparison = _Comparison.DUE

    def report(self, assignment: BatchAssignment) -> dict[str, int] | None:
        """Return the models' int attributes that equal this worker's rank, as they may be a cached `get_rank()`.

        Returns None unless the comparison is due.
        """
        if self._comparison is not _Comparison.DUE:
            return None
        rank = assignment.turn
        return {
            f"{path}.{name}": rank
            for model in self._kept.modules
            for path, module in model.named_modules(prefix=type(model).__name__)
            for name, value in vars(module).items()
            if type(value) is int and value == rank
        }

    def review(self, reports: Sequence[Mapping[str, int] | None], ranks: RankMap) -> None:
        """Keep the job from shrinking if a model's attribute holds the rank on every worker.

        Raises NotElastic if workers compute other ranks' batches already, or if a framework's loop can still fall back.
        """
        if self._comparison is _Comparison.DUE:
            self._comparison = _Comparison.DONE
        # The workers of one model-parallel group have the same data rank, which any constant may equal.
        if not all(reports) or len({rank for report in reports for rank in (report or {}).values()}) < 2:
            return
        if paths := set[str].intersection(*({*(report or ())} for report in reports)):
            refusal = NotElastic("the attribute", min(paths), *STORED_RANK)
            keeps_ranks = (ranks.size or ranks.sharded.size) and not self._status.kind.is_of_framework
            falls_back = this_worker.is_unedited and this_worker.may_fall_back and not keeps_ranks
            if falls_back or not ranks.are_own:
                raise refusal
            ranks.steering.finding = str(refusal)
