"""The parts of the bench on learning beside the streams of tasks, each in a tiny size; in full when slow."""

import math

import pytest
import torch

from elaswave.lab.bench import binary_nets, styles
from elaswave.lab.continual.tasks import STREAMS, Stream, permuted_digits


@pytest.fixture(autouse=True)
def _scikit_learn():
    pytest.importorskip("sklearn")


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


SMALL = Stream(make=lambda seed: permuted_digits(seed, tasks=2), epochs=1)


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
def test_every_objective_is_judged_even_before_anything_is_learned():
    scale = styles.Scale(encoder_steps=15, generator_steps=2, judge_steps=30)
    looks, variation_loss = styles.run(1, scale, steps=2)
    assert list(looks) == ["source", *styles.OBJECTIVES]
    for look in looks.values():
        assert 0 <= look["success"] <= 1
        assert 0 < look["diversity"] <= 1
        assert 0 < look["digits"] <= math.log(styles.DIGITS) + 1e-5
    source, *adapted = (f"{look['diversity']:.2e}" for look in looks.values())
    assert source not in adapted
    assert len(set(adapted)) >= 3, "the objectives teach different things"
    assert variation_loss == pytest.approx(0.161, abs=0.005)


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_learning_from_two_teachers_comes_to_what_theory_predicts():
    part = binary_nets.part_on_teachers(3, binary_nets.Scale())
    assert len(part.contenders) == 10
    assert [target for target in part.targets if not target.met] == []


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_variational_nets_keep_more_of_permuted_digits():
    part = binary_nets.part_on_nets(STREAMS["permuted digits"], range(100, 105))
    assert [target for target in part.targets if not target.met] == []


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_moments_make_thick_digits_that_differ():
    part = styles.part([1, 2, 3], styles.Scale())
    assert [target for target in part.targets if not target.met] == []
