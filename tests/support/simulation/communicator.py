"""A simulated worker's links and rounds: what `Communicator` does, with its timeouts, but without sockets."""

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from support.simulation.group import SimGroup
from support.simulation.network import End
from support.simulation.requests import Wait

from elaswave.communicator.inbox import EpochWatch

if TYPE_CHECKING:
    from support.simulation.worker import SimWorker

DIAL_TIMEOUT_S, REDIAL_S = 2.0, 0.05


class SimCommunicator:
    """One worker's part of the data plane.

    Attributes:
        patience: decides when a wait is in vain.
        links: to other workers, by worker id; both sides have introduced themselves.
        ahead: the newest epoch that a member was heard in.
        edits: of groups; nobody counts them here.
        rounds: what members told in each round: (epoch, number) -> worker id -> (what, row).
        messages: what arrived of a single member: (epoch, what) -> worker id -> row.
        inbox: where `newest_peer_epoch` is looked for.
        in_next_round: is called once, when only some members have been told.
    """

    def __init__(self, worker: SimWorker) -> None:
        self.worker, self.patience = worker, EpochWatch()
        self.links: dict[str, End] = {}
        self.members: tuple[str, ...] = ()
        self.newest_peer_epoch = self.edit_count = 0
        self.rounds: dict[tuple[int, int], dict[str, tuple[str, Any]]] = {}
        self.messages: dict[tuple[int, str], dict[str, Any]] = {}
        self.inbox = self
        self.address: Mapping[str, Any] = {"at": worker.worker_id}
        self.watcher: Any = None
        self.in_next_round: Callable[[], None] | None = None
        self._number = 0
        self._known: set[str] = set()
        self._dialling: set[str] = set()

    # -- edits -------------------------------------------------------------------------------------------------

    def edit(self, epoch: int, addresses: Mapping[str, Any], groups: Mapping[str, Any]) -> None:
        """As `Communicator.edit`: begin an epoch, keep healthy links, drop those to workers that have left."""
        members = tuple(addresses)
        self.patience.enter(epoch)
        for peer in [peer for peer in self.links if peer in self._known and peer not in members]:
            self.worker.world.network.close(self.links.pop(peer))
        self._known, self.members, self._number = set(members), members, 0
        self.rounds = {key: told for key, told in self.rounds.items() if key[0] >= epoch}
        self.messages = {key: told for key, told in self.messages.items() if key[0] >= epoch}
        self._group = SimGroup(self.worker, epoch, members)
        self.worker.wait(Wait(self.linked, lambda: self.unlinked, "links"))

    def group(self, name: str) -> SimGroup:
        """All members, whatever the name."""
        return self._group

    def interrupt(self, epoch: int) -> None:
        """As `Communicator.interrupt`."""
        self.patience.interrupted_by_epoch = max(self.patience.interrupted_by_epoch, epoch)

    def report_broken_links(self) -> None:
        """As `Communicator.report_broken_links`."""
        for peer in self.patience.broken_since_s:
            self.worker.agent.suspect(peer)

    def listeners(self) -> list[int]:
        """As `Communicator.listeners`."""
        return []

    @property
    def unlinked(self) -> list[str]:
        """Members that there is no link to."""
        return [peer for peer in self.members if peer != self.worker.worker_id and peer not in self.links]

    def linked(self) -> bool:
        """Whether there are links to all members; if not, dial those that are to be dialled: the larger id dials."""
        missing = self.unlinked
        for peer in missing:
            if self.worker.worker_id > peer and peer not in self._dialling:
                self._dial(peer)
        return not missing

    def _dial(self, peer: str) -> None:
        worker, world = self.worker, self.worker.world
        target = world.workers[peer]
        network, here, there = world.network, worker.node.host, target.node.host
        if target.dead or network.apart(here, there):
            self._dialling.add(peer)
            delay_s = network.latency(here, there) if target.dead else DIAL_TIMEOUT_S
            worker.later(delay_s, worker.link_event, lambda: self._dial_failed(peer))
            return
        self._dialling.add(peer)
        mine, theirs = network.connect(worker, here, target, there, breaks=False)
        mine.on_message = lambda said: worker.link_event(lambda: self._came_up(peer, mine))
        mine.on_close = lambda: worker.link_event(lambda: self._dial_failed(peer))
        theirs.on_message = lambda said: target.link_event(lambda: target.communicator.met(worker.worker_id, theirs))
        theirs.on_close = lambda: None
        network.send(mine, None)

    def _dial_failed(self, peer: str) -> None:
        self.worker.later(REDIAL_S, self._dialling.discard, peer)
        self.worker.agent.suspect(peer)

    def met(self, peer: str, end: End) -> None:
        """Somebody dialled us."""
        if end.closed:
            return
        self.worker.world.network.send(end, None)
        self._came_up(peer, end)

    def _came_up(self, peer: str, end: End) -> None:
        self._dialling.discard(peer)
        older = self.links.pop(peer, None)
        if older is not None:
            self.worker.world.network.close(older)
        if end.closed:
            self._broke(peer, end)
            return
        self.links[peer] = end
        self.patience.broken_since_s.pop(peer, None)
        end.on_message = lambda said: self.worker.link_event(lambda: self._arrived(peer, *said))
        end.on_close = lambda: self.worker.link_event(lambda: self._broke(peer, end))

    def _broke(self, peer: str, end: End) -> None:
        if self.links.get(peer) is end:
            del self.links[peer]
            self.patience.broken_since_s[peer] = self.worker.now()
        self.worker.agent.suspect(peer)

    def close(self) -> None:
        """Hang up on everybody."""
        for end in self.links.values():
            self.worker.world.network.close(end)
        self.links.clear()

    # -- what travels ------------------------------------------------------------------------------------------

    def _arrived(self, peer: str, epoch: int, number: int, what: str, row: Any) -> None:
        if epoch < self.patience.epoch:
            return
        if epoch > self.patience.epoch and epoch > self.newest_peer_epoch and peer in self.members:
            self.newest_peer_epoch = epoch
        if number < 0:
            self.messages.setdefault((epoch, what), {})[peer] = row
        else:
            self.rounds.setdefault((epoch, number), {})[peer] = (what, row)

    def tell(self, what: str, row: Any) -> tuple[Callable[[], bool], Callable[[], Iterable[str]], tuple[int, int]]:
        """Begin a round in which every member tells every other something.

        Returns:
            Whether all have told, who has not, and the key of what was told.
        """
        key = (self.patience.epoch, self._number)
        self._number += 1
        self.worker.world.checker.round(self.worker, key, what)
        in_round, self.in_next_round = self.in_next_round, None
        for number, peer in enumerate(self.members):
            if in_round is not None and number == (self.worker.pid + sum(key)) % len(self.members):
                in_round()
            if peer != self.worker.worker_id and peer in self.links:
                self.worker.world.network.send(self.links[peer], (*key, what, row))
        told = self.rounds.setdefault(key, {})
        told[self.worker.worker_id] = (what, row)
        return (
            lambda: len(told) >= len(self.members) and all(peer in told for peer in self.members),
            lambda: [peer for peer in self.members if peer not in told],
            key,
        )

    def ship(self, peer: str, what: str, row: Any = None) -> None:
        """Send something to a single member."""
        if peer == self.worker.worker_id:
            self.messages.setdefault((self.patience.epoch, what), {})[peer] = row
        elif peer in self.links:
            self.worker.world.network.send(self.links[peer], (self.patience.epoch, -1, what, row))

    def received(self, what: str) -> Mapping[str, Any]:
        """By worker id what has arrived under a name in this epoch."""
        return self.messages.get((self.patience.epoch, what), {})
