"""The run of a config keeps its last step, and so does any run that ends early."""

import re
import shutil
from pathlib import Path

import pytest
from support.training import WAIT_TIMEOUT_S, MiniJob, digests, digests_alone, fault, history_of

from elaswave.errors import BenchError
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import read_manifest

KEEPING = ("--checkpoint.save_last=true", "--parallelism.stages=2")


@pytest.mark.slow
def test_a_later_run_resumes_from_it(starter, folder):
    runs = [folder / f"2026010{day}-000000-run" for day in (1, 2, 3)]
    for run, resume, steps in zip(runs, ("auto", "auto", runs[0]), ([1, 2], [3], [3]), strict=True):
        words = (*KEEPING, f"--checkpoint.resume={resume}")
        trained = digests(history_of(starter, run, workers=2, steps=steps[-1], overrides=words))
        assert [*trained] == steps
        assert read_manifest(folders.resolve(str(run))).digest == trained[steps[-1]]


@pytest.mark.slow
def test_a_job_that_gives_up_saves_the_shard_of_the_dead_from_its_snapshot(starter, folder):
    words = (*KEEPING, "--elasticity.tries=1")
    with MiniJob(starter, folder, workers=3, faults=fault([0], "backward"), overrides=words, replace=False) as job:
        while job.running:
            assert job.ended(WAIT_TIMEOUT_S), job.log()
    saved = folders.resolve(str(folder), damage=report_damage)
    assert read_manifest(saved).digest == digests_alone(starter, 6)[2]


def test_a_save_that_fails_goes_to_another_place_and_fails_the_job(starter, folder):
    folder.mkdir(exist_ok=True)
    (folder / folders.LAST_SUBFOLDER).touch()
    with pytest.raises(BenchError, match="the training has finished, but its last checkpoint of step 2") as caught:
        history_of(starter, folder, workers=2, steps=2, overrides=KEEPING)
    named = re.search(r"Step 2 is saved in (\S+)", str(caught.value))
    assert named, caught.value
    assert not report_damage(Path(named[1]))
    shutil.rmtree(Path(named[1]).parent)
