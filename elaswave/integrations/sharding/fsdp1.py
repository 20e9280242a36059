"""Read the objects that configure torch's FSDP1, which Accelerate's plugin and Lightning's strategies hold."""

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy

from elaswave.errors import NotElastic

WrapPolicy = Callable[[nn.Module], Callable[[nn.Module], bool]]  # of a model: whether a module is a block


def precision_of(policy: Any) -> str | None:
    """Return the parameters' precision in a `MixedPrecision` or `MixedPrecisionPolicy`, as `read_fsdp` takes it.

    Gradients are always summed exactly.
    """
    dtype = getattr(policy, "param_dtype", None)
    return {None: None, torch.float32: "fp32", torch.bfloat16: "bf16"}.get(dtype, str(dtype))


def is_offloaded(option: Any) -> bool:
    """Return whether a `CPUOffload`, an `OffloadPolicy` or a flag asks to offload the parameters."""
    return isinstance(option, CPUOffloadPolicy) or getattr(option, "offload_params", option) is True


def wrap_policy_of(policy: Any) -> WrapPolicy:
    """Convert an `auto_wrap_policy` into a `WrapPolicy`.

    It may be a `ModuleWrapPolicy`, a `CustomPolicy`, or a function with FSDP1's three arguments.
    """
    if hasattr(policy, "_run_policy"):
        return lambda model: _without_options(policy._run_policy(model, set(), {})).__contains__
    return lambda model: _chosen_by_function(model, policy).__contains__


def _without_options(options_by_module: dict[nn.Module, dict[str, Any]]) -> set[nn.Module]:
    """Return the modules that a wrap policy has chosen; raise NotElastic if it gives one of them options of its own."""
    for module, options in options_by_module.items():
        if options:
            reason = f"gives {type(module).__name__} options of its own"
            raise NotElastic("auto_wrap_policy", ", ".join(options), reason, "set them for the whole model")
    return {*options_by_module}


def _chosen_by_function(model: nn.Module, policy: Callable[..., bool]) -> set[nn.Module]:
    """Return the modules that a policy function of FSDP1 chooses as blocks, from the leaves up.

    `nonwrapped_numel` counts the parameters that are in no chosen module yet.
    """
    chosen = set[nn.Module]()

    def parameters_taken(module: nn.Module) -> int:
        total = sum(parameter.numel() for parameter in module.parameters())
        if not policy(module=module, recurse=True, nonwrapped_numel=total):
            return 0
        taken = sum(map(parameters_taken, module.children()))
        if not policy(module=module, recurse=False, nonwrapped_numel=total - taken):
            return taken
        chosen.add(module)
        return total

    parameters_taken(model)
    return chosen
