"""Gives the parameters of the script's modules their memory while the job's own code runs, and after the loop.

If this worker computes with a weight in float32, the script's parameter shares its memory. Otherwise the parameter is
NaN without memory, and its module raises an error when a callback calls or saves it. `pipeline_script.weights` gives
parameters their values when the script's own code uses them.
"""

import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle
from torch.utils.weak import WeakIdKeyDictionary

from elaswave.engines.pipeline.layers.embeddings import protect_script_module, release_script_module
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.module_copies import ABSENT, ScriptModules, share_hooks
from elaswave.engines.pipeline.layers.modules import cast
from elaswave.engines.pipeline.layers.transforms import (
    LayerOptions,
    cast_to_precision,
    prepare_layer,
    protect_embeddings,
)
from elaswave.errors import ConfigError, Dismissed
from elaswave.state.zero.parameter_table import ParameterTable

ELSEWHERE = (
    "this worker doesn't have all its weights here; use them in the body of the loop, outside of callbacks, layers and "
    "datasets, or after the loop"
)
TOO_LATE = "the job was done before this worker could take part; the other workers have the trained weights"

SAVED = WeakIdKeyDictionary()
"""For each parameter that a job trains: None while it has the job's memory. While it has its own, weak references to
the tensors that `state_dict()` has returned for it."""


class ScriptParameters:
    """Keeps the parameters of the script's own modules equal to the weights that this worker trains.

    Attributes:
        nan: the one element that all absent weights show.
    """

    def __init__(self, script_modules: ScriptModules, table: ParameterTable) -> None:
        self._script_modules = script_modules
        self.nan = torch.tensor(torch.nan, dtype=torch.float32, device="cpu")
        self._parameters = {
            id(parameter): (parameter, index)
            for number, listed in script_modules.listed.items()
            for parameter, (_, index) in zip(listed, table.of_layer(number), strict=True)
        }
        self._originals = [module for modules in script_modules.originals.values() for module in modules]
        self._separate: list[tuple[nn.Parameter, nn.Parameter]] = []  # (the script's, the copy that computes)
        self._handles: list[RemovableHandle] = []
        self._refusal_hooks: dict[nn.Module, RemovableHandle] = {}

    def __contains__(self, parameter: nn.Parameter) -> bool:
        return id(parameter) in self._parameters

    def parameters(self) -> list[nn.Parameter]:
        return [parameter for parameter, _ in self._parameters.values()]

    def indexed(self) -> list[tuple[nn.Parameter, int]]:
        return [*self._parameters.values()]

    def constants(self) -> dict[nn.Parameter, str]:
        """Return the other parameters of the script's modules, with their names: frozen ones of a pretrained model."""
        named = (item for module in self._originals for item in module.named_parameters(type(module).__name__))
        return {parameter: name for name, parameter in named if parameter not in self}

    def follow(self, computing: Mapping[int, Sequence[tuple[nn.Parameter, int]]]) -> None:
        """Point the script's parameters at the weights that this worker computes with, and all others at a NaN.

        `computing` has, by layer that this worker now holds, its parameters with their indices in the table.
        """
        if not self._handles:
            SAVED.update((parameter, None) for parameter in self.parameters())
            for module in self._originals:
                protect_script_module(module)
                self._handles += [
                    module.register_state_dict_pre_hook(_refuse_if_absent),
                    module.register_state_dict_post_hook(_clone_saved_weights),
                ]
        pairs = [
            (of_script, parameter)
            for number in self._script_modules.modules.keys() & computing.keys()
            for of_script, (parameter, _) in zip(self._script_modules.listed[number], computing[number], strict=True)
        ]
        self._separate = [(of_script, parameter) for of_script, parameter in pairs if of_script is not parameter]
        shared_ids = {id(of_script) for of_script, parameter in pairs if of_script is parameter}
        for parameter, _ in self._parameters.values():
            if id(parameter) not in shared_ids:
                parameter.data = self.nan.expand(parameter.shape)
        for number, module in self._script_modules.modules.items():
            lacks_weights = any(id(parameter) not in shared_ids for parameter in module.parameters())
            self._mark_missing(number, absent=lacks_weights)

    def dismiss(self) -> None:
        """Mark all weights as missing, on a worker that has joined too late to take part in the training."""
        self.follow({})
        for module in self._originals:
            vars(module)[ABSENT] = TOO_LATE

    def share_hooks(self) -> None:
        """Give the gradient hooks of the script's parameters, also new ones, to the copies that compute for them."""
        for of_script, parameter in self._separate:
            share_hooks(of_script, parameter)

    def fill(self, values: Callable[[int], torch.Tensor]) -> None:
        """Give every parameter of the script the memory of the `values` for its index."""
        for parameter, index in self._parameters.values():
            parameter.data = values(index)
        for number in self._script_modules.modules:
            self._mark_missing(number, absent=False)

    def release(self) -> None:
        """Remove the hooks that protect the script's modules during training."""
        for handle in self._handles:
            handle.remove()
        for module in self._originals:
            release_script_module(module)
        self._handles = []
        self._separate = []
        for parameter in self.parameters():
            SAVED.pop(parameter, None)

    def _mark_missing(self, number: int, *, absent: bool) -> None:
        """Make the script's modules of a layer raise when called while their weights are `absent`, or undo that."""
        for module in self._script_modules.originals[number]:
            if absent and module not in self._refusal_hooks:
                vars(module)[ABSENT] = ELSEWHERE
                self._refusal_hooks[module] = module.register_forward_pre_hook(_refuse_if_absent)
            elif not absent and module in self._refusal_hooks:
                del vars(module)[ABSENT]
                self._refusal_hooks.pop(module).remove()


# Hooks are functions without state, so that modules can still be copied and pickled.


def _refuse_if_absent(module: nn.Module, *_: object) -> None:
    """Raise an error with advice when a module is called or saved whose weights this worker lacks, and can't fetch."""
    if (why := vars(module).get(ABSENT)) == TOO_LATE:
        raise Dismissed(why)
    if why is not None and any(0 in parameter.stride() for parameter in module.parameters()):  # an expanded NaN
        raise ConfigError("model", type(module).__name__, why)


def _clone_saved_weights(module: nn.Module, state: dict[str, Any], prefix: str, metadata: object) -> None:
    """Keep later steps from overwriting a `state_dict()`: clone weights in the job's memory, list others in `SAVED`."""
    for name, parameter in module.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if name in state and parameter in SAVED and state[name] is not parameter:
            if SAVED[parameter] is None:
                state[name] = state[name].clone()
            else:
                SAVED[parameter].append(weakref.ref(state[name]))


class EvaluationModel:
    """A copy of all layers for evaluation, with its own buffers. It shares the parameters of the script's modules."""

    def __init__(self, layers: Layers, is_of_script: Callable[[nn.Parameter], bool]) -> None:
        """Build all layers in evaluation mode; `is_of_script` tells the script's own parameters, which `bind` skips."""
        built = (layers.build_for_computation(number, torch.float32).eval() for number in range(layers.num_layers))
        options = LayerOptions(note_rows=lambda parameter, rows: None)
        self._modules = [prepare_layer(layer, options, (cast_to_precision, protect_embeddings)) for layer in built]
        self.parameters: dict[int, nn.Parameter] = {}
        self.own_parameters: list[tuple[nn.Parameter, int]] = []
        for number, module in enumerate(self._modules):
            for parameter, index in layers.parameters_in(number, module):
                self.parameters.setdefault(index, parameter)
                if not is_of_script(parameter):
                    self.own_parameters.append((parameter, index))

    def bind(self, values: Callable[[int], torch.Tensor]) -> None:
        """Point the parameters that aren't the script's own to `values`, a function of their index in the table."""
        for parameter, index in self.own_parameters:
            parameter.data = values(index)

    def __call__(self, x: Any) -> Any:
        x = cast(x, torch.float32)
        for module in self._modules:
            x = module(x)
        return x
