"""What a worker makes of signals that tell it to end."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.set_clock import SetClock

from elaswave.launch.worker.notices import ONE_NOTICE_S, Notice

CODE = """
import os, signal, sys
from elaswave.launch.worker import notices
from elaswave.launch.worker.status import this_worker
asked = []
if "own" in sys.argv:
    signal.signal(signal.SIGTERM, lambda *_: asked.append("own"))
release = notices.leave_at_notice(lambda number: asked.append(f"leave {number}"))
if "over" in sys.argv:
    release()
this_worker.epoch = int(sys.argv[1])
os.kill(os.getpid(), signal.SIGTERM)
if "twice" in sys.argv:
    os.kill(os.getpid(), signal.SIGTERM)
if "Ctrl-C" in sys.argv:
    os.kill(os.getpid(), signal.SIGINT)
sys.stdout.write(" ".join(asked))
"""


@pytest.mark.parametrize(
    ("arguments", "status", "asked"),
    [
        (["3"], 0, f"leave {signal.SIGTERM:d}"),
        (["3", "over"], -signal.SIGTERM, ""),
        (["3", "twice"], 0, f"leave {signal.SIGTERM:d}"),  # as Slurm does when time is up
        (["3", "Ctrl-C"], -signal.SIGINT, ""),
        (["-1"], -signal.SIGTERM, ""),  # it has no part in the job yet
        (["3", "own"], 0, "own"),
    ],
)
def test_the_first_signal_asks_for_a_leave_and_the_second_ends(arguments: list[str], status: int, asked: str):
    done = subprocess.run([sys.executable, "-c", CODE, *arguments], capture_output=True, text=True, timeout=30)
    assert done.returncode == status
    assert done.stdout == asked


HELPERS = """
import multiprocessing, os, signal, sys
from elaswave.launch.worker import child_signals, notices
from elaswave.launch.worker.status import this_worker

def work(started, told, answer):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # as torch does in a loader's process
    child_signals.ignore_signals_shared_with(told)
    started.set()
    answer.recv()
    answer.send("works")
    answer.recv()

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    notices.leave_at_notice(lambda number: None)
    this_worker.epoch = 1
    started, (ours, theirs) = context.Event(), context.Pipe()
    helper = context.Process(target=work, args=(started, child_signals.worker_signal_log(), theirs), daemon=True)
    helper.start()
    assert started.wait(60)
    for pid in (helper.pid, os.getpid()):
        os.kill(pid, int(sys.argv[2]))
    ours.send("")
    assert ours.poll(60) and ours.recv() == "works"
    helper.terminate()
    helper.join(60)
    print(helper.exitcode)
"""


@pytest.mark.parametrize(("method", "number"), [("fork", signal.SIGTERM), ("spawn", signal.SIGINT)])
def test_processes_of_the_script_pass_over_signals_to_all_and_heed_their_own(method: str, number: int, tmp_path: Path):
    (tmp_path / "script.py").write_text(HELPERS)
    command = [sys.executable, str(tmp_path / "script.py"), method, str(int(number))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.stdout == f"{-signal.SIGTERM}\n"
    assert done.stderr == ""


OPEN_LOADER = """
from torch.utils.data import DataLoader
from elaswave.launch.worker import notices
from elaswave.script.data.prefetching import LoaderProcessInit

notices.leave_at_notice(lambda number: None)
batches = iter(DataLoader(range(99), num_workers=1, worker_init_fn=LoaderProcessInit(None)))
next(batches)
"""


def test_a_script_that_ends_within_an_epoch_gets_no_error_from_its_loaders_processes():
    done = subprocess.run([sys.executable, "-c", OPEN_LOADER], capture_output=True, text=True, timeout=200)
    assert done.returncode == 0
    assert done.stderr == ""


def test_a_later_signal_insists():
    clock = SetClock()
    notice = Notice(clock)
    assert [notice.record(number) for number in (signal.SIGTERM, signal.SIGTERM, signal.SIGINT)] == [False, False, True]
    clock.now += ONE_NOTICE_S
    assert notice.record(signal.SIGTERM)
    assert notice.signal == signal.SIGTERM


def test_the_first_process_of_a_container_ends_at_a_signal(tmp_path):
    if os.geteuid() or shutil.which("unshare") is None:
        pytest.skip("only root may make a namespace for processes")
    serve = [sys.executable, "-m", "elaswave.cli.main", "serve", tmp_path, "--patient", "--listen=127.0.0.1:0"]
    with subprocess.Popen(["unshare", "--pid", "--fork", "--kill-child", *serve], stdout=subprocess.PIPE) as outside:
        outside.stdout.readline()
        (first,) = Path(f"/proc/{outside.pid}/task/{outside.pid}/children").read_text().split()
        os.kill(int(first), signal.SIGTERM)
        assert outside.wait(30) == 128 + signal.SIGTERM
