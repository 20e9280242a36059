"""Short runs of the slow tests add up."""

import os
import subprocess
import sys

from support.ledger import Entry, most_overdue, read
from support.tiers import TESTS

SUITE = """
import os, time
def test_first():
    if os.environ.get("IS_SLOW"):
        time.monotonic = lambda now=time.monotonic: now() + 1e6
def test_second(): assert not os.environ.get("FAILS")
def test_third(): pass
"""


def test_failed_tests_come_first_then_new_ones_then_the_oldest():
    known = [("recent", "passed", 3), ("old", "passed", 1), ("failed", "failed", 4)]
    entries = {test: Entry(test, outcome, 15, began, "") for test, outcome, began in known}
    assert most_overdue([*entries, "new"], entries, 45, 1) == ["failed", "new", "old"]


def test_a_long_file_leaves_no_process_idle():
    assert most_overdue(["a::1", "a::2", "b::1", "c::1"], {}, 15, 2) == ["a::1", "b::1"]


def test_runs_add_up_until_the_code_changes(tmp_path):
    def run(*words, **variables):
        command = [sys.executable, "-m", "pytest", "-pxdist.plugin", "-psupport.ledger", "--ledger=ledger", *words]
        variables |= {"PYTHONPATH": str(TESTS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        options = {"cwd": tmp_path, "env": os.environ | variables, "text": True, "timeout": 120}
        return subprocess.run(command, capture_output=True, check=False, **options).stdout

    (tmp_path / "test_suite.py").write_text(SUITE)
    assert "2 of 3 tests have not passed on this code: 0 failed, 0 skipped" in run("--minutes=9", IS_SLOW="1")
    assert [*read(tmp_path / "ledger")] == ["test_suite.py::test_first"]
    assert "1 failed, 0 skipped, 1 to run" in run("--minutes=0.1", "-n2", FAILS="1")
    assert "0 of 3 tests have not passed" in run("--minutes=9")
    (tmp_path / "test_suite.py").write_text(SUITE + "\n")
    assert "2 of 3 tests have not passed" in run("--minutes=1e-9")
