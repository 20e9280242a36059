"""Several nodes as real processes: forming, the death of the primary, cuts, leaving, and moving seeds."""

import os
import signal
from dataclasses import replace

from support.control import FAST, PATIENCE_S, Cluster, held_up

from elaswave.base.clock import Deadline
from elaswave.launch.launch_settings import free_port


def two_nodes(cluster, **options):
    """Two nodes with two workers each; the first is the primary."""
    seeds = [["127.0.0.1", free_port()]]
    first = cluster.node_process(2, seeds, min_nodes=2, **options)
    first.wait("index", index=0)
    second = cluster.node_process(2, seeds, min_nodes=2, **options)
    second.wait("index", index=1)
    first.wait("joined")
    second.wait("joined", rank=3)
    second.wait("joined", rank=2)
    return seeds, first, second


def test_two_nodes_form_and_finish():
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster)
        first.tell("finish")
        second.tell("finish")
        assert first.exit_code() == 0
        assert second.exit_code() == 0
        second.wait("finished")


def test_the_job_survives_the_death_of_the_primary():
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster)
        pids = [e["pid"] for e in second.events if e["what"] == "connected"]
        first.kill()
        view = second.wait("view", ranks=[2, 3])
        assert view["departed"] == []
        assert view["term"] == 1
        second.tell("finish")
        second.wait("finished")
        assert second.exit_code() == 0
        assert [e["pid"] for e in second.events if e["what"] == "connected"] == pids


def test_a_new_node_finds_the_primary_at_the_seed_that_the_dead_one_left():
    with Cluster() as cluster:
        seeds, first, second = two_nodes(cluster)
        first.kill()
        second.wait("view", ranks=[2, 3])
        third = cluster.node_process(2, seeds)
        third.wait("joined", rank=0)
        third.wait("joined", rank=1)
        second.wait("view", ranks=[0, 1, 2, 3])


def test_a_worker_killed_on_the_other_node_is_reported_to_all():
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster)
        victim = next(e for e in second.events if e["what"] == "connected")
        os.kill(victim["pid"], signal.SIGKILL)
        view = first.wait_event(lambda e: e["what"] == "view" and e["epoch"] == 2)
        assert victim["worker_id"] not in view["ids"]


def test_a_node_that_leaves_hands_the_job_over():
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster)
        first.tell("leave")
        assert first.exit_code() == 0
        view = second.wait("view", ranks=[2, 3])
        assert len(view["departed"]) == 2
        second.tell("finish")
        assert second.exit_code() == 0


def test_a_node_that_reads_the_primarys_goodbye_and_hangup_at_once_follows_the_next_primary():
    """The hangup is no answer of the next node in the roster, which it dials because of the goodbye."""

    def wait_for_addresses(node, addresses):
        def has_them():
            return node.view is not None and [member.address for member in node.view.members] == addresses

        node.wait(has_them, Deadline(PATIENCE_S / 4), f"see {addresses}")

    with Cluster(replace(FAST, suspicion_s=PATIENCE_S, grace_s=0.01)) as cluster:
        seeds = [("127.0.0.1", free_port())]
        nodes = []
        for index in range(3):
            node = cluster.node(1, seeds, min_nodes=3)
            assert node.node_index == index
            node.announce(node.node_id, {"news": index})
            nodes.append(node)
        first, second, third = nodes
        for node in nodes:
            wait_for_addresses(node, [{"news": 0}, {"news": 1}, {"news": 2}])

        with held_up(third):
            first.stop()
        wait_for_addresses(second, [{"news": 1}, {"news": 2}])
        third.announce(third.node_id, {"news": 3})
        wait_for_addresses(second, [{"news": 1}, {"news": 3}])
        assert {event["node_id"] for event in cluster.sink.of("view")} == {first.node_id, second.node_id}


def test_a_stopped_standby_is_dropped_and_its_workers_are_fenced_when_it_wakes(tmp_path):
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster, run_folder=str(tmp_path))
        second.kill(signal.SIGSTOP)
        first.wait("view", ranks=[0, 1])
        second.kill(signal.SIGCONT)
        second.wait("fenced")
        first.tell("finish")
        first.wait("finished")
        assert first.exit_code() == 0


def test_half_of_the_workers_without_a_witness_stop():
    with Cluster() as cluster:
        _, first, second = two_nodes(cluster)
        second.kill(signal.SIGSTOP)
        error = first.wait("error")
        assert error["kind"] == "Fenced"
        assert "witness" in error["reason"]
        assert first.exit_code() == 1
