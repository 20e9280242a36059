"""A network that knows single tones learns chords from a few examples: first a new head, then all of it.

Run it alone, or with any number of workers; the result is the same, whichever of them are killed.

    python finetune.py
    elaswave run --workers 4 finetune.py
"""

import argparse
import math

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew


def record(pitches):
    """Return (samples, 1, 256) noisy waves of tones that sound together, from their (samples, tones) semitones."""
    speed = 0.5 * 2 ** (pitches / 12)
    phase, volume = 2 * math.pi * torch.rand(pitches.shape), 0.5 + torch.rand(pitches.shape)
    waves = volume[..., None] * torch.sin(speed[..., None] * torch.arange(256) + phase[..., None])
    return waves.sum(dim=1, keepdim=True) + 0.3 * torch.randn(len(pitches), 1, 256)


def tones(count):
    pitch = torch.randint(18, (count,))
    return TensorDataset(record(pitch[:, None]), pitch)


def chords(count):
    """Chords in major (0) and minor (1)."""
    root, minor = torch.randint(12, (count,)), torch.randint(2, (count,))
    return TensorDataset(record(torch.stack([root, root + 4 - minor, root + 7], dim=1)), minor)


def train(job, model, optimizer, data, epochs):
    job.keep(optimizer)
    for step in job.steps(DataLoader(data, batch_size=16, shuffle=True), batches_per_step=4, epochs=epochs):
        for x, y in step:
            loss = cross_entropy(model(x), y)
            loss.backward()
            step.log(loss=loss)
        optimizer.step()


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--tones", type=int, default=4000)
    parser.add_argument("--chords", type=int, default=300)
    parser.add_argument("--epochs", type=int, default=40, help="over the chords, twice: head only, then all")
    parser.add_argument("--lr", type=float, default=3e-3)
    args = parser.parse_args()

    torch.manual_seed(0)
    backbone = nn.Sequential(
        *(nn.Conv1d(1, 48, 64, stride=8), nn.ReLU(), nn.Conv1d(48, 64, 3, stride=2), nn.ReLU()),
        *(nn.AdaptiveMaxPool1d(1), nn.Flatten()),
    )
    old_head, head = nn.Linear(64, 18), nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2))
    few, test = chords(args.chords), chords(1000)

    with ew.join() as job:
        job.keep(backbone, old_head, head)

        # in place of this, load a backbone of yours: backbone.load_state_dict(torch.load("backbone.pt"))
        old = nn.Sequential(backbone, old_head)
        train(job, old, torch.optim.AdamW(old.parameters(), lr=args.lr), tones(args.tones), epochs=5)

        model = nn.Sequential(backbone, head)
        backbone.requires_grad_(False)
        train(job, model, torch.optim.AdamW(head.parameters(), lr=args.lr), few, args.epochs)

        backbone.requires_grad_(True)
        groups = [{"params": head.parameters()}, {"params": backbone.parameters(), "lr": args.lr / 3}]
        train(job, model, torch.optim.AdamW(groups, lr=args.lr), few, args.epochs)

        if job.is_main:
            x, y = test.tensors
            print(f"chords named right: {(model(x).argmax(dim=1) == y).float().mean():.1%}")


if __name__ == "__main__":
    main()
