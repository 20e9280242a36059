"""In a large group, links are made when they are needed, and agreements need only those of a tree."""

import random
import resource
from itertools import pairwise
from types import SimpleNamespace

import pytest
import torch
from support.ranks import Rank, start

from elaswave.communicator import mesh, tree
from elaswave.communicator.reports import gather_json
from elaswave.errors import LaunchError
from elaswave.integrations.sharding import to_main
from elaswave.state import states

SIZE = tree.FULL_MESH_MAX + 4


def results_of(body, **options):
    with start(SIZE, body, **options) as ranks:
        ranks.view(range(SIZE))
        return [ranks.result(rank) for rank in range(SIZE)]


def floats_of(rank):
    return torch.randn(9000, generator=torch.Generator().manual_seed(rank))


def agree_in_every_way(me: Rank):
    group = me.enter()
    assert gather_json(group, "x" * 3000 * me.rank) == ["x" * 3000 * rank for rank in range(SIZE)]
    floats = floats_of(me.rank)
    group.all_reduce(floats)
    assert torch.equal(floats, sum(map(floats_of, range(SIZE))))
    integers = torch.arange(9000) * me.rank
    group.all_reduce(integers)
    assert torch.equal(integers, torch.arange(9000) * sum(range(SIZE)))
    gathered = torch.empty(SIZE * len(floats))
    group.all_gather(floats_of(me.rank), gathered)
    assert torch.equal(gathered, torch.cat([*map(floats_of, range(SIZE))]))
    for source in range(SIZE):
        assert torch.equal(states.broadcast(group, floats_of(me.rank), source), floats_of(source))
    assert torch.equal(states.send_to(group, floats_of(me.rank), 0, range(1, SIZE)), floats_of(0))
    group.barrier()
    return sorted(map(group.members.index, me.communicator.links))


def test_agreements_need_only_the_links_of_the_tree():
    expected = [tree.position_of(rank, SIZE).neighbours for rank in range(SIZE)]
    assert results_of(agree_in_every_way, transport="mixed") == expected


def test_large_tensors_are_gathered_in_a_ring(monkeypatch):
    monkeypatch.setattr("elaswave.communicator.group.TREE_BYTES_MAX", 0)
    whole = torch.arange(1_000_000)
    draw = random.Random(0)
    spans = [[] for _ in range(SIZE)]
    for span in pairwise([0, 0, *sorted(draw.choices(range(len(whole)), k=SIZE)), len(whole)]):
        draw.choice(spans).append(span)

    def body(me: Rank):
        group = me.enter()
        gathered = torch.zeros_like(whole)
        group.all_gather(torch.cat([whole[:0], *(whole[slice(*span)] for span in spans[me.rank])]), gathered, spans)
        assert torch.equal(gathered, whole)
        group.barrier()
        return len(me.communicator.links)

    assert max(results_of(body, transport="mixed")) <= tree.CHILDREN_MAX + 2


@pytest.mark.slow
@pytest.mark.parametrize("num_shards", [SIZE, SIZE // 2, 2])
def test_the_rows_of_a_saved_tensor_reach_the_first_member_along_the_tree(num_shards):
    def body(me: Rank):
        group = me.enter()
        for num_rows in range(1, 3 * SIZE):
            tensor = torch.arange(num_rows * 3.0).view(-1, 3)
            shards = [*tensor.chunk(num_shards), *[tensor[:0]] * num_shards]
            tensor.device_mesh = SimpleNamespace(shape=(SIZE // num_shards, num_shards))
            tensor.to_local = shards[me.rank % num_shards].clone
            whole = None if me.rank else torch.zeros_like(tensor, dtype=torch.bfloat16)
            to_main._send_rows(group, tensor, torch.bfloat16, whole)
            assert me.rank or torch.equal(whole, tensor.bfloat16())
        return len(me.communicator.links)

    assert max(results_of(body)) <= tree.CHILDREN_MAX


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["auto", "tcp"])
def test_any_two_reach_each_other_whoever_begins(transport):
    pairs = [random.Random(seed).sample(range(SIZE), 2) for seed in range(150)]

    def body(me: Rank):
        group = me.enter()
        me.communicator.send_note(group.members[me.rank - 7], 5, bytes([me.rank]))
        sends = [(to, torch.tensor([number])) for number, (sender, to) in enumerate(pairs) if sender == me.rank]
        receives = [(sender, torch.tensor([-1])) for sender, to in pairs if to == me.rank]
        group.shift(sends, receives)
        me.communicator.wait(lambda: bool(me.communicator.notes_with(5)))
        assert [*me.communicator.notes_with(5).values()] == [bytes([(me.rank + 7) % SIZE])]
        total = torch.empty(10_000, dtype=torch.int64)
        group.reduce_scatter(torch.ones(SIZE * len(total), dtype=torch.int64), total)
        assert total.eq(SIZE).all()
        group.barrier()
        return [int(number) for _, number in receives]

    expected = [[number for number, (_, to) in enumerate(pairs) if to == rank] for rank in range(SIZE)]
    assert results_of(body, transport=transport) == expected


def test_a_member_that_is_awaited_in_a_newer_epoch_hears_of_it_without_a_link(monkeypatch):
    monkeypatch.setattr(mesh, "REPORT_S", 0.0)
    first, last = 0, SIZE - 1

    def body(me: Rank):
        group = me.enter()
        group.barrier()
        assert me.rank != first or group.members[last] not in me.communicator.links
        if me.rank == first:
            me.communicator.edit(me.communicator.epoch + 1, me.communicator._view_addresses, {"world": group.spec})
            group.recv(torch.zeros(1), last)
        elif me.rank == last:
            me.communicator.wait(lambda: me.communicator.inbox.newest_peer_epoch > me.communicator.epoch, poll_s=0.01)
            me.communicator.edit(me.communicator.epoch + 1, me.communicator._view_addresses, {"world": group.spec})
            group.send(torch.zeros(1), first)
        return me.communicator.epoch

    assert results_of(body) == [2] + [1] * (SIZE - 2) + [2]


def test_a_worker_without_a_file_for_a_link_names_the_limit():
    def body(me: Rank):
        if me.rank == 0:
            resource.setrlimit(resource.RLIMIT_NOFILE, (1, 1))
        with pytest.raises(LaunchError) as raised:
            me.enter().barrier()
        return str(raised.value)

    with start(SIZE, body) as ranks:
        ranks.view(range(SIZE))
        assert "ulimit -Hn" in ranks.result(0)


def test_the_progress_of_a_leaf_reaches_every_waiting_member_once(monkeypatch):
    monkeypatch.setattr(mesh, "REPORT_S", 0.0)

    def body(me: Rank):
        group = me.enter()
        group.barrier()
        inbox = me.communicator.inbox
        if me.rank == SIZE - 1:
            me.communicator.announce_progress()
        else:
            me.communicator.wait(lambda: inbox.num_progress_frames > 0 and not inbox.progressing_peers, poll_s=0.01)
        group.barrier()
        return inbox.num_progress_frames

    assert results_of(body) == [1] * (SIZE - 1) + [0]
