"""All members of a simulated epoch: what `Group` does for a member's life, as rounds and messages of virtual time."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from support.simulation.requests import Wait

if TYPE_CHECKING:
    from support.simulation.worker import SimWorker

    from elaswave.communicator.small_collectives import Merge


class Arrival:
    """A message that is to come from a member."""

    def __init__(self, worker: SimWorker, peer: str, what: str, target: torch.Tensor) -> None:
        self.peer, self._communicator, self._what, self._target = peer, worker.communicator, what, target

    @property
    def done(self) -> bool:
        """It is here."""
        row = self._communicator.received(self._what).get(self.peer)
        if row is not None:
            self._target.copy_(torch.tensor(row))
        return row is not None


class SimGroup:
    """The members, seen from one of them."""

    name = "world"
    is_large = False  # all have links to each other

    def __init__(self, worker: SimWorker, epoch: int, members: tuple[str, ...]) -> None:
        self._worker, self.epoch, self.members = worker, epoch, members
        self.rank, self.size = members.index(worker.worker_id), len(members)
        self.communicator = worker.communicator
        self.neighbour_ranks = [peer for peer in range(self.size) if peer != self.rank]

    def tell(self, what: str, row: Any = None) -> dict[str, Any]:
        """Tell all members something and hear the same of all."""
        done, needs, key = self.communicator.tell(what, row)
        self._worker.wait(Wait(done, needs, what))
        told = self.communicator.rounds.pop(key)
        assert {said for said, _ in told.values()} == {what}, f"members are at different points: {told}"
        return {peer: told[peer][1] for peer in self.members}

    def barrier(self) -> None:
        """As `Group.barrier`."""
        self.tell("barrier")

    def reduce_bytes(self, value: bytes, merge: Merge) -> bytes:
        """As `Group.reduce_bytes`: when a member fails, some may have the result and others not."""
        return merge([*self.tell("reports", value).values()], True)

    def isend(self, x: torch.Tensor, peer: int, tag: int) -> None:
        """As `Group.isend`; nobody needs to wait for it."""
        self.communicator.ship(self.members[peer], f"message {tag}", x.tolist())

    def irecv(self, x: torch.Tensor, peer: int, tag: int) -> Arrival:
        """As `Group.irecv`."""
        return Arrival(self._worker, self.members[peer], f"message {tag}", x)

    def wait(self, handles: Sequence[Arrival | None]) -> None:
        """As `Group.wait`."""
        awaited = [handle for handle in handles if handle is not None]
        self._worker.wait(
            Wait(
                lambda: all(handle.done for handle in awaited),
                lambda: [handle.peer for handle in awaited if not handle.done],
                "messages",
            )
        )
