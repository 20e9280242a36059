"""Decides which worker recomputes which batch of another one (pure).

All members draw the same schedule, so no message is needed. They check in the same steps, so none waits for another.

With m batches per worker, a step is checked with probability q = m * `recheck`. A fault that spoils the share p of a
worker's batches is found after 1 / (q (2p - p^2)) steps on average. In a pipeline of s stages, q is divided by s, or by
2s without a second replica.
"""

from collections.abc import Collection
from dataclasses import dataclass

from elaswave.base.splitmix import mix

STREAM = 0x7EC4EC  # sets these draws apart from all others with the same seed
DRAWS = 1 << 64


@dataclass(frozen=True, slots=True, kw_only=True)
class Checks:
    """The checks of one step, in which batch `b` belongs to the worker whose turn is `b % workers`.

    Attributes:
        batches: by turn, the batch that a worker computes again, if any; empty if the step isn't checked.
        audits_sums: the reduction of the gradients is checked, too.
    """

    batches: tuple[int | None, ...] = ()
    audits_sums: bool = False


NO_CHECKS = Checks()


def chance_of_check(share: float, num_batches: int, num_workers: int) -> float:
    """Return the probability that a step is checked, if this `share` of all batches is to be computed twice."""
    return min(1.0, share * num_batches / min(num_workers, num_batches))


def is_drawn(seed: int, step: int, chance: float) -> bool:
    """Return whether a step is drawn for a check that has this probability.

    A step that is drawn with some probability is drawn with any larger one, too.
    """
    return _draw(seed, step) / DRAWS < chance


def drawn_batch(seed: int, step: int, num_batches: int) -> int:
    """Return the number of the batch that is computed again in a checked step; all members draw the same."""
    return _draw(seed, step, 1) % num_batches  # the 1 makes this independent of `is_drawn`


def checks_of(seed: int, step: int, num_batches: int, num_workers: int, share: float, *, is_forced: bool) -> Checks:
    """Draw the batch that each worker recomputes in a step; `NO_CHECKS` if the step isn't checked.

    This redundant computation detects silent data corruption. Batch `b` belongs to worker `b % num_workers`.

    Every pair of workers comes up sooner or later; only a worker that computes all batches checks itself.

    In a step that `is_forced` each worker checks the next one. So an old worker checks some new one in any case.
    """
    if not is_forced and not is_drawn(seed, step, chance_of_check(share, num_batches, num_workers)):
        return NO_CHECKS
    num_owners = min(num_workers, num_batches)
    # Each worker checks the one `distance` places after it. The 0 and the 1 select independent random streams.
    distance = 1 if is_forced else 1 + _draw(seed, step, 0) % max(1, num_owners - 1)
    batches = []
    for worker in range(num_workers):
        owner = (worker + distance) % num_owners
        batches_of_owner = range(owner, num_batches, num_workers)
        batches.append(batches_of_owner[_draw(seed, step, 1, owner) % len(batches_of_owner)])
    return Checks(batches=tuple(batches), audits_sums=is_drawn(seed, step, share))


def checks_of_newcomers(new_turns: Collection[int], num_owners: int, num_workers: int) -> Checks:
    """Return the checks that verify new workers, at the cost of one further computation for each of them.

    A worker's turn is its position in the order in which batches are dealt. The first `num_owners` turns have batches,
    and not all of these are in `new_turns`.

    The worker before a new one computes that one's first batch. If it is new itself, it is checked in the same way, and
    so on up to an old one. A new worker without batches computes one of another.
    """
    batches = list[int | None]()
    for turn in range(num_workers):
        owner = (turn + 1) % num_owners
        checked_turn = owner if turn < num_owners else turn
        batches.append(owner if checked_turn in new_turns else None)
    return Checks(batches=tuple(batches))


def _draw(seed: int, *place: int) -> int:
    """Return 64 pseudo-random bits that depend only on the seed and on `place`, such as the step."""
    key = mix(seed ^ STREAM)
    for part in place:
        key = mix(key ^ part)
    return key
