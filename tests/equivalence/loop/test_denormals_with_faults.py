"""Whoever comes into a job does with denormals as that has begun, also one that goes on from an earlier release."""

from pathlib import Path

import pytest
from support.checkpoint_parts import forget_denormals
from support.torchrun_job import run_to_end
from support.training import MiniJob, Starter, digests, fault, history_of
from test_own_loop import SCRIPT, alone, bits

from elaswave.state.checkpoint import folders

FAINT = ("--optimizer.lr=1e-39", "--optimizer.schedule=constant", "--optimizer.warmup_steps=0")
"""Every update of a weight that begins at zero is a denormal."""
SAVED = ("--checkpoint.every_steps=2", "--checkpoint.keep=9")


@pytest.mark.slow
def test_layers_go_on_as_they_have_begun(starter: Starter, tmp_path: Path):
    found = {}
    for how in ("keep", "flush"):
        overrides = [*FAINT, *SAVED, f"--training.denormals={how}"]
        found[how] = digests(history_of(starter, tmp_path / how, workers=1, overrides=overrides))
    assert found["keep"][1] != found["flush"][1]
    with MiniJob(starter, tmp_path / "new", overrides=FAINT, faults=fault([1], "forward", 3)) as job:
        assert digests(job.wait()) == found["flush"]
    old = tmp_path / "keep" / folders.SUBFOLDER / "step-00000002"
    assert forget_denormals(old) == {"keep"}
    resume = [*FAINT, f"--checkpoint.resume={old}"]
    with MiniJob(starter, tmp_path / "old", overrides=resume, faults=fault([0], "commit", 4)) as job:
        assert digests(job.wait()) == {step: one for step, one in found["keep"].items() if step > 2}


@pytest.mark.slow
def test_a_loop_goes_on_as_it_has_begun(tmp_path: Path):
    kept = alone("faint", "--training.denormals=keep", *SAVED, f"--checkpoint.folder={tmp_path / 'keep'}")
    assert bits(kept) != bits(alone("faint"))
    old = tmp_path / "keep" / "step-00000002"
    assert forget_denormals(old) == {"keep"}
    faults = [([1], "forward", 4), ([0], "reduce", 6)]
    environment = {"ELASWAVE_SPARES": "1", "COMPLETE_AT": "5"}
    shown = run_to_end(tmp_path, 2, [SCRIPT, "faint", f"--checkpoint.resume={old}"], environment, faults=faults)
    assert bits(shown) == bits(kept), shown
