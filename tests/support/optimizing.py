"""One parameter and its gradients, the same in every test, for optimizers whose steps are compared; plain loops."""

from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.stepper import Update


def gradients(size: int, steps: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(size, generator=generator) for _ in range(steps)]


def fresh(size: int = 12) -> nn.Parameter:
    return nn.Parameter(torch.randn(size, generator=torch.Generator().manual_seed(9)))


def train(parameter: nn.Parameter, steps: Iterable[torch.Tensor], optimizer: Optimizer) -> None:
    for gradient in steps:
        parameter.grad = gradient.clone()
        optimizer.step()


def run_attempts(job: Any, model: Any, optimizer: Any) -> None:
    """Train a job's pipeline to the end, as a script does."""
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()


def step_shard(shard: ShardedOptimizer, gradient: torch.Tensor, scale: float = 1.0, **how: Any) -> Update:
    """Take a shard to its next version, and return the update that has done so."""
    update = Update(version=shard.versions[0] + 1, rows=[gradient], scale=scale, **how)
    shard.step(update)
    return update


def check_moved_shard(rule: Any, whole: nn.Parameter, steps: list[torch.Tensor], moment: int) -> Any:
    """Check that a shard that is cut out after `moment` steps ends with the bits of `whole`, and return its state."""
    before = ShardedOptimizer(rule, ((0, 200),))
    before.initialise([fresh(200).detach()])
    for gradient in steps[:moment]:
        step_shard(before, gradient)
    after = ShardedOptimizer(rule, ((30, 90), (121, 150)))
    for kind, tensor in after.staging().tensors.items():
        tensor.copy_(torch.cat([before.state().tensors[kind][a:b] for a, b in after.ranges]))
    after.adopt(moment, before.state().scalars)
    for gradient in steps[moment:]:
        step_shard(after, torch.cat([gradient[a:b] for a, b in after.ranges]))
    assert torch.equal(after.state().tensors[MASTER], torch.cat([whole.detach()[a:b] for a, b in after.ranges]))
    return after.state().tensors
