"""`elaswave launch` and `elaswave demo` with the real trainer: the same bits through a kill, and nothing left behind,
however they end."""

import json
import os
import re
import select
import signal
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from support.agents import END_S, LOOK_S, processes_of
from support.terminal import CTRL_C, HIDES_CURSOR, SHOWS_CURSOR, Terminal
from support.torchrun_job import CONFIG, ROOT, STEPS, TrainJob, left_in_shared_memory
from support.training import wait_until

from elaswave.base.clock import Deadline

ELASWAVE = [sys.executable, "-m", "elaswave.cli.main"]
TIMEOUT_S = 150.0
ENDLESS = CONFIG.replace('name = "support.paced:AdamW"\n', "").replace(f"steps = {STEPS}", "steps = 100000")
"""For jobs that are interrupted: no code of a user's, which would be tried out first."""
DEMO_FAULTS = """
[[fault]]
ranks = [2]
step = 12
spare_by = 5000
"""


@pytest.mark.slow
def test_launch_goes_on_through_a_kill(job: TrainJob, fault_free: dict[int, str]):
    """It keeps its backend, whatever torchrun is told by variables."""
    words = [*ELASWAVE, "launch", str(job.config), "--workers", "3", "--agents", "2", "--elasticity.spares=0"]
    command = job.start(words, {"PET_STANDALONE": "1"})
    job.replace_one()
    job.finish(fault_free, [0])
    shown = job.output(command)
    assert "recovered in" in shown
    assert "\x1b" not in shown, "plain lines where there is no terminal"


@pytest.fixture
def place(tmp_path: Path) -> Path:
    """A folder with a demo of tiny steps."""
    (tmp_path / "configs/train").mkdir(parents=True)
    (tmp_path / "configs/faults").mkdir()
    (tmp_path / "configs/train/gpt_tiny.toml").write_text(CONFIG)
    (tmp_path / "configs/faults/demo.toml").write_text(DEMO_FAULTS)
    return tmp_path


class Session:
    """Commands on terminals in one folder; afterwards nothing of them may be left."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self._terminals: list[Terminal] = []

    def run(self, *words: str) -> Terminal:
        left_out = ("ELASWAVE_", "PET_", "COLUMNS", "LINES")  # the last two would override the terminal's size
        environment = {name: value for name, value in os.environ.items() if not name.startswith(left_out)}
        environment |= {
            "PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}:{self.place}",
            "PACED_UNTIL": str(self.place / "hurry"),
            "MARK": str(self.place),
        }
        terminal = Terminal([*ELASWAVE, *words], cwd=self.place, env=environment, size=(40, 100))
        self._terminals.append(terminal)
        return terminal

    def left_over(self) -> dict[int, str]:
        deadline = Deadline(END_S)
        while (found := processes_of(str(self.place))) and not deadline.passed():
            select.select([], [], [], LOOK_S)
        return found

    def close(self) -> None:
        for terminal in self._terminals:
            terminal.close()


@pytest.fixture
def session(place: Path) -> Iterator[Session]:
    one = Session(place)
    yield one
    one.close()
    assert not one.left_over()


def check_interrupted(session: Session, terminal: Terminal) -> None:
    """The end that a person expects of Ctrl-C."""
    assert terminal.wait_end(TIMEOUT_S) == 128 + signal.SIGINT, terminal.text
    assert "Traceback" not in terminal.text
    assert terminal.raw.rfind(SHOWS_CURSOR) >= terminal.raw.rfind(HIDES_CURSOR)
    assert not session.left_over()
    assert not left_in_shared_memory(session.place / "runs/latest")


COMMANDS = {"launch": ["launch", "configs/train/gpt_tiny.toml", "--workers", "3"], "demo": ["demo", "--workers", "3"]}


MOMENTS = {"import": "starting 3 workers", "formation": r"step 0/", "training": r"step [1-9]\d*/"}
USUAL = ("launch", "import")
"""The test of a second Ctrl-C interrupts a training; and the demo is launched as other jobs are."""


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("command", "shown"),
    [
        pytest.param(
            words, shown, id=f"{command}-{moment}", marks=[] if (command, moment) == USUAL else [pytest.mark.slow]
        )
        for command, words in COMMANDS.items()
        for moment, shown in MOMENTS.items()
    ],
)
def test_ctrl_c_at_any_time_leaves_nothing_behind(session: Session, command: Sequence[str], shown: str):
    (session.place / "configs/train/gpt_tiny.toml").write_text(ENDLESS)
    terminal = session.run(*command)
    terminal.wait_text(shown, TIMEOUT_S)
    terminal.type(CTRL_C)
    check_interrupted(session, terminal)


LISTS_MODULES = """
import json, os, signal, sys, threading

def write(*_):
    files = {name: module.__file__ for name, module in [*sys.modules.items()] if name.startswith("elaswave")}
    with open(f"{os.getpid()}.partial", "w") as file:
        json.dump(files, file)
    os.rename(file.name, f"{os.getpid()}.modules")
    threading.Event().wait()  # so the step never ends, and one Ctrl-C doesn't stop the job

signal.signal(signal.SIGPROF, write)
"""
OF_SCRIPTS = (
    r"elaswave\.(script|integrations|engines\.(loop|sharded)|launch\.(unedited|write_sandbox|restarts\.(agent|worker)))"
)


def check_only_the_core_is_loaded(place: Path) -> None:
    workers = [pid for pid, command in processes_of(str(place)).items() if " -u -m elaswave.train" in command]
    assert len(workers) >= 3
    for pid in workers:
        os.kill(pid, signal.SIGPROF)
        wait_until((listing := place / f"{pid}.modules").exists)
        files = json.loads(listing.read_text())
        assert [name for name in files if re.match(OF_SCRIPTS, name)] == []
        assert sum(Path(file).read_text().count("\n") for file in files.values()) < 60_000


def test_workers_load_only_the_core_and_a_second_ctrl_c_ends_at_once(session: Session):
    (session.place / "configs/train/gpt_tiny.toml").write_text(ENDLESS)
    (session.place / "sitecustomize.py").write_text(LISTS_MODULES)
    terminal = session.run(*COMMANDS["launch"], "--elasticity.leave_timeout_s=60")
    terminal.wait_text(r"step \d\d+/", TIMEOUT_S)
    check_only_the_core_is_loaded(session.place)
    terminal.type(CTRL_C)
    terminal.wait_text("repeat it to stop at once", TIMEOUT_S)
    terminal.type(CTRL_C)
    check_interrupted(session, terminal)


@pytest.mark.slow
def test_the_demo_needs_a_rank_to_kill(session: Session):
    terminal = session.run("demo", "--workers", "2")
    assert terminal.wait_end(TIMEOUT_S) == 2
    assert "--workers = 2: give at least 3" in terminal.text
