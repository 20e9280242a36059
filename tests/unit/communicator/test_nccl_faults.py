"""Only crashes inside NCCL count against it, and only those of most workers rule it out."""

import signal
import subprocess
import sys

import pytest

from elaswave.base.background_writes import background
from elaswave.communicator.nccl_faults import NcclFaults

CRASH = """
import ctypes, pathlib, resource, sys
from elaswave.base import stacks
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
stacks.print_at_crash()
stacks.mark_crash_in(sys.argv[1], pathlib.Path(sys.argv[2]))
ctypes.string_at(0)
"""


@pytest.mark.parametrize(("word", "is_inside"), [("LIBC", True), ("nccl", False)])
def test_a_crash_prints_both_stacks_and_is_marked_if_it_is_inside_the_library(word, is_inside, tmp_path):
    mark = tmp_path / "faults/crash"
    done = subprocess.run([sys.executable, "-c", CRASH, word, mark], capture_output=True, text=True, timeout=120)
    assert done.returncode == -signal.SIGSEGV
    assert "Native stack" in done.stderr
    assert "in string_at" in done.stderr
    assert mark.exists() == is_inside


def test_crashes_add_up_until_nccl_has_worked(tmp_path, monkeypatch):
    monkeypatch.setattr("elaswave.base.stacks.mark_crash_in", lambda _, mark: mark.mkdir(parents=True))
    faults = NcclFaults(tmp_path)
    for worker_id in "abc":
        assert not faults.why_ruled_out()
        faults.watch_for_crash(worker_id, 4)
        assert faults.has_crashed()
    assert "most workers" in faults.why_ruled_out()
    faults.forget()
    assert background.flush(60)
    assert not faults.has_crashed()
    faults.note_wrong_results()
    assert background.flush(60)
    assert "wrong results" in NcclFaults(tmp_path).why_ruled_out()
