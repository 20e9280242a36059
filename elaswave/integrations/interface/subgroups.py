"""The groups of only some ranks that a script has made, which keep its job from shrinking.

The Trainer and Lightning refuse them, as any worker may compute any rank's batch.
"""

from collections.abc import Sequence

from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.vantage import Vantage
from elaswave.integrations.ranks.ranks import ranks_of

NEEDS_REAL_RANKS = (
    "has only some ranks, so it needs a worker for each rank, and an unsharded model of Accelerate or Fabric",
    "use the default group",
)
UNEVEN_SUBGROUPS = ("leaves out ranks that have no group of their own", "divide all ranks, as dist.new_subgroups does")


class Subgroups:
    """The ranks of each subgroup that the script has made.

    Attributes:
        has_script_loop: whether the script has made an Accelerator or a Fabric, whose ranks are real.
    """

    def __init__(self, world: Vantage, role: Role) -> None:
        """Start an empty record of the script's process groups of only some ranks, which prevent shrinking."""
        self._world = world
        self._role = role
        self.has_script_loop = False
        self._groups = set[tuple[int, ...]]()

    def join(self, ranks: Sequence[int], *, is_sharded: bool) -> bool:
        """Note that the script makes a group of some ranks, and return whether this rank is among them.

        Raises NotElastic unless the loop is one of Accelerate or Fabric, where each rank has its own worker. With a
        sharded model only the group's use is refused, as libraries make groups there that they never use.
        """
        if len(ranks) > 1 and not (self.has_script_loop or is_sharded):
            raise NotElastic("dist.new_group", [*ranks], *NEEDS_REAL_RANKS)
        self._groups.add(tuple(ranks))
        if self._world.loop is not None or self._world.interim_membership is not None:
            return self._world.rank in ranks
        exchange.wait_for_rank(self._role.job)
        return exchange.launched_rank() in ranks  # a replacement of rank 0 isn't the main worker yet

    @property
    def exist(self) -> bool:
        """Whether the script has made a group of several ranks, but not of all."""
        return any(len(ranks) > 1 for ranks in self._groups)

    def check(self) -> None:
        """Keep a job with subgroups from shrinking; raise NotElastic if it can't serve them.

        A worker holds only the groups of its own rank, so it can't compute the batches of another.
        """
        if not self.exist:
            return
        largest = [*max(sorted(self._groups), key=len)]
        if len({rank for ranks in self._groups for rank in ranks}) < self._world.job_size:
            raise NotElastic("dist.new_group", largest, *UNEVEN_SUBGROUPS)
        if (loop := self._world.loop) is None:
            return
        if not (loop.ranks.are_several or loop.replay.is_on):
            raise NotElastic("dist.new_group", largest, *NEEDS_REAL_RANKS)
        ranks_of(loop).why_unshrinkable = loop.ranks.why_unshrinkable or NotElastic(
            "dist.new_group", largest, *NEEDS_REAL_RANKS
        )
