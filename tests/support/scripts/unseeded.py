"""A script whose modules every worker draws from a seed of its own. The first process of a run has the known one.

Behind the loop each worker saves its modules into the run folder, and in step `COLLECTED` what it has collected.
"""

import os
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import torch
from torch import nn

import elaswave as ew
from elaswave.config import load_command
from elaswave.config.readers import note_as_read

SEED, COLLECTED = 5, 5


class Noise(nn.Module):
    """Adds a constant that was drawn, and scales by another of no dimensions."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("noise", torch.randn(16))
        self.register_buffer("scale", torch.rand(()))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (x + self.noise) * self.scale


class WithRareShift(nn.Linear):
    """Adds weights of which each has a gradient in some steps only, and there in few micro-batches."""

    def __init__(self) -> None:
        super().__init__(16, 16)
        self.shifts = nn.ParameterList(torch.randn(16) for _ in range(8))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output = super().forward(x)
        for column, shift in enumerate(self.shifts):
            if (is_rare := x[:, column : column + 2].sum(1, keepdim=True) == 0).any():
                output = output + is_rare * shift
        return output


def net() -> nn.Sequential:
    torch.manual_seed(SEED if _first() else os.getpid())
    first, last = WithRareShift(), nn.Linear(16, 4)
    nn.init.orthogonal_(first.weight)
    last.bias.requires_grad_(False)
    return nn.Sequential(first, nn.Dropout(0.2), Noise(), last)


class Points:
    """Samples of so many numbers, and their class."""

    def __init__(self, width: int = 16) -> None:
        self.width = width

    def __len__(self) -> int:
        return 64

    def sample(self, index: int) -> torch.Tensor:
        return torch.randint(0, 4, (self.width + 1,), generator=torch.Generator().manual_seed(index))

    def inputs_and_targets(self, rows: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return rows[:, :-1].float(), rows[:, -1]

    def identity(self) -> str:
        return f"points-{self.width}"


def main(argv: Sequence[str]) -> int:
    """What `elaswave.train` does, as a script."""
    config, module = load_command(argv, "unseeded"), net()
    folder = Path(os.environ["ELASWAVE_RUN_FOLDER"])
    note_as_read(config.model)  # the tests' config also describes a model, which this script doesn't train
    with ew.join(config) as job:
        torch.manual_seed(100 + int(os.environ["LOCAL_RANK"]))  # the lowest rank's seed is the training's
        model = job.pipeline(module, Points(), loss=partial(nn.functional.cross_entropy, reduction="sum"))
        optimizer = job.shard(partial(torch.optim.AdamW, lr=1e-2), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                if attempt.step == COLLECTED:
                    model.collect()
                    torch.save(module.state_dict(), folder / f"collected-{os.getpid()}.pt")
        if job.step:  # a replacement may have come too late to take part
            torch.save(module.state_dict(), folder / f"trained-{os.getpid()}.pt")
    return 0


def _first() -> bool:
    """Whether this process is the first one of the lowest rank; a replacement of it is not."""
    folder = Path(os.environ["ELASWAVE_RUN_FOLDER"])
    if os.environ["LOCAL_RANK"] != "0" or "resumed" in folder.name:
        return False
    try:
        (folder / "first").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
