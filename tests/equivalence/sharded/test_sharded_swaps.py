"""A standby takes part in the very step of a sharded model that was hit, and no bit changes."""

import re
import signal
import tomllib
from functools import cache
from pathlib import Path

import pytest
from support import warm
from support.training import ROOT, MiniJob, Starter, fault

from elaswave.run.events import Phase

SCRIPT = str(ROOT / "tests/support/scripts/swapped_script.py")
BITS = re.compile(r"^bits .*", re.MULTILINE)
WORKERS = 4
slow = pytest.mark.slow


@cache
def alone(kind: str) -> set[str]:
    done = warm.run([SCRIPT, kind], timeout_s=150)
    assert done.returncode == 0, done.stderr
    return {*BITS.findall(done.stdout)}


def train(starter: Starter, folder: Path, kind: str, faults: str, die: str = "", **variables: str) -> set[int]:
    """Checks the bits; returns the steps that fewer than all workers have committed."""
    variables = {"SWAPS": "60", "DIE": die, "MARKS": str(folder)} | variables
    with MiniJob(starter, folder, workers=WORKERS, script=[SCRIPT, kind], faults=faults, variables=variables) as job:
        history = job.wait(200)
    output = (folder / "workers.log").read_text()
    num_kills = sum(len(entry["ranks"]) for entry in tomllib.loads(faults)["fault"]) + len(die.split()) // 2
    assert job.statuses.count(-signal.SIGKILL) == num_kills, output
    assert "Traceback" not in output, output
    assert {*BITS.findall(output)} == alone(kind) != set(), output
    return {step for step in range(1, 9) if sum(commit.step == step for commit in history.commits) < WORKERS}


@pytest.mark.slow
def test_within_the_batches_and_after_them(starter, tmp_path):
    faults = fault([1], "forward", 4) + fault([2], "reduce", 7)
    assert train(starter, tmp_path, "plain", faults, die="update 6") == set()


@slow
def test_what_the_first_lines_of_a_step_do_to_a_library_happens_once(starter, tmp_path):
    assert train(starter, tmp_path, "scheduled", fault([1], "forward", 3) + fault([0], "forward", 8)) == set()


@slow
@pytest.mark.parametrize("kind", ["barrier", "branch"])
def test_the_survivors_go_on_where_a_standby_could_not_follow_them(kind, starter, tmp_path):
    assert 3 in train(starter, tmp_path, kind, fault([1], "forward", 3))


@slow
def test_the_survivors_go_on_when_a_standby_takes_too_long(starter, tmp_path):
    assert 3 in train(starter, tmp_path, "plain", fault([1], "forward", 3), REPLAY_S="-60")


@slow
def test_between_two_steps_and_twice_in_one(starter, tmp_path):
    between = fault([1], "commit", 2) + fault([2], "snapshot", 4) + fault([3], "snapshot", 6, nth=2)
    train(starter, tmp_path, "plain", between + fault([0], "forward", 8), die="update 8")


@slow
@pytest.mark.draw(2)
@pytest.mark.parametrize(
    "second",
    [
        *(fault([3], phase, 3) for phase in (Phase.RELINK, Phase.RESTORE, Phase.MIGRATE)),
        *(fault([1], phase, 3, newcomer=True) for phase in (Phase.RESTORE, Phase.MIGRATE)),
        *(fault([rank], "forward", 3, nth=2) for rank in (0, 3)),
        *(fault([rank], "reduce", 3) for rank in (1, 3)),
    ],
)
def test_another_failure_in_the_midst(second, starter, tmp_path):
    train(starter, tmp_path, "plain", fault([1], "forward", 3) + second)
