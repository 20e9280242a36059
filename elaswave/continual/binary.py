"""Variational continual learning with binary weights: each weight is trained through a real number, its field.

Paper: https://arxiv.org/abs/2212.02846. A weight w is +1 or -1, with probability exp(beta theta w) / (2 cosh(beta
theta)); its mean is tanh(beta theta). A task's objective is the expected log-likelihood, and the distance of the
weights' distribution from that of the task before, which becomes its prior.
"""

import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch
from torch import Tensor

from elaswave.continual.ewc import ByParameter, Options, State


def moments(field: Tensor, beta: float) -> tuple[Tensor, Tensor]:
    """Return the mean and the variance of binary weights with these fields, at the inverse temperature `beta`.

    A field is the trained real number that sets how likely its weight is +1 rather than -1.
    """
    mean = torch.tanh(beta * field)
    return mean, 1 - mean.square()


def divergence(field: Tensor, prior: Tensor, beta: float) -> Tensor:
    """Return the KL divergence of the weights' distribution from the prior's, as a scalar.

    A field of 0 makes both signs equally likely.
    """
    mean = torch.tanh(beta * field)
    return (beta * (field - prior) * mean - log_cosh(beta * field) + log_cosh(beta * prior)).sum()


def divergence_slope(field: Tensor, prior: Tensor, beta: float) -> Tensor:
    """Return the gradient of the KL `divergence` by the field: beta^2 (theta - theta') (1 - tanh^2), elementwise."""
    return beta**2 * (field - prior) * moments(field, beta)[1]


def log_cosh(x: Tensor) -> Tensor:
    """Return log(cosh(x)), in a form that doesn't overflow for large values."""
    return x.abs() + torch.nn.functional.softplus(-2 * x.abs()) - math.log(2)


def preactivation(x: Tensor, field: Tensor, beta: float, noise: Tensor) -> Tensor:
    """Sample the outputs of a linear layer with random +1/-1 weights, divided by the root of its number of inputs.

    Sums over many binary weights are Gaussian, so each output takes one draw.

    `x` is (..., in), and `noise` standard normal, (..., out). `field` is (in, out), or has one such for each net.
    """
    mean, variance = moments(field, beta)
    width = field.shape[-2]
    std = (x.square() @ variance / width).clamp_min(1e-30).sqrt()
    return x @ mean / math.sqrt(width) + noise * std


def beta_at(step: int, anneal_steps: int, top: float = 10.0) -> float:
    """Return the inverse temperature of a step, counted from 1.

    It rises from a tenth of `top` to nearly `top` over `anneal_steps` steps, and stays there. Without them it is 1.
    """
    return top * math.tanh(0.1 + 2 * min(step, anneal_steps) / anneal_steps) if anneal_steps else 1.0


def perceptron_loss(field: Tensor, x: Tensor, y: Tensor, beta: float = 1.0) -> Tensor:
    """Return the negative log-likelihood of a perceptron with binary weights, summed over its patterns, (runs,).

    `field` is (runs, inputs), `x` (runs, patterns, inputs) and `y` (runs, patterns), both of +1 and -1.
    """
    mean, variance = moments(field, beta)
    mean_output = (mean[:, None] @ x.mT)[:, 0]  # rows times matrices: several times faster than matrices times columns
    margin = y * mean_output / variance.sum(1, keepdim=True).sqrt()
    return -torch.special.log_ndtr(margin).sum(1)


def generalisation_error(field: Tensor, teacher: Tensor) -> Tensor:
    """Return the share of random patterns on which the signs of the fields and the teacher disagree, (runs,).

    Both arguments are (runs, inputs).
    """
    overlap = (field.sign() * teacher).mean(1).clamp(-1, 1)
    return torch.arccos(overlap) / math.pi


class FieldAdam(ByParameter):
    """Adam on the loss + strength * KL(weights at these fields, weights at the prior fields).

    The state of a parameter is "step", a number, and in its shape: "exp_avg", "exp_avg_sq" and "prior", fields too.

    The prior is the previous step, which slows down a field the more certain its sign is, or if not `by_step` the end
    of the previous task; during the first task then, that both signs are equally likely. If losses are averaged,
    `strength` is 1 / (samples per step), or of the task.
    """

    state_names = ("exp_avg", "exp_avg_sq", "prior")

    def __init__(
        self,
        params: Iterable[Tensor] | Iterable[dict[str, Any]],
        lr: float = 0.01,
        *,
        beta1: float = 0.9,
        beta2: float = 0.99,
        eps: float = 1e-8,
        strength: float = 0.0,
        task_ends: Sequence[int] = (),
        by_step: bool = True,
        anneal_steps: int = 0,  # as in the model: steps over which the inverse temperature rises; 0: it is always 1
        weight_decay: float = 0.0,  # decoupled, times the learning rate
    ) -> None:
        """Store Adam's options, and those of the KL penalty that keeps binary weights near their prior."""
        defaults = {"lr": lr, "beta1": beta1, "beta2": beta2, "eps": eps, "strength": strength}
        defaults |= {"task_ends": tuple(task_ends), "by_step": by_step, "anneal_steps": anneal_steps}
        super().__init__(params, {**defaults, "weight_decay": weight_decay})

    def update(self, weight: Tensor, gradient: Tensor, state: State, group: Options, step: int) -> None:
        """Take an Adam step on the loss plus the KL penalty to the prior, and renew the prior each step or task."""
        exp_avg = state["exp_avg"]
        exp_avg_sq = state["exp_avg_sq"]
        prior = state["prior"]
        if group["strength"] and (step > 1 or not group["by_step"]):
            kl_gradient = divergence_slope(weight, prior, beta_at(step, group["anneal_steps"]))
            gradient = gradient.add(kl_gradient, alpha=group["strength"])
        if group["by_step"]:
            prior.copy_(weight)
        exp_avg.mul_(group["beta1"]).add_(gradient, alpha=1 - group["beta1"])
        exp_avg_sq.mul_(group["beta2"]).addcmul_(gradient, gradient, value=1 - group["beta2"])
        if group["weight_decay"]:
            weight.mul_(1 - group["lr"] * group["weight_decay"])
        denominator = exp_avg_sq.div(1 - group["beta2"] ** step).sqrt_().add_(group["eps"])
        weight.addcdiv_(exp_avg, denominator, value=-group["lr"] / (1 - group["beta1"] ** step))
        if step in group["task_ends"] and not group["by_step"]:
            prior.copy_(weight)
