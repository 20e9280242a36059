"""An agent can end a worker at any moment of its life."""

import signal
import subprocess

from elaswave.launch.agent.worker_process import WorkerProcess
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.unedited.marks import Marks


def test_a_worker_that_leads_no_session_yet_is_killed_and_not_waited_for():
    worker = WorkerProcess.__new__(WorkerProcess)
    vars(worker).update(proc=subprocess.Popen(["sleep", "60"]), _stdout=None, _stderr=None)
    worker.mailbox = Mailbox()
    worker.marks = Marks("worker", worker.mailbox)
    worker.kill()
    assert worker.exit_code == -signal.SIGKILL
