"""Jobs in the protocol of GEM have the bits of one worker, also if workers are killed where tasks change."""

from pathlib import Path

import pytest
from support import payloads
from support.training import MiniJob, Starter, digests, fault

from elaswave.config import load
from elaswave.run.monitor.history import config_toml

pytest.importorskip("mlxtend")


@pytest.mark.slow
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
