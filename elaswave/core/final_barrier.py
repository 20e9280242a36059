"""The final barrier, at which members wait for each other after their last step."""

from collections.abc import Iterable

import torch

from elaswave.communicator.inbox import PendingMessage
from elaswave.core.member_core import MemberCore
from elaswave.errors import LaunchError

FINISHED_TAG = 0x5A05


class FinalBarrier:
    """The barrier after the last step, which also detects members that leave the loop while others continue."""

    def __init__(self, member: MemberCore) -> None:
        """Prepare the barrier after the last step, where workers compare step numbers to detect one that left early."""
        self._member = member
        self.attempted_step = 0  # the step that the script is in; 0 outside of an attempt
        self._epoch = -1
        # By peer: the buffer for its last step's number, and the pending receive into it.
        self._last_steps: dict[int, tuple[torch.Tensor, PendingMessage]] = {}

    def enter_step(self, step: int) -> None:
        self.attempted_step = step

    def leave_step(self) -> None:
        self.attempted_step = 0

    def wait_for_all(self) -> None:
        """Tell the others that this member has finished its steps, and wait until all have."""
        world = self._member.world()
        last_step = torch.tensor([self._member.step])
        linked = [peer for peer, worker_id in enumerate(world.members) if worker_id in world.communicator.links]
        sends = [world.isend(last_step, peer, FINISHED_TAG) for peer in {*linked, *world.neighbour_ranks}]
        receipts = [self._listen_to(peer)[1] for peer in world.neighbour_ranks]
        world.wait([*sends, *receipts])
        if world.is_large:  # in a large job, only some of the members are neighbours
            world.barrier()

    def check_not_crossed(self, peers: Iterable[str]) -> None:
        """Raise LaunchError if one of the `peers` that this worker waits for in a step has left the loop."""
        member = self._member
        if self.attempted_step != member.step + 1 or member.view is None:  # this worker is not within a step
            return
        world = member.world()
        for peer, worker_id in enumerate(world.members):
            if worker_id not in peers or peer == world.rank:
                continue
            last_step, receipt = self._listen_to(peer)
            if receipt.done and int(last_step) == member.step:
                rank = member.view.rank_of(worker_id)
                raise LaunchError(
                    f"rank {rank} has left the training loop after step {member.step}, and rank {member.rank} "
                    "continues: decide whether to stop by a value that is equal on all workers, such as attempt.loss"
                )

    def _listen_to(self, peer: int) -> tuple[torch.Tensor, PendingMessage]:
        """Return the buffer and the handle for a peer's last step number, posting the receive once in each view.

        A peer sends that number when it leaves its training loop. A view is one membership of the job, numbered by
        `epoch`.
        """
        world = self._member.world()
        if world.epoch != self._epoch:
            self._epoch = world.epoch
            self._last_steps = {}
        if peer not in self._last_steps:
            last_step = torch.zeros(1, dtype=torch.int64)
            self._last_steps[peer] = last_step, world.irecv(last_step, peer, FINISHED_TAG)
        return self._last_steps[peer]
