"""The ranks within a node, as a script sees them. Each node has one local main process."""

from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.world import World
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.arrival import hidden_variables


class LocalRanks:
    """The number of ranks on this node, and this worker's local rank."""

    def __init__(self, world: World, role: Role) -> None:
        self._world = world
        self._role = role

    @property
    def node_size(self) -> int:
        """The number of ranks on this node, as the script sees it here: at most `World.size`."""
        size = self._world.size
        return size if arrival.has_one_node() else min(size, int(hidden_variables["LOCAL_WORLD_SIZE"]))

    def claim_local_rank(self) -> int:
        """Return the local rank. On each node, 0 is the main worker, or else the node's first worker."""
        if self._world.place is not ScriptRegion.OUTSIDE:
            return self._world.rank % self.node_size
        is_main = self._role.claim_main_task() if successor.is_script_asking() else self._role.is_main()
        return 0 if is_main or self.leads_other_node else self._world.rank_outside(is_main=False) % self.node_size or 1

    @property
    def leads_other_node(self) -> bool:
        """Whether this is the first worker of a node that doesn't have the main one."""
        if arrival.has_one_node() or self._role.is_in_extra_batch:
            return False
        if (view_and_ids := self._world.view_and_ids()) is None:
            is_first = hidden_variables.get("LOCAL_RANK") == "0" and not arrival.is_spare()
            return is_first and hidden_variables.get("GROUP_RANK", "0") != "0"
        view, own_id, main_id = view_and_ids
        node_id = (own_member := view.member(own_id)) and own_member.node_id
        worker_ids = [member.worker_id for member in view.members if member.node_id == node_id]
        return worker_ids[:1] == [own_id] and main_id not in worker_ids

    def claim_local_task(self) -> bool:
        """Return whether this worker is to do what follows for its node; see `Role.claim_main_task`."""
        return self._role.claim_main_task() or self.leads_other_node
