"""Refuses processes that a launcher has started without ElasWave's backend, as each would train a copy of its own."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable, Mapping, Sequence
from itertools import dropwhile
from pathlib import Path

from elaswave.base.plugins import add_on
from elaswave.base.processes import ancestors, command_of
from elaswave.errors import ConfigError
from elaswave.launch.command import Command, program_words
from elaswave.launch.launch_settings import TORCHRUN_MODULE
from elaswave.launch.worker import arrival, exit_report
from elaswave.launch.worker.node_client import RUN_ID

BACKEND_OPTION = "--rdzv-backend=elaswave"
TORCHRUN_ID = "TORCHELASTIC_RUN_ID"  # torchrun's agent sets it, also where a framework's launcher runs that agent
LAUNCHERS = (("torchrun",), ("-m", TORCHRUN_MODULE), ("-m", "torch.distributed.launch"))
"""What follows `python` in torch's commands that take `BACKEND_OPTION`."""


def refuse_separate_copies(*, allows_children: bool = True) -> None:
    """Raise ConfigError, with the right command, if a launcher has started several processes without our backend.

    Each would train a copy of its own. A worker's child process inherits `WORLD_SIZE`, but may train alone. Frameworks
    don't allow that, as they would wait for a process group of this size.
    """
    size = os.environ.get("WORLD_SIZE", "")
    is_child = RUN_ID in os.environ and os.environ[RUN_ID] == os.environ.get(TORCHRUN_ID)
    is_intended = exit_report.NODE_SOCKET in os.environ or arrival.is_size_declared or (is_child and allows_children)
    if is_intended or not size.isdecimal() or int(size) <= 1:
        return
    exit_report.report_uncaught_errors()
    launchers = map(command_of, ancestors()) if TORCHRUN_ID in os.environ and not is_child else ()
    command = Command.of(with_backend(launchers) or as_torchrun(sys.orig_argv, os.environ), (), os.environ)
    raise ConfigError("WORLD_SIZE", size, f"each process would train a copy of its own; start one job with: {command}")


def with_backend(commands: Iterable[Sequence[str]]) -> list[str]:
    """Return the first command that is a launcher's, with ElasWave's backend in place of its own; empty if none is."""
    for command in commands:
        words = _program_of(command)
        for launcher in (*LAUNCHERS, *add_on().launchers):
            if tuple(Path(word).name for word in words[: len(launcher)]) == launcher:
                script = launcher[0] if shutil.which(launcher[0]) == words[0] else words[0]
                program = [command[0], "-m"] if launcher[0] == "-m" else [script]
                rest = re.sub(r"--rdzv[-_]backend[= ]\S+ ", "", shlex.join(words[len(launcher) :]), count=1)
                return [*program, *launcher[1:], BACKEND_OPTION, *shlex.split(rest)]
    return []


def as_torchrun(command: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return torchrun's command for a process, `python ...`, that another launcher has started with these variables."""
    workers = environ.get("LOCAL_WORLD_SIZE") or environ["WORLD_SIZE"]
    options = [BACKEND_OPTION, f"--nproc-per-node={workers}"]
    if (nodes := int(environ["WORLD_SIZE"]) // int(workers)) > 1:
        endpoint = f"{environ.get('MASTER_ADDR', 'HOST')}:{environ.get('MASTER_PORT', 'PORT')}"
        options += [f"--nnodes={nodes}", f"--rdzv-endpoint={endpoint}"]
    script = [word for word in _program_of(command) if not re.match(r"--local[-_]rank=", word)]
    return [*program_words("torchrun", TORCHRUN_MODULE), *options, *script]


def _program_of(command: Sequence[str]) -> list[str]:
    """Return the script or `-m` module of a command of Python, with its arguments."""
    return [*dropwhile(lambda word: word.startswith("-") and word != "-m", command[1:])]
