"""A pretrained backbone with a new head, with the habits of fine-tuning scripts."""

import copy

import torch
from support.habits.run import Points, norms
from torch import nn

HABITS = (
    "a frozen BatchNorm in eval()",
    "a layer that is frozen during the training",
    "a layer that is unfrozen during the training",
    "a lower rate for the backbone",
    "ReduceLROnPlateau",
    "a deepcopy of the best model on all workers",
    "the best weights are loaded back during the training",
    "class weights that change in the loss",
)


def train(run):
    backbone = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Tanh()).requires_grad_(False).eval()
    neck, head = nn.Linear(8, 8), nn.Linear(8, 3)
    net = nn.Sequential(backbone, neck, nn.SiLU(), head)
    groups = [{"params": backbone[0].parameters(), "lr": 0.01}, {"params": [*neck.parameters(), *head.parameters()]}]
    optimizer = torch.optim.Adam(groups, lr=0.08, eps=1e-6)
    scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.2)
    held_out, loss_fn = Points(seed=2), Weighted()
    best, best_model = float("inf"), None
    with run.join(net, Points(), loss_fn, optimizer, scheduler):
        for step in run.steps():
            with run.attempt(step):
                number = run.number(step)
                run.backward(step)
                run.update(step)
                if number == 3:
                    backbone[0].requires_grad_(True)
                if number == 5:
                    neck.requires_grad_(False)
                    loss_fn.weights = torch.tensor([2.0, 1.0, 0.5])
                if number % 2 == 0:
                    with torch.no_grad():
                        held_out_loss = nn.functional.cross_entropy(net(held_out.x), held_out.y).item()
                    scheduler.step(held_out_loss)
                    if held_out_loss < best and number < 7:
                        best, best_model = held_out_loss, copy.deepcopy(net)
                if number == 10:
                    net.load_state_dict(best_model.state_dict())
        if run.is_main:
            return {
                "weights": norms(net.parameters()),
                "best": [best, norms(best_model.parameters())],
                "rates": [group["lr"] for group in optimizer.param_groups],
            }
    return None


class Weighted:
    weights = torch.ones(3)

    def __call__(self, logits, y):
        return (nn.functional.cross_entropy(logits, y, reduction="none") * self.weights[y]).mean()
