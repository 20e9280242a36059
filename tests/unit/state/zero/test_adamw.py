"""The one-pass AdamW takes torch's steps, also on a flat shard of many parameters."""

import pytest
import torch

from elaswave.state.zero.adamw import AdamW

SETTINGS = {"lr": 3e-3, "betas": (0.9, 0.95), "eps": 1e-8}


def pair(length: int, **settings) -> tuple[list[torch.nn.Parameter], list[torch.optim.Optimizer]]:
    start = torch.randn(length, generator=torch.Generator().manual_seed(1))
    parameters = [torch.nn.Parameter(start.clone()) for _ in range(2)]
    kinds = (AdamW, torch.optim.AdamW)
    return parameters, [kind([p], **settings) for kind, p in zip(kinds, parameters, strict=True)]


def run(parameters, optimizers, steps: int = 20) -> None:
    generator = torch.Generator().manual_seed(2)
    for step in range(steps):
        gradient = torch.randn(len(parameters[0]), generator=generator) * 10.0 ** (step % 7 - 5)
        for parameter, optimizer in zip(parameters, optimizers, strict=True):
            parameter.grad = gradient.clone()
            optimizer.step()


@pytest.mark.parametrize("weight_decay", [0.0, 0.1])
@pytest.mark.parametrize("betas", [(0.9, 0.95), (0.4, 0.999)])
@pytest.mark.parametrize("length", [1, 13, 4099])
def test_steps_are_those_of_torch(weight_decay: float, betas: tuple[float, float], length: int):
    parameters, optimizers = pair(length, **SETTINGS | {"weight_decay": weight_decay, "betas": betas})
    run(parameters, optimizers)
    torch.testing.assert_close(*parameters, rtol=1e-5, atol=1e-6)
    ours, theirs = (o.state[p] for o, p in zip(optimizers, parameters, strict=True))
    assert set(ours) == set(theirs)
    for name in ours:
        torch.testing.assert_close(ours[name], theirs[name], rtol=1e-4, atol=1e-7)


def test_shape_does_not_matter_and_places_may_be_anywhere():
    parameter = torch.nn.Parameter(torch.arange(12.0).view(3, 4))
    flat = torch.nn.Parameter(torch.arange(12.0))
    parameter.grad, flat.grad = torch.ones(3, 4), torch.ones(12)
    AdamW([parameter]).step()
    AdamW([flat]).step()
    assert torch.equal(parameter.view(-1), flat)


def test_a_shard_is_stepped_as_its_parameters_are_and_its_gradient_stays():
    lengths, settings = (13, 50, 7), {**SETTINGS, "weight_decay": 0.1}
    parameters = [torch.nn.Parameter(part) for part in torch.randn(sum(lengths)).split(lengths)]
    groups = [{"params": parameters[::2]}, {"params": parameters[1:2], "weight_decay": 0.0}]
    plain, sharded = AdamW(groups, **settings), AdamW(stand_ins(), **settings)
    stretches = [torch.tensor([[0, 13], [63, 70]]), torch.tensor([[13, 63]])]
    weights = torch.cat([p.detach() for p in parameters])
    moments = {name: torch.zeros(70) for name in ("exp_avg", "exp_avg_sq")}
    for _ in range(3):
        gradient = torch.randn(70)
        for parameter, part in zip(parameters, gradient.split(lengths), strict=True):
            parameter.grad = 0.5 * part
        kept = gradient.clone()
        plain.step()
        sharded.step_shard((weights, moments, gradient), stretches, 0.5)
        assert torch.equal(gradient, kept)
        assert torch.equal(weights, torch.cat([p.detach() for p in parameters]))


def stand_ins() -> list[dict]:
    """Two groups, each with a parameter that counts its steps."""
    first, second = (torch.nn.Parameter(torch.zeros(1)) for _ in range(2))
    return [{"params": [first]}, {"params": [second], "weight_decay": 0.0}]


def test_without_a_gradient_nothing_changes():
    parameter = torch.nn.Parameter(torch.ones(3))
    optimizer = AdamW([parameter])
    assert optimizer.step(lambda: 4.0) == 4.0
    assert parameter.tolist() == [1, 1, 1]
    assert not optimizer.state
