"""An agent can end a worker at any moment of its life, and no worker can keep it waiting."""

import signal
import subprocess
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from elaswave.base import child_process, processes
from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.errors import LaunchError
from elaswave.launch.agent.local_ranks import LocalRanks, Rank
from elaswave.launch.agent.local_workers import LocalWorkers
from elaswave.launch.agent.worker_process import WorkerProcess
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.unedited.marks import Marks


def worker_of(*command: str) -> WorkerProcess:
    worker = WorkerProcess.__new__(WorkerProcess)
    vars(worker).update(proc=subprocess.Popen(command), _stdout=None, _stderr=None)
    worker.child = ChildProcess(worker.proc)
    worker.mailbox = Mailbox()
    worker.marks = Marks("worker", worker.mailbox)
    return worker


@pytest.fixture
def hung_driver(monkeypatch):
    """No child can be reaped until `undo`, and nobody waits for one."""
    with monkeypatch.context() as patch:
        patch.setattr(child_process, "END_TIMEOUT_S", 0.0)
        patch.setattr("os.waitid", lambda *_: None)
        patch.setattr("os.waitpid", lambda *_: (0, 0))
        yield patch


def test_a_worker_that_leads_no_session_yet_is_killed_and_not_waited_for():
    worker = worker_of("sleep", "60")
    assert not processes.is_ending(worker.pid)
    worker.kill()
    assert worker.exit_code == -signal.SIGKILL
    assert not worker.child.lingers()


@pytest.mark.parametrize(("script", "code"), [("exit 0", 0), ("exit 3", 3), ("kill -KILL $$", -signal.SIGKILL)])
def test_a_worker_that_is_stuck_at_its_end_has_ended_with_its_own_code(hung_driver, script, code, capsys):
    worker = worker_of("sh", "-c", script)
    child_process.wait_for_end(worker.pid, Deadline(30))
    assert worker.poll() == code
    assert f"process {worker.pid} can't be killed" in capsys.readouterr().err
    assert worker.child.lingers()
    hung_driver.undo()
    assert not worker.child.lingers()


@pytest.mark.parametrize("keeps_processes", [False, True])
def test_the_rank_of_a_stuck_worker_gets_no_process_and_is_given_up(hung_driver, keeps_processes):
    hung_driver.setattr(child_process, "LINGER_TIMEOUT_S", 0.0)
    stuck = worker_of("sleep", "60")
    stuck.kill()
    rank = Rank(0, Mock(**{"child.lingers.return_value": False}), {}, earlier_processes=[stuck])
    LocalRanks.restart(None, rank)
    assert rank.restart_count == 0
    rounds = SimpleNamespace(keeps_processes=keeps_processes)
    workers = Mock(ranks=SimpleNamespace(is_job_finished=False), rounds=rounds)
    why = child_process.why_not_replaced(stuck.pid)
    if keeps_processes:
        with pytest.raises(LaunchError, match=why):
            LocalWorkers._replace_if_due(workers, rank, rank.restart_at_s)
    else:
        LocalWorkers._replace_if_due(workers, rank, rank.restart_at_s)
        workers._give_up.assert_called_once_with(rank, why, None)
    hung_driver.undo()
    child_process.wait_for_end(stuck.pid, Deadline(30))
    assert not rank.lingering
