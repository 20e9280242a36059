"""One node with real workers: joining, deaths, hangs, spares, planned leaves, and the end."""

import gc
import os
import signal
import threading

import pytest
from support.control import FAST, PATIENCE_S, Cluster, wait_finished, wait_formed

from elaswave.base import background_writes, processes
from elaswave.base.clock import Deadline
from elaswave.base.heap import live_instances
from elaswave.base.life_mutex import DeathWatch
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.protocol.wire import Stream
from elaswave.errors import DeadlineExceeded, LaunchError


def form(cluster, count, **options):
    service = cluster.node(workers=count, **options)
    workers = [cluster.worker(service, i) for i in range(count)]
    for rank, worker in enumerate(workers):
        worker.wait("joined", rank=rank)
    return service, workers


def wait_for_threads():
    """Until every thread of the control plane has ended; that for writes serves the whole process."""
    deadline = Deadline(PATIENCE_S)
    for thread in threading.enumerate():
        if thread.name.startswith("elaswave") and thread.name != background_writes.THREAD_NAME:
            thread.join(deadline.left_s())
            assert not thread.is_alive()


def identity(worker):
    return worker.wait("connected")["worker_id"]


def test_workers_join_in_order_and_finish_and_spares_are_dismissed_then():
    with Cluster() as cluster:
        service, workers = form(cluster, 2)
        assert wait_formed(service).ranks() == (0, 1)
        spare = cluster.spare(service)
        cluster.sink.wait("spare")
        for worker in workers:
            worker.tell("finish")
            assert worker.exit_code() == 0
        spare.wait("dismissed")
        assert spare.exit_code() == 0
        wait_finished(service)
        assert service.finished
        assert service.view.finished
        assert service.view.departed == {identity(w) for w in workers}


def test_a_killed_worker_is_replaced_in_its_rank_and_several_killed_at_once_share_few_views():
    with Cluster() as cluster:
        service, workers = form(cluster, 4)
        workers[1].kill()
        for survivor in (workers[0], *workers[2:]):
            assert survivor.wait("view", ranks=[0, 2, 3])["departed"] == []
        replacement = cluster.worker(service, 1)
        replacement.wait("joined", rank=1)
        workers[0].wait("view", ranks=[0, 1, 2, 3], epoch=3)
        death = cluster.sink.wait("death")
        assert (death["rank"], death["pid"]) == (1, workers[1].pid)
        for victim in (replacement, *workers[2:]):
            victim.kill()
        assert workers[0].wait("view", ranks=[0])["epoch"] <= 3 + 3


def test_a_spare_takes_the_lost_rank_in_the_same_view_and_a_stopped_worker_is_evicted_and_killed():
    with Cluster() as cluster:
        service, workers = form(cluster, 2)
        spare = cluster.spare(service)
        cluster.sink.wait("spare")
        workers[0].kill()
        joined = spare.wait("joined", rank=0)
        workers[1].wait("view", ranks=[0, 1], epoch=2, ids=[joined["worker_id"], identity(workers[1])])
        assert service.spare_pid_for(0) == (spare.pid, joined["worker_id"])
        workers[1].kill(signal.SIGSTOP)
        assert "state T" in spare.wait("view", ranks=[0])["reason"]
        assert workers[1].exit_code() == -signal.SIGKILL
        assert service.spare_pid_for(0) is None


def test_the_launcher_may_ask_for_a_spare():
    with Cluster() as cluster:
        service, workers = form(cluster, 1)
        spare = cluster.spare(service)
        cluster.sink.wait("spare")
        workers[0].kill()
        workers[0].exit_code()
        service.forget(identity(workers[0]))
        assert service.spare_pid_for(0) == (spare.pid, identity(spare))


def test_a_worker_that_has_finished_is_not_lost_because_it_no_longer_listens():
    with Cluster() as cluster:
        service, workers = form(cluster, 1)

        def finish():
            workers[0].tell("finish")
            assert workers[0].exit_code() == 0

        cluster.sink.meanwhile["spare"] = finish  # the node is about to tell the worker of the spare
        spare = cluster.spare(service)
        spare.wait("dismissed")
        wait_finished(service)
        assert not cluster.sink.of("death")


def test_a_stopped_worker_that_nobody_could_kill_is_fenced_when_it_wakes(monkeypatch):
    with Cluster() as cluster:
        killed = threading.Event()
        monkeypatch.setattr(processes, "kill_session", lambda pid: killed.set())
        _, workers = form(cluster, 2)
        workers[1].kill(signal.SIGSTOP)
        workers[0].wait("view", ranks=[0])
        assert killed.wait(PATIENCE_S)
        workers[1].kill(signal.SIGCONT)
        workers[1].wait("fenced")
        assert workers[1].exit_code() == 66


def test_a_suspected_stopped_worker_is_evicted_before_its_lease_ends():
    with Cluster(Timeouts(heartbeat_s=0.1, suspicion_s=4 * PATIENCE_S, grace_s=0.3)) as cluster:
        _, workers = form(cluster, 2)
        workers[1].kill(signal.SIGSTOP)
        workers[0].tell(f"suspect {identity(workers[1])}")
        workers[0].wait("view", ranks=[0])


def test_a_worker_that_holds_the_interpreter_lock_is_not_dead():
    with Cluster(Timeouts(heartbeat_s=0.1, suspicion_s=2.0, grace_s=0.3)) as cluster:
        service, workers = form(cluster, 2)
        workers[1].tell("hold_gil 2.5")
        workers[1].wait("released")
        workers[0].tell("finish")
        workers[0].wait("exit")
        workers[1].wait("view", finished=True)
        assert service.view.rank_of(identity(workers[1])) == 1
        assert cluster.sink.of("death") == []


def test_a_planned_leave_departs_all_workers():
    with Cluster() as cluster:
        service, workers = form(cluster, 2)
        service.leave(Deadline(PATIENCE_S))
        assert [w.exit_code() for w in workers] == [0, 0]
        assert service.view.members == ()
        assert not service.view.finished
        assert cluster.sink.of("death") == []


def test_a_leave_that_takes_too_long_ends_with_a_kill():
    with Cluster(Timeouts(heartbeat_s=0.1, suspicion_s=4 * PATIENCE_S, grace_s=0.3)) as cluster:
        service, workers = form(cluster, 1)
        workers[0].tell(f"hold_gil {PATIENCE_S}")
        workers[0].wait("holding")
        service.leave(Deadline(0.2))
        assert workers[0].exit_code() == -signal.SIGKILL


def test_a_process_that_never_connects_is_killed():
    with Cluster(Timeouts(heartbeat_s=0.1, suspicion_s=1.0, grace_s=0.3, start_timeout_s=0.5)) as cluster:
        service = cluster.node(workers=1)
        stranger = cluster.process("import sys; sys.stdin.read()")
        service.expect("00000000000a", stranger.pid)
        assert stranger.exit_code() == -signal.SIGKILL
        assert "start_timeout_s" in cluster.sink.wait("death")["evidence"]


def test_a_process_that_is_stopped_before_it_connects_is_killed():
    with Cluster() as cluster:
        service = cluster.node(workers=1)
        stranger = cluster.process("import sys; sys.stdin.read()")
        stranger.kill(signal.SIGSTOP)
        service.expect("00000000000a", stranger.pid)
        assert stranger.exit_code() == -signal.SIGKILL


def test_too_few_workers_pause_and_end_the_job():
    with Cluster() as cluster:
        timeouts = Timeouts(heartbeat_s=0.1, suspicion_s=1.0, grace_s=0.3, wait_for_workers_s=2.0)
        stand_ins = {f"{number:012x}": cluster.process("input()") for number in range(2)}
        service = cluster.node(workers=2, min_workers=2, timeouts=timeouts)
        for worker_id, process in stand_ins.items():  # while processes start, that limit doesn't run
            service.expect(worker_id, process.pid)
        workers = [cluster.worker(service, local_rank) for local_rank in range(2)]
        for worker in workers:
            worker.wait("joined")
        for worker_id in stand_ins:
            service.forget(worker_id)
        workers[0].kill()
        workers[1].wait("view", paused=True, ranks=[1])
        assert "1 workers are left, and it needs 2" in workers[1].wait("error", kind="LaunchError")["reason"]
        with pytest.raises(LaunchError, match="it needs 2"):
            wait_finished(service)


def test_a_worker_with_another_configuration_or_a_used_id_is_refused():
    with Cluster() as cluster:
        service, workers = form(cluster, 2)
        workers[1].kill()
        workers[0].wait("view", ranks=[0])
        other = cluster.worker(service, 1, TEST_CONFIG_DIGEST="other")
        assert "another configuration" in other.wait("refused")["reason"]
        assert other.exit_code() == 65
        old = cluster.worker(service, 1, TEST_TORCH="2.6.0")
        assert "torch 2.6.0" in old.wait("refused")["reason"]
        twin = cluster.worker(service, 0, ELASWAVE_WORKER_ID=identity(workers[0]))
        assert "already" in twin.wait("refused")["reason"]
        assert twin.exit_code() == 65
        cluster.worker(service, 1).wait("joined", rank=1)


def test_stopping_the_service_fences_workers_and_leaves_nothing_behind():
    wait_for_threads()
    descriptors = len(os.listdir("/proc/self/fd"))
    with Cluster(FAST) as cluster:
        service, workers = form(cluster, 2)
        service.stop()
        assert [w.exit_code() for w in workers] == [66, 66]
        with pytest.raises((LaunchError, DeadlineExceeded)):
            wait_finished(service, 0.1)
    wait_for_threads()
    assert len(os.listdir("/proc/self/fd")) <= descriptors, "fewer when what tests before had left is gone meanwhile"


def test_a_death_is_noticed_although_the_victim_has_much_memory(monkeypatch):
    with Cluster() as cluster:
        service = cluster.node(workers=2)
        survivor = cluster.worker(service, 0)
        victim = cluster.worker(service, 1, TEST_RESIDENT_BYTES=str(1 << 29))
        victim.wait("joined")
        signs = []
        death_sign = NodeWorkers.death_sign
        monkeypatch.setattr(NodeWorkers, "death_sign", lambda *given: signs.append(given[3]) or death_sign(*given))
        victim.kill()
        survivor.wait("view", ranks=[0])
        assert signs[0] is Evidence.MUTEX
        assert cluster.sink.wait("death")["evidence"] == "SIGKILL"


def kept_of_workers():
    """Objects of their connections that are still there."""
    return len(live_instances(Stream, DeathWatch))


def test_nothing_of_a_lost_worker_waits_for_the_garbage_collector():
    """In an agent, which has imported torch, that would be hundreds of recoveries later."""
    gc.collect()
    gc.disable()
    try:
        before = kept_of_workers()
        with Cluster() as cluster:
            _, workers = form(cluster, 2)
            assert kept_of_workers() >= before + 4
            workers[1].kill()
            cluster.sink.wait("death")
        wait_for_threads()
        assert kept_of_workers() == before
    finally:
        gc.enable()
