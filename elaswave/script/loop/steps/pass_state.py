"""What a worker holds during a pass over a step's batches, besides the gradient sums."""

import math
from typing import TYPE_CHECKING, Any

import torch

from elaswave.core.member import Member
from elaswave.script.loop.gradients.rank_gradients import RETAINED_MAX, RankGradients
from elaswave.script.loop.gradients.sparse import SparseGradients
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.sums import Sums

if TYPE_CHECKING:
    from elaswave.script.loop.ranks.ranks import Ranks


class PassState:
    """The state of a step's present pass, which the step's batches fill and its `Reduction` uses.

    Attributes:
        summed_rounds: the gradient is the sum over so many rounds of batches, and not their mean.
        has_handed_out: the script has got a batch in this pass.
        retains_batches: the gradients that enter the sums are kept, so that other scales need no further computation.
        repeated_batch: the number of the batch that the determinism check has computed twice.
        once_samples: the samples of `step.once` results that the workers have exchanged.
    """

    sparse: SparseGradients

    def __init__(
        self, member: Member, workers: ActiveWorkers, ranks: "Ranks", step_number: int, num_batches: int
    ) -> None:
        """Start the bookkeeping for one pass over a step's micro-batches, which the gradient reduction then uses."""
        self._member = member
        self._workers = workers
        self._ranks = ranks
        self.step_number = step_number
        self._num_batches = num_batches
        self.summed_rounds = 1
        self.has_handed_out = False
        self.rank_gradients = RankGradients(())
        self._retained = list[tuple[float, list[torch.Tensor | None]]]()  # each weight, and its gradients
        self.retains_batches = False
        self.repeated_batch = 0
        self.once_samples = dict[str, Any]()

    def begin(self, sums: Sums) -> None:
        """Start a pass whose gradients go into these sums."""
        self.has_handed_out = False
        self.sparse = SparseGradients(sums.parameters)
        self.release_gradients(sums)

    def _may_retain(self, sums: Sums) -> bool:
        """Return whether to keep the float gradients, so that they can be summed again with other fixed-point scales.

        Sharded sums keep their own. A rank that accumulates in `.grad` (`ranks.whole`) has one set of gradients, but a
        rank in a framework's loop has one for each of its batches.
        """
        ranks = self._ranks
        if not ranks.are_real or ranks.whole:
            return ranks.are_real
        num_elements = math.ceil(self._num_batches / ranks.size) * sum(weight.numel() for weight in sums.parameters)
        return self._member.is_exact and num_elements <= RETAINED_MAX

    def add_to_sums(self, sums: Sums, weight: float, *, is_last: bool) -> None:
        """Accumulate `.grad` into the fixed-point sums, and perhaps retain it in case the sums need other scales."""
        self.rank_gradients = RankGradients(sums.parameters)
        if self.retains_batches:
            self._retained.append((weight, [parameter.grad for parameter in sums.parameters]))
        sums.accumulate(weight, is_last=is_last, may_overwrite=not self.retains_batches)

    def sum_again(self, sums: Sums) -> None:
        """Reset the gradient sums and add the retained gradients again, after the fixed-point scales have changed."""
        sums.begin(self._num_batches)
        for number, (weight, gradients) in enumerate(self._retained, 1):
            sums.prepare_batch()
            for parameter, gradient in zip(sums.parameters, gradients, strict=True):
                parameter.grad = gradient
            sums.accumulate(weight, is_last=number == len(self._retained), may_overwrite=False)

    def release_gradients(self, sums: Sums) -> None:
        """Free the gradients that are held outside of the sums."""
        self.rank_gradients = RankGradients(sums.parameters)
        self._retained = []
        self.retains_batches = self._may_retain(sums)

    def gradient_group(self, sums: Sums) -> CollectiveGroup | None:
        """Return the group that transports this step's gradients, as far as that is known.

        Returns None if there is only one worker.
        """
        workers = self._workers
        return workers.collective_backend.present(workers.group, sums.device) if len(workers.ids) > 1 else None
