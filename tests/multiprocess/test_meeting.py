"""After a training nobody passes before all have come, or lacks a value, whoever fails; and without a full mesh."""

import itertools
import os
import random
from types import SimpleNamespace

import pytest
from support.ranks import Rank, start, worker_id

from elaswave.communicator import tree
from elaswave.communicator.link import FrameKind, Link
from elaswave.core.interim import InterimMembership
from elaswave.script.loop.membership.post_training_collectives import PASSED_TAG, PostTrainingCollectives

SIZE = tree.FULL_MESH_MAX + 4
INNER = next(rank for rank in range(1, SIZE) if tree.position_of(rank, SIZE).children)


class Client:
    """Knows of views without entering them."""

    is_leaving = False

    def __init__(self, me: Rank) -> None:
        self.worker_id = worker_id(me.rank)
        self._me = me
        self._first_members = me.enter().members

    @property
    def newest_view(self):
        members = self._me._orders[-1]["members"] if self._me._orders else self._first_members
        return SimpleNamespace(worker_ids=lambda: members)


def meetings_of(me: Rank) -> PostTrainingCollectives:
    unused = dict.fromkeys(["views", "offer", "last_recovery", "engine_state"])
    successors = tuple(map(worker_id, [0, *range(me.size)]))
    membership = InterimMembership(
        training_index=1,
        client=Client(me),
        communicator=me.communicator,
        has_state=True,
        successors=successors,
        **unused,
    )
    return PostTrainingCollectives(membership, meanwhile=lambda: None)


def meet(meetings, folder):
    """Returns how many have come when this worker passes."""
    (folder / f"{meetings.count + 1}-{meetings.membership.client.worker_id}").touch()
    meetings.barrier()
    return len([*folder.glob(f"{meetings.count}-*")])


def gather(meetings, rank):
    """Returns the ranks whose values have arrived; some take several frames."""

    def value_of(sender):
        draw = random.Random(f"{sender} {number}")
        return bytes([sender]) + draw.randbytes(1_200_000 if sender == number else draw.randrange(100))

    number = meetings.count
    values = meetings.gather("a gather", value_of(rank))
    assert all(value == value_of(value[0]) for value in values)
    return [value[0] for value in values]


@pytest.mark.slow
@pytest.mark.parametrize("victims", [[0], [INNER], [SIZE - 1], [0, INNER]], ids=str)
def test_survivors_pass_without_those_that_never_come(victims, tmp_path):
    def body(me: Rank):
        meetings = meetings_of(me)
        me.tell(has_entered=True)
        if me.rank in victims:
            me.communicator.wait(lambda: False)
        assert meet(meetings, tmp_path) == len(survivors)
        assert gather(meetings, me.rank) == survivors
        return len(me.communicator.links)

    survivors = [rank for rank in range(SIZE) if rank not in victims]
    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert all(ranks.read(rank) for rank in range(SIZE))
        for victim in victims:
            ranks.kill(victim)
        ranks.view(survivors)
        assert max(map(ranks.result, survivors)) <= SIZE / 2


@pytest.mark.draw(6)
@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 60))])
def test_survivors_gather_the_same_values_at_whichever_message_a_worker_fails(seed):
    draw = random.Random(seed)
    size = draw.choice([4, SIZE, SIZE])
    victim = draw.choice([0, INNER, size - 1])
    last_message = draw.randrange(4 + 2 * size * len(tree.position_of(victim, size).children))
    survivors = [rank for rank in range(size) if rank != victim]

    def body(me: Rank):
        meetings = meetings_of(me)
        meetings.barrier()
        if me.rank == victim:
            send = Link.send
            messages = itertools.count()

            def send_or_fail(link, header, payload=None):
                if header[0] in (FrameKind.DATA, FrameKind.NOTE) and next(messages) == last_message:
                    os._exit(0)
                send(link, header, payload)

            Link.send = send_or_fail
        return [gather(meetings, me.rank) for _ in range(5)]

    with start(size, body, transport=draw.choice(["auto", "tcp"])) as ranks:
        ranks.view(range(size))
        assert ranks.read(victim) is None
        ranks.view(survivors)
        first, *others = map(ranks.result, survivors)
    assert all(gathered == first for gathered in others)
    assert all({*senders} >= {*survivors} for senders in first)


@pytest.mark.slow
@pytest.mark.parametrize("afterwards", ["barrier", "gather", "training", "end"])
def test_those_that_a_failure_cuts_off_from_the_release_follow_the_others(afterwards, tmp_path):
    cut_off = tree.position_of(INNER, SIZE).children
    survivors = [rank for rank in range(SIZE) if rank != INNER]

    def body(me: Rank):
        meetings = meetings_of(me)
        if me.rank == INNER:
            send_note = me.communicator.send_note
            me.communicator.send_note = lambda peer, tag, note: (
                os._exit(0) if tag == PASSED_TAG and note else send_note(peer, tag, note)
            )
        me.tell(have_come=meet(meetings, tmp_path))
        if afterwards == "training":
            me.enter().barrier()
        assert afterwards != "barrier" or meet(meetings, tmp_path) == SIZE - 1
        assert afterwards != "gather" or gather(meetings, me.rank) == survivors
        return True

    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert all(ranks.read(rank) == {"have_come": SIZE} for rank in survivors if rank not in cut_off)
        ranks.view(cut_off if afterwards == "end" else survivors)
        assert all(ranks.read(rank) == {"have_come": SIZE} for rank in cut_off)
        assert all(ranks.result(rank) for rank in survivors)
