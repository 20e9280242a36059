"""A launcher learns what its processes have posted, and decides by it whatever the storage does."""

import errno
import os
from contextlib import closing
from unittest.mock import MagicMock, Mock

import pytest

from elaswave.base.background_writes import background
from elaswave.launch import mailbox
from elaswave.launch.agent.early_failures import EarlyFailureWatch
from elaswave.launch.mailbox import Mailbox, Topic
from elaswave.launch.unedited import marks
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE, end_probation


@pytest.fixture
def worker_mailbox(monkeypatch, tmp_path):
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path))
    with closing(Mailbox()) as opened:
        monkeypatch.setenv(mailbox.VARIABLE, opened.variables[mailbox.VARIABLE])
        yield opened


def test_facts_outlast_a_torn_line_and_the_mailbox(worker_mailbox):
    assert worker_mailbox.newest(Topic.STOP_TIMEOUT) is None
    assert mailbox.post(Topic.STOP_TIMEOUT, 1)
    with open(os.environ[mailbox.VARIABLE].split()[0], "ab") as file:
        file.write(b'\n["stop timeout", 2')
    assert worker_mailbox.facts(Topic.STOP_TIMEOUT) == [1]
    assert mailbox.post(Topic.STOP_TIMEOUT, 3)
    worker_mailbox.close()
    assert worker_mailbox.facts(Topic.STOP_TIMEOUT) == [1, 3]


def test_nothing_is_posted_to_the_next_owner_of_a_descriptor(worker_mailbox, monkeypatch):
    worker_mailbox.close()
    with closing(Mailbox()) as next_mailbox:
        assert not mailbox.post(Topic.TRAINED, True)
        assert not next_mailbox.facts(Topic.TRAINED)
    monkeypatch.delenv(mailbox.VARIABLE)
    assert not mailbox.post(Topic.TRAINED, True)


def test_marks_reach_the_agent_and_its_record(worker_mailbox, monkeypatch, tmp_path):
    monkeypatch.setattr(this_worker, "is_unedited", False)
    monkeypatch.setenv(marks.OWN_MARK, "")
    seen = marks.Marks("worker", worker_mailbox)
    states = []
    for action in (lambda: None, marks.create, marks.note_group, marks.note_elastic):
        action()
        seen.record()
        assert background.flush()
        assert marks.any_keeps_processes(tmp_path) == seen.keeps_processes
        states.append((seen.keeps_processes, seen.creates_group, seen.has_become_elastic))
    assert states == [(False, False, False), (True, False, False), (True, True, False), (False, False, True)]


@pytest.mark.parametrize("is_down", [False, True])
@pytest.mark.parametrize("has_trained", [False, True])
def test_an_outage_neither_ends_the_probation_nor_extends_it(is_down, has_trained, worker_mailbox, monkeypatch):
    rank = MagicMock(**{"process.has_trained": has_trained})
    probation = EarlyFailureWatch(MagicMock(**{"service.view": None, "__iter__": lambda _: iter([rank])}))
    with monkeypatch.context() as patch:
        if is_down:
            patch.setattr("os.stat", Mock(side_effect=OSError(errno.EIO, "down")))
        probation.note_exit(rank.process, -11, None)
        falls_back = probation.fail() is not None
    assert falls_back != has_trained


def test_the_workers_of_another_node_end_the_probation_too(worker_mailbox, tmp_path):
    rank = MagicMock(**{"process.has_trained": False})
    probation = EarlyFailureWatch(MagicMock(**{"service.view": None, "__iter__": lambda _: iter([rank])}))
    assert probation.concerns_workers()
    end_probation(tmp_path)
    assert not probation.concerns_workers()


@pytest.mark.parametrize("why_killed", ["", "it hangs"])
def test_a_kill_fails_the_probation_only_if_it_has_ended_a_hang(why_killed, worker_mailbox):
    rank = MagicMock(**{"process.has_trained": False})
    ranks = MagicMock(**{"service.view": None, "__iter__": lambda _: iter([rank])})
    ranks.service.why_killed.return_value = why_killed
    probation = EarlyFailureWatch(ranks)
    probation.note_exit(rank.process, -9, None)
    assert (probation.fail() is not None) == bool(why_killed)
