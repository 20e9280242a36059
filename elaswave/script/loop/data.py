"""The data of the loop that a script is in."""

from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import Epochs, LoopRequest
from elaswave.script.loop.status import LoopStatus
from elaswave.state.rng_resharding import key_of


class LoopData:
    """The data of the present loop, which `LoopEntry.open` sets anew for each loop of the script.

    Attributes:
        request: the arguments of `job.steps`.
        batches: loads the batches by their positions.
        epochs: says which batches each step has; it is replaced before every step.
        digest: a digest of the first loop's data, which must be the same on all workers.
    """

    request: LoopRequest
    batches: Batches
    epochs: Epochs

    def __init__(self, status: LoopStatus) -> None:
        self._status = status
        self.digest = ""

    @property
    def seed(self) -> int:
        """The seed for the order of the data. Loops that continue each other's epochs have the same."""
        status = self._status
        seed = status.cursor.seed
        return key_of(seed, status.index) if status.index and self.request.epoch is None else seed
