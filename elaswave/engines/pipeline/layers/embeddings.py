"""Makes layers compute with copies of their embeddings that have a `max_norm`; see `state.max_norm`."""

from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.state.max_norm import NormLimit, changed_rows, limit_of
from elaswave.state.zero.parameter_table import ParameterTable

NoteRows = Callable[[nn.Parameter, torch.Tensor], None]
"""A callback that gets a parameter, and the rows that a micro-batch has renormalised, (rows,) bool."""

PROTECTED = "_elaswave_protected"  # attribute of a layer whose `forward` computes with copies
OPEN_CALLS = "_elaswave_limited"  # attribute of a script's module while it is being called


def limits_of(layers: Sequence[nn.Module], names: Sequence[str], table: ParameterTable) -> dict[int, NormLimit]:
    """Return the `max_norm` of the embeddings that have one, by index of the parameter.

    Raises ValueError if layers that share such a parameter disagree.
    """
    uses: dict[int, dict[int, set[NormLimit | None]]] = {}  # by parameter and layer
    for number, layer in enumerate(layers):
        indices = [index for _, index in table.of_layer(number)]
        index_of = dict(zip(map(id, layer.parameters()), indices, strict=True))
        for owner in layer.modules():
            for name, parameter in owner._parameters.items():
                if parameter is not None:
                    in_layer = uses.setdefault(index_of[id(parameter)], {}).setdefault(number, set())
                    in_layer.add(_limit_of_parameter(owner) if name == "weight" else None)
    limits = {}
    for index, by_layer in uses.items():
        all_uses = set[NormLimit | None]().union(*by_layer.values())
        limited_uses = [limit for limit in all_uses if limit is not None]
        if len(limited_uses) > 1 or (limited_uses and len(by_layer) > 1 and None in all_uses):
            sharing = " and ".join(names[number] for number in by_layer)
            raise ValueError(
                f"{table.parameters[index].name} has a max_norm, and layers {sharing} also use it in other ways: they "
                "would not see which rows a micro-batch has renormalised; leave max_norm out, or use a loop of "
                "your own (job.keep)"
            )
        if limited_uses:
            limits[index] = limited_uses[0]
    return limits


def _limit_of_parameter(module: nn.Module) -> NormLimit | None:
    """Return a module's `max_norm` if its weight is a parameter; one computed in each forward needs no protection."""
    return None if module._parameters.get("weight") is None else limit_of(module)


def limited_weights(layer: nn.Module) -> set[int]:
    """Return the ids of the weights of a layer's embeddings that have a `max_norm`."""
    return {id(module._parameters["weight"]) for module in layer.modules() if _limit_of_parameter(module) is not None}


@contextmanager
def _with_copies(layer: nn.Module, note: NoteRows | None) -> Generator[None]:
    """Let a layer compute with copies of its `max_norm` embeddings in this context; gradients go to the originals."""
    limited = limited_weights(layer)
    references = [
        (owner._parameters, name, parameter)
        for owner in layer.modules()
        for name, parameter in owner._parameters.items()
        if id(parameter) in limited and parameter is not None
    ]
    originals = {id(parameter): parameter for *_, parameter in references}
    copies = {key: parameter.clone() for key, parameter in originals.items()}
    for parameters, name, parameter in references:
        parameters[name] = copies[id(parameter)]  # type: ignore[assignment]
    try:
        yield
    finally:
        for parameters, name, parameter in references:
            parameters[name] = parameter
    if note is not None:
        for key, parameter in originals.items():
            note(parameter, changed_rows(copies[key], parameter))


def forward_with_copies(
    layer: nn.Module, note: NoteRows, forward: Callable[..., Any], /, *args: Any, **named: Any
) -> Any:
    """Call `forward` on copies of the `max_norm` embeddings, and tell `note` which rows torch has renormalised."""
    with _with_copies(layer, note):
        return forward(*args, **named)


# Modules of the script are only changed by hooks, which are functions, so that they can still be copied and pickled.


def protect_script_module(module: nn.Module) -> None:
    """Keep calls of a script's module from changing its embeddings, while the job trains them."""
    if limited_weights(module):
        module.register_forward_pre_hook(_before_call)
        module.register_forward_hook(_after_call, always_call=True)


def release_script_module(module: nn.Module) -> None:
    """Remove the hooks that `protect_script_module` has put on a script's module."""
    vars(module).pop(OPEN_CALLS, None)
    for hooks in (module._forward_pre_hooks, module._forward_hooks):
        for key in [key for key, hook in hooks.items() if hook in (_before_call, _after_call)]:
            del hooks[key]
            module._forward_hooks_always_called.pop(key, None)


def _before_call(module: nn.Module, inputs: object) -> None:
    """Swap in copies of `max_norm` embeddings when the script calls its module, so that no weight changes."""
    if PROTECTED not in vars(module):  # copies for computation have the same hooks
        stack = ExitStack()
        stack.enter_context(_with_copies(module, None))
        vars(module).setdefault(OPEN_CALLS, []).append(stack)


def _after_call(module: nn.Module, inputs: object, output: object) -> None:
    """Put back the embeddings that `_before_call` has replaced by copies."""
    if stacks := vars(module).get(OPEN_CALLS):
        stacks.pop().close()
