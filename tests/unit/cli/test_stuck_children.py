"""A command ends although a process that it has started neither answers nor dies, as on a dead mount."""

import multiprocessing
import os
import signal
import subprocess
from unittest.mock import Mock

import pytest

from elaswave.base import child_process
from elaswave.cli import machine, rehearsal
from elaswave.config import Config


@pytest.fixture
def stuck(monkeypatch):
    """Put shell commands in place of the next children, which no signal reaches until the test is over."""
    scripts, children = [], []
    start = subprocess.Popen

    def start_stuck(command, **options):
        children.append(start(["sh", "-c", scripts.pop(0)], **options))
        return children[-1]

    with monkeypatch.context() as patch:
        patch.setattr(subprocess, "Popen", start_stuck)
        patch.setattr(os, "kill", Mock())
        patch.setattr(child_process, "END_TIMEOUT_S", 0.01)
        yield scripts
    for child in children:
        os.kill(child.pid, signal.SIGKILL)
        os.waitpid(child.pid, 0)


@pytest.mark.parametrize("scripts", [["exec sleep 600"], ["echo probe; exec sleep 600", "exec sleep 600"]])
def test_the_doctors_probe_of_memory(scripts, stuck, monkeypatch, capsys):
    monkeypatch.setattr(machine, "_READ_TIMEOUT_S", 0.2)
    stuck += scripts
    assert not machine._can_read_peer_memory()
    assert capsys.readouterr().err.count("can't be killed") == len(scripts) - len(stuck) > 0


def test_a_rehearsal(stuck, monkeypatch, capsys):
    monkeypatch.setattr(rehearsal, "QUIET_S", 0.01)
    monkeypatch.setattr(rehearsal, "EXIT_TIMEOUT_S", 0.01)
    stuck.append("exec sleep 600")
    rehearsal._try_out_in_child(rehearsal.try_out, Config(), 0.01, Mock())
    assert "can't be killed" in capsys.readouterr().err
    assert not multiprocessing.active_children(), "Python would wait for them at its exit"
