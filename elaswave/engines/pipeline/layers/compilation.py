"""Compiles layers for `training.compile`, so that their bits don't depend on what a worker has compiled before.

Left to itself, torch would choose by a process's history: dynamic shapes after the second shape, and no compilation
after the eighth, or after a graph break. So here every shape has its own code, and the other cases are errors.

Layers of one kind share their code, unless modules in them have hooks. Evaluations run uncompiled.
"""

import importlib.util
import os
import shutil
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

import torch
from torch import nn

from elaswave.base.device import is_lack_of_memory
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.core.liveness import SHAPES_MAX
from elaswave.engines.pipeline.layers.compiled_products import look_for_hooks
from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.modules import tensors_in
from elaswave.engines.pipeline.layers.transforms import call_with
from elaswave.errors import ConfigError

COMPILED_LAYERS = Patch(
    name="compiled-layers",
    reads=(
        "torch._dynamo:{callback_handler, exc.TorchDynamoException, exc.FailOnRecompileLimitHit}",
        "torch._dynamo.config:{recompile_limit, accumulated_recompile_limit, skip_nnmodule_hook_guards}",
        "torch._dynamo.config:_make_closure_patcher",
    ),
    reason="A pipeline's compiled layers never fall back to other code, and their compilation isn't taken for a hang.",
    tested="torch",
    switch="Only with `training.compile`.",
)

SETTING = "training.compile"
BACKEND: Any = "inductor"
NEEDS = "install a C++ compiler and Python's headers (on Debian: g++ and python3-dev)"
UNTIMED: dict[str, Any] = {
    "deterministic": True,  # of reductions and products; only pointwise kernels are timed, whose bits don't vary
    "shape_padding": False,  # even in that mode, it follows the times that other jobs have left in the cache
    "benchmark_fusion": False,
    "max_autotune": False,
    "max_autotune_gemm": False,
    "coordinate_descent_tuning": False,
}
"""Inductor's options for exact and compact numerics, whatever the environment sets: no time decides a bit."""


def check_compiler(device: torch.device) -> None:
    """Raise ConfigError unless torch can compile for the device, which is not touched, as a standby has none yet."""
    COMPILED_LAYERS.check()
    if device.type != "cpu":
        has_compiler = "CC" in os.environ or any(map(shutil.which, ("gcc", "clang")))  # where Triton looks
        if importlib.util.find_spec("triton") is None or not has_compiler:
            why = "torch needs Triton and a C compiler to compile for a GPU; install both, or leave this out"
            raise ConfigError(SETTING, True, why)
        return
    try:
        is_compiled = torch.compile(_probe, backend=BACKEND)(torch.zeros(2, device=device)).all()
    except RuntimeError as error:
        if is_lack_of_memory(error):
            raise
        why = f"torch can't compile here ({_cause_of(error)}); {NEEDS}, or leave this out"
        raise ConfigError(SETTING, True, why) from error
    if not is_compiled:
        raise ConfigError(SETTING, True, "torch's compiler is off, as by TORCHDYNAMO_DISABLE; leave out one of the two")


def _probe(zeros: torch.Tensor) -> torch.Tensor:
    """Return ones if this call is compiled, and else zeros."""
    return zeros + int(torch.compiler.is_compiling())


class LayerCompiler:
    """Makes the layers of one model run compiled.

    Attributes:
        compilations: how many have begun in its calls; those of backward passes follow later, and don't count.
    """

    def __init__(self, num_layers: int, on_compile: Callable[[], None]) -> None:
        """Prepare for so many layers, of all ranks of a group; `on_compile` is called when a compilation begins."""
        self._dynamo: Any = import_module("torch._dynamo")
        self.on_compile = on_compile
        self.compilations = 0
        options = UNTIMED if BACKEND == "inductor" and torch.are_deterministic_algorithms_enabled() else None
        self._compiled = torch.compile(call_with, backend=BACKEND, fullgraph=True, dynamic=False, options=options)
        limit = 2 * SHAPES_MAX * (num_layers + 1)  # each layer, and the loss, may be of a kind of its own
        self._apply_settings = self._dynamo.config._make_closure_patcher(  # `patch` would double a call's overhead
            recompile_limit=limit,
            accumulated_recompile_limit=max(limit, self._dynamo.config.accumulated_recompile_limit),
            skip_nnmodule_hook_guards=False,  # or a layer with hooks would get the code of one without
            suppress_errors=False,
        )

    def wrapper_for(self, name: str, block: nn.Module) -> Callable[..., Any]:
        """Return a wrapper that runs `block.forward` compiled; its keyed dropouts become torch's fusable ones."""
        for part in block.modules():
            if isinstance(part, KeyedDropout):
                part.is_compiled = True
        return partial(self._forward, name, set(), [part for part in block.modules() if type(part) is nn.Linear])

    def compiled[**P, T](self, name: str, function: Callable[P, T]) -> Callable[P, T]:
        """Return a plain function that runs compiled as the layers do; `name` is for messages, such as "the loss".

        Each shape of its tensors, and each value of its other arguments, has its own code.
        """
        return partial(self._run, name, function)

    def _forward(
        self,
        name: str,
        shapes: set[object],
        linears: list[nn.Linear],
        forward: Callable[..., Any],
        /,
        *args: Any,
        **named: Any,
    ) -> Any:
        """Call the `forward` of the layer `name` compiled; `shapes` has those of its inputs in training so far."""
        if torch.is_grad_enabled():  # evaluations run uncompiled, so their shapes don't count
            shapes.add(tuple(tensor.shape for tensor in tensors_in(args)))
        if len(shapes) > SHAPES_MAX:
            why = f"layer {name} gets inputs of more than {SHAPES_MAX} shapes, and each takes a compilation"
            raise ConfigError(SETTING, True, f"{why}; pad the batches to fewer lengths, or leave this out")
        look_for_hooks(linears)
        return self._run(f"layer {name}", forward, *args, **named)

    def _run(self, name: str, function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
        """Call a function compiled; raise ConfigError if torch can't make one graph of it."""
        errors = self._dynamo.exc
        try:
            try:
                return self._call_compiled(function, args, named)
            except errors.FailOnRecompileLimitHit:  # each value of a number that changes has its own code
                log.info(f"{name} is compiled again and again; keep the numbers that change in buffers")
                torch.compiler.reset()
                return self._call_compiled(function, args, named)
        except (errors.TorchDynamoException, errors.FailOnRecompileLimitHit) as error:
            why = f"{name} can't be compiled as one graph ({_cause_of(error)})"
            raise ConfigError(SETTING, True, f"{why}; see docs/pipeline.md, or leave this out") from error

    def _call_compiled(self, function: Callable[..., Any], args: tuple[Any, ...], named: dict[str, Any]) -> Any:
        """Call a function compiled, with this compiler's settings and callback in force only for the call."""
        callbacks = self._dynamo.callback_handler
        callbacks.register_start_callback(self._note_start)
        restore_settings = self._apply_settings()
        try:
            return self._compiled(function, *args, **named)
        finally:
            restore_settings()
            callbacks.remove_start_callback(self._note_start)

    def _note_start(self, _: object) -> None:
        self.compilations += 1
        self.on_compile()


def _cause_of(error: Exception) -> str:
    """Return the first line of the error, or of the one that a compiler has raised within it."""
    return str(getattr(error, "inner_exception", error)).strip().partition("\n")[0]
