"""GEM's gradients of earlier tasks are those of autograd, and its step is the nearest one that harms none of them."""

import pytest
import torch

from elaswave.continual.gem import RIDGE, EpisodicMemory, nearest_multiples
from elaswave.lab.bench.continual_learning.perceptrons import initial_weights, logits, loss_of

pytest.importorskip("scipy")
TASKS, SAMPLES, FEATURES, CLASSES = 4, 9, 12, 5


def remembered(margin, hidden=(7, 6)):
    """Weights, sparse samples of some tasks with their classes, and a memory of them."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn((TASKS, 1, SAMPLES, FEATURES), generator=generator).relu()
    x[1, 0, -1] = x[-1, 0, :, -1] = 0  # a sample and a feature without any value
    y = torch.randint(CLASSES, (TASKS, 1, SAMPLES), generator=generator)
    memory = EpisodicMemory(margin)
    for samples, classes in zip(x, y, strict=True):
        memory.remember(samples[0], classes[0])
    return initial_weights([1], (FEATURES, *hidden, CLASSES)), x, y, memory


def by_autograd(weights, x, y):
    """(tasks, all parameters)"""
    losses = [loss_of(logits(weights, samples), classes) for samples, classes in zip(x, y, strict=True)]
    gradients = [torch.autograd.grad(loss, list(weights.values())) for loss in losses]
    return torch.stack([torch.nn.utils.parameters_to_vector(of_task) for of_task in gradients])


def projected(memory, weights, gradient):
    parameters = list(weights.values())
    for parameter, part in zip(parameters, gradient.split([p.numel() for p in parameters]), strict=True):
        parameter.grad = part.clone().view_as(parameter)
    memory.project(parameters)
    return torch.cat([parameter.grad.flatten() for parameter in parameters])


@pytest.mark.parametrize("hidden", [(), (7,), (7, 6)])
def test_gradients_of_all_tasks_at_once_are_those_of_autograd(hidden):
    weights, x, y, memory = remembered(0.0, hidden)
    torch.testing.assert_close(torch.cat(memory.gradients(list(weights.values())), 1), by_autograd(weights, x, y))


@pytest.mark.parametrize("margin", [0.0, 0.5])
def test_multiples_meet_the_conditions_of_the_optimum(margin):
    generator = torch.Generator().manual_seed(3)
    earlier = torch.randn((8, 20), generator=generator, dtype=torch.float64)
    earlier[7] = earlier[0]
    gradient = 5 * torch.randn(20, generator=generator, dtype=torch.float64)
    multiples = nearest_multiples(earlier @ earlier.T, earlier @ gradient, margin)
    slope = earlier @ (gradient + multiples @ earlier) + RIDGE * multiples
    is_free = multiples > margin
    assert 0 < is_free.sum() < len(earlier)
    assert multiples.min() == margin
    assert slope[is_free].abs().max() < 1e-9
    assert slope[~is_free].min() > 0


def test_only_a_gradient_that_conflicts_with_an_earlier_task_is_changed():
    weights, x, y, memory = remembered(0.5)
    earlier = by_autograd(weights, x, y)
    harmless = torch.linalg.pinv(earlier) @ torch.ones(TASKS)
    harmful = torch.linalg.pinv(earlier) @ torch.tensor([1.0, -1.0, 1.0, 1.0])
    assert torch.equal(projected(memory, weights, harmless), harmless)
    assert torch.equal(projected(EpisodicMemory(0.5), weights, harmful), harmful)
    multiples = nearest_multiples(earlier @ earlier.T, earlier @ harmful, 0.5)
    corrected = projected(memory, weights, harmful)
    torch.testing.assert_close(corrected, harmful + multiples @ earlier, rtol=1e-3, atol=1e-4)
    assert (earlier @ corrected + RIDGE * multiples).min() > -1e-4


def test_a_loaded_memory_projects_alike():
    weights, x, y, memory = remembered(0.5)
    harmful = -by_autograd(weights, x, y)[0]
    loaded = EpisodicMemory(0.5)
    loaded.load_state_dict(memory.state_dict())
    assert torch.equal(projected(loaded, weights, harmful), projected(memory, weights, harmful))
    loaded.load_state_dict(EpisodicMemory(0.5).state_dict())
    assert torch.equal(projected(loaded, weights, harmful), harmful)
