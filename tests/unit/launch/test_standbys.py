"""A standby that is known to fail takes no rank, and one that is unfit for a fork leaves none."""

import os
import socket
from contextlib import closing
from unittest.mock import MagicMock

from elaswave.launch.agent.spares import Spares
from elaswave.launch.worker import understudy
from elaswave.launch.worker.exit_report import ExitReport
from elaswave.launch.worker.gpu_claim import WAITS_EARLY
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE


def test_standbys_that_would_lack_their_gpu_are_ended_with_the_first_that_does():
    ranks = MagicMock()
    ranks.__iter__ = lambda _: iter([MagicMock(**{"history.restarts": 0})])
    ranks.service.view = None
    process = ranks.start_process.return_value
    process.poll.return_value = None
    ranks.service.spare_pid_for.return_value = process.pid, process.worker_id
    with closing(Spares(ranks, wanted_count=2, max_restarts=2)) as spares:
        spares.poll(lambda: True)
        spares.note_failure(ExitReport(error="the driver has started", lacks_gpu=True))
        process.kill.assert_called_once()
        assert not spares.take_over(MagicMock())
        spares.poll(lambda: True)
    assert [WAITS_EARLY in call.args[1] for call in ranks.start_process.call_args_list] == [False, True]


def test_standbys_that_cannot_be_forked_say_so_once(tmp_path, monkeypatch):
    warnings = []
    monkeypatch.setattr(understudy.worker_log, "warning", warnings.append)
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    monkeypatch.setenv(understudy.ADOPTION_SOCKET, name := f"agent-{os.getpid()}")
    with socket.socket(socket.AF_UNIX) as agent:
        agent.bind(f"\0{name}")
        agent.listen()
        for _ in range(2):
            understudy.announce_copy()
            assert not understudy.leave_copy(lambda: "it is unfit", lambda: None)
    (warning,) = warnings
    assert warning.startswith("further replacements will run the script from its first line")
