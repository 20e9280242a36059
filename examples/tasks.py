"""One task after another, without forgetting the first ones: CLASSP and elastic weights (EWC), or plain optimizers.

Run it alone, or with any number of workers; the result is the same, whichever of them are killed.

    python tasks.py --method=ewc
    elaswave run --workers 4 tasks.py --method=adamw+ewc --shard
"""

import argparse
import math

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, Subset, TensorDataset

import elaswave as ew
from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import ElasticSGD, ElasticWeights

BATCHES_PER_STEP = 4


def make_task():
    """Noisy views of ten patterns, each to be called by its number; every task has patterns of its own."""
    patterns, label = torch.randn(10, 64), torch.randint(10, (2500,))
    views = patterns[label] + torch.randn(2500, 64)
    return TensorDataset(views[:2000], label[:2000]), TensorDataset(views[2000:], label[2000:])


def make_optimizer(args, parameters, steps_per_task):
    if args.method == "classp":  # the more a weight was used, the less it moves
        return CLASSP(parameters, lr=args.lr, eps=0.3)
    if args.method == "ewc":  # springs hold the weights that earlier tasks need
        ends = [steps_per_task * number for number in range(1, args.tasks)]
        return ElasticSGD(parameters, lr=args.lr, strength=10000, task_ends=ends, fisher_steps=50)
    if args.method == "sgd":
        return torch.optim.SGD(parameters, lr=args.lr)
    return torch.optim.AdamW(parameters, lr=args.lr / 25)


@torch.no_grad()
def accuracy(job, model, data):
    evaluation = job.share(DataLoader(data, batch_size=125))
    for x, y in evaluation:
        evaluation.log(right=(model(x).argmax(dim=1) == y).sum())
    return evaluation.total("right") / len(data)


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--method", choices=["classp", "ewc", "sgd", "adamw+ewc", "adamw"], default="classp")
    parser.add_argument("--tasks", type=int, default=5)
    parser.add_argument("--epochs", type=int, default=10, help="over each task")
    parser.add_argument("--lr", type=float, default=0.05)
    parser.add_argument("--shard", action="store_true", help="with FSDP2")
    args = parser.parse_args()

    torch.manual_seed(0)
    tasks = [make_task() for _ in range(args.tasks)]
    loaders = [DataLoader(train, batch_size=16, shuffle=True) for train, _ in tasks]
    steps_per_task = args.epochs * math.ceil(len(loaders[0]) / BATCHES_PER_STEP)

    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))

    def loss_of(batch):
        x, y = batch
        return cross_entropy(model(x), y)

    with ew.join() as job:
        if args.shard:
            from torch.distributed.fsdp import fully_shard

            fully_shard(model, mesh=job.mesh()["dp"])
        optimizer = make_optimizer(args, model.parameters(), steps_per_task)
        ewc = ElasticWeights(model, strength=10000)  # the same springs, beside any optimizer
        job.keep(model, optimizer)
        if args.method == "adamw+ewc":
            job.keep(ewc)
        for loader in loaders:
            for step in job.steps(loader, batches_per_step=BATCHES_PER_STEP, epochs=args.epochs):
                for batch in step:
                    loss = loss_of(batch)
                    loss.backward()
                    step.log(loss=loss)
                ewc.pull()  # does nothing before a measurement
                optimizer.step()
            if args.method == "adamw+ewc":
                ewc.measure(job, Subset(loader.dataset, range(256)), loss_of)

        accuracies = [accuracy(job, model, test) for _, test in tasks]
        if job.is_main:
            print("accuracy on each task, in the order of learning:", *(f"{share:.0%}" for share in accuracies))
            print(f"accuracy on all tasks: {sum(accuracies) / len(accuracies):.1%}")


if __name__ == "__main__":
    main()
