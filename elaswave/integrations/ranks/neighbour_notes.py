"""How a worker leaves a note with its neighbours.

A small note travels in its worker's row of the reports that all exchange anyway. A large one follows them.
"""

import base64
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from elaswave.communicator.group import Group
from elaswave.errors import ProtocolError
from elaswave.script.loop.membership.workers import ActiveWorkers
lazy from elaswave.state.zero import snapshot_ring  # a loop of the script's own needs nothing of that package

SIZE_BYTES = 8
ROWS_BYTES_MAX = 16 << 10  # of the notes in all rows together
Row = str | bool  # a note in base64; or whether one follows


class Neighbours(NamedTuple):
    """The workers that hold this one's notes (`receivers`), and those whose notes it holds (`senders`).

    Both are given as numbers in the group of the workers.
    """

    receivers: Sequence[int] = ()
    senders: Sequence[int] = ()

    def notes_in(self, rows: Sequence[Row], large_notes: Mapping[int, bytes]) -> list[bytes]:
        """Return each sender's encoded variables: from its row of the reports, or if too large, from `large_notes`."""
        return [_decoded(row) if isinstance(row := rows[peer], str) else large_notes[peer] for peer in self.senders]

    def exchange_large_notes(self, group: Group, own_note: bytes, rows: Sequence[Row]) -> dict[int, bytes]:
        """Exchange with the neighbours the variable snapshots (notes) that were too large for the all-gathered `rows`.

        Returns the received ones, by sender. Collective; raises PeerLost.
        """
        if all(type(row) is str for row in rows):
            return {}
        receivers = () if type(rows[group.rank]) is str else self.receivers
        senders = [peer for peer in self.senders if type(rows[peer]) is not str]
        return dict(zip(senders, group.exchange_notes(own_note, receivers, senders), strict=True))


def neighbours_in(workers: ActiveWorkers, copies: int) -> Neighbours:
    """Return which workers hold copies of this one's variables, and whose copies it holds.

    Each worker gets `copies` holders, at least one, which are chosen by failure domain.
    """
    holders = snapshot_ring.holders(workers.domains_of(workers.ids), max(1, copies))
    own_rank = workers.group.rank
    return Neighbours(holders[own_rank], [peer for peer, of_peer in enumerate(holders) if own_rank in of_peer])


def row_for(note: bytes, num_workers: int) -> Row:
    """Return a note (a worker's encoded variables) in base64, to be sent with the reports that all exchange.

    Returns True if it is too large for that, and is sent to the neighbours afterwards.
    """
    return len(note) * num_workers > ROWS_BYTES_MAX or base64.b64encode(note).decode()


def joined(first: bytes, second: bytes) -> bytes:
    """Join two notes into one that `parts_of` splits again. It is empty if both are."""
    return len(first).to_bytes(SIZE_BYTES) + first + second if first or second else b""


def parts_of(note: bytes) -> tuple[bytes, bytes]:
    """Split a result of `joined` into its two notes. It begins with the length of the first."""
    stop = SIZE_BYTES + int.from_bytes(note[:SIZE_BYTES])
    return note[SIZE_BYTES:stop], note[stop:]


def _decoded(row: str) -> bytes:
    """Decode the base64 text in which another worker has sent its script's variables."""
    try:
        return base64.b64decode(row)
    except ValueError:
        raise ProtocolError("a member sent variables that can't be read") from None
