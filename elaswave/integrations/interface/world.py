"""The one source of world size, rank and collectives, which a script reaches through its process group.

The size is that of the job's start. Real ranks see what they see under torchrun: see `Ranks`. So does a framework's
evaluation in rounds. Where ranks are imitated, the rest depends on where the script is:

- In a batch, the rank is the one that would have computed it, and collectives have all ranks: see `BatchCollectives`.
- In a script's evaluation a worker has all batches, so it is the only process.
- Elsewhere the main worker is rank 0, and collectives are served by the workers that are there.

docs/differences.md#where-a-worker-is-not-one-rank lists where that happens without a failure. In a script's evaluation,
the indices of the batches then count those of all ranks. Right after it, a collective may return only this worker's
value, with a warning.

Where the script sees a single process, `WORLD_SIZE` keeps its value, and `gather_for_metrics` returns its argument.
Before the first training run, the workers of a node wait for each other at such a loop's first collective.

A Trainer that resumes keeps the world size of its run while it trains.
"""

from elaswave.integrations.interface import exchange, rank_tasks
from elaswave.integrations.interface.barriers import Barriers
from elaswave.integrations.interface.callers import calling_frame, describe_call
from elaswave.integrations.interface.collectives import Collectives
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.rank_tasks import LAST_HAS_FAILED, has_failed, last_worker
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.subgroups import Subgroups
from elaswave.integrations.interface.vantage import Vantage
from elaswave.launch.worker import successor


class World(Vantage):
    """What a script sees of the other ranks, with the objects that let it meet them.

    Attributes:
        collectives: serves the script's gathers and broadcasts.
        barriers: serves its barriers.
        subgroups: its groups of only some ranks.
        tasks: the work that it has left to certain ranks.
    """

    def __init__(self, role: Role) -> None:
        super().__init__(role)
        self.tasks = rank_tasks.RankTasks()
        self.subgroups = Subgroups(self, role)
        self.collectives = Collectives(self, role, exchange.BeforeTraining(), exchange.AfterTraining())
        self.barriers = Barriers(self, role, self.collectives)

    def claim_rank(self) -> int:
        """Return the rank for a caller that may save on rank 0.

        If the script asks outside of batches, rank 0 is the main worker, and its successor if it fails. So other
        workers may wait here; see `Role.claim_main_task`.
        """
        if self.place is not ScriptRegion.OUTSIDE or not successor.is_script_asking():
            return self.rank
        self.collectives.has_all_batches = False
        # The script may store its rank.
        if self.loop is None and self.interim_membership is None:
            exchange.wait_for_rank(self._role.job)
        return self.rank_outside(is_main=self._role.claim_main_task())


def claim_last_task(world: World, role: Role) -> bool:
    """Answer `is_last_process`: whether this is the last rank, or the main worker if a rank is missing.

    Where no replacement would redo the work that follows, the call is recorded, so that the user is warned if the last
    rank fails.
    """
    place = world.place
    if place is ScriptRegion.ALONE or (place is ScriptRegion.OUTSIDE and not world.is_complete):
        return role.claim_main_task()
    is_last = world.claim_rank() == world.job_size - 1
    if not world.is_with_others:
        return is_last
    loop = world.loop
    warning = LAST_HAS_FAILED.format(call=describe_call("is_last_process", calling_frame()))
    if loop is None and (membership := world.interim_membership) is not None and membership.has_state:
        last_id = last_worker(membership.worker_ids, membership.successors[0])
        if has_failed(last_id, membership.client.newest_view):
            return role.claim_main_task()
        world.tasks.note([last_id], warning)
        return last_id == membership.client.worker_id
    if loop is not None and not (loop.ranks.are_several or loop.is_catching_up or loop.status.is_in_step):
        world.tasks.note([last_worker(loop.workers.ids, loop.status.main_id)], warning, loop.workers.ids)
    return is_last
