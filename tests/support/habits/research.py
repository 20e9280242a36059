"""An experiment that reaches into its model and its optimizer."""

from fractions import Fraction

import numpy as np
import torch
from support.habits.run import Points, norms
from torch import nn

HABITS = (
    "a layer that keeps its attention weights for a plot",
    "a layer that counts its rows",
    "a hook that adds to the gradient of an activation",
    "a hook that is registered during the training",
    "an activation that is replaced during the training",
    "a mask of pruned weights that is applied after every step",
    "an optimizer that tells its parameters by their names and attributes",
    "a head that is drawn anew, from the script's own generator",
    "a Fraction",
)


class Attending(nn.Module):
    def __init__(self):
        super().__init__()
        self.scores, self.rows, self.attention = nn.Linear(8, 8, False), 0, None

    def forward(self, x):
        self.rows += len(x)
        self.attention = self.scores(x).softmax(-1)
        return x * self.attention * 8


class Lion(torch.optim.Optimizer):
    """A smooth relative of Lion, with a higher rate for biases."""

    def __init__(self, named_parameters, lr):
        super().__init__(named_parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for name, weight in zip(group["param_names"], group["params"], strict=True):
                mean = self.state[weight].setdefault("mean", torch.zeros_like(weight))
                mean.lerp_(weight.grad, 0.3)
                factor = getattr(weight, "factors", (1.0,))[0] * (2.0 if name.endswith("bias") else 1.0)
                weight.sub_(torch.tanh(10 * mean), alpha=group["lr"] * factor)


def shift(module, inputs, output):
    return output + 0.1


def train(run):
    net = nn.Sequential(nn.Linear(6, 8), Attending(), Pulled(), nn.ReLU(), nn.Linear(8, 3))
    net[0].weight.factors = (0.5, 1.0)
    optimizer = Lion(net.named_parameters(), lr=0.03)
    generator, mask, kept = np.random.default_rng(3), None, Fraction(1)
    with run.join(net, Points(), nn.CrossEntropyLoss(), optimizer):
        net[2].pull = 0.002 * (4 if run.takes_batch_means else 1)
        for step in run.steps():
            with run.attempt(step):
                number = run.number(step)
                run.backward(step)
                run.update(step)
                if number == 2:
                    net[0].register_forward_hook(shift)
                    net[3] = nn.LeakyReLU(0.2)
                with torch.no_grad():
                    if number % 3 == 0:
                        kept *= Fraction(5, 6)
                        mask = net[0].weight.abs() >= net[0].weight.abs().quantile(float(1 - kept))
                    if mask is not None:
                        net[0].weight.mul_(mask)
                    if number % 5 == 0:
                        net[4].weight.copy_(torch.from_numpy(generator.normal(0, 0.3, (3, 8))))
        if run.is_main:
            return {"weights": norms(net.parameters()), "kept": [kept.numerator, kept.denominator, mask.sum().item()]}
    return None


class Pulled(nn.Module):
    def forward(self, x):
        y = torch.tanh(x)
        if y.requires_grad:
            y.register_hook(lambda gradient: gradient + self.pull)
        return y
