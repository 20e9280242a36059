"""A plugin that records how each test has last ended, so that short runs add up to the whole suite."""

import hashlib
import json
import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

CODE = ("elaswave/**/*", "tests/**/*", "examples/**/*", "configs/**/*", "*.py", "pyproject.toml", "constraints.txt")
NOT_CODE = (".pyc", ".so", ".md")
UNKNOWN_S = 15.0  # the guess for a test that has never run
OUTCOMES = ("passed", "skipped", "failed")  # a test has the last one among those of its phases
TIME_IS_OVER = "left for the next run"


class Entry(NamedTuple):
    """`began`: wall seconds at the start of its run. `code`: see `digest_of_code`."""

    test: str
    outcome: str
    seconds: float
    began: float
    code: str


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--ledger", type=Path, help="record the results in this file")
    parser.addoption("--minutes", type=float, help="with --ledger: run the most overdue tests for so long")


def pytest_configure(config: pytest.Config) -> None:
    path, minutes = config.getoption("--ledger"), config.getoption("--minutes")
    if minutes is not None and not (path and minutes > 0):
        raise pytest.UsageError("--minutes needs a number above 0, and --ledger")
    if path:
        config.pluginmanager.register(Ledger(config, path.absolute(), 60 * (minutes or math.inf)))


def digest_of_code(root: Path) -> str:
    """Of the contents, so neither a commit nor a change of the manual outdates a result."""
    digest = hashlib.sha256()
    for path in sorted(path for pattern in CODE for path in root.glob(pattern)):
        if path.suffix not in NOT_CODE and path.is_file():
            digest.update(bytes(path.relative_to(root)) + hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()[:16]


def read(path: Path, before: float = math.inf) -> dict[str, Entry]:
    entries = []
    for line in path.read_text().splitlines() if path.exists() else ():
        with suppress(ValueError, TypeError):  # a killed run may leave half a line
            entries.append(Entry(**json.loads(line)))
    return {entry.test: entry for entry in entries if entry.began < before}


def most_overdue(tests: Sequence[str], entries: Mapping[str, Entry], seconds: float, processes: int) -> list[str]:
    """Choose failed tests, then those that never ran, then the oldest. One process runs all those of a file."""

    def urgency(test: str) -> tuple[int, float]:
        entry = entries.get(test)
        return (1, 0.0) if entry is None else (0 if entry.outcome == "failed" else 2, entry.began)

    by_file: dict[str, list[str]] = {}
    planned_s = Counter()
    for test in sorted(tests, key=urgency):
        file = test.partition("::")[0]
        if planned_s[file] < seconds and planned_s.total() < processes * seconds:
            by_file.setdefault(file, []).append(test)
            planned_s[file] += entries[test].seconds if test in entries else UNKNOWN_S
    return [test for of_file in by_file.values() for test in of_file]


def balance(tests: Sequence[str], entries: Mapping[str, Entry], code: str) -> str:
    counts = Counter(entries[test].outcome for test in tests if test in entries and entries[test].code == code)
    return (
        f"{len(tests) - counts['passed']} of {len(tests)} tests have not passed on this code: "
        f"{counts['failed']} failed, {counts['skipped']} skipped, {len(tests) - counts.total()} to run"
    )


class Ledger:
    """With xdist, each worker chooses the same tests, and their controller writes."""

    def __init__(self, config: pytest.Config, path: Path, seconds: float) -> None:
        self._path = path
        self._seconds = seconds
        self._worker: Mapping[str, Any] = getattr(config, "workerinput", {})
        self._began: float = self._worker.get("began", time.time())
        self._code = "" if self._worker else digest_of_code(config.rootpath)
        self._deadline: float | None = None
        self._tests: list[str] = []
        self._reports: dict[str, list[pytest.TestReport]] = {}

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:
        node.workerinput["began"] = self._began

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._tests = getattr(node, "workeroutput", {}).get("tests", self._tests)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> Iterator[None]:
        yield
        by_id = {item.nodeid: item for item in items}
        self._tests = getattr(config, "workeroutput", {})["tests"] = [*by_id]
        if self._seconds < math.inf:
            entries = read(self._path, before=self._began)  # the same for a worker that replaces a crashed one
            chosen = most_overdue(self._tests, entries, self._seconds, self._worker.get("workercount", 1))
            items[:] = map(by_id.pop, chosen)
            config.hook.pytest_deselected(items=[*by_id.values()])

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        if self._deadline is None:
            self._deadline = time.monotonic() + self._seconds
        elif time.monotonic() > self._deadline:
            pytest.skip(TIME_IS_OVER)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Add a line after each test, so that an interrupted run keeps what it has shown."""
        if self._worker:
            return
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when in ("setup", "call"):  # the last is its teardown, or its worker's crash
            return
        reports = self._reports.pop(report.nodeid)
        outcome = max((phase.outcome for phase in reports), key=OUTCOMES.index)
        if outcome == "skipped" and TIME_IS_OVER in str(reports[0].longrepr):
            return
        entry = Entry(report.nodeid, outcome, sum(phase.duration for phase in reports), self._began, self._code)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(json.dumps(entry._asdict()) + "\n")

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        if self._tests:
            terminalreporter.write_line(balance(self._tests, read(self._path), self._code))
