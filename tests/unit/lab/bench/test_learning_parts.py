"""The parts of the bench on learning beside the streams of tasks, each in a tiny size."""

import math
from functools import partial

import pytest
import torch
from support.lazy import needs

from elaswave.continual.tasks import Stream, permuted_digits
from elaswave.lab.bench import styles
from elaswave.lab.bench.continual_learning import binary_nets

SMALL = Stream(make=lambda seed: permuted_digits(seed, tasks=2), epochs=1)
pytestmark = needs("bench", "sklearn")


@pytest.mark.slow
def test_two_teachers_and_what_theory_says_of_them():
    scale = binary_nets.Scale(width=40, runs=3, first_steps=150, second_steps=150)
    cells = binary_nets.run(1, scale, ((-0.5, 0.5), (0.5, 0.5), (0.5, 1.0)))
    assert list(cells) == [(-0.5, 0.5), (0.5, 0.5), (0.5, 1.0)]
    for errors in cells.values():
        assert len(errors["first_error"]) == len(errors["first_error_without_divergence"]) == 3
        assert sum(errors["first_error"]) < sum(errors["first_error_without_divergence"])
        assert errors["first_error_in_theory"] < errors["first_error_in_theory_as_published"]
    assert cells == binary_nets.run(1, scale, ((-0.5, 0.5), (0.5, 0.5), (0.5, 1.0)))


@pytest.mark.slow
def test_nets_that_have_hardly_learned_miss_their_targets(monkeypatch):
    teachers = binary_nets.teachers_experiment(1, binary_nets.Scale(width=40, runs=3, first_steps=1, second_steps=1))
    assert len(teachers.contenders) == len(binary_nets.THEORY)
    assert not any(target.met for target in teachers.targets)
    monkeypatch.setattr(binary_nets, "train", partial(binary_nets.train, epochs=1))
    nets = binary_nets.nets_experiment(SMALL, [3, 4])
    assert len(nets.contenders) == len(binary_nets.SETTINGS)
    assert not all(target.met for target in nets.targets)


@pytest.mark.parametrize("name", binary_nets.SETTINGS)
def test_nets_of_binary_weights_learn(name):
    run = binary_nets.train(SMALL, binary_nets.SETTINGS[name], [3], epochs=1)[0]
    assert run.matrix[0][0] > run.untrained[0] + 0.1


def test_metaplasticity_holds_large_weights_that_would_shrink():
    weight = torch.nn.Parameter(torch.tensor([2.0, 2.0, 0.01]))
    weight.grad = torch.tensor([1.0, -1.0, 1.0])
    binary_nets.MetaplasticAdam([weight], 0.1, 3.0).step()
    assert weight.detach().tolist() == pytest.approx([2.0, 2.1, -0.09], abs=1e-3)


@pytest.mark.slow
def test_every_objective_is_judged_even_before_anything_is_learned(monkeypatch):
    monkeypatch.setattr(styles, "run", partial(styles.run, steps=2))
    part = styles.part([1], styles.Scale(encoder_steps=15, generator_steps=2, judge_steps=30))
    assert list(part.contenders) == [f"generator: {name}" for name in ("source", *styles.OBJECTIVES)]
    looks = [{name: spread.median for name, spread in figures.items()} for figures in part.contenders.values()]
    for look in looks:
        assert 0 <= look["success"] <= 1
        assert 0 < look["diversity"] <= 1
        assert 0 < look["digits"] <= math.log(styles.DIGITS) + 1e-5
    source, *adapted = (f"{look['diversity']:.2e}" for look in looks)
    assert source not in adapted
    assert len(set(adapted)) >= 3, "the objectives teach different things"
    assert part.targets[0].met, "the variations of the text have their least loss"
