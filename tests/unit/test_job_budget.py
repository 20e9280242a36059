"""A tier that starts more jobs than its budget fails, although all its tests pass."""

import subprocess
import sys

import pytest
from support.tiers import TESTS

THREE_JOBS = """
import subprocess, sys
from support.job_budget import count_job

def test_with_a_program():
    subprocess.run([sys.executable, "-c", ""], check=True)
    subprocess.run(["true"], check=True)

def test_with_two_forks():
    count_job()
    count_job()
"""


@pytest.mark.parametrize(("budget", "status"), [(3, pytest.ExitCode.OK), (2, pytest.ExitCode.TESTS_FAILED)])
def test_the_jobs_of_all_workers_of_pytest_count(budget, status, tmp_path, monkeypatch):
    (tmp_path / "test_jobs.py").write_text(THREE_JOBS)
    monkeypatch.setenv("PYTHONPATH", str(TESTS))
    plugins = ["--disable-plugin-autoload", "-p", "xdist.plugin", "-p", "support.job_budget"]
    command = [sys.executable, "-m", "pytest", *plugins, "-n", "2", f"--max-jobs={budget}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == status, done.stdout + done.stderr
    assert "2 passed" in done.stdout
    assert f"3 jobs, of a budget of {budget}" in done.stdout
    assert ("3 test_jobs.py" in done.stdout) == (budget < 3)
