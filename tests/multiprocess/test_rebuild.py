"""What is measured against the edit works: rebuilds among survivors give right sums, ranks end with the bench."""

import os
import select
import signal
import socket
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist

from elaswave.base import linux
from elaswave.errors import BenchError
from elaswave.lab.bench import communicator as freed
from elaswave.lab.bench.harness.forked import FORK, Child, ForkedRank, run_ranks
from elaswave.lab.bench.parts import communicator_rebuild
from elaswave.launch.launch_settings import free_port

GROUPS = {"data 0": [0, 2], "data 1": [1, 3], "pipeline 0": [0, 1], "pipeline 1": [2, 3]}


def rebuild_after_losing_rank_3(me: ForkedRank, port: int) -> list[float]:
    store = dist.TCPStore("127.0.0.1", port, None, me.rank == 0, wait_for_workers=False)
    x = {}

    def use(groups: dict[str, dist.ProcessGroup], note: str) -> None:
        for name in sorted(groups):
            x[f"{note} {name}"] = tensor = torch.ones(4) * (me.rank + 1)
            dist.all_reduce(tensor, group=groups[name])

    use(communicator_rebuild.build_groups(store, "first", me.rank, [0, 1, 2, 3], GROUPS), "healthy")
    me.barrier()
    if me.rank == 3:
        me.barrier()
        return []
    survivors = {name: [member for member in members if member != 3] for name, members in GROUPS.items()}
    repaired = {name: survivors[name] for name in ("data 1", "pipeline 1")}
    assert communicator_rebuild.rebuild_with_new_group(me.rank, repaired) == {}  # a group of one needs no communication
    assert communicator_rebuild.rebuild_bare(store, "bare", me.rank, repaired) == {}
    world = {"all": [0, 1, 2]}
    use(communicator_rebuild.rebuild_with_new_group(me.rank, world), "partial")
    bare = communicator_rebuild.rebuild_bare(store, "bare", me.rank, world)["all"]
    x["bare all"] = tensor = torch.ones(4) * (me.rank + 1)
    bare.allreduce([tensor]).wait()
    del bare
    dist.destroy_process_group()
    use(communicator_rebuild.build_groups(store, "second", me.rank, [0, 1, 2], {**survivors, **world}), "full")
    dist.destroy_process_group()
    me.barrier()
    return {name: float(tensor[0]) for name, tensor in x.items()}


def test_rebuilt_groups_of_survivors_add_up() -> None:
    port = free_port()
    *survivors, _ = run_ranks(4, lambda me: rebuild_after_losing_rank_3(me, port), 60)
    for rank, sums in enumerate(survivors):
        assert sums["partial all"] == sums["bare all"] == sums["full all"] == 6.0
        if rank in (0, 2):
            assert sums["healthy data 0"] == sums["full data 0"] == 4.0
        if rank in (0, 1):
            assert sums["healthy pipeline 0"] == sums["full pipeline 0"] == 3.0


def listening_hosts() -> set[str]:
    """The addresses at which this process waits for TCP connections."""
    paths = [path for path in Path("/proc/self/fd").iterdir() if path.is_socket()]
    hosts = set()
    for path in paths:
        with suppress(OSError), socket.socket(fileno=os.dup(int(path.name))) as copy:  # gloo may close it meanwhile
            if copy.family != socket.AF_UNIX and copy.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                hosts.add(copy.getsockname()[0])
    return hosts


def test_every_way_to_repair_is_measured_on_loopback_only(monkeypatch: pytest.MonkeyPatch) -> None:
    inherited = listening_hosts()
    timed = communicator_rebuild.RebuildTimer._time_repair

    def watched(*arguments: Any) -> None:
        assert listening_hosts() - inherited <= {"127.0.0.1", "::1"}
        timed(*arguments)

    monkeypatch.setattr(communicator_rebuild.RebuildTimer, "_time_repair", watched)
    measured = communicator_rebuild.measure(4, 1, 100)
    assert set(measured) == set(communicator_rebuild.CONTENDERS)
    assert all(values[0] > 0 for metrics in measured.values() for values in metrics.values())
    ratios = communicator_rebuild.ratios_of(measured, 4)
    assert f"{communicator_rebuild.FULL} / {communicator_rebuild.EDIT}, 4 ranks" in ratios


def test_a_survivor_is_freed_by_the_real_control_plane(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freed, "VICTIM_BYTES", 1 << 20)
    measured = freed.measure_freed(1)
    assert measured[freed.MUTEX]["freed_ms"][0] > 0
    assert set(measured) == {freed.MUTEX, freed.EOF, freed.PIDFD}


def test_a_failing_rank_ends_all_with_its_traceback() -> None:
    def body(me: ForkedRank) -> None:
        if me.rank == 1:
            raise RuntimeError("this one fails")
        me.barrier()

    with pytest.raises(BenchError, match="this one fails"):
        run_ranks(3, body, 20)


def test_a_dead_rank_ends_all() -> None:
    def body(me: ForkedRank) -> None:
        if me.rank == 2:
            os.kill(os.getpid(), signal.SIGKILL)
        me.barrier()

    with pytest.raises(BenchError, match="rank 2 died"):
        run_ranks(3, body, 20)


def test_values_are_exchanged_in_order_of_rank() -> None:
    assert run_ranks(3, lambda me: me.all_gather(me.rank * 10), 20) == [[0, 10, 20]] * 3


def test_ranks_die_with_the_process_that_forked_them() -> None:
    near, far = FORK.Pipe()

    def parent() -> None:
        def body(me: ForkedRank) -> None:
            pids = me.all_gather(os.getpid())
            if me.rank == 0:
                far.send(pids)
            signal.pause()

        run_ranks(2, body, 60)

    with Child(parent):
        assert near.poll(20)
        pidfds = [linux.pidfd_open(one) for one in near.recv()]
    for pidfd in pidfds:
        assert select.select([pidfd], [], [], 20)[0]
        os.close(pidfd)
