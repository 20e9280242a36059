"""Held-out samples are never trained, and their figures are those of plain torch."""

import pytest
import torch
from support.configured import train
from support.events import Memory
from support.huggingface import save_config
from torch import nn

from elaswave.cli import export
from elaswave.config import load
from elaswave.engines.pipeline.data.dataset import split_data
from elaswave.engines.pipeline.evaluation import Evaluation, count_correct, is_due
from elaswave.errors import ConfigError
from elaswave.run.events import Recorder

SMALL = ["--training.steps=3", "--training.train_batch_size=4", "--model.sequence_length=16", "--data.held_out=7"]


def evaluations_of(words, monkeypatch):
    """Return the events of the evaluations, after checking that the steps are those of a run without any."""
    runs = Memory(), Memory()
    config = load(None, [*SMALL, "--data.evaluate_every_steps=1", *words])
    train(config, recorder=Recorder((runs[0],)))
    monkeypatch.delenv("ELASWAVE_RUN_FOLDER", raising=False)
    monkeypatch.setattr(Evaluation, "run_if_due", lambda self: False)
    train(config, recorder=Recorder((runs[1],)))
    digests = [[event["digest"] for event in run.events if event["kind"] == "step_committed"] for run in runs]
    assert digests[0] == digests[1] != []
    return [event for event in runs[0].events if event["kind"] == "held_out"]


def test_the_figures_are_those_of_transformers_for_the_end_of_the_text(tmp_path, monkeypatch):
    transformers = pytest.importorskip("transformers")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(tmp_path))
    save_config(tmp_path / "base", "gpt2")
    text = " ".join(map(str, range(200))).encode()[: 30 * 16 + 1]
    (tmp_path / "a.txt").write_bytes(text)
    words = ["--model.name=transformers", "--model.path=base", "--data.source=text", "--data.path=a.txt"]
    last = evaluations_of(words, monkeypatch)[-1]
    export.run([str(tmp_path), "tuned", "--transformers"])
    rows = torch.tensor([*text]).unfold(0, 17, 16)[-7:]
    output = transformers.AutoModelForCausalLM.from_pretrained("tuned")(rows, labels=rows)
    assert (last["step"], last["name"], last["samples"]) == (3, "a.txt", 7)
    assert last["loss"] == pytest.approx(output.loss.item(), rel=1e-6)
    assert last["perplexity"] == pytest.approx(output.loss.exp().item(), rel=1e-5)
    assert last["accuracy"] == (output.logits[:, :-1].argmax(-1) == rows[:, 1:]).double().mean().item() > 0


class Noise(nn.Module):
    def forward(self, x):
        return x + torch.randn_like(x)


class Regression:
    """It renormalises the rows that it looks up, and draws in any mode."""

    def layers(self):
        torch.manual_seed(0)
        return [nn.Embedding(40, 4, max_norm=0.5), Noise(), nn.Dropout(), nn.Linear(4, 1)]

    loss_sum = nn.MSELoss(reduction="sum")


def pairs():
    return torch.utils.data.TensorDataset(torch.arange(40), torch.ones(40, 1))


def test_layers_with_side_effects_leave_no_trace(monkeypatch):
    events = evaluations_of([f"--model.name={__name__}:Regression", f"--data.source={__name__}:pairs"], monkeypatch)
    assert [(event["step"], event.get("accuracy")) for event in events] == [(step, None) for step in range(4)]


def test_each_sample_is_either_trained_or_held_out():
    trained, sets = split_data(load(None, [*SMALL, f"--data.source={__name__}:pairs"]))
    kept, held_out = (part.batch(range(len(part)))[0].tolist() for part in (trained, *sets.values()))
    assert sorted(kept + held_out) == [*range(40)]
    assert min(held_out) < 20 < max(held_out)
    with pytest.raises(ConfigError, match="at most 36"):
        split_data(load(None, [*SMALL, f"--data.source={__name__}:pairs", "--data.held_out=37"]))


def test_each_task_has_a_set_and_ends_with_an_evaluation():
    config = load(None, ["--data.held_out=3", '--data.switches=[{step = 31, source = "stdlib"}]'])
    assert [*split_data(config)[1]] == ["task 1 (stdlib)", "task 2 (stdlib)"]
    assert [step for step in range(101) if is_due(config, (1, 31), step)] == [0, 30, 100]


def test_ignored_targets_are_neither_right_nor_wrong():
    assert count_correct(torch.eye(3), torch.tensor([0, 0, -100])) == (1, 2)
