"""Makes functions with side effects, such as a group's exchanges, opaque to the compiler, which calls them in order."""

from collections.abc import Callable
from typing import Any

import torch

EFFECT = torch.library.EffectType.ORDERED  # pyrefly: ignore [implicit-import]


def is_traced(tensor: torch.Tensor) -> bool:
    """Return whether the compiler is tracing a forward or backward pass, given a tensor that is otherwise plain."""
    return torch.compiler.is_dynamo_compiling() or type(tensor) is not torch.Tensor


class Ordered:
    """A function that compiled code calls as an operator: once, and in the order in which such calls were traced.

    Uncompiled code calls the function itself, which is faster and loads no compiler. The function's annotations give
    the operator's schema. Its first argument is a plain tensor, and its results are new tensors.
    """

    def __init__(self, function: Callable[..., Any], fake: Callable[..., Any] | None = None) -> None:
        """Declare the operator; `fake` returns empty tensors like the function's results, if it has any."""
        self.function = self._uncompiled = function
        self._definition = torch.library.custom_op(f"elaswave::{function.__name__.strip('_')}", mutates_args=())(
            function
        )
        self._definition.register_fake(fake or (lambda *_: None))
        self._definition.register_effect(EFFECT)

    def set_backward(self, save: Callable[..., None], backward: Callable[..., Any]) -> None:
        """Give the function a backward pass; `save` and `backward` are as for `torch.library.register_autograd`."""
        self._definition.register_autograd(backward, setup_context=save)

        def forward(ctx: Any, *inputs: Any) -> Any:
            output = self.function(*inputs)
            save(ctx, inputs, output)
            return output

        methods = {"forward": staticmethod(forward), "backward": staticmethod(backward)}
        self._uncompiled = type(self.function.__name__, (torch.autograd.Function,), methods).apply  # type: ignore[missing-attribute]

    def __call__(self, first: torch.Tensor, *others: Any) -> Any:
        if is_traced(first):
            return self._definition(first, *others)
        return (self._uncompiled if torch.is_grad_enabled() else self.function)(first, *others)
