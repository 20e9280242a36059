"""Barriers and gathers after a training, for all workers that have ended it, and have not failed since.

No view is entered then, so there is no group. Every worker tells all others that it has come, and waits until those in
its newest view have. A large job tells that along the tree of those workers instead.
"""

import struct
from collections.abc import Callable, Iterable
from contextlib import suppress

from elaswave.base.clock import Deadline
from elaswave.communicator import tree
from elaswave.communicator.mesh import POLL_MAX_S
from elaswave.communicator.tree_gather import TreeGather
from elaswave.core.interim import InterimMembership
from elaswave.errors import DeadlineExceeded, PeerLost

COME_TAG = 0x5A0B  # of a note with the last meeting to which the sender has come; in a large job, with its subtree
PASSED_TAG = 0x5A0E  # the last meeting to which all have come
NUMBER = struct.Struct(">QQ")  # of a meeting: the training that follows, and the meetings since the last one
TAGS_PER_TRAINING = 1 << 20
NUM_TAGS = 1 << 32


class PostTrainingCollectives:
    """The barriers and gathers between two trainings, of which `count` have begun.

    `meanwhile` is called again and again while a worker waits in one.
    """

    def __init__(self, membership: InterimMembership, meanwhile: Callable[[], None]) -> None:
        """Set up barriers and gathers among the surviving workers after a training, when there is no process group."""
        self.count = 0
        self.membership = membership
        self._communicator = membership.communicator
        self._meanwhile = meanwhile
        self._is_large = tree.is_large(len(membership.worker_ids))
        self._last_passed = b""  # the packed `NUMBER` of the last meeting that has ended
        self._neighbours = set[str]()  # also former ones, which may not know the newest view yet

    def barrier(self, patience_s: float = 0.0) -> None:
        """Wait for all workers, for as long as in any collective, or for `patience_s` if that is longer."""
        self._attend("a barrier", is_ready=lambda: True, patience_s=patience_s)

    def gather(self, call: str, value: bytes) -> list[bytes]:
        """Return the values of all workers.

        No worker passes before all have the values, as a survivor may need them from any other one.
        """
        tag = (self.membership.training_index * TAGS_PER_TRAINING + self.count) % NUM_TAGS
        gather = TreeGather(self._communicator, tag, self.membership.worker_ids, value)
        self._attend(call, is_ready=lambda: gather.advance(self._branches()))
        return gather.values()

    def release_neighbours(self) -> None:
        """Tell this worker's tree neighbours in a large job that the last barrier or gather is complete.

        Call this in every later wait, too: a failure may have cut some of them off.
        """
        if self._is_large:
            self._neighbours.update(self._branches().neighbours)
            self._tell(self._neighbours, PASSED_TAG, self._last_passed)

    def _attend(self, call: str, *, is_ready: Callable[[], bool], patience_s: float = 0.0) -> None:
        """Wait until this worker `is_ready` and all others have come to this barrier or gather.

        The wait also ends if this worker is to leave. Raises DeadlineExceeded, which names the script's `call`.
        """
        self.count += 1
        number = NUMBER.pack(self.membership.training_index, self.count)
        have_all_come = self._poll_tree_barrier if self._is_large else self._poll_flat_barrier
        deadline = Deadline(max(self._communicator.timeout_s, patience_s))
        while True:
            self._meanwhile()
            self.release_neighbours()
            if (is_ready() and have_all_come(number)) or self.membership.client.is_leaving:
                break
            if deadline.passed():
                why = "every worker must call it; if one needs longer, raise elasticity.collective_timeout_s"
                raise DeadlineExceeded(f"{call} after the training has waited {deadline.timeout_s:g} s: {why}")
            with suppress(PeerLost):
                self._communicator.poll(POLL_MAX_S)
        if not self.membership.client.is_leaving:
            self._last_passed = number
            self.release_neighbours()

    def _poll_flat_barrier(self, number: bytes) -> bool:
        """Tell all other workers that this one has reached barrier `number`; return whether they all have."""
        others = {*self.membership.worker_ids} - self.membership.gone() - {self._communicator.worker_id}
        self._tell(others, COME_TAG, number)
        notes = self._communicator.notes_with(COME_TAG)
        return all(notes.get(worker_id, b"") >= number for worker_id in others)  # big-endian bytes sort as numbers

    def _poll_tree_barrier(self, number: bytes) -> bool:
        """Poll a tree barrier: tell the parent once this worker's subtree has arrived, and return whether all have."""
        if self._communicator.newest_note(PASSED_TAG) >= number or self._has_next_training_begun():
            return True
        branches = self._branches()
        # The tree changes when a worker is gone, so the count of those tells outdated reports from current ones.
        report = number + len(self.membership.gone()).to_bytes(4)
        reports = self._communicator.notes_with(COME_TAG)
        if any(reports.get(child) != report for child in branches.children):
            return False
        if branches.parent is not None:
            self._tell([branches.parent], COME_TAG, report)
        return branches.parent is None

    def _has_next_training_begun(self) -> bool:
        """Return whether other workers with the state have entered a newer view, as the next training does.

        A member without the state may enter a view at any time, and so tells nothing.
        """
        inbox = self._communicator.inbox
        return inbox.newest_peer_epoch > self._communicator.epoch and inbox.members.issubset(self.membership.worker_ids)

    def _branches(self) -> tree.Branches:
        """Return this worker's parent and children in the tree of the workers that are left after the training."""
        return tree.branches_of(self._communicator.worker_id, self.membership.worker_ids, self.membership.gone())

    def _tell(self, worker_ids: Iterable[str], tag: int, note: bytes) -> None:
        for worker_id in worker_ids:
            self._communicator.send_note(worker_id, tag, note)
