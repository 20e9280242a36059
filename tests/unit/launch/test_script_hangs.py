"""Stacks are read from a real process; an unedited script that stands still is told from one that works."""

import subprocess
import sys
from dataclasses import replace

import pytest

from elaswave.base import stack_text, stacks
from elaswave.base.clock import Deadline
from elaswave.control.detector import Timeouts
from elaswave.launch.restarts.agent.rounds import Announcement, RoundPhase, Stall, node_that_hangs
from elaswave.launch.restarts.agent.standstill import Sample, StallMeter

WORKER = """
import ctypes, json, sys, threading, time
from elaswave.base import stacks
def publish():
    while True:
        stacks.publish(True)
        time.sleep(0.01)
def stuck(_):
    print(flush=True)
    ctypes.{library}(None).read(0, ctypes.create_string_buffer(1), 1) == 1 or sys.exit("interrupted")
stacks.enable()
stacks.publish(False)
threading.Thread(target=publish, daemon=True).start()
json.loads("{{}}", object_hook=stuck)
"""


@pytest.mark.parametrize("holds_lock", [False, True])
def test_the_line_of_a_process_is_read_and_it_goes_on(tmp_path, holds_lock):
    script = tmp_path / "train.py"
    script.write_text(WORKER.format(library="PyDLL" if holds_lock else "CDLL"))
    with subprocess.Popen([sys.executable, script], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        deadline = Deadline(30)
        while stack_text.line_of(text := stacks.read(worker.pid, holds_lock)) != "train.py:10 in stuck":
            assert not deadline.passed(), text
        worker.communicate(b"x", timeout=30)
    assert worker.returncode == 0
    assert "decoder.py" in stack_text.section("title", text)
    assert stacks.__file__ not in stack_text.section("title", text)


def test_a_process_that_publishes_nothing_is_not_signalled():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        assert stacks.read(process.pid, True) == ""
    assert process.returncode == 0


def test_the_line_is_the_innermost_one_of_the_user_or_else_of_a_library():
    library = '  File "/v/site-packages/torch/x.py", line 3 in wait\n'
    script = '  File "/home/me/data.py", line 7 in load\n  File "/home/me/train.py", line 9 in <module>\n'
    assert stack_text.line_of(f"Thread 2:\n{script}\nThread 1:\n{library}") == "x.py:3 in wait"
    assert stack_text.line_of(f"Thread 1:\n{library}{script}") == "data.py:7 in load"
    assert stack_text.line_of("") == ""


def first_alarm_s(meter: StallMeter, start_s: int, seconds: int, **rates: float) -> int | None:
    """Rank 1 waits in a collective, and keeps a core busy as NCCL does; rank 0 uses so much in each second."""
    for second in range(seconds):
        used = {name: rate * second for name, rate in rates.items()}
        behind = replace(Sample(collectives=start_s + 1, cpu_s=0, io_bytes=0, is_running=False), **used)
        waiting = Sample(collectives=start_s + 2, cpu_s=second, io_bytes=0, is_running=True)
        stall = meter.add(start_s + second, {0: behind, 1: waiting})
        if node_that_hangs({"a": Announcement(host="a", port=1, processes=2, stall=stall)}):
            return second
    return None


@pytest.mark.parametrize(
    ("rates", "after_s"),
    [({}, 60), ({"cpu_s": 0.005}, 60), ({"cpu_s": 0.05}, 450), ({"io_bytes": 1e6}, 450), ({"is_running": 1}, 450)],
)
def test_a_rank_that_others_wait_for_may_work_for_long_but_not_be_idle(rates, after_s):
    assert first_alarm_s(StallMeter(Timeouts(), 0.0), 0, 1000, **rates) == after_s


def test_a_pause_that_has_ended_before_is_no_alarm_again():
    meter = StallMeter(Timeouts(), 0.0)
    assert first_alarm_s(meter, 0, 600, cpu_s=1) == 450
    assert first_alarm_s(meter, 600, 600, cpu_s=1) is None
    assert first_alarm_s(meter, 1200, 2000, cpu_s=1) == 1200


def test_a_node_whose_processes_all_wait_is_not_the_one_that_hangs():
    waits = Announcement(host="a", port=1, processes=2, stall=Stall(collectives=8, is_idle=True, is_overdue=False))
    works = replace(waits, stall=Stall(collectives=7, is_idle=False, is_overdue=False))
    hangs = replace(waits, stall=Stall(collectives=7, is_idle=True, is_overdue=False))
    assert node_that_hangs({"a": waits, "b": works}) is None
    assert node_that_hangs({"a": waits, "b": replace(waits, stall=None)}) is None
    assert node_that_hangs({"a": waits, "b": hangs}) == "b"
    assert node_that_hangs({"a": waits, "b": replace(waits, stall=None, phase=RoundPhase.DONE)}) == "a"
