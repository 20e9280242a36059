"""Processes that never introduce themselves are given up: once, and neither too early nor for the node's own pause."""

from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.actions import Kill
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.protocol.messages import WorkerHello

TIMEOUTS = Timeouts(heartbeat_s=0.2, suspicion_s=2.0, start_timeout_s=10.0)


def expecting(stopped: set[int]) -> NodeWorkers:
    """A node that has started a process at 100 s."""
    workers = NodeWorkers(expected_workers=1, timeouts=TIMEOUTS, is_stopped=lambda pid: pid in stopped)
    workers.expect(100.0, "a", 7)
    return workers


def given_up(workers: NodeWorkers, *times: float) -> dict[float, list[str]]:
    """Who was given up when, and why."""
    found = {}
    for now in times:
        workers.tick(now)
        found[now] = [death.fields["evidence"] for death in workers.actions[1:]]
        assert workers.actions[:1] == [Kill(7)] * len(found[now])
        workers.actions.clear()
    return found


def test_a_process_that_exceeds_the_start_timeout_is_killed_once() -> None:
    late = str(Evidence.NEVER_JOINED)
    assert given_up(expecting(set()), 109.9, 110.0, 111.0) == {109.9: [], 110.0: [late], 111.0: []}


def test_a_stopped_process_is_killed_after_a_lease() -> None:
    stopped = {7}
    workers = expecting(stopped)
    assert given_up(workers, 101.0) == {101.0: []}
    stopped.clear()
    assert given_up(workers, 101.5) == {101.5: []}
    stopped.add(7)
    workers.resumed(103.0)
    assert given_up(workers, 104.9, 105.0) == {104.9: [], 105.0: [str(Evidence.STOPPED)]}


def test_workers_count_as_starting_while_the_fork_server_imports() -> None:
    """So the job waits for `start_timeout_s`, not only for `wait_for_workers_s`."""
    workers = NodeWorkers(expected_workers=2, timeouts=TIMEOUTS, is_stopped=lambda _: False, is_launching=True)
    assert workers.report().coming == 2
    workers.expect(100.0, "a", 7)
    workers.death_sign(101.0, "a", Evidence.LAUNCHER)
    assert workers.report().coming == 0


def test_a_process_that_has_connected_is_no_longer_watched_as_starting() -> None:
    workers = expecting({7})
    assert workers.connected(100.0, WorkerHello(version=1, worker_id="a", local_rank=0, spare=False), 7) is None
    workers.tick(100.1)
    assert workers.actions == []
