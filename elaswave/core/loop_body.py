"""The interface between the core and whatever looks after a script's own code in and after a loop over attempts."""

from collections.abc import Callable, Mapping, Sequence
from typing import IO, TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    import torch


class Writes(Protocol):
    """Values that a script has written into a pipeline's weights; `change` is what they add to the state's digest."""

    @property
    def change(self) -> int: ...

    def applied_to(self, ranges: Sequence[tuple[int, int]], master: torch.Tensor) -> torch.Tensor: ...


class LoopBody:
    """Looks after the code in a loop over attempts, and after it. This base class, for a config's job, does nothing.

    Attributes:
        is_repeating: the script runs its code for a step that is committed already, so nothing is trained.
        is_before_update: and it has not come to the optimizer's `step()` yet.
    """

    is_repeating = False
    is_before_update = False

    def begin(self) -> None:
        """Note that the script begins its loop."""

    def is_overtaken(self) -> bool:
        """Return whether the other workers have finished this training, and have begun a later one."""
        return False

    def pass_training(self) -> None:
        """Give the script what the other workers had when they left this loop, if this one `is_overtaken`."""
        raise NotImplementedError

    def settle(self) -> bool:
        """Agree with the others on what comes next; false if members may have changed, so call it again. Collective."""
        return True

    @property
    def is_owed(self) -> bool:
        """Whether this worker must get the last committed step again, as its script has not finished that step."""
        return False

    def reach_update(self) -> None:
        """Note that the script calls the optimizer's `step()`."""

    def note_logged(self, step: int, values: Mapping[str, Any]) -> None:
        """Note what the script has logged, which the trackers of other workers need."""

    def gather(self, kinds: Sequence[str], index: int | None = None) -> dict[str, list[torch.Tensor]]:
        """Return some kinds of a pipeline's sharded state after the last step, on this worker, which may ask alone.

        Each kind has a whole tensor for each parameter of the model's table, or only for the one with this `index`.
        """
        raise NotImplementedError

    def writes(self, *, to_save: bool = False) -> Writes | None:
        """Return what the script has written since the last step, if anything; `to_save`: what its checkpoint has."""
        return None

    def agreement(self) -> int:
        """Return 32 bits for what the script has done to the weights of the open step, which all must share."""
        return 0

    def await_readers(self) -> None:
        """Wait until no worker can still be in `gather`, before the members or their plan change. Collective."""

    def answer_is_main(self, is_done: Callable[[], bool] | None = None) -> bool | None:
        """Return whether the script is told that this is the main worker; None leaves it to the job.

        After the loop, other workers wait in here until the main worker has finished, or its work `is_done`.
        """
        return None

    def end(self, *, has_left: bool = False) -> None:
        """Note that the script asks for the next attempt, or `has_left` its loop."""

    def end_loop(self) -> None:
        """Note that the script gets control behind its loop, also by an error."""

    def save_when_settled(self, save: Callable[[], None]) -> None:
        """Call `save`, which begins a checkpoint of the last step, when all workers have finished that step's code."""
        save()

    def files(self) -> Mapping[str, Callable[[IO[bytes]], object]]:
        """Return further files of a checkpoint, by name, as functions that write them."""
        return {}

    def end_training(self) -> bool:
        """Note that all have finished their steps, and return whether the job ends with that."""
        return True

    def end_job(self, *, has_failed: bool) -> None:
        """Note that the script leaves the `with` block of its job."""
