"""A channel: an ordered set of members with an epoch. It owns no connection, so an edit only replaces these fields."""

import zlib
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from elaswave.base.device import CPU
from elaswave.communicator import tree
from elaswave.communicator.inbox import Key, PendingMessage
from elaswave.communicator.mesh import Mesh
from elaswave.communicator.spans import Messages, flat

TAG_MAX = (1 << 31) - 1
COLLECTIVE_TAG_BIT = 1 << 31
SHIFT_TAG = 0x5A0F


@dataclass(frozen=True, slots=True)
class GroupSpec:
    members: tuple[str, ...]  # worker ids, in order of rank


class Channel:
    """Messages among the members of a group, of which this worker is number `rank` of `size`.

    All tensors must be contiguous CPU tensors. Every call raises PeerLost as soon as a newer view arrives, and
    DeadlineExceeded after the communicator's timeout.
    """

    device = CPU

    def __init__(self, communicator: Mesh, name: str, epoch: int, spec: GroupSpec) -> None:
        """Create a named group for collectives with the members in `spec`; `epoch` numbers that membership."""
        self.communicator = communicator
        self.name = name
        self.id = zlib.crc32(name.encode())
        self.spec = GroupSpec(())
        self.edit(epoch, spec)

    def edit(self, epoch: int, spec: GroupSpec) -> None:
        """Move the group to the view `epoch`, with the members of `spec`; the count of its collectives starts anew."""
        self.epoch = epoch
        self._sequence = 0
        if spec == self.spec:
            return
        self.spec = spec
        self.members = spec.members
        members = spec.members
        self.rank = members.index(self.communicator.worker_id)
        self.size = len(members)
        self.peers = members[: self.rank] + members[self.rank + 1 :]
        self.position = tree.position_of(self.rank, self.size)
        self.is_large = tree.is_large(self.size)

    @property
    def peer_ranks(self) -> list[int]:
        return [rank for rank in range(self.size) if rank != self.rank]

    @property
    def neighbour_ranks(self) -> list[int]:
        """The ranks with which this member always has links: tree neighbours in a large group, or else all peers."""
        return self.position.neighbours if self.is_large else self.peer_ranks

    def key(self, rank: int, tag: int) -> Key:
        """Return the key by which inbox and outbox match the messages of a tag to or from the member `rank`."""
        return self.members[rank], self.id, self.epoch, tag

    def next_tag(self) -> int:
        """Return the tag for the next round of a collective; all members count the same rounds."""
        self._sequence = (self._sequence + 1) & TAG_MAX
        return COLLECTIVE_TAG_BIT | self._sequence

    def isend(self, tensor: torch.Tensor, dst: int, tag: int = 0, *, low_priority: bool = False) -> PendingMessage:
        """Begin to send to a member; the tensor must not change until the handle is done.

        Messages of one tag arrive in order. With `low_priority`, which must be the same for all messages of a tag,
        those of other tags may overtake them.
        """
        return self.communicator.outbox.start(
            self.key(dst, self._checked_user_tag(tag)), flat(tensor), low_priority=low_priority
        )

    def irecv(self, tensor: torch.Tensor, src: int, tag: int = 0) -> PendingMessage:
        """Begin to receive from a member; shape and dtype must be those of the sent tensor."""
        return self.communicator.inbox.post(self.key(src, self._checked_user_tag(tag)), flat(tensor))

    def poll(self) -> None:
        self.communicator.poll()

    def wait(self, handles: PendingMessage | Sequence[PendingMessage]) -> None:
        """Wait until all these sends and receives are complete; raises PeerLost if a newer view interrupts."""
        pending = [handles] if isinstance(handles, PendingMessage) else list(handles)

        def done() -> bool:
            while pending and pending[-1].done:
                pending.pop()
            return not pending

        self.communicator.wait(
            done,
            what=lambda: f"{len(pending)} messages in group {self.name}",
            needs=lambda: [handle.peer for handle in pending if not handle.done],
        )

    def send(self, tensor: torch.Tensor, dst: int, tag: int = 0) -> None:
        self.wait(self.isend(tensor, dst, tag))

    def recv(self, tensor: torch.Tensor, src: int, tag: int = 0) -> None:
        self.wait(self.irecv(tensor, src, tag))

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Run a batch of sends and receives, as `batch_isend_irecv` does; in a process group, all members call this.

        Tensors between the same two members arrive in order. Each has the size and dtype of the one that it fills.
        """
        receiving = [self.irecv(tensor, rank, SHIFT_TAG) for rank, tensor in receives if tensor.numel()]
        sending = [self.isend(tensor, rank, SHIFT_TAG) for rank, tensor in sends if tensor.numel()]
        self.wait([*receiving, *sending])

    def _checked_user_tag(self, tag: int) -> int:
        if not 0 <= tag <= TAG_MAX:
            raise ValueError(f"tag = {tag}: use 0 to {TAG_MAX}")
        return tag
