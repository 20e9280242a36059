"""Each command of the README, typed as it stands, shows what the README says. Times are not judged."""

import os
import re
import shlex
import sys
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support import warm
from support.documented import ROOT, scripts_in
from support.terminal import Terminal

TIMEOUT_S = 400
PIPELINE = "configs/train/gpt_pipeline.toml"
TORCHRUN = f"torchrun --rdzv-backend=elaswave --nproc-per-node=4 -m elaswave.train --config {PIPELINE}"
KILL = "elaswave inject kill 3"
REPORT = "elaswave report"
FAULTS = f"elaswave launch {PIPELINE} --workers 4 --faults configs/faults/kill_recovering.toml"
CHECK = "elaswave check latest"
SHOWS = {
    "elaswave demo": ["died: SIGKILL", "bitwise identical"],
    "elaswave launch configs/train/llama_parallel.toml --workers 4": ["lighthouse", "step 12/12"],
    f"elaswave plan {PIPELINE} --lose 3": [r"0-3 \| 4-7", r"0-4 \| 5-7", "1: 16 "],
    f"elaswave plan {PIPELINE} --lose 3 --dvfs.backend simulated": [r"simulated devices: 1 raised.*step time -\d"],
    "elaswave bench migration --workers 4 --widths 384 --repetitions 2": [
        "share of the stall that is saved",
        "bytes per rank, interleaved / contiguous.* yes",
        "every step's digest equals that of one worker",
    ],
    "elaswave bench snapshot --sizes 1 --repetitions 4": ["no copies", "2 copies", "added"],
    "elaswave bench communicator --parts recovery --ranks 8": ["full rebuild.* / .*edit.*, 8 ranks"],
    "elaswave launch configs/train/classp.toml --workers 2": [r"digits.*\d %", r"clusters.*\d %"],
    "elaswave launch configs/train/ewc.toml --workers 2": [r"digits.*\d %", r"permuted digits.*\d %"],
    "elaswave run --workers 2 train.py": ["step 300/300"],
    "elaswave doctor": ["jobs can run here"],
}
"""The commands that need no other one, and patterns of what they print."""

pytestmark = pytest.mark.timeout(TIMEOUT_S + 60)


@pytest.fixture
def start(tmp_path):
    """Types a command on a terminal of its own, in a folder with only the configs and the quickstart's script."""
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    (tmp_path / "train.py").write_text(scripts_in("docs/quickstart.md")["train.py"])
    left_out = ("ELASWAVE_", "PET_", "COLUMNS", "LINES")
    variables = {name: value for name, value in warm.inherited().items() if not name.startswith(left_out)}
    variables["PATH"] = os.pathsep.join([str(Path(sys.executable).parent), variables["PATH"]])
    with ExitStack() as terminals:
        yield lambda command: terminals.enter_context(
            closing(Terminal(shlex.split(command), cwd=tmp_path, env=variables, size=(60, 200)))
        )


def assert_shows(terminal, *patterns):
    assert terminal.wait_end(TIMEOUT_S) == 0, terminal.text
    sys.stdout.write(terminal.text)
    assert [pattern for pattern in patterns if not re.search(pattern, terminal.text)] == [], terminal.text


def test_every_command_of_the_readme_has_a_test():
    readme = (ROOT / "README.md").read_text()
    typed = set(re.findall(r"(?:^|`)((?:elaswave|torchrun) [^`\n]+)", readme, re.MULTILINE))
    assert typed == {TORCHRUN, KILL, REPORT, FAULTS, CHECK, *SHOWS}


@pytest.mark.slow
def test_a_kill_under_torchrun_moves_a_layer_and_the_report_shows_it(start):
    job = start(TORCHRUN)
    job.wait_text(r"step [1-9]\d*/40", TIMEOUT_S)
    assert_shows(start(KILL))
    recovery = (r"rank 3 \(pid \d+\) died: SIGKILL", r"micro-batches 8\+8 \| 16", r"recovered in .*; step \d+ ended")
    assert_shows(job, *recovery, "step 40/40")
    assert_shows(start(REPORT), "MTTR", r"\d tokens/s", "goodput")


@pytest.mark.slow
def test_the_scenario_kills_two_workers_and_the_check_finds_nothing(start):
    assert_shows(start(FAULTS), "kill in backward, kill in restore", "step 40/40")
    assert_shows(start(CHECK), "ok: every sample was trained once", "ok: workers that did not fail kept")


@pytest.mark.slow
@pytest.mark.parametrize("command", SHOWS)
def test_a_command_shows_what_the_readme_says(command, start):
    assert_shows(start(command), *SHOWS[command])
