"""What the parts of a loop know of its present step."""

import math
from abc import abstractmethod
from typing import Any

from elaswave.script.data.epochs import BatchPosition
from elaswave.script.loop.steps.shared_batches import SharedBatches
from elaswave.state.numerics.sums import Sums


class StepState(SharedBatches):
    """A step's place in the training, and how far it has come. `Step` describes the attributes, and computes it."""

    number: int
    epoch: int
    batches: range
    ends_epoch: bool
    passes = 0
    whole = False
    has_finite_gradients = True
    _earlier_buffers: Any = None  # from before its batches, unless these were finite
    _began_s: float
    _pauses = False  # a framework calls hooks between its batches
    _counts_first = False  # the workers exchange a count of each batch before they compute any

    @property
    def _next_batch(self) -> BatchPosition:
        """The position of the batch that follows this step's last one."""
        return self.epoch, self.batches.stop

    @property
    def _is_finite(self) -> bool:
        """Whether the gradients and the logged loss of the last pass were finite, as far as that is known."""
        return self.has_finite_gradients and math.isfinite(self.means.get("loss", 0.0))

    def _stand_in(self, first_batch: Any) -> Any:
        """Return the batch that the script gets in a replay of this step, given the first one of the loop."""
        return first_batch

    @abstractmethod
    def _begin_pass_anew(self, sums: Sums) -> None:
        """Discard the gradients and results of the step's batches so far, so that all are computed again."""
