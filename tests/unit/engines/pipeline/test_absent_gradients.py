"""A weight without a gradient in a step is skipped, as in torch."""

from pathlib import Path

import pytest
import torch
from support.optimizing import run_attempts
from torch import nn
from torch.utils.data import IterableDataset

import elaswave as ew

pytestmark = pytest.mark.usefixtures("torch_as_before")
STEPS = 6
BATCH = 4
X = torch.randn(STEPS * BATCH, 4, generator=torch.Generator().manual_seed(0))
X[:, 0] = 0
X[[1, 18], 0] = 1  # one micro-batch each of steps 1 and 5 takes the rare branch


class InOrder(IterableDataset):
    def __iter__(self):
        return zip(X, X.sin(), strict=True)


class Branches(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(1)
        self.always, self.rare, self.never, self.zero = (nn.Linear(4, 4) for _ in range(4))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        output = self.always(x) + 0 * self.zero(x)
        return output + self.rare(x) * x[:, :1] if x[:, 0].any() else output


def adamw(parameters: object) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.5)


def in_torch() -> dict[str, torch.Tensor]:
    net = Branches()
    optimizer = adamw(net.parameters())
    for x in X.split(BATCH):
        for parameter in net.parameters():
            parameter.grad = None
        nn.functional.mse_loss(net(x), x.sin()).backward()
        optimizer.step()
    return net.state_dict()


def in_a_job(*settings: str, is_reordered: bool = False) -> dict[str, torch.Tensor]:
    net = Branches()
    sizes = [f"--training.steps={STEPS}", f"--training.train_batch_size={BATCH}", "--run.progress=false"]
    groups = [{"params": [*net.parameters()][:3]}, {"params": [*net.parameters()][3:]}]
    with ew.join(ew.load_config(None, [*sizes, *settings])) as job:
        model = job.pipeline([net], InOrder(), loss=nn.MSELoss())
        run_attempts(job, model, job.shard(adamw(groups[::-1] if is_reordered else groups), model))
    return net.state_dict()


def checkpoint_of(step: int, folder: Path) -> Path:
    in_a_job(f"--training.steps={step}", f"--checkpoint.every_steps={step}", f"--checkpoint.folder={folder}")
    return folder / f"step-{step:08}"


@pytest.mark.parametrize("numerics", ["exact", "fast"])
def test_a_weight_without_a_gradient_is_skipped_but_not_one_with_zeros(numerics: str):
    trained = in_a_job(f"--training.numerics={numerics}")
    torch.testing.assert_close(trained, in_torch())
    assert torch.equal(trained["never.weight"], Branches().never.weight)
    assert not torch.equal(trained["zero.weight"], Branches().zero.weight)


@pytest.mark.parametrize("is_reordered", [False, True])
def test_a_resumed_run_knows_each_weights_step_count(tmp_path: Path, is_reordered: bool):
    resumed = in_a_job(f"--checkpoint.resume={checkpoint_of(3, tmp_path)}", is_reordered=is_reordered)
    torch.testing.assert_close(resumed, in_a_job(), rtol=0, atol=0)
