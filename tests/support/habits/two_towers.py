"""A student with a teacher, with the habits of self-supervised scripts."""

import copy
import math
from dataclasses import dataclass

import torch
from support.habits.run import STEPS, Points, norms
from torch import nn
from torch.nn import functional

HABITS = (
    "a loss with a learned scale, in the model's optimizer",
    "weights that are clamped through .data",
    "a teacher that is a moving average of the weights",
    "a temperature in a dataclass of options",
    "a buffer that the script writes into",
    "a cosine scheduler that is stepped in every step",
    "a weight decay that follows a schedule",
    "a term of the loss whose weight ramps up",
)


@dataclass
class Options:
    temperature: float = 1.0


class Sharpened(nn.Module):
    def __init__(self, options):
        super().__init__()
        self.options = options
        self.register_buffer("centre", torch.zeros(8))

    def forward(self, x):
        return torch.tanh((x - self.centre) / self.options.temperature)


class Scaled(nn.Module):
    def __init__(self):
        super().__init__()
        self.log_scale = nn.Parameter(torch.zeros(()))
        self.penalty = 0.0

    def forward(self, logits, y):
        return functional.cross_entropy(logits * self.log_scale.exp(), y) + self.penalty * logits.square().mean()


def train(run):
    options, loss_fn = Options(), Scaled()
    net = nn.Sequential(nn.Linear(6, 8), Sharpened(options), nn.Linear(8, 8), nn.GELU(), nn.Linear(8, 3))
    teacher = copy.deepcopy(net).requires_grad_(False)
    optimizer = torch.optim.AdamW([*net.parameters(), *loss_fn.parameters()], lr=0.05, eps=1e-6)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    with run.join(net, Points(), loss_fn, optimizer, loss_fn, scheduler):
        for step in run.steps():
            with run.attempt(step):
                number = run.number(step)
                optimizer.param_groups[0]["weight_decay"] = 0.04 + 0.03 * number
                loss_fn.penalty = 0.1 * min(1.0, number / 6)
                run.backward(step)
                run.update(step)
                scheduler.step()
                loss_fn.log_scale.data.clamp_(0, math.log(1.3))
                net[0].weight.data.clamp_(-0.45, 0.45)
                options.temperature *= 0.93
                net[1].centre.add_(0.01)
                with torch.no_grad():
                    for of_teacher, weight in zip(teacher.parameters(), net.parameters(), strict=True):
                        of_teacher.mul_(0.8).add_(weight.detach(), alpha=0.2)
        if run.is_main:
            return {
                "weights": norms(net.state_dict()),
                "teacher": norms(teacher.parameters()),
                "scale": loss_fn.log_scale.item(),
            }
    return None
