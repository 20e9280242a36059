"""Counts the jobs that tests start, and fails a run that has started more than `--max-jobs`.

A job is a `MiniJob`, a fork of a warm server, or a program of this environment, such as Python or torchrun.
A count is the same on every machine and under any load, which a time is not.
"""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

PROGRAMS = Path(sys.executable).parent
SHOWN_FILES = 5

_started = Counter()


def count_job() -> None:
    _started["jobs"] += 1


def _count_programs(config: pytest.Config) -> None:
    start = subprocess.Popen.__init__

    def counted(process, args, *others, **options) -> None:
        if isinstance(args, list | tuple) and Path(os.fsdecode(args[0])).parent == PROGRAMS:
            count_job()
        start(process, args, *others, **options)

    patch = pytest.MonkeyPatch()
    patch.setattr(subprocess.Popen, "__init__", counted)
    config.add_cleanup(patch.undo)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--max-jobs", type=int, help="fail if the tests start more jobs")


def pytest_configure(config: pytest.Config) -> None:
    if (limit := config.getoption("--max-jobs")) is not None:
        _count_programs(config)
        config.pluginmanager.register(JobBudget(limit))


class JobBudget:
    """The counts travel in the tests' reports, so xdist's controller has those of all its workers."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._jobs_by_file = Counter()

    @property
    def _is_exceeded(self) -> bool:
        return self._jobs_by_file.total() > self._limit

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Iterator[None]:
        report = yield
        report.jobs = _started.pop("jobs", 0)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._jobs_by_file[report.fspath] += getattr(report, "jobs", 0)  # the report of a crashed worker has none

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._is_exceeded and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.write_line(f"{self._jobs_by_file.total()} jobs, of a budget of {self._limit}")
        if self._is_exceeded:
            terminalreporter.write_line("error: too many jobs; fold or delete some. These files start most:", red=True)
            for file, jobs in self._jobs_by_file.most_common(SHOWN_FILES):
                terminalreporter.write_line(f"{jobs:5} {file}")
