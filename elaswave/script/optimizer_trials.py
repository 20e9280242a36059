"""Tries an optimizer out on small parameters, to learn whether its state can be divided among workers."""

import copy
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain

import torch
from torch import nn

from elaswave.base.device import CPU

ROWS = 64  # of the parameters with which optimizers are tried out
WIDTH = 7  # a row is shorter than a processor's vector
TRIAL_RATE = 0.1  # in place of a learning rate that a scheduler has made too small to show any difference


def steps_alone(optimizer: torch.optim.Optimizer) -> bool:
    """Whether a parameter's update depends only on its own gradient and state; tested on small parameters."""

    def moved(*, loud: bool) -> torch.Tensor:
        random = torch.Generator().manual_seed(0)
        sizes = [
            [6] * max((parameter.dim() for parameter in group["params"]), default=1) for group in optimizer.param_groups
        ]
        groups = [[nn.Parameter(torch.randn(size, generator=random)) for _ in range(2)] for size in sizes]
        first, *others = [parameter.shape for group in groups for parameter in group]

        def gradients() -> list[torch.Tensor]:
            of_first = torch.randn(first, generator=random)
            return [of_first, *(torch.randn(shape, generator=random) * (1e4 if loud else 1) for shape in others)]

        _run_trial_steps(optimizer, groups, gradients)
        return groups[0][0].detach()

    try:
        return torch.equal(moved(loud=False), moved(loud=True))
    except Exception:  # can't be tested, for instance as it needs a closure: every worker keeps the whole state
        return False


def steps_by_row(optimizer: torch.optim.Optimizer, *, exactly: bool) -> bool:
    """Whether the update of a row depends only on that row, perhaps bit for bit; tested as above.

    Kernels may round the elements behind their last whole vector differently, in few of them. So many elements are
    stepped both within one tensor, and in rows that are shorter than a vector.
    """
    likes = [max(group["params"], key=torch.Tensor.dim, default=torch.empty(1)) for group in optimizer.param_groups]
    shapes = [(ROWS, WIDTH, *[1] * (like.dim() - 2)) if like.dim() > 1 else (ROWS * WIDTH,) for like in likes]

    def stepped(parts: int, dtype: torch.dtype) -> list[torch.Tensor]:
        random = torch.Generator().manual_seed(0)

        def drawn() -> list[list[torch.Tensor]]:
            values = [torch.randn(shape, generator=random, device=CPU) for shape in shapes]
            placed = [whole.to(like.device, dtype) for whole, like in zip(values, likes, strict=True)]
            return [[part.clone() for part in whole.tensor_split(parts)] for whole in placed]

        groups = [[*map(nn.Parameter, group)] for group in drawn()]
        _run_trial_steps(optimizer, groups, lambda: [*chain(*drawn())])
        return [torch.cat([*group]).detach().cpu() for group in groups]

    dtypes = {torch.float32, *(like.dtype for like in likes if exactly)}  # narrow ones hide most differences
    same = torch.equal if exactly else partial(torch.allclose, atol=1e-6)
    try:
        return all(all(map(same, stepped(1, dtype), stepped(ROWS, dtype))) for dtype in dtypes)
    except Exception:
        return False


def _run_trial_steps(
    optimizer: torch.optim.Optimizer, groups: Sequence[list[nn.Parameter]], gradients: Callable[[], list[torch.Tensor]]
) -> None:
    """Do a few steps with other parameters, which leave no trace in the optimizer."""
    trial = copy.copy(optimizer)
    trial.state = defaultdict(dict)
    trial._optimizer_step_pre_hooks = OrderedDict()
    trial._optimizer_step_post_hooks = OrderedDict()
    trial.param_groups = [
        {**group, "params": parameters} for group, parameters in zip(optimizer.param_groups, groups, strict=True)
    ]
    for group in trial.param_groups:
        if isinstance(group.get("lr"), float):
            group["lr"] = TRIAL_RATE
    for _ in range(3):
        for parameter, gradient in zip(
            (parameter for group in groups for parameter in group), gradients(), strict=True
        ):
            parameter.grad = gradient
        type(trial).step(trial)
