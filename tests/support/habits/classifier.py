"""A classifier, as tutorials train it."""

from dataclasses import dataclass

import torch
from support.habits.run import BATCH, SAMPLES, Points, norms
from torch import nn
from torch.nn import functional

HABITS = (
    "a scheduler that is stepped once in an epoch",
    "a loss function that returns a mean",
    "an evaluation between eval() and train()",
    "the best weights, kept by the main worker alone",
    "a history of dataclasses",
    "a running sum of losses, and a count of right answers",
    "an object that stops the training early",
    "the optimizer's state_dict(), read by the main worker after the loop",
)


@dataclass
class Epoch:
    number: int
    loss: float
    lr: float


class EarlyStopping:
    def __init__(self, patience):
        self.patience, self.best, self.waited = patience, float("inf"), 0

    def __call__(self, loss):
        self.waited = 0 if loss < 0.5 * self.best else self.waited + 1
        self.best = min(self.best, loss)
        return self.waited >= self.patience


class DampedInTraining(nn.Module):
    """Depends on its mode as dropout does, without random numbers."""

    def forward(self, x):
        return 0.8 * x if self.training else x


def train(run):
    net = nn.Sequential(nn.Linear(6, 32), nn.ReLU(), DampedInTraining(), nn.Linear(32, 3000), nn.Linear(3000, 3))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.02, momentum=0.9, nesterov=True)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
    held_out = Points(seed=2)
    stops, history = EarlyStopping(patience=4), []
    best, best_state = float("inf"), None
    running, correct = 0.0, 0

    def loss_fn(logits, y):
        return functional.cross_entropy(logits, y, label_smoothing=0.1)

    def count(loss, logits, y):
        nonlocal running, correct
        running += loss.item()
        correct += (logits.argmax(1) == y).sum().item()

    with run.join(net, Points(), loss_fn, optimizer, scheduler):
        for step in run.steps():
            with run.attempt(step):
                number = run.number(step)
                run.backward(step, count)
                loss = run.update(step)
                if not run.has_batches:
                    running += loss * SAMPLES / BATCH
                if number % 2:
                    continue
                scheduler.step()
                net.eval()
                with torch.no_grad():
                    held_out_loss = functional.cross_entropy(net(held_out.x), held_out.y).item()
                net.train()
                history.append(Epoch(number // 2, running, scheduler.get_last_lr()[0]))
                running = 0.0
                if run.is_main and held_out_loss < best:
                    best, best_state = held_out_loss, {name: x.clone() for name, x in net.state_dict().items()}
                if stops(held_out_loss):
                    break
        if run.is_main:
            state = optimizer.state_dict()
            return {
                "weights": norms(net.parameters()),
                "best": [best, norms(best_state)],
                "history": [[*vars(epoch).values()] for epoch in history],
                "momenta": norms(entry["momentum_buffer"] for entry in state["state"].values()),
                "last rate": state["param_groups"][0]["lr"],
                **({"correct": correct} if run.has_batches else {}),
            }
    return None
