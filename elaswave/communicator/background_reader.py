"""Lets a background thread read the tensors of all workers on a host: only the main thread may use their sockets.

In place of messages, each worker counts its barriers in its own memory, which the others read.
"""

import threading
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch

from elaswave.communicator.collectives import ExposedTensors, packed_table_of
from elaswave.communicator.link import Transfer, address_of
from elaswave.errors import PeerLost

if TYPE_CHECKING:
    from elaswave.communicator.group import Group

PAUSE_MIN_S = 5e-5  # before the counters are read again; it doubles each time
PAUSE_MAX_S = 1e-3


class BackgroundReader:
    """Reads the memory of a group's members, until the groups of its communicator are edited.

    `counters` are this worker's: the count of its barriers, then the number that it has passed in the last even one,
    and in the last odd one. `counter_addresses` tell where each member has its own.
    """

    def __init__(self, group: Group, counters: torch.Tensor, counter_addresses: Sequence[int]) -> None:
        """Keep access to each peer's memory, and the address of its barrier counters there."""
        self.rank = group.rank
        self.size = group.size
        self._group = group
        self._communicator_edit_count = group.communicator.edit_count
        self._counters = counters.numpy()
        links = {rank: group.communicator.links.get(group.members[rank]) for rank in group.peer_ranks}
        self._peers = {
            rank: (counter_addresses[rank], None if link is None else link.memory) for rank, link in links.items()
        }
        self._never_set = threading.Event()  # only used to sleep

    def serves(self, group: Group) -> bool:
        """Return whether this reader belongs to the group, and the communicator has not been edited since."""
        return group is self._group and group.communicator.edit_count == self._communicator_edit_count

    @contextmanager
    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> Generator[ExposedTensors]:
        """Let all members read each other's tensors in place during this block; see `Group.exposing`."""
        table = packed_table_of(tensors)
        addresses = self._barrier(table.buffer_info()[0])
        yield ExposedTensors(self.rank, table, addresses, self._copy_from_member, self._barrier)
        self._barrier()

    def _copy_from_member(self, rank: int, transfers: Sequence[Transfer]) -> None:
        """Copy pieces of a member's memory; raise PeerLost, without a view's number, if it can't be read any more."""
        _, memory = self._peers[rank]
        if memory is None or not memory.copy(transfers):
            raise PeerLost(0)

    def _barrier(self, number: int = 0) -> list[int]:
        """Wait until all members have called this, and return the `number` that each has passed, by rank.

        It polls the counters in the members' memory, as this thread may send no messages.
        """
        # The counters are [rounds so far, number of the last even round, number of the last odd round]. Two numbers are
        # enough, as no member gets more than one round ahead.
        count = int(self._counters[0]) + 1
        self._counters[1 + count % 2] = number
        self._counters[0] = count  # written last, as it lets the others go on
        numbers = []
        for rank in range(self.size):
            counters = self._counters if rank == self.rank else np.zeros_like(self._counters)
            pause_s = PAUSE_MIN_S
            while counters[0] < count:
                self._read_counters(rank, counters)
                if counters[0] < count:
                    self._never_set.wait(pause_s)
                    pause_s = min(2 * pause_s, PAUSE_MAX_S)
                    if not self.serves(self._group):
                        raise PeerLost(0)
            if rank != self.rank:
                self._read_counters(
                    rank, counters
                )  # again: the last read may have had the new count, but the old number
            numbers.append(int(counters[1 + count % 2]))
        return numbers

    def _read_counters(self, rank: int, counters: np.ndarray) -> None:
        """Copy a member's barrier counters from its memory into `counters`."""
        counters_address, _ = self._peers[rank]
        self._copy_from_member(rank, [(counters_address, address_of(counters), counters.nbytes)])
