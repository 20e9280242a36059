"""How the workers learn how far the main one is in its script; `main_tasks` has the positions, as bytes.

A worker that has a connection to the main one asks it. In a large job, the others ask their neighbour in the tree, and
the answers spread along the tree. So the main worker has no more connections and messages than any other.
"""

import itertools
from collections.abc import Collection
from typing import NamedTuple

from elaswave.base.clock import Deadline
from elaswave.communicator import tree
from elaswave.communicator.dynamic import Communicator

WAITS_TAG = 0x5A07  # of a note to the main worker: a position at which somebody waits for it
FORWARD_TAG = 0x5A0C  # the same to a neighbour, which passes it on
REACHED_TAG = 0x5A08  # from the main worker: nobody need wait before this position
JOINT_TAG = 0x5A0A  # its position, and the number of the joint task that it begins there
HEARTBEAT_TAG = 0x5A0D  # the sender waits, too, and will pass the answer on
VALUES_TAG = 0x5A10  # before a `REACHED_TAG`: that position, and what the main worker has changed of its variables
ANSWER_TAGS = (JOINT_TAG, REACHED_TAG)  # in this order, so that nobody is released past a joint task

SILENCE_S = 20.0
"""Seconds of silence after which a worker asks the main worker itself: a neighbour that doesn't ask may be blocked
outside of the communicator."""
HEARTBEATS_PER_SILENCE = 4

_heartbeats = itertools.count()


class Route(NamedTuple):
    """A worker's neighbours on the path of questions to the main worker, and of its answers."""

    main_id: str
    upstream: str  # the next worker on the way to the main one
    downstream: tuple[str, ...] = ()


def route_to(main_id: str, own_id: str, worker_ids: tuple[str, ...], gone: frozenset[str] = frozenset()) -> Route:
    """Return whom this worker asks how far the main worker is, and to whom it passes the answers on.

    In a small job it asks the main worker itself. A large one uses a tree of the workers that aren't `gone`.
    """
    if not tree.is_large(len(worker_ids)) or own_id == main_id:
        return Route(main_id, main_id)
    branches = tree.branches_of(own_id, worker_ids, gone)
    upstream = branches.towards(main_id) or main_id
    return Route(main_id, upstream, tuple(neighbour for neighbour in branches.neighbours if neighbour != upstream))


class Announcer:
    """The main worker's side, which tells waiting workers how far it has come."""

    def __init__(self) -> None:
        self._epoch = 0
        self._answers = dict[int, bytes]()

    def announce(self, communicator: Communicator, receivers: Collection[str], tag: int, note: bytes) -> None:
        """Tell waiting workers how far the main worker has come, by a `note` under one of `ANSWER_TAGS`.

        The newest answer under each tag is sent, as a receiver may have missed one for lack of a connection.
        """
        if self._epoch != communicator.epoch:
            self._epoch = communicator.epoch
            self._answers.clear()
        self._answers[tag] = max(note, self._answers.get(tag, b""))
        for worker_id, answer_tag in itertools.product(receivers, ANSWER_TAGS):
            communicator.send_note(worker_id, answer_tag, self._answers.get(answer_tag, b""))

    def release(self, communicator: Communicator, *, before: bytes | None) -> None:
        """Answer the workers that wait before a position, or with None, all that wait."""
        for worker_id, position in communicator.notes_with(WAITS_TAG).items():
            if before is None or position < before:
                communicator.forget_note(worker_id, WAITS_TAG)
                self.announce(communicator, [worker_id], REACHED_TAG, position + b"\0")  # the next larger byte string


class Wait:
    """A worker's wait for the main one to pass a position. `asked` is the worker from which it expects the answer."""

    def __init__(self, communicator: Communicator, position: bytes) -> None:
        """Begin waiting until the main worker has passed `position`, an encoded place in the script."""
        self.asked = ""
        self._communicator = communicator
        self._position = position
        self._last_sign: tuple[str, bytes | None] = "", None
        self._silence = Deadline(SILENCE_S)
        self._next_heartbeat = Deadline(0)

    def is_answered(self, route: Route) -> bool:
        """Poll whether the main worker has passed this place in the script, or begins a collective call there.

        This never blocks; call it until it returns True. It also relays messages and sends heartbeats down the tree.
        """
        communicator = self._communicator
        if self._is_silent(route.upstream):
            route = route._replace(upstream=route.main_id)
        self.asked = _whom_to_ask(communicator, route)
        relay(communicator, route, self._position)
        if communicator.newest_note(REACHED_TAG) > self._position or self.joint_task() is not None:
            return True
        if self._next_heartbeat.passed():
            self._next_heartbeat = Deadline(SILENCE_S / HEARTBEATS_PER_SILENCE)
            for worker_id in route.downstream:
                communicator.send_note(worker_id, HEARTBEAT_TAG, next(_heartbeats).to_bytes(8))
        return False

    def joint_task(self) -> int | None:
        """Return the number of the joint task that the main worker has begun at this position, if any."""
        note = self._communicator.newest_note(JOINT_TAG)
        return int.from_bytes(note.removeprefix(self._position)) if note.startswith(self._position) else None

    def _is_silent(self, worker_id: str) -> bool:
        """Return whether a neighbour has sent no new heartbeat for `SILENCE_S`."""
        heartbeat = worker_id, self._communicator.notes_with(HEARTBEAT_TAG).get(worker_id)
        if heartbeat != self._last_sign:
            self._last_sign = heartbeat
            self._silence = Deadline(SILENCE_S)
        return self._silence.passed()


def relay(communicator: Communicator, route: Route, own_position: bytes = b"") -> None:
    """Forward messages about the main worker's progress along the tree: answers downwards, and questions upwards.

    `own_position` is where this worker waits itself, if it does. It also relays while it waits for something else.
    """
    if not (route.downstream or own_position):
        return
    answers = {tag: communicator.newest_note(tag) for tag in ANSWER_TAGS}
    for worker_id, tag in itertools.product(route.downstream, ANSWER_TAGS):
        communicator.send_note(worker_id, tag, answers[tag])
    position = max(own_position, communicator.newest_note(FORWARD_TAG))
    if position >= answers[REACHED_TAG]:
        asked = _whom_to_ask(communicator, route)
        communicator.send_note(asked, WAITS_TAG if asked == route.main_id else FORWARD_TAG, position)


def _whom_to_ask(communicator: Communicator, route: Route) -> str:
    """Return the main worker's id if there is a connection to it, or else that of the neighbour towards it."""
    return route.main_id if route.main_id in communicator.links else route.upstream
