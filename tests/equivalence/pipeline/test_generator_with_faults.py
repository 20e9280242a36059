"""A generator that adapts to words has the bits of one worker when others are killed beside it."""

from pathlib import Path

import pytest
import torch
from support.training import Starter, check_resume, digests, fault, history_of

from elaswave.config import from_mapping, load
from elaswave.lab.bench import styles
from elaswave.reports.history import config_toml

READY = Path(__file__).parents[3] / "configs/train/generator.toml"


@pytest.mark.slow
def test_kills_leave_the_bits_of_one_worker(starter: Starter, folder: Path, tmp_path: Path) -> None:
    pytest.importorskip("sklearn")
    world = styles.make_world(1, styles.Scale(encoder_steps=10, generator_steps=5, judge_steps=1))
    draws = torch.Generator().manual_seed(0)
    wording = styles.find_wording(world.encoders, "plain digit", "thick digit", draws, steps=50)
    styles.save(world, wording, tmp_path / "world")
    values = load(READY).model_dump(mode="json")
    values["model"] |= {"base": str(tmp_path / "world")}
    values["training"] |= {"steps": 8}
    config = config_toml(from_mapping(values).model_dump(mode="json"))
    alone = digests(history_of(starter, folder / "alone", config=config, workers=1))
    faults = fault([1], "backward", 3) + fault([0, 2], "step", 5)
    history = history_of(starter, folder / "faulty", config=config, workers=4, faults=faults)
    assert digests(history) == alone
    assert len(history.faults) == 3
    check_resume(starter, folder, config, 5)
