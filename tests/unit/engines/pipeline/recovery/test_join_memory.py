"""New workers wait while their join would not fit into memory, say so in one line, and give up in the end."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from elaswave.base import host_memory
from elaswave.base.host_memory import MemoryPool
from elaswave.base.topology import View, ViewMember
from elaswave.config import from_mapping
from elaswave.control.protocol.messages import Preview
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.recovery import join_memory
from elaswave.errors import DeadlineExceeded, RefusedError
from elaswave.launch.agent.standby_room import EARLY_RESERVE_SHARE, RESERVE_SHARE

GIB = 1 << 30
PROFILE = Profile(costs=(1.0, 1.0), unit_elements=(GIB // 2, GIB // 2), users=((0,), (1,)))
LAYERS = SimpleNamespace(profile=lambda: PROFILE, num_layers=2)
RULE = SimpleNamespace(schema=SimpleNamespace(element_bytes=12), num_rows=1)
LIMIT_GIB = 200
HERE, CONTAINER_BESIDE, ELSEWHERE = "aaaaaa000000", "aaaaaa111111", "bbbbbb000000"


class Joiner:
    """A worker of a new node of two, beside a job of two stages; each look at the memory finds the next `free_gib`."""

    def __init__(self, monkeypatch, *free_gib, host=HERE, is_machine=True, local_rank=0, wait_s=3600.0, **view_fields):
        members = [ViewMember(rank=rank, worker_id=str(rank), node_id="a", host_id=host, pid=-1) for rank in range(2)]
        self.view = View(epoch=1, members=tuple(members), reason="", **view_fields)
        self.lines = []
        self.pauses = 0
        self.node_id, self.host_id = "b", HERE
        self.wait_for_local_rank = lambda: (local_rank, False)
        empty = MemoryPool(limit_bytes=LIMIT_GIB * GIB, free_bytes=0, is_machine=is_machine)
        pools = (replace(empty, free_bytes=int((gib + RESERVE_SHARE * LIMIT_GIB) * GIB)) for gib in free_gib)
        monkeypatch.setattr(host_memory.MemoryGauge, "pools", lambda _: [next(pools)])
        monkeypatch.setattr(join_memory, "tell_warning", lambda _, message: self.lines.append(message))
        settings = {"parallelism": {"stages": 2}, "snapshot": {"copies": 1}}
        config = from_mapping(settings | {"elasticity": {"wait_for_workers_s": wait_s}})
        self.member = SimpleNamespace(config=config, client=self, device_kind="cpu", recorder=None)

    def ask_preview(self, deadline):
        return Preview(view=self.view, open_ranks=(0, 1))

    def wait_view(self, newer_than, deadline):
        assert deadline.timeout_s >= 1, "no tight loop"
        self.pauses += 1
        raise DeadlineExceeded

    def await_room(self):
        join_memory.await_room(self.member, self, LAYERS, RULE)
        return self.pauses


@pytest.mark.parametrize(
    ("place", "needed_gib"),
    [
        ({}, 40),  # weights of all four workers (8), two more sums (8), and shards and snapshots in a new layout (24)
        ({"host": CONTAINER_BESIDE}, 40),
        ({"host": CONTAINER_BESIDE, "is_machine": False}, 26),  # only the two new workers are in this container
        ({"host": ELSEWHERE}, 26),
    ],
)
def test_a_join_waits_until_it_fits(monkeypatch, place, needed_gib):
    joiner = Joiner(monkeypatch, 1, needed_gib - 0.1, needed_gib + 0.1, **place)
    assert joiner.await_room() == 2
    (line,) = joiner.lines
    assert line.startswith(f"no memory for 2 new workers: the join needs {needed_gib}.0 GiB and a reserve of 10.0 GiB")
    assert "The job goes on with 2 workers; free some memory" in line


def test_newcomers_are_expected_to_need_the_activations_of_the_members(monkeypatch):
    planned_gib, activations_gib = 18, 5
    monkeypatch.setattr(host_memory, "resident_bytes", lambda pid: (planned_gib + activations_gib) * GIB * (pid == -1))
    assert Joiner(monkeypatch, 40 + 2 * activations_gib - 0.1, 40 + 2 * activations_gib + 0.1).await_room() == 1


def test_only_the_first_new_worker_of_a_node_tells(monkeypatch):
    joiner = Joiner(monkeypatch, 1, 100, local_rank=1)
    assert joiner.await_room() == 1
    assert joiner.lines == []


def test_a_join_that_never_fits_is_refused(monkeypatch):
    with pytest.raises(RefusedError, match="no memory for 2 new workers"):
        Joiner(monkeypatch, 1, 1, wait_s=1e-9).await_room()


def test_a_job_that_has_not_formed_or_is_paused_takes_workers_unchecked(monkeypatch):
    assert Joiner(monkeypatch, paused=True).await_room() == 0
    finished = Joiner(monkeypatch)
    finished.view = replace(finished.view, members=(), finished=True)
    assert finished.await_room() == 0
    first = Joiner(monkeypatch)
    first.view = None
    assert first.await_room() == 0


class Standby(Joiner):
    """A standby of that job, which takes a look at the memory for each `spare_gib`, and then gets a rank."""

    def __init__(self, monkeypatch, *spare_gib, has_begun=True):
        super().__init__(monkeypatch, *(gib + (EARLY_RESERVE_SHARE - RESERVE_SHARE) * LIMIT_GIB for gib in spare_gib))
        self.looks_left = len(spare_gib)
        self.preview = None
        self.member.run_folder = None
        self.actions = []
        monkeypatch.setattr(join_memory, "has_begun", lambda _: has_begun)
        monkeypatch.setattr(join_memory, "time", SimpleNamespace(sleep=lambda _: None))
        monkeypatch.setattr(join_memory, "PIECE_BYTES", 8 * GIB)
        monkeypatch.setattr(join_memory, "prefault", lambda piece: self.actions.append(len(piece) / GIB))
        stock = SimpleNamespace(
            open=lambda size: torch.empty(size, device="meta"), close=lambda: self.actions.append("close")
        )
        monkeypatch.setattr(join_memory, "STOCK", stock)

    @property
    def local_rank(self):
        self.looks_left -= 1
        return None if self.looks_left >= 0 else 0

    def request_preview(self):
        self.preview = Preview(view=self.view, open_ranks=())

    def wait(self):
        join_memory._keep_stock(self.member, self, join_memory._footprint_of_state(LAYERS, RULE))
        return self.actions


@pytest.mark.parametrize(
    ("spare_gib", "actions"),
    [
        ([99] * 9, [8, 8, 2]),  # the 18 GiB of a member
        ([99] * 3, [8, 8]),  # it has got its rank
        ([99] * 6 + [-1, 99], [8, 8, 2, "close"]),
        ([35] * 9, []),
    ],
)
def test_a_standby_has_the_pages_of_a_member_while_memory_is_plentiful(monkeypatch, spare_gib, actions):
    assert Standby(monkeypatch, *spare_gib).wait() == actions


def test_a_standby_allocates_nothing_before_the_first_step_or_for_an_only_worker(monkeypatch):
    assert Standby(monkeypatch, *[99] * 9, has_begun=False).wait() == []
    standby = Standby(monkeypatch, *[99] * 9)
    standby.view = replace(standby.view, members=standby.view.members[:1])
    assert standby.wait() == []
