"""The bench on streams of tasks: lanes learn what each would alone, settings are known or drawn, targets are told."""

import multiprocessing
import os
from dataclasses import replace
from functools import partial

import pytest
import torch
from support.lazy import needs
from torch.nn import functional

from elaswave.continual import tasks
from elaswave.continual.tasks import STREAMS, Stream, interval, permuted_digits
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning import language, perceptrons
from elaswave.lab.bench.continual_learning.experiment import Experiment
from elaswave.lab.bench.continual_learning.perceptrons import (
    CLASSP_FREE,
    EWC_SEPARATE,
    FORGETFUL,
    KNOWN,
    SEARCH_SPACES,
    Setting,
    state_multiple,
    train,
)
from elaswave.lab.bench.harness.result import at_least, spread

JUDGED = [100, 101, 102]
SMALL = Stream(make=partial(permuted_digits, tasks=2), epochs=1)
SETTINGS = {
    "classp": Setting(optimizer="classp", lr=0.3, eps=0.2, free_first=True),
    "ewc": Setting(optimizer="sgd", lr=0.1, strength=10.0),
    "online": Setting(optimizer="adam", lr=0.003, strength=10.0, online=True),
}
pytestmark = needs("bench", "sklearn")


@pytest.mark.parametrize("name", SETTINGS)
def test_a_seed_in_a_batch_learns_what_it_would_alone(name):
    together, alone = train(SMALL, SETTINGS[name], [5, 6]), train(SMALL, SETTINGS[name], [6])
    for ours, theirs in zip(together[1].matrix, alone[0].matrix, strict=True):
        assert ours == pytest.approx(theirs, abs=0.01)  # sums of matrix products may differ in their last bits
    assert together[0].matrix != together[1].matrix
    assert together[1].matrix[0][0] > together[1].untrained[0] + 0.2


def test_a_run_is_a_function_of_setting_and_seed():
    (run,) = train(SMALL, SETTINGS["ewc"], [5])
    assert [run] == train(SMALL, SETTINGS["ewc"], [5])
    assert perceptrons.accuracy(SMALL, SETTINGS["ewc"], [5]) == pytest.approx(sum(run.matrix[-1]) / 2)


def test_a_lost_state_changes_what_comes_after_the_switch_alone():
    kept = train(SMALL, SETTINGS["classp"], [5])[0].matrix
    lost = train(SMALL, replace(SETTINGS["classp"], forgetful=True), [5])[0].matrix
    assert kept[0] == lost[0]
    assert kept[1] != lost[1]


def test_state_is_counted_as_papers_keep_it():
    assert state_multiple(SETTINGS["classp"], 5) == 1
    assert state_multiple(SETTINGS["ewc"], 5) == 8
    assert state_multiple(SETTINGS["online"], 5) == 4


def test_settings_are_drawn_by_number_and_known_for_every_stream():
    for contender in SEARCH_SPACES:
        first, again, second = (perceptrons.candidate(contender, number) for number in (1, 1, 2))
        assert first == again != second
    assert set(KNOWN) == set(STREAMS)
    assert all(list(settings) == list(SEARCH_SPACES) for settings in KNOWN.values())
    for settings in KNOWN.values():
        assert settings[perceptrons.CLASSP_2].power == 2
        assert settings[CLASSP_FREE].threshold == 0
        assert settings[perceptrons.EWC_ONLINE].online
    assert max(*perceptrons.TUNING_SEEDS, *perceptrons.FINAL_SEEDS) < JUDGED[0]


def test_tuning_takes_the_best_on_more_seeds_of_those_that_are_good_on_a_few(monkeypatch):
    drawn = perceptrons.candidate("SGD", 0).lr
    first = {0.5 * 1.8: 0.5, drawn * 1.8: 0.9}  # at the rate 1.8; others are worse
    final = {0.5 * 1.8: 0.8, drawn * 1.8: 0.6}

    def accuracy(stream, setting, seeds):
        return (final if seeds == perceptrons.FINAL_SEEDS else first).get(setting.lr, 0.0)

    monkeypatch.setattr(perceptrons, "accuracy", accuracy)
    known = Setting(optimizer="sgd", lr=0.5)
    assert perceptrons.tune(SMALL, "SGD", known, 0) == replace(known, lr=0.5 * 1.8)
    monkeypatch.setattr(perceptrons, "FINALISTS", 1)
    assert perceptrons.tune(SMALL, "SGD", known, 1) == replace(known, lr=drawn * 1.8)
    monkeypatch.setattr(perceptrons, "FINALISTS", 6)
    assert perceptrons.tune(SMALL, "SGD", known, 1) == replace(known, lr=0.5 * 1.8)


def squares(weights: list[torch.Tensor], x: torch.Tensor, y: torch.Tensor) -> list[torch.Tensor]:
    """Of the gradients of the mean loss of a three-layer net."""
    hidden = (x @ weights[0] + weights[1]).relu()
    found = (hidden @ weights[2] + weights[3]).relu() @ weights[4] + weights[5]
    return [slope.square() for slope in torch.autograd.grad(functional.cross_entropy(found, y), weights)]


@pytest.mark.parametrize("kind", [perceptrons.EXACT, perceptrons.BATCH_MEAN])
def test_importances_of_all_seeds_are_those_of_each_alone(kind):
    weights = perceptrons.initial_weights([1, 2], (12, 7, 6, 5))
    for weight in weights.values():
        weight.data *= 4  # so that classes are told apart
    generator = torch.Generator().manual_seed(0)
    x, y = torch.rand((2, 70, 12), generator=generator), torch.randint(0, 5, (2, 70), generator=generator)
    found = perceptrons.importance(weights, x, y, kind)
    chances = perceptrons.logits(weights, x).softmax(-1).detach()
    for lane in range(2):
        own = [weight[lane].detach().requires_grad_() for weight in weights.values()]
        if kind == perceptrons.BATCH_MEAN:  # the last 6 samples make no whole batch
            parts = [(1 / 2, squares(own, x[lane, at : at + 32], y[lane, at : at + 32])) for at in (0, 32)]
        else:
            parts = [
                (float(chances[lane, sample, label]) / 70, squares(own, x[lane, [sample]], torch.tensor([label])))
                for sample in range(70)
                for label in range(5)
            ]
        for number, name in enumerate(weights):
            wanted = sum(share * part[number] for share, part in parts)
            torch.testing.assert_close(found[name][lane], wanted, rtol=1e-4, atol=1e-8)


def test_the_bench_tells_all_figures_and_targets(bench, monkeypatch, tmp_path):
    chosen = {CLASSP_FREE: SETTINGS["classp"], EWC_SEPARATE: SETTINGS["ewc"]}
    chosen |= {"SGD": Setting(optimizer="sgd", lr=0.1), "Adam": Setting(optimizer="adam", lr=1e-3)}
    monkeypatch.setattr(tasks, "STREAMS", {"permuted digits": SMALL})
    monkeypatch.setattr(perceptrons, "KNOWN", {"permuted digits": chosen})
    words = ["--parts", "permuted digits", "--seeds", "3", "--page", str(tmp_path / "page.html")]
    result = bench("continual", *words)
    assert result["contenders"][f"permuted digits: {FORGETFUL}"]["accuracy"]["n"] == 3
    assert result["contenders"][f"permuted digits: {EWC_SEPARATE}"]["state_multiple"]["median"] == 2
    assert {target["name"].partition(": ")[0] for target in result["targets"]} == {"permuted digits"}
    assert len(result["targets"]) == 6
    interval = result["config"]["parts"]["permuted digits"]["intervals"]["SGD"]
    assert interval["half_width"] > 0
    assert result["config"]["judged_seeds"] == JUDGED
    assert (tmp_path / "page.html").read_text().count("percent right on each task") == 5


def part(_=None, **told):
    """What a part of the bench returns."""
    return Experiment(**{"bench": "", "about": "", "config": {}, **told})


def made(name, _):
    if name == "wrong":
        raise ConfigError("key", name, "remedy")
    return part(contenders={name: {"process": spread([os.getpid()])}})


def test_parts_are_made_beside_one_another_and_may_fail(bench, monkeypatch):
    forked = multiprocessing.get_context("fork")  # a new interpreter would have to import torch
    monkeypatch.setattr(multiprocessing, "get_context", lambda method: forked)
    parts = {name: partial(made, name) for name in ("wrong", "a", "b")}
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    found = bench("continual", "--parts", "b", "a", PARTS=parts)["contenders"]
    assert list(found) == ["a", "b"]
    assert os.getpid() not in {metrics["process"]["median"] for metrics in found.values()}
    with pytest.raises(ConfigError, match="key = 'wrong': remedy"):
        bench("continual", "--parts", "wrong", "a")


def test_the_page_shows_the_best_first_and_darkens_what_is_right(bench, monkeypatch, tmp_path):
    best = part(
        about="x&y",
        contenders={"a<b: good": {"accuracy": spread([0.9]), "state_multiple": spread([8])}},
        targets=[at_least("promised", 0.5, 0.6)],
        accuracies={"poor": interval([0.4, 0.5]), "good": interval([0.8, 0.9])},
        matrices={name: [[1.0, 0.0], [0.5, 1.0]] for name in ("poor", "good")},
    )
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    parts = {"a<b": lambda _: best, "silent": partial(part, notes=["silent: why"])}
    bench("continual", "--page", str(tmp_path / "page.html"), PARTS=parts)
    html = (tmp_path / "page.html").read_text()
    assert "A&lt;b" in html
    assert "x&amp;y" in html
    assert html.index("good: percent right") < html.index("poor: percent right")
    assert "background-color: #000000" in html
    assert "promised" in html
    assert "silent: why" in html


TINY = language.Scale(
    width=16,
    heads=2,
    layers=1,
    rank=2,
    pretraining_steps=30,
    adaptation_steps=30,
    pretraining_batch=16,
    adaptation_batch=16,
    fisher_samples=8,
    test_samples=32,
)


@pytest.mark.slow
def test_language_models_of_a_tiny_size(monkeypatch):
    monkeypatch.setattr(language, "EWC_STRENGTH", 1e5)  # at this size only a very strong penalty shows
    found = language.run(0, TINY)
    assert list(found) == ["base", "LoRA", language.UNREGULARIZED, "EWC-LoRA", "all weights"]
    moved = {name: abs(of["old_perplexity"] / found["base"]["old_perplexity"] - 1) for name, of in found.items()}
    assert moved["EWC-LoRA"] < 0.3 * moved[language.UNREGULARIZED]
    targets = language.part([0], TINY).targets
    assert targets == language.targets([found]), "a second run gives the same"
    assert [target.goal for target in targets] == ["<= 2", "<= 0.2", "<= 0.2", ">= 0.8"]


def test_sources_are_what_they_say():
    tokens, weights = language.Sources(0).new(20)
    counts = (tokens[:, :10] == tokens[:, 11:12]).sum(1)
    assert torch.equal(tokens[:, 13], language.FIRST_NUMBER + counts.clamp(max=language.MOST))
    assert weights.sum(1).tolist() == [1.0] * 20
    assert language.Sources(0).old(4)[0].max() < language.CHAIN_TOKENS
