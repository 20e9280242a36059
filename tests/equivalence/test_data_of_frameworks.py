"""A replacement reads the data of a framework's loop as the others do: at their epoch, and their place in a stream."""

from pathlib import Path

import pytest
from support.training import ROOT, MiniJob, Starter, digests, fault, warm_starter

SCRIPT = str(ROOT / "tests/support/epochs_script.py")

warm = warm_starter("datasets", "transformers.trainer", "elaswave.integrations.transformers")


@pytest.mark.slow
@pytest.mark.parametrize("what", ["trainer", "stream", "accelerate"])
def test_replacements_train_the_batches_of_one_process(what: str, warm: Starter, tmp_path: Path):
    def on(workers: int) -> dict[str, object]:
        script = [SCRIPT, what, str(workers), str(tmp_path / f"out-{workers}")]
        return {"workers": workers, "script": script, "variables": {"ELASWAVE_WORKERS": "2"}}

    with MiniJob(warm, tmp_path / "one", **on(1)) as job:
        reference = digests(job.wait())
    with MiniJob(warm, tmp_path / "two", faults=fault([1], "forward", 9) + fault([0], "backward", 19), **on(2)) as job:
        history = job.wait()
    assert digests(history) == reference
    assert len(history.faults) == 2
    assert sum(commit.step == 22 for commit in history.commits) == 2, "both replacements have trained"
