"""An all-gather of bytes among workers that have no group, which goes on when some of them fail.

A worker sends a neighbour in the tree all values of its own side, once it has them. After a failure, new neighbours do
the same. So a worker must keep advancing until all others have the values, too.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np

from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.inbox import Key
from elaswave.communicator.mesh import NO_GROUP
from elaswave.communicator.tree import Branches
from elaswave.errors import ProtocolError

VALUE_BYTES_MAX = 256 << 20
NOT_SENT = -1  # in place of a value's size


class TreeGather:
    """One worker's part in an all-gather along the tree.

    `tag` must be the same on all workers, and differ from that of any other gather in the communicator's epoch.
    """

    def __init__(self, communicator: Communicator, tag: int, worker_ids: Sequence[str], value: bytes) -> None:
        """Prepare a fault-tolerant all-gather over a tree of `worker_ids`, to which this worker contributes `value`."""
        self._communicator = communicator
        self._tag = tag
        self._worker_ids = worker_ids
        self._values = {communicator.worker_id: np.frombuffer(value, np.uint8)}
        self._known_to = defaultdict[str, set[str]](set)  # by neighbour: whose values it has sent, or was sent
        self._receiving = dict[str, Iterator[bool]]()

    def values(self) -> list[bytes]:
        """Return the values that have arrived, in the order of the workers."""
        return [self._values[worker_id].tobytes() for worker_id in self._worker_ids if worker_id in self._values]

    def advance(self, branches: Branches) -> bool:
        """Make progress on an all-gather along a tree of workers, without blocking.

        Returns whether this worker has the values of all workers that are in the tree.
        """
        awaited = {
            neighbour for neighbour, workers in branches.reached_through.items() if self._awaits(neighbour, workers)
        }
        for neighbour in branches.neighbours:
            if awaited <= {neighbour}:  # all other neighbours have delivered
                self._send(neighbour)
        return not awaited

    def _awaits(self, neighbour: str, workers: frozenset[str]) -> bool:
        """Take what a neighbour has delivered, and return whether values of these `workers` are still missing."""
        deliveries = self._receiving.setdefault(neighbour, self._receive(neighbour))
        while not self._values.keys() >= workers:
            if not next(deliveries):
                return True
        return False

    def _send(self, neighbour: str) -> None:
        """Send a neighbour the values that it lacks: first their sizes, then each value."""
        unsent = self._values.keys() - self._known_to[neighbour]
        if not unsent:
            return
        self._known_to[neighbour] |= unsent
        values = [self._values[worker_id] if worker_id in unsent else None for worker_id in self._worker_ids]
        sizes = np.array([NOT_SENT if value is None else len(value) for value in values], np.int64)
        for message in (sizes.view(np.uint8), *values):
            if message is not None:
                self._communicator.outbox.start(self._key(neighbour), message)

    def _receive(self, neighbour: str) -> Iterator[bool]:
        """Receive a neighbour's values without blocking; yield at each step whether further values have arrived."""
        inbox = self._communicator.inbox
        key = self._key(neighbour)
        sizes = np.empty(len(self._worker_ids), np.int64)
        while True:
            header = inbox.post(key, sizes.view(np.uint8))
            while not header.done:
                yield False
            if sizes.max() > VALUE_BYTES_MAX:
                raise ProtocolError(f"a worker sent a value of {sizes.max()} bytes; the bound is {VALUE_BYTES_MAX}")
            announced = zip(self._worker_ids, sizes, strict=True)
            values = {worker_id: np.empty(size, np.uint8) for worker_id, size in announced if size > NOT_SENT}
            for receipt in [inbox.post(key, value) for value in values.values()]:
                while not receipt.done:
                    yield False
            self._values |= values
            self._known_to[neighbour].update(values)
            yield True

    def _key(self, neighbour: str) -> Key:
        return neighbour, NO_GROUP, self._communicator.epoch, self._tag
