"""EWC with LoRA has the bits of one worker, if others are killed in the measurement and in the training."""

from pathlib import Path

import pytest
from support.tiny_gpt2 import save_tiny_gpt2
from support.training import ROOT, MiniJob, Starter, digests, fault


@pytest.mark.slow
def test_the_example_loses_workers_and_ends_as_in_one_process(starter: Starter, tmp_path: Path) -> None:
    model = save_tiny_gpt2(tmp_path / "model")
    script = [str(ROOT / "examples/facts.py"), f"--model={model}", "--texts=32", "--steps=4", "--strength=100"]
    with MiniJob(starter, tmp_path / "alone", workers=1, script=script) as job:
        alone = digests(job.wait())
        last_line = next(line for line in job.log().splitlines() if line.startswith("after: "))
    faults = fault([2], "forward", 2) + fault([0], "forward", 5)
    with MiniJob(starter, tmp_path / "wounded", workers=3, script=script, faults=faults) as job:
        history = job.wait()
        assert len(history.faults) == 2
        assert digests(history) == alone
        assert last_line in job.log()
