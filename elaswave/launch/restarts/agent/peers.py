"""How the announcements of `rounds` reach the nodes: through the control plane, or not at all on a single node."""

import contextlib
import secrets
from typing import TYPE_CHECKING

from elaswave.base.clock import Deadline
from elaswave.base.topology import View
from elaswave.control.protocol.codec import from_json, to_json
from elaswave.control.protocol.messages import Failed, Fate
from elaswave.errors import ElasWaveError, ProtocolError
from elaswave.launch.restarts.agent import rounds
from elaswave.launch.restarts.agent.rounds import Announcement, Nodes

if TYPE_CHECKING:
    from elaswave.control.service.node import NodeService

END_SPREADS_S = 2.0  # how long a node that ends the job waits until the primary has told all


class NoPeers:
    """Stands in for `Peers` on a node whose processes need those of no other node."""

    node_id = "alone"
    min_nodes = 1
    is_finished = False

    def __init__(self) -> None:
        self._nodes: Nodes = {}

    def announce(self, announcement: Announcement) -> None:
        self._nodes = {self.node_id: announcement}

    def nodes(self) -> Nodes:
        return self._nodes

    def variables(self, nodes: Nodes, _local_rank: int) -> dict[str, str]:
        """Return the environment variables that change at a restart: on a single node, only the group's port."""
        return {"MASTER_PORT": str(nodes[self.node_id].port)}

    def finish(self) -> None:
        self.is_finished = True

    def end_job(self, _error: str) -> None:
        """Do nothing: there is no other node to tell."""


class Peers:
    """Exchanges announcements with the other nodes: each is one member of the job, with its announcement as address.

    So nodes that die, come or are cut off are noticed as they are in any job, and only one side of a cut goes on.
    """

    def __init__(self, service: NodeService) -> None:
        """Give this node an id, under which its agent coordinates restarts of all workers with the other agents."""
        self._service = service
        self.node_id = secrets.token_hex(6)
        self.min_nodes = service.min_nodes
        self._announced: Announcement | None = None
        self._read_view: View | None = None  # the newest one with this node; None while it is no member
        self._nodes: Nodes = {}  # the announcements in `_read_view`, cached

    def announce(self, announcement: Announcement) -> None:
        """Publish this node's state in the restart of all processes to the other nodes, if it has changed."""
        if announcement != self._announced:
            self._announced = announcement
            self._service.announce(self.node_id, to_json(announcement))

    def nodes(self) -> Nodes:
        """Return each node's announced restart state, by node id; empty while this node is no member of the job."""
        view = self._service.view
        if view is not None and view.member(self.node_id) is not None:
            if view is not self._read_view:
                self._read_view = view
                self._nodes = announcements_in(view)
            return self._nodes
        if self._read_view is not None:  # this node was dropped from the job, and can rejoin only under a new id
            self.node_id = secrets.token_hex(6)
            self._announced = None
            self._read_view = None
        return {}

    def variables(self, nodes: Nodes, local_rank: int) -> dict[str, str]:
        return rounds.variables_of(nodes, self.node_id, local_rank)

    @property
    def is_finished(self) -> bool:
        return self._service.view is not None and self._service.view.finished

    def finish(self) -> None:
        self._service.withdraw(Fate.FINISHED)

    def end_job(self, error: str) -> None:
        """End the job on all nodes with this error, and wait a moment so that the news reaches them."""
        self._service.failed(Failed(worker_id=self.node_id, error=error, lasting=True))
        with contextlib.suppress(ElasWaveError):
            self._service.wait(lambda: False, Deadline(END_SPREADS_S), "end the job")


def announcements_in(view: View) -> Nodes:
    """Return the announcements of the nodes in a view; empty if its members are workers."""
    try:
        return {member.worker_id: from_json(Announcement, dict(member.address)) for member in view.members}
    except ProtocolError:
        return {}
