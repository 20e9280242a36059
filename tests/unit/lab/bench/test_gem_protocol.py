"""The bench in GEM's protocol, on two short tasks."""

import os
from dataclasses import replace
from functools import partial

import pytest
import torch

from elaswave.continual import mnist
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning import gem_protocol
from elaswave.lab.bench.continual_learning.gem_protocol import BENCHMARKS, CLASSP, GEM, ONLINE, TUNED, BatchEwc
from elaswave.lab.bench.continual_learning.perceptrons import Run, logits, loss_of
from elaswave.lab.bench.harness.result import Result

pytest.importorskip("mlxtend")
PERMUTED = BENCHMARKS["gem, permuted"]


@pytest.mark.slow
def test_every_method_learns_and_gem_forgets_less_than_its_sgd():
    stream = mnist.stream(mnist.permutation, 3, tasks=2)
    methods = {**PERMUTED.methods, "SGD": replace(PERMUTED.methods[ONLINE], lr=PERMUTED.methods[GEM].lr)}
    matrices = {name: gem_protocol.train(stream, method, 3).matrix for name, method in methods.items()}
    for name, matrix in matrices.items():
        assert min(matrix[0][0], matrix[1][1]) > 0.5, name
    assert matrices[GEM][0] == matrices["SGD"][0]
    assert matrices[GEM][1][0] > matrices["SGD"][1][0] + 0.05


def test_ewc_descends_the_loss_with_a_penalty_for_each_task():
    generator = torch.Generator().manual_seed(0)
    x = torch.rand((3, 4, 1, 10, mnist.PIXELS), generator=generator)  # tasks, steps, lanes, images
    y = torch.randint(10, (3, 4, 1, 10), generator=generator)
    learner = gem_protocol.learner(BatchEwc(lr=0.01, images=10, strength=30.0), 1, 3)
    weights = gem_protocol.initial_weights(1)
    parameters = list(weights.values())
    optimizer = torch.optim.SGD(parameters, 0.01)
    terms = []
    for images, digits in zip(x, y, strict=True):
        for batch in zip(images, digits, strict=True):
            learner.learn(*batch)
            penalty = sum((importance * (weight - anchor) ** 2).sum() for weight, importance, anchor in terms)
            optimizer.zero_grad()
            (loss_of(logits(weights, batch[0]), batch[1]) + 30 * penalty).backward()
            optimizer.step()
        learner.end_task(None)
        slopes = torch.autograd.grad(loss_of(logits(weights, images[0]), digits[0]), parameters)
        terms += [(p, slope**2, p.detach().clone()) for p, slope in zip(parameters, slopes, strict=True)]
    torch.testing.assert_close(learner.logits(x[0, 0]), logits(weights, x[0, 0]))


def test_the_command_tunes_on_other_seeds_and_tells_how_far_published_figures_are(bench, monkeypatch):
    trained = []

    def train(stream, method, seed):
        trained.append((method, seed))
        return Run(matrix=[[0.55 + method.lr / 10] * 2] * 2, untrained=[0.1] * 2)

    monkeypatch.setattr(gem_protocol, "train", train)
    monkeypatch.setattr(gem_protocol, "part", partial(gem_protocol.part, tasks=2))
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    result = bench("continual", "--parts", "gem", "--seeds", "3", "--draws", "4")
    assert list(result["config"]["parts"]) == list(BENCHMARKS)
    assert [target["met"] for target in result["targets"]] == [True, False, False, True, True, False]
    assert result["targets"][0]["value"] == pytest.approx(55.42 - 55.3)
    assert result["contenders"][f"gem, rotated: {GEM}"]["accuracy"]["n"] == 3
    settings = result["config"]["parts"]["gem, permuted"]["settings"]
    assert settings[CLASSP]["lr"] > PERMUTED.methods[CLASSP].lr
    assert settings[ONLINE]["lr"] == PERMUTED.methods[ONLINE].lr
    tuning = [method for method, seed in trained if seed not in result["config"]["judged_seeds"]]
    assert len(set(tuning)) == len(BENCHMARKS) * len(TUNED) * 5


def test_without_mlxtend_only_these_parts_are_refused(bench, monkeypatch):
    monkeypatch.setattr(mnist, "find_spec", lambda name: None)
    monkeypatch.setattr(os, "cpu_count", lambda: 1)
    with pytest.raises(ConfigError, match="pip install mlxtend"):
        bench("continual", "--parts", "gem")
    parts = dict.fromkeys(["text", "generator", *BENCHMARKS], lambda _: Result(bench="", config={}))
    assert list(bench("continual", PARTS=parts)["config"]["parts"]) == ["text", "generator"]
