"""A recipe for images, with a curriculum and averaged weights."""

from collections import Counter, deque

import torch
from support.habits.run import STEPS, Points, norms
from torch import nn
from torch.optim import swa_utils
from tqdm import tqdm

HABITS = (
    "an AveragedModel that is made during the training",
    "OneCycleLR, which also sets the momentum",
    "a second scheduler that takes over",
    "a curriculum in the dataset",
    "an augmentation that is turned off within the dataset's transform",
    "enumerate around a progress bar",
    "a window of recent losses, and a Counter",
    "averaged weights that are swapped in for an evaluation, and back",
)


class Flip:
    def __init__(self):
        self.is_on = True

    def __call__(self, x, index):
        return x.flip(0) if self.is_on and index % 4 == 0 else x


class Curriculum(Points):
    def __init__(self):
        super().__init__()
        self.contrast, self.transforms = 0.5, [Flip()]

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        for transform in self.transforms:
            x = transform(x, index)
        return x * self.contrast, y


def train(run):
    data, held_out, loss_fn = Curriculum(), Points(seed=2), nn.CrossEntropyLoss()
    net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 8), nn.LayerNorm(8), nn.Linear(8, 3))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.3, total_steps=STEPS)
    average, recent, trends, evaluations = None, deque(maxlen=3), Counter(), []
    with run.join(net, data, loss_fn, optimizer):
        for index, step in enumerate(tqdm(run.steps(), disable=True)):
            with run.attempt(step):
                run.backward(step)
                loss = run.update(step)
                trends["falls" if recent and loss < recent[-1] else "rises"] += 1
                recent.append(loss)
                if index == 2:
                    average = swa_utils.AveragedModel(net)
                    data.transforms[0].is_on = False
                if index == 4:
                    scheduler = swa_utils.SWALR(optimizer, swa_lr=0.05, anneal_epochs=4)
                scheduler.step()
                data.contrast = min(1.0, data.contrast + 0.1)
                if average is None:
                    continue
                average.update_parameters(net)
                if index % 4 == 3:
                    own = [weight.detach().clone() for weight in net.parameters()]
                    with torch.no_grad():
                        for weight, averaged in zip(net.parameters(), average.parameters(), strict=True):
                            weight.copy_(averaged)
                        evaluations.append(loss_fn(net(held_out.x), held_out.y).item())
                        for weight, before in zip(net.parameters(), own, strict=True):
                            weight.copy_(before)
        if run.is_main:
            return {
                "weights": norms(net.parameters()),
                "average": norms(average.state_dict()),
                "counts": [index, *recent, trends["falls"], trends["rises"], *evaluations],
            }
    return None
