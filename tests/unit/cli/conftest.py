"""Commands start no job: instead of every agent of torchrun there is one that has ended at once."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.events import NO_PIDS

from elaswave.base import linux
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE


class Torchrun:
    """What commands want to start.

    Attributes:
        commands: of all agents, in order.
        run: is called with the run folder instead of an agent, and returns its exit status.
    """

    def __init__(self) -> None:
        self.commands: list[list[str]] = []
        self.run: Callable[[Path], int] = lambda folder: 0

    def start(self, command: list[str], environment: dict[str, str]) -> Any:
        self.commands.append(command)
        folder = Path(environment[RUN_FOLDER_VARIABLE])
        return SimpleNamespace(pid=NO_PIDS, returncode=self.run(folder))


@pytest.fixture(autouse=True)
def torchrun(monkeypatch: pytest.MonkeyPatch) -> Torchrun:
    found, pidfd_open = Torchrun(), linux.pidfd_open

    class Popen(subprocess.Popen):
        def __new__(cls, command: Any, *_: object, **more: Any) -> Any:
            is_agent = "torch.distributed.run" in command
            return found.start(command, more["env"]) if is_agent else super().__new__(cls)

    monkeypatch.setattr(subprocess, "Popen", Popen)
    monkeypatch.setattr(linux, "pidfd_open", lambda pid: os.eventfd(1) if pid == NO_PIDS else pidfd_open(pid))
    return found
