"""Assigns the batches of a pass to the workers."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Any

from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.ranks import Ranks

Computed = tuple[tuple[str, frozenset[int]], ...]  # each worker's id, and the batches that it has computed


class BatchAssignment:
    """The batches that this worker computes in the current pass.

    It has an even share; the batches of failed workers go to the least loaded ones.

    Attributes:
        ranks: those of the loop.
        all_batches: numbers of all batches of the pass.
        num_fillers: the number of filler batches that follow in the last round, where ranks need each other; they count
            as nothing.
        done: this worker's results, by number of the batch.
        current: number of the batch that the script computes.
        counts: that batch is this worker's own.
        partners: the number of workers, neighbours by rank, that compute each layer together: a model-parallel group.
        batches_at_once: the number of different batches that such a group computes together.
        pieces: the number of pieces into which the group cuts the sequences of a batch; each has its own weight and
            logged numbers.
    """

    partners = 1
    batches_at_once = 1
    pieces = 1

    def __init__(self, workers: ActiveWorkers, main_id: Callable[[], str]) -> None:
        """Start with no batches. Each step's micro-batches are divided among the workers, and again after a failure."""
        self._workers = workers
        self._main_id = main_id
        self.ranks = Ranks()
        self.current = 0
        self._redistributed: tuple[int, Computed] = -1, ()  # the agreement count at the last failure, and who had what
        self.begin(0)

    def begin(self, batches: int, *, is_of_step: bool = True) -> None:
        """Start to assign this number of batches to the workers; none is computed yet.

        While each worker is one rank, a failed rank's training batches wait for its replacement. Evaluation batches
        (`job.share`) go to the other workers at once.
        """
        self._is_of_step = is_of_step
        self.all_batches = range(batches)
        self.num_fillers = 0
        self.counts = True
        self.begin_anew()

    def begin_anew(self) -> None:
        """Forget which batches of the pass this worker has computed."""
        self.done: dict[int, dict[str, Any]] = {}
        self._filled = set[int]()

    def fill_last_round(self, ranks: int) -> None:
        """Add filler batches so that each of so many ranks has a batch in the last round, as under torchrun.

        With 0 ranks there are no fillers.
        """
        self.num_fillers = ranks and -len(self.all_batches) % ranks  # up to the next multiple of `ranks`

    def end(self) -> None:
        self.begin(0)

    def own_batches(self) -> Iterator[bool]:
        """Set `current` to each of this worker's remaining batches, and yield whether it is the last that counts.

        Padding batches (fillers) come last. They give all ranks equally many batches, and add no gradients.
        """
        while missing := self.missing():
            self.current = missing[0]
            self.counts = True
            yield len(missing) == 1
        for number in self._missing_fillers():
            self.current = number
            self.counts = False
            yield False
            self._filled.add(number)

    def _missing_fillers(self) -> list[int]:
        """Return the numbers of the filler batches, which only complete the last round, that this worker has left."""
        size = len(self.all_batches)
        planned = self.even_share(size + self.num_fillers) if self.num_fillers else ()
        return [number for number in planned if number >= size and number not in self._filled]

    @property
    def is_own(self) -> bool:
        """Whether the other ranks rely on this computation of the current batch."""
        return self.counts or self.current >= len(self.all_batches)  # numbers beyond the pass are fillers

    @property
    def first_left(self) -> int | None:
        """The number of this worker's next batch or filler; None if it has none left."""
        return next(iter(self.missing() or self._missing_fillers()), None)

    def repeat(self, number: int) -> None:
        """Make another worker's batch the current one. It is computed again, and counts as nothing."""
        self.current = number
        self.counts = False

    def missing(self) -> list[int]:
        """Return the numbers of the batches of this step or evaluation that this worker has still to compute."""
        agreed, computed = self._redistributed
        size = len(self.all_batches)
        ranks = self.ranks
        # Batches are redistributed only in the pass in which the members have changed.
        if computed and agreed == self._workers.agreements and not (ranks.are_real and self._is_of_step):
            planned = share_of_rest(self._workers.own_id, computed, size, ranks.whole or size)
        else:
            planned = self.even_share(size)
        return [number for number in planned if number not in self.done]

    @property
    def turn(self) -> int:
        """This worker's index among those that divide the batches, counted from the main worker."""
        return self.ranks.own if self.ranks.are_real else self._turn_after_main

    @property
    def _turn_after_main(self) -> int:
        """The place of this worker among the present ones, in the order in which they get batches.

        The main worker is first, so it prints losses of the same batches.
        """
        ids = self._workers.ids
        return (ids.index(self._workers.own_id) - ids.index(self._main_id())) % len(ids)

    @property
    def piece(self) -> int:
        """The index of the piece that this worker computes of each of its batches."""
        return 0

    def place_of(self, number: int) -> int:
        """Return the sort key of this worker's result for a batch, among the results of all workers.

        It is the batch's number, unless a model-parallel group cuts each batch into several `pieces`.
        """
        return number * self.pieces + self.piece

    def even_share(self, batches: int) -> Sequence[int]:
        """Return this worker's round-robin share of so many batches, provided that no worker fails or joins.

        If a rank's batches stay together, the share consists of all batches of some ranks.
        """
        ranks = self.ranks
        if ranks.are_real and (self._is_of_step or not ranks.missing):
            return range(ranks.own, batches, ranks.size)
        own_ranks = range(self._turn_after_main, ranks.whole or batches, len(self._workers.ids))
        return [number for rank in own_ranks for number in range(rank, batches, ranks.whole or batches)]

    def redistribute(self, reports: Mapping[str, Any]) -> None:
        """Let the batches that no member has computed be divided anew, after the members have changed.

        `reports` has, by worker id, the batches that each has computed, or None for a worker that has not begun the
        pass. Such a worker doesn't know the size of the pass yet, so `missing` works out the shares later.
        """
        computed = tuple((worker_id, frozenset(done or ())) for worker_id, done in reports.items())
        self._redistributed = self._workers.agreements, computed if any(done for _, done in computed) else ()


@lru_cache(maxsize=1)
def share_of_rest(own_id: str, computed: Computed, num_batches: int, num_ranks: int) -> list[int]:
    """Return the batches that a worker has still to compute after a failure, given what each has `computed`.

    Batch `n` belongs to rank `n % num_ranks`. A worker finishes the ranks that it has begun, and each other rank goes
    to the worker that has the fewest. Among equals that is the first, which usually gets a further batch in the next
    steps, too: so only one worker needs new memory for its sums.
    """
    begun = {worker_id: {number % num_ranks for number in done} for worker_id, done in computed}
    counts = {worker_id: len(ranks) for worker_id, ranks in begun.items()}
    own_ranks = sorted(begun.get(own_id, ()))
    for rank in sorted(set(range(min(num_ranks, num_batches))).difference(*begun.values())):
        worker_id = min(counts, key=counts.__getitem__)
        counts[worker_id] += 1
        own_ranks += [rank] if worker_id == own_id else []
    own_done = dict(computed).get(own_id, frozenset())
    return [number for rank in own_ranks for number in range(rank, num_batches, num_ranks) if number not in own_done]
