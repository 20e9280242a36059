"""A standby starts only where it fits, gives way when the workers grow, and is the kernel's first choice."""

import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from support.training import wait_until

from elaswave.base import host_memory
from elaswave.base.host_memory import MemoryGauge, MemoryPool
from elaswave.launch.agent import spares
from elaswave.launch.agent.standby_room import CHECK_MAX_S, CHECK_MIN_S, bytes_needed, room_in

GIB = 1 << 30


def pool(limit_gib: float, free_gib: float) -> MemoryPool:
    return MemoryPool(limit_bytes=int(limit_gib * GIB), free_bytes=int(free_gib * GIB))


@pytest.mark.parametrize(
    ("pools", "is_measured", "spare_gib"),
    [
        ([pool(100, 50)], True, 45),
        ([pool(100, 50)], False, 25),
        ([pool(100, 50), pool(2, 1)], True, 0.8125),
        ([pool(100, 50), pool(2, 1)], False, -1),
        ([pool(100, 4), pool(10, 3)], True, -1),
    ],
)
def test_the_tightest_pool_decides(pools, is_measured, spare_gib):
    assert room_in(pools, are_workers_measured=is_measured).spare_bytes == spare_gib * GIB


def test_less_room_is_checked_more_often():
    waits_s = [room_in([pool(100, free)], are_workers_measured=True).next_check_s for free in (1, 6, 90)]
    assert CHECK_MIN_S == waits_s[0] < waits_s[1] < waits_s[2] == CHECK_MAX_S


def test_processes_that_still_grow_keep_their_room():
    assert bytes_needed(10, []) == 10
    assert bytes_needed(10, [3, 12]) == 17


class Node:
    """One worker of 3 GiB in a container of 16; its standbys are real processes that do nothing."""

    def __init__(self, monkeypatch, stack: ExitStack) -> None:
        self.free_gib = 12.0
        self.standbys = []
        self.worker = MagicMock(exit_code=None, has_trained=False)
        self._stack = stack
        rank = MagicMock(process=self.worker, **{"history.restarts": 0})
        self.ranks = MagicMock(active=[rank], start_process=self._start, __iter__=lambda _: iter([rank]))
        self.ranks.is_job_finished = False
        self.ranks.is_out_of_memory.return_value = False
        self.ranks.service.view = MagicMock(paused=False, finished=False)
        self.ranks.service.is_past_training.return_value = False
        self.ranks.service.has_local_rank.return_value = False
        monkeypatch.setenv(spares.DELAY_VARIABLE, "0")
        monkeypatch.setattr(spares, "ROOM_CHECK_S", 0)
        monkeypatch.setattr(MemoryGauge, "pools", lambda _: [pool(16, self.free_gib)])
        monkeypatch.setattr(host_memory, "peak_bytes", lambda _: 3 * GIB)
        self.spares = stack.enter_context(closing(spares.Spares(self.ranks, wanted_count=1, max_restarts=9)))

    def _start(self, *_):
        process = subprocess.Popen(["sleep", "600"], start_new_session=True)
        standby = MagicMock(pid=process.pid, poll=process.poll, kill=lambda: (process.kill(), process.wait()))
        standby.mailbox.newest.return_value = None
        self._stack.callback(standby.kill)
        self.standbys.append(standby)
        return standby

    def poll(self) -> None:
        for _ in range(3):
            self.spares.poll(lambda: True)

    @property
    def warnings(self) -> list[str]:
        return [call.args[0] for call in self.ranks.warn.call_args_list]


@pytest.fixture
def node(monkeypatch):
    with ExitStack() as stack:
        yield Node(monkeypatch, stack)


def score_of(standby) -> int:
    return int(Path(f"/proc/{standby.pid}/oom_score_adj").read_text())


def test_without_room_it_is_said_once_and_a_standby_comes_when_there_is(node: Node):
    node.free_gib = 3.5
    node.poll()
    assert node.standbys == [], "the workers are not measured yet"
    assert node.warnings == [], "the workers are not measured yet"
    node.worker.has_trained = True
    node.poll()
    (warning,) = node.warnings
    assert not node.standbys
    assert "no standby fits into memory: it needs 3.0 GiB and a reserve of 819.2 MiB" in warning
    assert "has 3.5 GiB of 16.0 GiB free" in warning
    node.free_gib = 4
    node.poll()
    assert len(node.standbys) == 1


def test_an_early_standby_gives_way_and_a_later_one_does_so_for_good(node: Node):
    node.poll()
    node.free_gib = 3.9
    wait_until(lambda: node.standbys[0].poll() is not None)
    node.free_gib = 12
    node.poll()
    assert len(node.standbys) == 1
    assert node.warnings == []
    node.worker.has_trained = True
    node.poll()
    node.free_gib = 0.5
    wait_until(lambda: node.standbys[1].poll() is not None)
    node.free_gib = 12
    node.poll()
    (warning,) = node.warnings
    assert "the standby was ended to leave the workers their memory" in warning
    assert len(node.standbys) == 2


def test_a_standby_that_the_kernel_has_killed_is_not_started_again(node: Node):
    node.poll()
    node.ranks.is_out_of_memory.return_value = True
    node.standbys[0].kill()
    node.poll()
    (warning,) = node.warnings
    assert "the kernel has killed the standby" in warning
    assert len(node.standbys) == 1


@pytest.mark.parametrize("has_room", [True, False])
def test_a_fork_is_adopted_only_if_it_fits(has_room, node: Node, monkeypatch):
    node.worker.has_trained = True
    node.free_gib = 12 if has_room else 2
    copies = [MagicMock()]
    monkeypatch.setattr(spares.CopyListener, "take_ready", lambda *_: copies.pop() if copies else None)
    node.poll()
    assert [score_of(standby) for standby in node.standbys] == [1000] * has_room


@pytest.mark.parametrize("is_seen_by_agent", [True, False])
def test_with_a_rank_it_is_a_worker_like_the_others(is_seen_by_agent, node: Node):
    node.poll()
    (standby,) = node.standbys
    assert score_of(standby) == 1000
    if is_seen_by_agent:
        node.ranks.service.spare_pid_for.return_value = standby.pid, standby.worker_id
        assert node.spares.take_over(MagicMock(lingering=[]))
    else:
        node.ranks.service.has_local_rank.return_value = True
    node.free_gib = 0
    wait_until(lambda: score_of(standby) == host_memory.oom_score_adj())
    assert standby.poll() is None
