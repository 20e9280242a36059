"""Use torch's optimizers without importing torch's compiler.

torch keeps its compiler away from its optimizers with wrappers that import it at their first call. In every worker, and
so in one that replaces a lost worker, that takes as long as all the rest of torch. Until something else imports the
compiler nothing can be compiled, and the wrapped methods can be called directly.
"""

import sys
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from types import FunctionType, ModuleType
from typing import Any

lazy import torch

from elaswave.base.patches import Patch
from elaswave.launch.worker.import_hooks import AfterImport

LATE_COMPILER = Patch(
    name="late-compiler",
    replaces=("torch.optim:*.step", "torch.optim:Optimizer.zero_grad", "torch.optim:Optimizer.add_param_group"),
    reason="torch's optimizers import its compiler at their first use, which doubles the start of a worker.",
    tested="torch",
    switch="Import `torch._dynamo`: from then on, torch's own code runs.",
)

COMPILER = "torch._dynamo"
OPTIMIZERS = "torch.optim"
CACHED_CALLEE = "__dynamo_disable"
"""The attribute in which a method's wrapper keeps its callee. If torch renames it, the compiler is imported as
before."""
STEP_WRAPPER = "_use_grad"  # the name of the wrapper of `step`, which also sets whether gradients are recorded


def install() -> None:
    """Delay the import of the compiler, also for optimizers that are imported later."""
    if COMPILER in sys.modules:
        return
    if OPTIMIZERS in sys.modules:
        _bypass_wrappers(sys.modules[OPTIMIZERS])
    else:
        AfterImport([OPTIMIZERS], lambda name: _bypass_wrappers(sys.modules[name])).begin()


def import_compiler() -> None:
    """Import now what torch imports when something is first compiled (seconds); forked processes share it."""
    import_module(COMPILER)


def _bypass_wrappers(optimizers: ModuleType) -> None:
    """Make torch's optimizers skip the wrappers that import the compiler, until something else has imported it."""
    LATE_COMPILER.check()
    for wrapper in vars(optimizers.Optimizer).values():
        method = getattr(wrapper, "__wrapped__", None)
        if method is not None and not hasattr(method, CACHED_CALLEE):
            setattr(method, CACHED_CALLEE, _bypassing_method(method, wrapper))
    for kind in vars(optimizers).values():
        step = vars(kind).get("step") if isinstance(kind, type) else None
        inner = getattr(step, "__wrapped__", None)
        if inner is not None and isinstance(step, FunctionType) and step.__code__.co_name == STEP_WRAPPER:
            kind.step = _bypassing_step(inner, step)


def _bypassing_method(method: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Return a function that calls an optimizer's `method` directly for as long as the compiler isn't imported.

    After that import, it hands over to torch's `wrapper` for good.
    """

    def call(*args: Any, **kwargs: Any) -> Any:
        if COMPILER not in sys.modules:
            return method(*args, **kwargs)
        delattr(method, CACHED_CALLEE)
        return wrapper(*args, **kwargs)

    return call


def _bypassing_step(step: Callable[..., Any], wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Return a `step` that skips torch's `wrapper`, which imports the compiler, until something else imports it.

    It sets the gradient mode as that wrapper does.
    """

    @wraps(step)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        if COMPILER in sys.modules:
            return wrapper(self, *args, **kwargs)
        with torch.set_grad_enabled(self.defaults["differentiable"]):
            return step(self, *args, **kwargs)

    return call
