"""A barrier after a training, for all workers that have ended it, and have not failed since.

No view is entered then, so there is no group. Every worker tells all others that it has come, and waits until those in
its newest view have. A large job tells that along the tree instead, as long as no worker is missing from it.
"""

from collections.abc import Callable, Collection
from contextlib import suppress

from elaswave.base.clock import Deadline
from elaswave.core.stay import Stay
from elaswave.errors import DeadlineExceeded, PeerLost
from elaswave.links import tree
from elaswave.links.mesh import POLL_MAX_S

MEETS_TAG = 0x5A0B  # of a note with the last meeting to which the sender has come
TREE_TAG = 0x5A0E  # to the parent: the sender's whole subtree has come to it; to a child: all workers have


class Meeting:
    """`number` is the same on all workers; that of a later meeting compares as greater."""

    def __init__(self, stay: Stay, number: bytes) -> None:
        self._client = stay.client
        self._mesh = stay.mesh
        self._number = number
        worker_ids = [*dict.fromkeys(stay.successors)]
        self._others = {*worker_ids} - {stay.client.worker_id}
        self._is_large = tree.is_large(len(worker_ids))
        position = tree.position_of(worker_ids.index(stay.client.worker_id), len(worker_ids))
        self._parent = None if position.parent is None else worker_ids[position.parent]
        self._children = {worker_ids[rank] for rank in position.children}
        self._told = set[tuple[str, int]]()

    def attend(self, *, tells_all: bool, waiting: Callable[[], Collection[str]]) -> None:
        """Wait for the others.

        Args:
            tells_all: also in a large job.
            waiting: returns the workers that wait for this one elsewhere, until they hear that it has come here.
        """
        mesh = self._mesh
        has_tree = self._is_large and not tells_all
        deadline = Deadline(mesh.timeout_s)
        while True:
            present = self._others.intersection(self._client.newest_view.worker_ids())
            self._tell(waiting() if has_tree and present == self._others else self._others, MEETS_TAG)
            if (has_tree and self._follow_tree()) or present <= self._senders(MEETS_TAG) or self._client.is_leaving:
                return
            if deadline.passed():
                why = "every worker must call it; if one needs longer, raise elasticity.collective_timeout_s"
                raise DeadlineExceeded(f"a barrier after the training has waited {deadline.timeout_s:g} s: {why}")
            with suppress(PeerLost):
                mesh.poll(POLL_MAX_S)

    def _follow_tree(self) -> bool:
        """Pass on what is known; true when all have come.

        Also after a failure: others may have passed before they knew of it. If those have cut this worker off, it
        learns of them when they come to the next meeting or training, or end.
        """
        if self._has_next_training_begun():
            return True
        senders = self._senders(TREE_TAG)
        if not self._children <= senders:
            return False
        if self._parent is not None and self._parent not in senders:
            self._tell([self._parent], TREE_TAG)
            return False
        self._tell(self._children, TREE_TAG)
        return True

    def _has_next_training_begun(self) -> bool:
        """A member without the state may enter a view at any time, and so tells nothing."""
        inbox = self._mesh.inbox
        return inbox.newest_peer_epoch > self._mesh.epoch and inbox.members <= self._others

    def _senders(self, tag: int) -> set[str]:
        return {worker_id for worker_id, number in self._mesh.notes_with(tag).items() if number >= self._number}

    def _tell(self, worker_ids: Collection[str], tag: int) -> None:
        for worker_id in worker_ids:
            if (worker_id, tag) not in self._told:
                self._told.add((worker_id, tag))
                self._mesh.send_note(worker_id, tag, self._number)
