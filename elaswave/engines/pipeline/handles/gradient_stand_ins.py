"""What a script finds in `.grad` between `forward_backward` and the optimizer's step.

The gradient is then spread over the workers' sums, so no parameter can show it. With `None` in its place,
`clip_grad_norm_` and the like would do nothing without a word. So each parameter has a stand-in without memory.
Changing it or reading its values raises an error.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Self

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._pytree import tree_map_only
from torch.utils.hooks import RemovableHandle

from elaswave.errors import ConfigError

ZEROING = (torch.ops.aten.zero_, torch.ops.aten._foreach_zero_)
USED = (
    "the script reads or changes gradients, as clip_grad_norm_ does, but they are only summed in the optimizer's step; "
    "to clip them, set training.clip_norm instead; each step_committed event has their norm; for other uses, there is "
    "the parameter's register_hook"
)
OTHER_OPTIMIZER = (
    "stepping it has no effect on a pipeline; give job.shard a list of all optimizers, and call "
    "step() of the handle that it returns"
)


class StandIn(torch.Tensor):
    """A tensor without memory, which can only be viewed and zeroed."""

    def __new__(cls, like: torch.Tensor) -> Self:
        return torch.Tensor._make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=like.device)

    def __repr__(self, *, tensor_contents: object = None) -> str:
        return f"StandIn(shape={tuple(self.shape)})"

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        """Ignore zeroing, answer a view with another stand-in, and refuse every other operation."""
        if func.overloadpacket in ZEROING:
            return args[0] if func._schema.returns else None
        if not func.is_view:
            raise ConfigError("model", "grad", USED)
        args, kwargs = tree_map_only(cls, _zeros_like, (args, kwargs or {}))
        return tree_map_only(torch.Tensor, cls, func(*args, **kwargs))


def _zeros_like(stand_in: torch.Tensor) -> torch.Tensor:
    return torch.zeros((), dtype=stand_in.dtype, device=stand_in.device).expand(stand_in.shape)


class GradientStandIns:
    """Puts stand-ins into the `.grad` of the parameters that a script sees, and takes them out again."""

    def __init__(self) -> None:
        self._by_kind: dict[tuple[object, ...], StandIn] = {}  # reused in every step
        self._shown: dict[torch.Tensor, StandIn] = {}
        self._hook: RemovableHandle | None = None
        self.are_shown = False
        self.given_optimizers: Sequence[torch.optim.Optimizer] = ()  # to `job.shard`

    def show(self, parameters: Iterable[torch.Tensor]) -> None:
        """Put a stand-in into the `.grad` of each of these parameters that isn't frozen and has none yet."""
        self.are_shown = True
        for parameter in parameters:
            if parameter.requires_grad and parameter not in self._shown:
                kind = parameter.shape, parameter.dtype, parameter.device
                if kind not in self._by_kind:
                    self._by_kind[kind] = StandIn(parameter)
                parameter.grad = self._shown[parameter] = self._by_kind[kind]
        if self._shown and self._hook is None:
            self._hook = register_optimizer_step_pre_hook(self._before_any_step)

    def withdraw(self) -> None:
        """Set `.grad` back to None wherever `show` has put a stand-in."""
        for parameter in self._shown:
            parameter.grad = None
        if self._hook is not None:
            self._hook.remove()
        self._shown = {}
        self._hook = None
        self.are_shown = False

    def check_and_withdraw(self) -> None:
        """Take the stand-ins out; raise ConfigError if the script has put a gradient in the place of one."""
        if any(parameter.grad is not None and not isinstance(parameter.grad, StandIn) for parameter in self._shown):
            raise ConfigError("model", "grad", USED)
        self.withdraw()

    def _before_any_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Hide the stand-ins from an optimizer that the script steps itself, so that it leaves the weights alone.

        Raises ConfigError unless the job steps copies of that optimizer.
        """
        for group in optimizer.param_groups:
            for parameter in self._shown.keys() & group["params"]:
                if optimizer not in self.given_optimizers:
                    raise ConfigError("optimizer", type(optimizer).__name__, OTHER_OPTIMIZER)
                parameter.grad = None
