"""AdamW (https://arxiv.org/abs/1711.05101) in one pass over memory, with the same bits wherever shards are cut.

torch's fused AdamW is as fast, but computes the last elements of a tensor, which don't fill a vector register,
differently from the rest: which elements those are depends on the shard's bounds. torch's plain AdamW takes eight
passes.
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from elaswave.base.kernels import loops

MOMENTS = ("exp_avg", "exp_avg_sq")
Shard = tuple[torch.Tensor, Mapping[str, torch.Tensor], torch.Tensor]
"""Values of parameters, their state per element, and their gradient; all flat, or all in the parameter's shape."""


class AdamW(torch.optim.Optimizer):
    """AdamW (decoupled weight decay) for float32 parameters; its state has the names and shapes of torch's.

    Results differ from those of `torch.optim.AdamW` in the last place of some elements: torch fuses multiplication and
    addition in the mean, and in some elements of the mean of squares, and the square root that it uses isn't always
    correctly rounded. Here every operation is rounded by itself, the same on every machine.
    """

    def __init__(
        self,
        params: Iterable[Any],
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 1e-2,
    ) -> None:
        """Take the same arguments as `torch.optim.AdamW`."""
        super().__init__(params, {"lr": lr, "betas": betas, "eps": eps, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._step_parameter(parameter, parameter.grad, group)
        return loss

    def _step_parameter(self, parameter: torch.Tensor, gradient: torch.Tensor, group: Mapping[str, Any]) -> None:
        values = (parameter, self._state_of(parameter), gradient)
        self._update(values, torch.tensor([[0, parameter.numel()]]), {**group, "params": [parameter]}, scale=1.0)

    @torch.no_grad()
    def step_shard(self, shard: Shard, group_ranges: Sequence[torch.Tensor], scale: float) -> None:
        """Update a shard of many parameters at once; its gradient may be fixed-point sums, and is not changed.

        `group_ranges` has the elements of each parameter group, (s, 2) int64 begin and end. The group's first parameter
        holds the step count for all of them.
        """
        for group, ranges in zip(self.param_groups, group_ranges, strict=True):
            self._update(shard, ranges, group, scale)

    def _state_of(self, parameter: torch.Tensor) -> dict[str, torch.Tensor]:
        state = self.state[parameter]
        if not state:
            state["step"] = torch.tensor(0.0, dtype=torch.float32)
            state.update((moment, torch.zeros_like(parameter)) for moment in MOMENTS)
        return state

    def _update(self, shard: Shard, ranges: torch.Tensor, group: Mapping[str, Any], scale: float) -> None:
        """Count a step of one parameter group, and update its elements in place.

        `ranges`: the (begin, end) of these elements. `scale` multiplies the gradient.
        """
        group_state = self._state_of(group["params"][0])
        group_state["step"].add_(1)
        step = group_state["step"].item()
        beta1, beta2 = group["betas"]
        lr = float(group["lr"])
        values, state, gradient = shard
        tensors = values, *(state[moment] for moment in MOMENTS)
        loops.adamw(
            (*tensors, gradient),
            tensors,
            ranges,
            scale=scale,
            decay=1 - lr * group["weight_decay"],
            first_weight=1 - beta1,
            second_decay=beta2,
            second_weight=1 - beta2,
            root=math.sqrt(1 - beta2**step),
            eps=group["eps"],
            rate=lr / (1 - beta1**step),
        )
