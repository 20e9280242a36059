"""The learning rates of a script's own optimizer, also in a run that the first release has begun."""

import json
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.state.checkpoint.manifests import MANIFEST_FILE

pytestmark = pytest.mark.usefixtures("torch_as_before")
STEPS = 8
SIZES = (f"--training.steps={STEPS}", "--training.train_batch_size=4", "--run.progress=false")
ONLY_OWN_STEPS = "--elasticity.script_state=off"  # or a resumed run would have the earlier rates, too


def rates(*words: str) -> dict[int, float]:
    """Train to the end; returns the learning rate of each step."""
    found = {}
    with ew.join(ew.load_config(None, [*SIZES, ONLY_OWN_STEPS, *words])) as job:
        data = TensorDataset(torch.ones(16, 1), torch.zeros(16, 1))
        model = job.pipeline([nn.Linear(1, 1)], data, loss=nn.MSELoss())
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=0.25), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            found[attempt.step] = optimizer.lr(attempt.step)
    return found


def test_a_training_of_the_first_release_goes_on_with_the_optimizers_rates(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
):
    kept = ["--checkpoint.every_steps=3", f"--checkpoint.folder={tmp_path}", "--checkpoint.keep=9"]
    assert rates(*kept) == dict.fromkeys(range(1, STEPS + 1), 0.25)
    file = tmp_path / "step-00000003" / MANIFEST_FILE
    told = json.loads(file.read_text())
    for name in ("run", "made", "rules"):
        del told[name]
    del told["config"]["training"]["device"]
    file.write_text(json.dumps(told))

    capfd.readouterr()
    later = ["--checkpoint.every_steps=3", f"--checkpoint.folder={tmp_path / 'later'}"]
    assert rates(*later, f"--checkpoint.resume={file.parent}") == dict.fromkeys(range(4, STEPS + 1), 0.25)
    assert capfd.readouterr().err.count("is of an earlier release") == 1
    rates(f"--checkpoint.resume={tmp_path / 'later/step-00000006'}")
    assert "earlier release" not in capfd.readouterr().err
