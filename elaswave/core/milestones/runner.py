"""The process that runs one milestone's command, and records how it has ended.

It takes the agent's pid, the record's file and the command as arguments. It begins when its stdin is closed, and only
if the record names it by then. So the worker that starts it may die at any point, and the command still runs once.
The command's process group is killed when the command or the agent ends, and at a signal to this process.
"""

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from elaswave.base import processes
from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.core.milestones.records import read_record, write_record
from elaswave.launch.bootstrap import die_with_parent
from elaswave.state.checkpoint.folders import parse_path

POLL_S = 0.05
ENDING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def run_command(words: Sequence[str], is_cut_off: Callable[[], bool]) -> str | None:
    """Run a command, and return why it has failed: empty if it has not, and None if it was cut off."""
    try:
        process = subprocess.Popen(
            words, stdin=subprocess.DEVNULL, process_group=0, preexec_fn=partial(die_with_parent, os.getpid())
        )
    except OSError as error:
        return f"{words[0]} can't be started: {error.strerror}"
    child = ChildProcess(process)
    while not (child.wait(Deadline(POLL_S)) or is_cut_off()):
        pass
    processes.kill_session(child.pid)
    status = child.kill()
    if status and is_cut_off():  # a scheduler's signal reaches the command, too
        return None
    return processes.describe_exit(status) if status else ""


def main(agent: str, record_name: str, *words: str) -> None:
    """Run the command if the record names this process, and record its result."""
    ticks = processes.started_ticks(int(agent))
    signalled = threading.Event()
    for number in ENDING_SIGNALS:
        signal.signal(number, lambda *_: signalled.set())

    def is_cut_off() -> bool:
        return signalled.is_set() or not processes.is_alive(int(agent), ticks)

    sys.stdin.read()
    file = parse_path(record_name)
    record = read_record(file)
    if record is None or (record.namespace, record.pid) != (processes.pid_namespace(), os.getpid()) or is_cut_off():
        return
    if (problem := run_command(words, is_cut_off)) is not None:
        write_record(file, replace(record, problem=problem))


if __name__ == "__main__":
    main(*sys.argv[1:])
