"""A barrier after a training lets nobody pass before all have come, whoever fails; a large job needs no full mesh."""

import os
from types import SimpleNamespace

import pytest
from support.ranks import Rank, start, worker_id

from elaswave.links import tree
from elaswave.script.loop.meeting import TREE_TAG, Meeting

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


def stay_of(me: Rank):
    return SimpleNamespace(client=Client(me), mesh=me.mesh, successors=tuple(map(worker_id, range(me.size))))


def meet(stay, number, folder, *, tells_all=False):
    """Returns how many have come when this worker passes."""
    (folder / f"{number}-{stay.client.worker_id}").touch()
    Meeting(stay, bytes([number])).attend(tells_all=tells_all, waiting=tuple)
    return len([*folder.glob(f"{number}-*")])


@pytest.mark.parametrize("size", [3, SIZE])
def test_all_have_come_when_one_passes(size, tmp_path):
    def body(me: Rank):
        stay = stay_of(me)
        assert [meet(stay, number, tmp_path) for number in range(1, 20)] == [size] * 19
        num_links = len(me.mesh.links)
        me.tell(num_links=num_links)
        me.mesh.wait(lambda: (tmp_path / "counted").exists(), poll_s=0.01)
        return meet(stay, 20, tmp_path, tells_all=True), meet(stay, 21, tmp_path)

    with start(size, body) as ranks:
        ranks.view(range(size))
        assert max(ranks.read(rank)["num_links"] for rank in range(size)) == min(size - 1, tree.CHILDREN_MAX)
        (tmp_path / "counted").touch()
        assert [ranks.result(rank) for rank in range(size)] == [[size, size]] * size


@pytest.mark.parametrize("victim", [0, INNER, SIZE - 1])
def test_survivors_pass_without_one_that_never_comes(victim, tmp_path):
    def body(me: Rank):
        stay = stay_of(me)
        me.tell(has_entered=True)
        if me.rank == victim:
            me.mesh.wait(lambda: False)
        return [meet(stay, number, tmp_path) for number in (1, 2)]

    survivors = [rank for rank in range(SIZE) if rank != victim]
    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert all(ranks.read(rank) for rank in range(SIZE))
        ranks.kill(victim)
        ranks.view(survivors)
        assert all(ranks.result(rank) == [SIZE - 1] * 2 for rank in survivors)


@pytest.mark.parametrize("afterwards", ["meeting", "training", "end"])
def test_those_that_a_failure_cuts_off_from_the_release_follow_the_others(afterwards, tmp_path):
    cut_off = tree.position_of(INNER, SIZE).children
    survivors = [rank for rank in range(SIZE) if rank != INNER]

    def body(me: Rank):
        stay = stay_of(me)
        if me.rank == INNER:
            send_note = me.mesh.send_note
            me.mesh.send_note = lambda peer, tag, note: (
                os._exit(0) if tag == TREE_TAG and peer != worker_id(0) else send_note(peer, tag, note)
            )
        me.tell(have_come=meet(stay, 1, tmp_path))
        if afterwards == "training":
            me.enter().barrier()
        return afterwards != "meeting" or meet(stay, 2, tmp_path) == SIZE - 1

    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert all(ranks.read(rank) == {"have_come": SIZE} for rank in survivors if rank not in cut_off)
        ranks.view(cut_off if afterwards == "end" else survivors)
        assert all(ranks.read(rank) == {"have_come": SIZE} for rank in cut_off)
        assert all(ranks.result(rank) for rank in survivors)
