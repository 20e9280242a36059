"""Clocks in real jobs: a re-plan sets them, a refusal is answered by all alike, and no bit depends on any of it."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from support.training import TINY, Starter, digests, fault, history_of, wait_until

from elaswave.reports.history import History
from elaswave.reports.summary import energy_of
from elaswave.run.event_fields import ClocksApplied

STEPS = 6
PIPELINE = ("--parallelism.stages", "2", "--dvfs.backend", "simulated", "--dvfs.tolerance", "0.02")
ALONE = """
import sys
from pathlib import Path
from elaswave.engines.pipeline.dvfs import backends

backends.Cpufreq.__init__.__defaults__ = (Path(sys.argv[1]),)
from elaswave.config import load
from support.configured import train

train(load(sys.argv[2], ["--dvfs.backend=cpufreq", "--dvfs.nominal_mhz=1800", "--training.steps=100000"]))
"""


def faulty(starter: Starter, folder: Path, *overrides: str) -> History:
    """A pipeline of two stages that goes on without rank 2, so that rank 0 has a stage alone."""
    words = [*PIPELINE, *overrides]
    faults = fault([2], "backward", 3)
    return history_of(starter, folder, workers=4, faults=faults, replace=False, steps=STEPS, overrides=words)


def rounds(history: History) -> list[dict[int, ClocksApplied]]:
    """After the loss, by commit, what each rank heard of its clock."""
    lost = max(one.epoch for one in history.recovered if one.lost)
    steps = sorted({clock.step for clock in history.clocks if clock.epoch == lost})
    return [{c.rank: c for c in history.clocks if c.epoch == lost and c.step == step} for step in steps]


@pytest.mark.slow
def test_a_loss_sets_clocks_and_no_bits(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    history = faulty(starter, folder)
    assert digests(history) == reference
    (settled,) = rounds(history)
    assert settled.keys() == {0, 1, 3}
    assert all(clock.settled and clock.mhz == clock.asked_mhz and clock.simulated for clock in settled.values())
    assert settled[0].mhz == 1100
    assert min(settled[1].mhz, settled[3].mhz) < 1000
    found = energy_of(history)
    assert found is not None
    assert found.simulated
    assert found.joules > 0
    last = [commit for commit in history.commits if commit.step == STEPS]
    assert [commit.step_nominal_s > commit.step_s for commit in last] == [True] * 3


@pytest.mark.slow
def test_what_is_refused_is_chosen_around(starter: Starter, folder: Path, reference: dict[int, str]) -> None:
    history = faulty(starter, folder, "--dvfs.simulated_caps", "0:1040,3:0")
    assert digests(history) == reference
    first, *_, last = rounds(history)
    assert (first[0].asked_mhz, first[0].mhz) == (1100, 1040)
    assert not any(clock.settled for clock in first.values())
    assert all(clock.settled and clock.mhz == clock.asked_mhz for clock in last.values())
    assert (last[0].mhz, last[3].mhz) == (1040, 1000)
    assert len({clock.reason for clock in last.values()}) == 1


@pytest.mark.slow
def test_a_worker_that_is_killed_leaves_its_clock_as_it_was(tmp_path: Path) -> None:
    limits = []
    for core in range(os.cpu_count() or 1):
        folder = tmp_path / f"cpu{core}/cpufreq"
        folder.mkdir(parents=True)
        known = {"cpuinfo_min_freq": 800_000, "cpuinfo_max_freq": 2_400_000}
        for name, khz in known.items():
            (folder / name).write_text(f"{khz}\n")
        limits.append(folder / "scaling_max_freq")
        limits[-1].write_text("2000000\n")
    config = tmp_path / "config.toml"
    config.write_text(TINY.format(steps=STEPS))
    worker = subprocess.Popen([sys.executable, "-c", ALONE, str(tmp_path), str(config)], stdout=subprocess.DEVNULL)
    try:
        wait_until(lambda: any(limit.read_text().strip() not in ("2000000", "") for limit in limits))
    finally:
        worker.send_signal(signal.SIGKILL)
        worker.wait()
    wait_until(lambda: all(limit.read_text().strip() == "2000000" for limit in limits))
