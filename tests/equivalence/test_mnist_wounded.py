"""Jobs in the protocol of GEM have the bits of one worker, also if workers are killed where tasks change."""

import re
from pathlib import Path

import pytest
from support import payloads, warm
from support.torchrun_job import ROOT, TrainJob
from support.training import MiniJob, Starter, digests, fault

from elaswave.config import load
from elaswave.run.monitor.history import config_toml

pytest.importorskip("mlxtend")
SCRIPT = str(ROOT / "tests/support/gem_script.py")
OUTCOME = re.compile(r"bits (\w+) projected (\d+)")


def test_a_ready_config_loses_two_workers(starter: Starter, tmp_path: Path) -> None:
    values = load(payloads.FOLDER / "rotated_mnist.toml").model_dump(mode="json")
    values["training"]["steps"] = 12
    values["data"]["switches"] = [{"step": step, "source": "rotated mnist"} for step in (5, 9)]
    config = config_toml(values)
    with MiniJob(starter, tmp_path / "alone", workers=1, config=config) as job:
        alone = job.wait()
    faults = fault([1], "commit", 4) + fault([0], "backward", 9)
    with MiniJob(starter, tmp_path / "wounded", config=config, faults=faults, replace=False) as job:
        wounded = job.wait()
    assert len(wounded.faults) == 2
    assert len(digests(alone)) == 12
    assert digests(wounded) == digests(alone)


@pytest.mark.slow
def test_gem_in_a_loop_loses_workers_and_new_ones_get_its_memory(job: TrainJob, tmp_path: Path) -> None:
    alone = warm.run([SCRIPT, f"--checkpoint.folder={tmp_path}/saved", "--checkpoint.every_steps=14"], timeout_s=150)
    assert alone.returncode == 0, alone.stderr
    (expected,) = OUTCOME.findall(alone.stdout)
    assert int(expected[1]) > 0
    resumed = warm.run([SCRIPT, f"--checkpoint.resume={tmp_path}/saved/step-00000014"], timeout_s=150)
    assert OUTCOME.findall(resumed.stdout) == [expected], resumed.stderr
    faults = tmp_path / "faults.toml"
    faults.write_text(fault([1], "commit", 6) + fault([0], "forward", 14))
    agent = job.torchrun(3, command=[SCRIPT], environment={"ELASWAVE_FAULTS": str(faults), "ELASWAVE_SPARES": "2"})
    assert job.ended(agent) == 0, job.story()
    assert len(job.history().faults) == 2, job.story()
    assert OUTCOME.findall(job.output(agent)) == [expected] * 3, job.story()
