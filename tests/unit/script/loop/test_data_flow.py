"""State that a batch carries is told from a kernel that doesn't repeat its bits, also if there are both."""

from itertools import count

import pytest
import torch
from support.models.noisy_kernel import add_noise
from torch import nn
from torch.utils.checkpoint import checkpoint

from elaswave.script.loop.checks.data_flow import DataFlow, find_carried_state


class Habits:
    """What a script may do with the activations of a batch."""

    def __init__(self):
        self.calls = count(1)
        self.total = torch.ones(())
        self.memory = torch.zeros(4, 8)
        self.table = None
        self.generator = torch.Generator().manual_seed(0)

    def counter(self, x):
        return x * (1 + 1e-5 * next(self.calls))

    def counter_as_tensor(self, x):
        return x + torch.tensor(next(self.calls))

    def counter_read_from_tensor(self, x):
        return x * self.total.add_(1).item()

    def counter_in_backward(self, x):
        x.register_hook(lambda gradient: gradient * next(self.calls))
        return x

    def branch(self, x):
        return x.relu() if next(self.calls) % 2 else x.tanh()

    def hidden_state(self, x):
        x = x + self.memory
        self.memory = x.detach()
        return x

    def part_of_a_tensor(self, x):
        scales = torch.ones(8)
        scales[:2] = next(self.calls)
        scales[2:] = 3
        return x * scales

    def own_generator(self, x):
        return x * torch.rand(8, generator=self.generator)

    def running_sum(self, x):
        self.total += x.detach().sum()
        self.total.item()
        return x

    def cache(self, x):
        self.table = torch.arange(8).cos() if self.table is None else self.table
        return x * self.table

    def workspace(self, x):
        return x * self.memory.zero_().add_(x.detach())

    def number_from_activations(self, x):
        return self.running_sum(x) / x.norm().item()

    def recomputed_dropout(self, x):
        return checkpoint(nn.Dropout(), x, use_reentrant=False)


def examine(habit, noise):
    torch.manual_seed(0)
    habits, first, last = Habits(), nn.Linear(8, 8), nn.Linear(8, 1)
    flows = DataFlow(), DataFlow()
    for flow in flows:
        torch.manual_seed(1)
        with flow.recording():
            x = first(torch.randn(4, 8))
            if noise == "backward":
                x.register_hook(add_noise)
            x = getattr(habits, habit)(add_noise(x) if noise == "forward" else x)
            last(x).square().mean().backward()
    assert len({tuple(gradient.digest for gradient in flow.gradients) for flow in flows}) == 2
    assert not first.weight._backward_hooks
    return find_carried_state(*flows)


@pytest.mark.parametrize("noise", ["none", "forward", "backward"])
@pytest.mark.parametrize(
    "habit",
    [
        *("counter", "counter_as_tensor", "counter_read_from_tensor", "counter_in_backward"),
        *("branch", "hidden_state", "part_of_a_tensor", "own_generator"),
    ],
)
def test_state_that_reaches_a_gradient_is_found(habit, noise):
    assert examine(habit, noise).startswith("aten.")


@pytest.mark.parametrize("noise", ["forward", "backward"])
@pytest.mark.parametrize(
    "habit", ["running_sum", "cache", "workspace", "number_from_activations", "recomputed_dropout"]
)
def test_noise_is_not_blamed_on_harmless_state(habit, noise):
    assert examine(habit, noise) == ""
