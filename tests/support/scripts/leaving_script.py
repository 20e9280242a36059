"""A script that leaves its loop, or fails in it, as its first argument says; the rest are settings."""

import sys
from pathlib import Path

import torch
from support.paced import pause
from support.scripts.own_script import Classifier, Numbers

import elaswave as ew


class Spoiled(Numbers):
    """Has a NaN in the inputs of one sample, or a label for which the last stage raises an error."""

    def __init__(self, how: str) -> None:
        self.how = how

    def sample(self, index: int) -> torch.Tensor:
        row = super().sample(index).float()
        if index == 3 * 16:
            row[0 if self.how == "nan" else -1] = torch.nan if self.how == "nan" else 99
        return row

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return rows[:, :8], rows[:, 8:].long()


def main(how: str, settings: list[str]) -> None:
    network = Classifier()
    with ew.join(ew.load_config(None, settings)) as job:
        model = job.pipeline(network, Spoiled(how) if how in ("nan", "label") else Numbers())
        optimizer = job.shard(lambda groups: torch.optim.SGD(groups, lr=1e-2), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                pause(attempt.step)
            if attempt.step < 3:
                continue
            if how == "all" or (how == "one" and job.rank == 1):
                break
            if how == "flaky" and job.rank == 1 and not Path("failed").exists():
                Path("failed").touch()
                raise OSError("the disk of rank 1 is flaky")
            if how == "bug":
                raise ValueError("a bug that all workers meet")
        weights = sum(parameter.double().sum().item() for parameter in network.parameters())
        sys.stdout.write(f"behind the loop: step {job.step}, weights {weights:.9f}\n")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
