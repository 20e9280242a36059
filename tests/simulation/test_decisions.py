"""Single decisions of the control plane on which few scenarios depend."""

from support.virtual import World

from elaswave.communicator.inbox import OFFERS_MAX, Inbox
from elaswave.communicator.link import Frame, FrameKind, parse
from elaswave.control.detector import Timeouts
from elaswave.control.primary.membership import JobLimits
from elaswave.control.primary.roster import NodeRegistry
from elaswave.control.protocol.messages import Activate, NodeEntry, NodeHello


def registry_of(*names: str) -> NodeRegistry:
    """Nodes that have just connected; the first is the primary's own."""
    registry = NodeRegistry(names[0], Timeouts())
    for name in names:
        registry.register(0.0, NodeHello(version=1, node=NodeEntry(node_id=name, host_id=name, pid=1)), "h")
    return registry


def test_of_the_nodes_that_are_forgotten_only_connected_ones_are_disconnected():
    registry = registry_of("own", "silent", "lost", "held")
    registry.disconnected(0.0, "lost")
    registry.update_liveness(1e3)
    assert registry.forget_dead({"held"}) == ["silent"]
    assert registry.nodes.keys() == {"own", "held"}


def test_each_spare_takes_the_rank_of_the_worker_whose_place_it_takes():
    world = World(limits=JobLimits(min_nodes=2))
    first, second = world.node(2), world.node(2, spares=2)
    world.run_until(lambda: world.view(second) is not None)
    before = world.view(first)
    for member in reversed(before.members[2:]):
        world.kill(member.worker_id)
    world.run(0.5)
    view = world.view(first)
    assert view.ranks() == before.ranks()
    spares = [world.workers[member.worker_id] for member in view.members[2:]]
    assert [spare.saw(Activate)[0].local_rank for spare in spares] == [0, 1]


class Line:
    """Stands for the link to a worker whose memory can be read."""

    peer = "a" * 12

    def __init__(self) -> None:
        self.sent: list[Frame] = []

    def read_peer_memory(self, address: int, out: object) -> bool:
        return True

    def count_early(self, num_bytes: int) -> None:
        pass

    def send(self, header: bytes) -> None:
        self.sent.append(parse(header, 0))


def test_only_who_asks_is_told_the_epoch_at_once_or_when_it_changes():
    inbox, line = Inbox(), Line()
    inbox.enter(5, {line.peer})
    for epoch, asks, told in ((4, False, []), (4, True, [5]), (5, True, [5])):
        inbox.on_frame(line, Frame(FrameKind.EPOCH, True, 0, epoch, 0, 0, int(asks)), None)
        assert [frame.epoch for frame in line.sent] == told
    inbox.enter(6, {line.peer})
    assert [frame.epoch for frame in line.sent] == [5, 6]


def test_a_peer_can_always_write_although_nobody_has_asked_for_what_it_sent():
    inbox, line = Inbox(), Line()
    inbox.enter(1, {line.peer})
    for tag in range(2 * OFFERS_MAX):
        inbox.on_frame(line, Frame(FrameKind.LOAN, True, 0, 1, tag, 8, tag), None)
        assert (line.sent[-1].kind, line.sent[-1].place) == (FrameKind.TAKEN, tag)
