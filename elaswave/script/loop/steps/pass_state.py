"""What a worker holds during a pass over a step's batches, besides the gradient sums."""

from typing import Any

from elaswave.script.loop.gradients.sparse import SparseGradients
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.state.numerics.collectives import CollectiveGroup
from elaswave.state.numerics.sums import Sums


class PassState:
    """The state of a step's present pass, which the step's batches fill and its `Reduction` uses.

    Attributes:
        summed_rounds: the gradient is the sum over so many rounds of batches, and not their mean.
        has_handed_out: the script has got a batch in this pass.
        repeated_batch: the number of the batch that the determinism check has computed twice.
        once_samples: the samples of `step.once` results that the workers have exchanged.
    """

    sparse: SparseGradients

    def __init__(self, workers: ActiveWorkers, step_number: int) -> None:
        """Start the bookkeeping for one pass over a step's micro-batches, which the gradient reduction then uses."""
        self._workers = workers
        self.step_number = step_number
        self.summed_rounds = 1
        self.has_handed_out = False
        self.repeated_batch = 0
        self.once_samples = dict[str, Any]()

    def begin(self, sums: Sums) -> None:
        """Start a pass whose gradients go into these sums."""
        self.has_handed_out = False
        self.sparse = SparseGradients(sums.parameters)

    def gradient_group(self, sums: Sums) -> CollectiveGroup | None:
        """Return the group that transports this step's gradients, as far as that is known.

        Returns None if there is only one worker.
        """
        workers = self._workers
        return workers.collective_backend.present(workers.group, sums.device) if len(workers.ids) > 1 else None
