"""A small ResNet learns shapes: augmentation, BatchNorm, Dropout, a schedule, and the best model is saved.

Run it alone, or with any number of workers; the result is the same, whichever of them are killed.

    python images.py
    elaswave run --workers 4 images.py
"""

import argparse
import random

import torch
from torch import nn
from torch.nn.functional import cross_entropy, relu
from torch.utils.data import DataLoader, Dataset

import elaswave as ew


class Shapes(Dataset):
    """Discs, squares, crosses and rings, somewhere in a noisy picture of 16 by 16."""

    def __init__(self, count, seed, augment=False):
        torch.manual_seed(seed)
        self.augment, self.labels = augment, torch.randint(4, (count,))
        size, center = 3 + 3 * torch.rand(count, 1, 1), 5 + 6 * torch.rand(count, 2, 1, 1)
        y, x = (torch.stack(torch.meshgrid(torch.arange(16), torch.arange(16), indexing="ij")) - center).abs().unbind(1)
        disc, square = x.hypot(y) < size, torch.maximum(x, y) < size * 0.9
        shapes = torch.stack([disc, square, square & (torch.minimum(x, y) < 1), disc & (x.hypot(y) > size - 1.5)])
        color = 0.3 + 0.7 * torch.rand(count, 3, 1, 1)
        self.images = shapes[self.labels, torch.arange(count)][:, None] * color + 0.2 * torch.randn(count, 3, 16, 16)

    def __len__(self):
        return len(self.labels)

    def __getitem__(self, index):
        image = self.images[index]
        if self.augment:
            image = image.flip(-1) if random.random() < 0.5 else image
            image = image.roll((random.randint(-2, 2), random.randint(-2, 2)), dims=(1, 2))
        return image, self.labels[index]


class Block(nn.Module):
    def __init__(self, inputs, outputs, stride):
        super().__init__()
        self.conv1 = nn.Conv2d(inputs, outputs, 3, stride, padding=1, bias=False)
        self.conv2 = nn.Conv2d(outputs, outputs, 3, padding=1, bias=False)
        self.norm1, self.norm2 = nn.BatchNorm2d(outputs), nn.BatchNorm2d(outputs)
        self.shortcut = nn.Conv2d(inputs, outputs, 1, stride, bias=False)

    def forward(self, x):
        return relu(self.norm2(self.conv2(relu(self.norm1(self.conv1(x))))) + self.shortcut(x))


def evaluate(job, model, loader):
    """Return the share of pictures that are named right; the workers share out the batches."""
    model.eval()
    batches = job.share(loader)
    with torch.no_grad():
        for x, y in batches:
            batches.log(right=(model(x.to(job.device)).argmax(1) == y.to(job.device)).sum())
    model.train()
    return batches.total("right") / len(loader.dataset)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--epochs", type=int, default=6)
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--images", type=int, default=2000)
    parser.add_argument("--save", default="best.pt", help="file for the best model")
    args = parser.parse_args()

    train = DataLoader(Shapes(args.images, seed=0, augment=True), batch_size=25, shuffle=True, num_workers=2)
    test = DataLoader(Shapes(500, seed=1), batch_size=100)
    model = nn.Sequential(
        *(Block(3, 16, stride=1), Block(16, 32, stride=2), Block(32, 32, stride=2)),
        *(nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Dropout(0.2), nn.Linear(32, 4)),
    )
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9, weight_decay=1e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, args.epochs)
    best = {"accuracy": 0.0}

    with ew.join() as job:
        model.to(job.device)  # a GPU where there is one
        job.keep(model, optimizer, scheduler, best)
        for step in job.steps(train, batches_per_step=4, epochs=args.epochs):
            for x, y in step:
                loss = cross_entropy(model(x.to(job.device)), y.to(job.device))
                loss.backward()
                step.log(loss=loss)
            optimizer.step()
            if step.ends_epoch:
                scheduler.step()
                accuracy = evaluate(job, model, test)
                if accuracy > best["accuracy"]:
                    best["accuracy"] = accuracy
                    job.save(args.save, model.state_dict())
        if job.is_main:
            print(f"accuracy of the best model, {args.save}: {best['accuracy']:.1%}")


if __name__ == "__main__":
    main()
