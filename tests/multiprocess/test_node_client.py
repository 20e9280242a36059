"""Workers' connections to their node, in forked processes: also those of a mutant, see `support.mutants`."""

import os
from collections.abc import Mapping
from contextlib import ExitStack
from multiprocessing.connection import Connection
from unittest import mock

import pytest

from elaswave.base.clock import Deadline
from elaswave.control.detector import Timeouts
from elaswave.errors import BenchError
from elaswave.lab.bench.harness.forked import FORK, Child, run_ranks
from elaswave.lab.bench.harness.local_job import local_node
from elaswave.launch.worker.node_client import NodeClient

WAIT_S = 20.0


def live(told: Connection, environment: Mapping[str, str], number: int) -> None:
    """Join, have connections made anew, and leave one after the other."""
    os.environ.update(environment, LOCAL_RANK=str(number))
    client = NodeClient.connect(deadline=Deadline(WAIT_S))
    view = client.join(address={}, config_digest="c", versions={}, deadline=Deadline(WAIT_S))
    told.send([client.rank, view.ranks(), client.wait_for_local_rank()])
    if number == 0:
        client.suspect(view.members[1].worker_id, "it does not answer")
    view = client.wait_view(view.epoch, Deadline(WAIT_S))
    told.send([view.reason, view.ranks()])
    if number == 0:
        view = client.wait_view(view.epoch, Deadline(WAIT_S))
        told.send(view.ranks())
        client.finish()
    else:
        client.ask_to_leave()
        told.send((client.is_leaving, client.was_signalled))
        client.depart()
    client.close()
    told.send("closed")


def test_workers_join_complain_and_leave():
    node = local_node("clients", 2, Timeouts(heartbeat_s=0.1, suspicion_s=5.0))
    with node as environment, ExitStack() as workers:
        links = []
        for number in range(2):
            near, far = FORK.Pipe()
            links.append(near)
            with far:
                workers.enter_context(Child(live, far, environment, number))

        def told(link: Connection) -> object:
            assert link.poll(2 * WAIT_S)
            return link.recv()

        first, second = links
        assert [told(first), told(second)] == [[0, (0, 1), (0, False)], [1, (0, 1), (1, False)]]
        assert told(first) == told(second) == ["connections to rank 1 broke", (0, 1)]
        assert [told(second), told(second)] == [(True, True), "closed"]
        assert [told(first), told(first)] == [(0,), "closed"]


def test_a_worker_that_joins_a_failed_job_is_told_why_it_has_failed():
    def join(_):
        os.environ.update(environment)
        client = NodeClient.connect(deadline=Deadline(WAIT_S))
        client.join(address={}, config_digest="c", versions={}, deadline=Deadline(WAIT_S))

    with local_node("late", 2, Timeouts(wait_for_workers_s=0.1, suspicion_s=WAIT_S)) as environment:
        for _ in range(2):  # the second one surely comes after the failure
            with pytest.raises(BenchError, match=r"LaunchError: the job has waited 0\.1 s for workers"):
                run_ranks(1, join, 3 * WAIT_S)


def test_the_node_learns_of_each_training_without_waiting_for_a_heartbeat():
    def train_again(_):
        os.environ.update(environment)
        client = NodeClient.connect(deadline=Deadline(WAIT_S))
        with mock.patch.object(client, "_send") as send:
            for step, stage in ((-1, "loading"), (0, "backward"), (1, "vote")):
                client.report_progress(step, stage)
            client.report_training_ended()
            client.report_progress(0, "forward")
            client.report_progress(0, "reduce")
        client.close()
        assert [call.args[0].stage for call in send.call_args_list] == ["backward", "rest", "forward"]

    with local_node("again", 1, Timeouts(suspicion_s=WAIT_S)) as environment:
        run_ranks(1, train_again, 3 * WAIT_S)
