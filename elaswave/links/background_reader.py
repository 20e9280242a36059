"""Lets a thread beside the main one read the tensors of all workers on a host: only the main thread may use links.

In place of signals, each worker counts rounds on a board in its memory, which the others read.
"""

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch

from elaswave.errors import PeerLost
from elaswave.links.collectives import ExposedTensors, table_of
from elaswave.links.link import address_of

if TYPE_CHECKING:
    from elaswave.links.group import Group

PAUSES_S = 5e-5, 1e-3  # shortest and longest pause before a board is read again


class BackgroundReader:
    """The members of a group until its mesh is edited.

    `board` is this worker's: a round, and the last number of odd and of even rounds; `boards` has all addresses.
    """

    def __init__(self, group: "Group", board: torch.Tensor, boards: Sequence[int]) -> None:
        self.rank = group.rank
        self.size = group.size
        self._group = group
        self._edits = group.mesh.edits
        self._board = board.numpy()
        links = {rank: group.mesh.links.get(group.members[rank]) for rank in group.peer_ranks}
        self._peers = {rank: (boards[rank], None if link is None else link.memory) for rank, link in links.items()}
        self._never = threading.Event()

    def serves(self, group: "Group") -> bool:
        return group is self._group and group.mesh.edits == self._edits

    @contextmanager
    def exposing(self, tensors: Sequence[torch.Tensor | None]) -> Iterator[ExposedTensors]:
        """See `Group.exposing`."""
        table = table_of(tensors)
        yield ExposedTensors(self.rank, table, self._meet(address_of(table)), self._copy, self._meet)
        self._meet()

    def _copy(self, rank: int, there: np.ndarray, here: np.ndarray) -> None:
        memory = self._peers[rank][1]
        if memory is None or not memory.copy(there, here):
            raise PeerLost(0)

    def _meet(self, number: int = 0) -> list[int]:
        """Wait until all members have called this; returns their numbers."""
        count = int(self._board[0]) + 1
        self._board[1 + count % 2] = number
        self._board[0] = count  # a member that sees this goes on, by one round at most
        numbers = []
        for rank in range(self.size):
            seen = self._board if rank == self.rank else np.zeros_like(self._board)
            pause_s, longest_s = PAUSES_S
            while seen[0] < count:
                self._read(rank, seen)
                if seen[0] < count:
                    self._never.wait(pause_s)
                    pause_s = min(2 * pause_s, longest_s)
                    if not self.serves(self._group):
                        raise PeerLost(0)
            if rank != self.rank:
                self._read(rank, seen)  # the number was there before the round
            numbers.append(int(seen[1 + count % 2]))
        return numbers

    def _read(self, rank: int, seen: np.ndarray) -> None:
        there, here = (np.array([[at, seen.nbytes]]) for at in (self._peers[rank][0], address_of(seen)))
        self._copy(rank, there, here)
