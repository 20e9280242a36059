"""What a bench starts ends with it: by `close`, and by the kernel when the bench itself is killed."""

import json
import os
import select
import shutil
import signal

import pytest

from elaswave.base import linux
from elaswave.errors import BenchError
from elaswave.lab.bench.harness.forked import FORK, Child
from elaswave.lab.bench.harness.jobs import Processes

SCRIPT = """
import json, os, signal, subprocess, sys
child = subprocess.Popen([sys.executable, "-c", '''
from elaswave.launch import bootstrap
bootstrap.die_with_parent()
print("up", flush=True)
import signal
signal.pause()
'''], stdout=subprocess.PIPE)
child.stdout.readline()
with open("pids.new", "w") as file:
    json.dump([os.getpid(), child.pid], file)
os.rename("pids.new", "pids")
signal.pause()
"""


def start(processes: Processes) -> list[int]:
    """A process with a child of its own; returns both pids."""
    (processes.folder / "forever.py").write_text(SCRIPT)
    processes.start("agent", "forever", [], {})
    path = processes.folder / "pids"
    return json.loads(processes.wait(lambda: path.read_text() if path.exists() else None, 60, "start"))


def gone(pidfds: list[int]) -> bool:
    return all(select.select([pidfd], [], [], 20)[0] for pidfd in pidfds)


def test_close_ends_everything_and_removes_the_folder() -> None:
    with Processes() as processes:
        pids = start(processes)
        pidfds = [linux.pidfd_open(pid) for pid in pids]
        processes.watch(pids[1])
    assert gone(pidfds)
    assert not processes.folder.exists()
    for pidfd in pidfds:
        os.close(pidfd)


def test_a_process_that_ends_by_itself_is_reported_with_its_last_output() -> None:
    with Processes() as processes:
        (processes.folder / "short.py").write_text("raise SystemExit('no torch here')")
        processes.start("agent", "short", [], {})
        with pytest.raises(BenchError, match=r"warm-up: agent ended(.|\n)*no torch here"):
            processes.wait(lambda: None, 60, "warm-up")


def test_an_unknown_worker_is_not_killed() -> None:
    with Processes() as processes, pytest.raises(BenchError, match="gone before"):
        processes.send(os.getpid(), signal.SIGKILL)


def test_everything_ends_when_the_bench_is_killed() -> None:
    near, far = FORK.Pipe()

    def bench() -> None:
        processes = Processes()
        far.send([str(processes.folder), *start(processes)])
        processes.wait(lambda: None, 60, "for ever")

    with Child(bench):
        assert near.poll(60)
        folder, *pids = near.recv()
        pidfds = [linux.pidfd_open(one) for one in pids]
    assert gone(pidfds)
    for pidfd in pidfds:
        os.close(pidfd)
    shutil.rmtree(folder)
