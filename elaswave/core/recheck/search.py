"""How far to roll back when a faulty worker was found, and what the repeated steps prove (pure).

Training is bitwise reproducible. So the first repeated step with another digest is the first corrupted one after the
checkpoint, and the repeated run is correct if that checkpoint is.

If no step differs, or one in the first half does, the job goes back twice as far.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass

CHECKS_UNTIL_FOUND = 1.5  # checked steps after which nearly every fault is found that corrupts each batch


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """A search for corrupted steps.

    Attributes:
        joined: the last step without any result of the faulty worker.
        last: the last step that was committed before that worker was found.
        origin: the step of the checkpoint rolled back to, 0 for the script's start; `last` before the first rollback.
        has_other_start: the script was restarted for the search, and its initial state differed.
    """

    joined: int
    last: int
    origin: int
    has_other_start: bool = False

    def _reach(self, distance: int) -> int:
        """Return how many steps the next rollback goes back: `distance`, or twice as far as before if that is more."""
        return max(distance, 2 * (self.last - self.origin))

    def is_worth_starting_over(self, distance: int, steps_between_checkpoints: int) -> bool:
        """Return whether the run's start is near enough for the next rollback to go there.

        Nobody wants a long run repeated unasked.
        """
        return self.last <= 2 * self._reach(distance) + steps_between_checkpoints

    def next_origin(self, checkpoints: Collection[int], distance: int = 0) -> int | None:
        """Return the step of the checkpoint for the next rollback; None if no checkpoint is older than `origin`.

        It goes back `distance` steps, or twice as far as before if that is further.
        """
        older = [step for step in checkpoints if step < self.origin]
        wanted = max(self.joined, self.last - self._reach(distance))
        return max((step for step in older if step <= wanted), default=min(older, default=None))

    def proves_origin(self, first_wrong: int | None) -> bool:
        """Return whether the checkpoint rolled back to counts as correct, given the first repeated step that differs.

        It does if it is older than the faulty worker, or if the first half of the repeated steps was right: a fault
        that began before the checkpoint would put all its n corrupted results into the second half only with the
        probability 2**-n. If no step differs, the fault is rarer than these steps, and nothing is known of earlier
        ones.
        """
        if self.has_other_start:
            return False
        if self.origin <= self.joined:
            return True
        return first_wrong is not None and 2 * first_wrong > self.origin + self.last + 1


def first_distance(chance_of_check: float, steps_since_first_strike: int) -> int:
    """Return how many steps the first rollback goes back.

    That is twice the likely age of the fault, so that its first corrupted step falls into the second half.
    """
    return 2 * (math.ceil(CHECKS_UNTIL_FOUND / chance_of_check) + steps_since_first_strike)
