"""A loss with tensors of its own on a device: the script leaves them on the host."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import TensorDataset

import elaswave as ew


def trained(device: str, precision: str) -> list[torch.Tensor]:
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
    data = TensorDataset(torch.randn(16, 4), torch.randint(3, (16,)))
    frozen, scale, bias = (
        nn.Linear(3, 3).requires_grad_(False),
        nn.Parameter(torch.ones(())),
        nn.Parameter(torch.ones(3)),
    )
    own_optimizer = torch.optim.SGD([bias], lr=0.1)

    def loss(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        logits = frozen(output.float()) * scale + bias  # this device's autocast casts nothing
        return F.cross_entropy(logits, targets) + 0.01 * net[0].weight.square().sum()

    training = {"steps": 3, "train_batch_size": 8, "device": device, "precision": precision}
    with ew.join(ew.Config(training=training, run={"progress": False})) as job:
        model = job.pipeline(net, data, loss=loss)
        optimizer = job.shard(torch.optim.SGD([*net.parameters(), scale], lr=0.1), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                own_optimizer.step()
                own_optimizer.zero_grad()
                frozen.weight.data.mul_(0.5)
    return [x.detach().clone() for x in (*net.parameters(), scale, bias)]


@pytest.mark.parametrize(("precision", "tolerance"), [("fp32", 1e-6), ("bf16", 1e-2)])
def test_they_are_trained_and_read_as_on_the_cpu(precision: str, tolerance: float):
    found = trained("pretend", precision)
    torch.testing.assert_close(found, trained("cpu", precision), rtol=tolerance, atol=tolerance)
    assert (found[-1] != 1).all()
    assert found[-2] != 1
