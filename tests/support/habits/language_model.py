"""A small language model, with the habits of pretraining scripts."""

import math
import time
from collections import defaultdict

import torch
from support.habits.run import SAMPLES, STEPS, norms
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

HABITS = (
    "the rate is set by hand in every step",
    "groups with and without weight decay",
    "a head that is tied to the embedding",
    "clipped gradients",
    "an evaluation at the top of the loop",
    "a smoothed loss, and a clock",
    "the weights' norm in a defaultdict of lists",
    "a momentum that warms up",
    "a context that grows by a number in a layer",
)
VOCABULARY, LENGTH, WIDTH = 11, 6, 16


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.window = 2
        self.norm, self.qkv, self.out = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH, False), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        mask = torch.ones(LENGTH, LENGTH, dtype=torch.bool).tril().triu(1 - self.window)
        return x + self.out(functional.scaled_dot_product_attention(*self.qkv(self.norm(x)).chunk(3, -1), mask))


def rate_at(number):
    return 0.01 * min(number / 3, 0.55 + 0.45 * math.cos(math.pi * number / STEPS))


def train(run):
    tokens = torch.randint(VOCABULARY, (SAMPLES + 4, LENGTH + 1))
    data = TensorDataset(tokens[:SAMPLES, :-1], tokens[:SAMPLES, 1:])
    embedding, head, blocks = nn.Embedding(VOCABULARY, WIDTH), nn.Linear(WIDTH, VOCABULARY, False), [Block(), Block()]
    head.weight = embedding.weight
    net = nn.Sequential(embedding, *blocks, head)
    groups = [
        {"params": [weight for weight in net.parameters() if weight.dim() > 1], "weight_decay": 0.1},
        {"params": [weight for weight in net.parameters() if weight.dim() < 2], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, betas=(0.8, 0.95), eps=1e-6)
    logs, smooth, seconds = defaultdict(list), None, 0.0

    def loss_fn(logits, y):
        return functional.cross_entropy(logits.flatten(0, 1), y.flatten())

    with run.join(net, data, loss_fn, optimizer, clip_norm=1.0):
        for step in run.steps():
            with run.attempt(step):
                number, began = run.number(step), time.perf_counter()
                if number % 4 == 1:
                    with torch.no_grad():
                        logs["held out"].append(loss_fn(net(tokens[SAMPLES:, :-1]), tokens[SAMPLES:, 1:]).item())
                for group in optimizer.param_groups:
                    group["lr"] = rate_at(number)
                    group["betas"] = min(0.8 + 0.02 * number, 0.9), 0.95
                for block in blocks:
                    block.window = 2 + number // 3
                run.backward(step)
                loss = run.update(step)
                smooth = loss if smooth is None else 0.9 * smooth + 0.1 * loss
                seconds += time.perf_counter() - began
                if number % 3 == 0:
                    logs["norm"].append(math.sqrt(sum(weight.square().sum().item() for weight in net.parameters())))
        if run.is_main:
            return {"weights": norms(net.parameters()), "smooth": smooth, **logs}
    return None
