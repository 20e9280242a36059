"""A ramp and later blends keep their bits through kills in the steps of the changes, also after a resume.

Meanwhile the data of the switch is made, and a folder gets a shard that no replacement may read.
"""

from pathlib import Path

import numpy as np
import pytest
from support.training import PATIENT, TINY, Starter, digests, fault, history_of

from elaswave.faults.checker import check
from elaswave.state.checkpoint.manifests import read_manifest

PLAN = """
[data]
source = "tokens"
blend = [{ path = "FOLDER/0.npy", weight = 6 }, { path = "FOLDER/code", weight = 2 }]
held_out = 3
[[data.switches]]
step = 5
source = "tokens"
blend = [{ path = "FOLDER/2.npy", weight = 1 }, { path = "FOLDER/0.npy", weight = 1 }]
"""
RAMP = ("--training.rampup_batch_size=2,6,30", "--checkpoint.every_steps=2", "--checkpoint.keep=9")
"""Steps 1 to 5 have one micro-batch, so that workers are idle; steps 6 and 7 have four, then seven and eight follow."""


@pytest.mark.slow
def test_kills_in_the_steps_of_changes_keep_the_bits_of_one_worker(starter: Starter, folder: Path):
    for name in ("code", "coming/code"):
        (folder / name).mkdir(parents=True)
    for number, name in enumerate(("0", "code/1", "2", "coming/code/3")):
        np.save(folder / f"{name}.npy", np.random.default_rng(number).integers(256, size=4000, dtype=np.uint16))

    def train(name: str, *settings: str, **options: object) -> dict[int, str]:
        config = TINY.format(steps=10) + PLAN.replace("FOLDER", str(folder))
        overrides = [*PATIENT, *RAMP, *settings]
        return digests(history_of(starter, folder / name, config=config, overrides=overrides, **options))

    alone = train("alone", workers=1)
    # One rank is spared, as replacements may come too late to get the state.
    kills = fault([0], "vote", 5) + fault([1], "backward", 6) + fault([3], "gather", 8)
    resume = f"--checkpoint.resume={folder}/alone/checkpoints/step-00000002"
    (folder / "2.npy").rename(folder / "coming/2.npy")
    later = "--run.callbacks=support.later_files:LaterFiles"
    killed = train("killed", resume, later, "--parallelism.stages=2", workers=4, faults=kills)
    assert killed == {step: digest for step, digest in alone.items() if step > 2}
    place = read_manifest(folder / "killed/checkpoints/step-00000010").place
    assert [source.count for source in place.sources] == [6 + 32, 2, 32]
    assert check(folder / "killed")[0].looked_at == "8 steps, after 1 earlier run"
