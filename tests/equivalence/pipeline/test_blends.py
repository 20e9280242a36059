"""Each source of a blend goes on where its checkpoint says, also on a worker that has read no checkpoint."""

from pathlib import Path

import numpy as np
import pytest
from support.training import PATIENT, TINY, Starter, digests, fault, history_of

from elaswave.state.checkpoint.manifests import read_manifest


@pytest.mark.slow
def test_a_replacement_goes_on_from_the_counts_of_another_order(starter: Starter, folder: Path):
    folder.mkdir()
    for number in range(3):
        np.save(folder / f"{number}.npy", np.random.default_rng(number).integers(256, size=4000, dtype=np.uint16))

    def train(name: str, weights: tuple[int, ...], steps: int, *settings: str, **options: object):
        """Return the digests of a run, and the counts in its last checkpoint."""
        parts = [f'[[data.blend]]\npath = "{folder}/{n}.npy"\nweight = {weight}\n' for n, weight in enumerate(weights)]
        config = TINY.format(steps=steps) + '[data]\nsource = "tokens"\n' + "".join(parts)
        overrides = [*PATIENT, "--checkpoint.every_steps=2", *settings]
        history = history_of(starter, folder / name, config=config, overrides=overrides, **options)
        return digests(history), read_manifest(folder / name / f"checkpoints/step-{steps:08d}").samples_read

    assert train("first", (6, 1, 1), 2, workers=1)[1] == (24, 4, 4)
    resume = f"--checkpoint.resume={folder}/first/checkpoints/step-00000002"
    alone = train("alone", (1, 1, 2), 6, resume, workers=1)
    assert alone[1] == (24 + 16, 4 + 16, 4 + 32)
    kill = fault([0], "backward", 4)
    assert train("killed", (1, 1, 2), 6, resume, "--elasticity.min_workers=2", workers=2, faults=kill) == alone
