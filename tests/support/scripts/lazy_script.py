"""A loop with lazy imports, a frozendict, a sentinel and a template, whose loader has a process of the fork server."""

import hashlib
import os
import sys
lazy from colorsys import hsv_to_rgb

import torch
from support.replaced import await_members
from torch import nn
from torch.utils.data import DataLoader, Dataset
lazy from lazy_stats import absent, note

import elaswave as ew

OFF = sentinel("OFF")
STEPS = 14
unused: absent


class Points(Dataset):
    def __len__(self):
        return 96

    def __getitem__(self, index):
        return torch.randn(8), index % 2


def main():
    torch.manual_seed(0)
    model = nn.Linear(8, 2)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    settings, best, message = frozendict(scale=1.0), 0.0, t"{1.0}"
    with ew.join() as job:
        job.keep(model, optimizer)
        steps = job.steps(DataLoader(Points(), 4, shuffle=True, num_workers=1), batches_per_step=2, steps=STEPS)
        for number in range(STEPS):
            step = next(steps)
            for x, y in step:
                loss = nn.functional.cross_entropy(model(x), y)
                if number >= 3:
                    loss = loss * hsv_to_rgb(0, 0, 1.5)[0]
                (loss * settings["scale"] * message.values[0] * (1 + (best is OFF))).backward()
                step.log(loss=loss)
            optimizer.step()
            if number > 1:
                settings |= {"scale": note(step["loss"])}
            best = OFF if number % 2 else step["loss"]
            message = t"loss {step['loss']:.3f}"
            if number >= 7:
                await_members(job, int(os.environ.get("WORLD_SIZE", "1")))
        next(steps, None)
    digest = hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:12]
    sys.stdout.write(f"bits {digest}\n")


if __name__ == "__main__":
    main()
