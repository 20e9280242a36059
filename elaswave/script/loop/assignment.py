"""Which worker computes which batch of a pass."""

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from elaswave.script.loop.workers import ActiveWorkers


class BatchAssignment:
    """This worker's batches of the current pass: an even share; batches of lost workers go to the least loaded ones.

    Attributes:
        all_batches: numbers of all batches of the pass.
        done: this worker's results by number.
        current: number of the batch that the script computes.
        counts: that batch is this worker's own.
        partners: workers, neighbours by rank, that compute each batch together.
    """

    partners = 1

    def __init__(self, workers: "ActiveWorkers") -> None:
        self._workers = workers
        self.all_batches = range(0)
        self.current = 0
        self.counts = True
        self.done: dict[int, dict[str, Any]] = {}
        self._redistributed: tuple[int, list[int] | None] = (-1, None)

    def begin(self, batches: int) -> None:
        self.all_batches = range(batches)
        self.counts = True
        self.done = {}

    def end(self) -> None:
        self.begin(0)

    def own_batches(self) -> Iterator[bool]:
        """Go through this worker's batches: sets `current`, and yields whether it is the last."""
        while missing := self.missing():
            self.current = missing[0]
            self.counts = True
            yield len(missing) == 1

    def repeat(self, number: int) -> None:
        """A batch follows that counts as nothing, as another worker has it."""
        self.current = number
        self.counts = False

    def missing(self) -> list[int]:
        agreed, planned = self._redistributed
        if agreed != self._workers.agreements or planned is None:
            planned = list(self.even_share(len(self.all_batches)))
        return [number for number in planned if number not in self.done]

    def even_share(self, batches: int) -> range:
        """This worker's share of `batches` batches, if members stay the same."""
        return range(self._workers.turn_after_main, batches, len(self._workers.ids))

    def redistribute(self, reports: Mapping[str, Any]) -> None:
        """Distribute the batches that no member has computed; `reports`: what each has, None for one that is behind."""
        have = {worker_id: set(done or ()) for worker_id, done in reports.items()}
        kept = set[int]().union(*have.values())
        own_batches = []
        for number in [number for number in self.all_batches if number not in kept]:
            worker_id = min(have, key=lambda candidate: (len(have[candidate]), candidate))
            have[worker_id].add(number)
            own_batches += [number] if worker_id == self._workers.own_id else []
        self._redistributed = (self._workers.agreements, own_batches if kept else None)
