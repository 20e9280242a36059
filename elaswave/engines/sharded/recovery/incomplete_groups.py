"""The wait for a replacement after a worker of a model-parallel group has failed.

All other workers keep their processes and snapshots, and wait between two steps. Nothing is resharded meanwhile, so
the replacement fetches only its own shard. If none comes, the rest of that group leaves; or the job saves and ends,
if it can't do without them.

No replacement can join if the worker fails outside of a loop's steps, or in the last step of data that end the loop.
The rest of that group then restarts, and the complete groups go on. Without any, the job saves, and all workers restart
from there.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

from elaswave.base.clock import Deadline
from elaswave.base.log import worker_log
from elaswave.core.ending import note_departure
from elaswave.core.joining import patience_for_others_s
from elaswave.core.views import first_interrupting
from elaswave.engines.sharded.core import EngineComponent
from elaswave.engines.sharded.grid import missing_ranks_by_group
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import Fenced, PeerLost
from elaswave.state.zero.snapshot_ring import RestorePlan

LEAVES = "this worker's model-parallel group is incomplete; a new worker takes its place"


class AssignedParts(NamedTuple):
    """The `numbers` of the parts that a worker writes in place of its own, as agreed in the view of this `epoch`."""

    numbers: Sequence[int]
    epoch: int


class IncompleteGroups(EngineComponent[ShardedTraining]):
    """The wait of the survivors while a model-parallel group is incomplete.

    Attributes:
        plan: during the wait, the state that all workers go back to, and who has which shard of it.
        members: ids of the workers that have agreed on that plan.
    """

    plan: RestorePlan | None = None
    members: tuple[str, ...] = ()
    _is_alone = False  # the job ends in a recovery, in which the survivors can't agree on a plan
    _node_ids = frozenset[str]()  # the job's nodes when all groups were last complete

    @property
    def is_waiting(self) -> bool:
        """Whether a model-parallel group is incomplete. The script's tensors are invalid meanwhile."""
        return self.plan is not None

    def begin_wait(self, plan: RestorePlan) -> None:
        """Begin the wait for a replacement; `plan` names the state that the current workers go back to."""
        self.plan = plan
        self.members = self._loop.workers.ids

    def end_wait(self) -> None:
        """End the wait for a replacement, if any, and note the current nodes, to tell later if one has failed."""
        if self.is_waiting:
            self._loop.workers.waiting.end()
        self.plan = None
        self._node_ids = frozenset(self._engine.shards.snapshots.nodes())

    def give_up(self) -> None:
        """Have this worker write the parts of failed workers from its snapshot, without asking the other survivors."""
        self._is_alone = True

    def _parts_left_to_this(self) -> AssignedParts:
        """Return the shards of the last snapshot of which this worker is the first living holder; owners come first."""
        snapshot = self._engine.shards.committed()
        workers = self._engine.shards.sharded_for
        alive = {*self._member.client.newest_view.worker_ids(), self._loop.workers.own_id}
        writers = dict[int, str]()
        for owner, holder in (*((rank, rank) for rank in range(len(workers))), *snapshot.routes):
            if workers[holder] in alive:
                writers.setdefault(snapshot.grid.shard_id_of(owner), workers[holder])
        return AssignedParts([shard for shard in snapshot.shards if writers.get(shard) == self._loop.workers.own_id], 0)

    def assigned_checkpoint_parts(self) -> AssignedParts | None:
        """Return the checkpoint parts that this worker writes while others are missing; None if it writes its own."""
        if self.plan is None:
            return self._parts_left_to_this() if self._is_alone else None
        numbers = [
            shard_id for shard_id, writer_id in enumerate(self.plan.servers) if writer_id == self._loop.workers.own_id
        ]
        return AssignedParts(numbers, self._member.entered_epoch)

    # -- what is missing ---------------------------------------------------------------------------------------

    @property
    def missing_ranks(self) -> list[list[int]]:
        """The missing ranks of each incomplete model-parallel group."""
        view = self._member.view
        ranks = view.ranks_by_worker() if view else {}
        present = [ranks.get(worker_id, 0) for worker_id in self._loop.workers.ids]
        return missing_ranks_by_group(present, self._engine.script_grid.mp_size)

    @property
    def reason(self) -> str:
        missing_ranks = self.missing_ranks
        groups = "a model-parallel group lacks" if len(missing_ranks) == 1 else "model-parallel groups lack"
        return f"{groups} rank {', '.join(str(rank) for ranks in missing_ranks for rank in ranks)}"

    @property
    def _is_replacement_expected(self) -> bool:
        """Whether all missing ranks of some incomplete group have joined the job, or are announced to come."""
        return any(map(self._member.client.expected_ranks.issuperset, self.missing_ranks))

    def can_shrink(self, plan: RestorePlan) -> bool:
        """Return whether the complete model-parallel groups together hold all shards."""
        staying = {*self._engine.able_to_compute(self._loop.workers.ids)}
        return not any(map(staying.isdisjoint, plan.holders))

    def report(self) -> dict[str, Any]:
        """Return what the other workers need from this one to decide whether to wait for a replacement.

        "waits_until": the last step after which this worker's script still reaches a step boundary, where a replacement
        can join.
        """
        loop = self._loop
        engine = self._engine
        has_left_steps = loop.status.is_left or loop.status.is_ending or not loop.boundaries.is_one_ahead
        if engine.shards.sharded_for and (
            has_left_steps or engine.failure_site.is_in_unrepeatable_code or engine.unsharded_tensors.repeats
        ):
            last_step = -1  # the script reaches no such place any more
        else:
            last_step = loop.data.epochs.last_step - 1 if loop.data.epochs.ends_with_data else sys.maxsize
        return {
            "waits_until": last_step,
            "is_ending": loop.status.is_ending,
            "has_trained": self._member.has_committed_step,
            "awaits_new": self._is_replacement_expected and not self._member.client.is_leaving,
        }

    @staticmethod
    def can_wait(plan: RestorePlan, reports: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether all workers, back at the step of `plan`, still come to a place where a replacement joins."""
        return all(plan.version <= report["waits_until"] for report in reports)

    # -- the wait, and its ends --------------------------------------------------------------------------------

    def must_wait(self) -> bool:
        """Return whether the workers must keep waiting for a replacement, between two steps.

        Collective. When the wait is over, this raises what `leave` does, or saves the state and raises LaunchError.
        """
        if self.plan is None:
            return False
        can_shrink = self.can_shrink(self.plan)
        has_lost_node = not self._node_ids <= {peer.node_id for peer in self._member.client.newest_view.members}
        is_coming = self._is_replacement_expected or (has_lost_node and not can_shrink)  # nobody announces a new node
        if timeout_reason := self._loop.workers.waiting.review_between_steps(self.reason, is_coming=is_coming).why_over:
            self._stop_waiting(f"{self.reason}, and {timeout_reason}", can_shrink=can_shrink)
        return True

    def _stop_waiting(self, why: str, *, can_shrink: bool) -> NoReturn:
        """Stop waiting for a replacement: let incomplete groups leave if the job `can_shrink`, else save and end."""
        self._loop.workers.waiting.end()
        if not can_shrink:
            self._engine.save_and_end(why)
        if self._loop.workers.is_first:
            worker_log.warning(f"{why}. The job goes on with its whole groups")
        self.leave()

    def leave(self) -> NoReturn:
        """Let the workers of incomplete groups leave the job, to make room for new ones.

        These raise Fenced; the other workers raise PeerLost when all of them are gone.
        """
        member = self._member
        workers = self._loop.workers
        leaving = {*workers.ids} - {*self._engine.able_to_compute(workers.ids)}
        if workers.own_id in leaving:
            member.client.depart()
            note_departure(member, LEAVES)
            raise Fenced(LEAVES)
        deadline = Deadline(patience_for_others_s(member.config), member.recorder.clock)
        while leaving & {*member.client.newest_view.worker_ids()}:
            if first_interrupting(member.entered_view, member.newer_views, is_recovered=True):
                break  # after that failure, they may not know that they are to leave
            member.client.wait_view(member.newest_epoch(), deadline)
        raise PeerLost(member.newest_epoch())
