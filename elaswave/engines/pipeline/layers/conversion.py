"""Converts each new copy of a block: by the user's function that `training.convert` names, and then to float8.

A model that names its head has its blocks between the embedding and that head. Of a script's own layers, each one is a
block, and the last linear module is taken for the head.
"""

import copy
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from functools import cached_property
from typing import Protocol

import torch
from torch import nn

from elaswave.base.device import CPU, is_lack_of_memory
from elaswave.base.plugins import import_named, import_optional
from elaswave.config import Precision, Training
from elaswave.engines.pipeline.layers.attributes import HOOKS
from elaswave.engines.pipeline.layers.contents import is_jobs_own
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.spec import FROZEN, MODEL_ERRORS, ShellLayer, marked
from elaswave.engines.pipeline.layers.transforms import Wrappers
from elaswave.errors import ConfigError
from elaswave.launch.worker.arrival import is_late
lazy from elaswave.engines.pipeline.layers import float8

CONVERT = "training.convert"
PRECISION = "training.precision"
NEEDS_FP8 = "needs a package: pip install '.[fp8]' in ElasWave's clone"
FIRST_WITH_FLOAT8 = (8, 9)  # compute capability
FIRST_WITH_FLOAT8_OF_AMD = (9, 4)


class HasDevice(Protocol):
    @property
    def device(self) -> torch.device: ...


def conversion_for(training: Training, layers: Layers, worker: HasDevice | None) -> Conversion:
    """Return the conversion of a job's layers; raise ConfigError if it needs float8, and the GPU lacks that."""
    conversion = Conversion(training, layers, lambda: CPU if worker is None else worker.device)
    layers.has_foreign_code |= bool(training.convert)
    # A late worker has the GPU's kind of the others, and may have claimed none yet.
    if training.precision is Precision.FP8 and not is_late() and (device := conversion.device()).type == "cuda":
        oldest = FIRST_WITH_FLOAT8_OF_AMD if torch.version.hip else FIRST_WITH_FLOAT8
        if torch.cuda.get_device_capability(device) < oldest:
            why = f"{torch.cuda.get_device_name(device)} has no products in float8; use 'bf16', or GPUs such as H100"
            raise ConfigError(PRECISION, str(training.precision), why)
    return conversion


class Conversion:
    """The conversions that a job's settings ask for.

    Attributes:
        setting: the value of `training.convert`; empty if there is no such function.
        dtype: in which the converted layers compute.
        device: returns where they do so. A standby would wait in there for its rank.
    """

    def __init__(self, training: Training, layers: Layers, device: Callable[[], torch.device]) -> None:
        """Import the user's function; raise ConfigError if that fails, or if float8 would have no effect."""
        self.setting = training.convert
        self.dtype: torch.dtype = getattr(torch, training.precision.dtype_name)
        self.device = device
        self._layers = layers
        self._seed = training.seed
        self._function = import_named(CONVERT, self.setting, ()) if self.setting else None
        self._is_float8 = training.precision is Precision.FP8
        self._has_named_head = bool(layers.model.architecture.head_name)
        self._names = layers.names[: layers.num_layers - (layers.loss_layer is not None)]
        if self.setting and not callable(self._function):
            raise ConfigError(CONVERT, self.setting, "is no function; name one that changes a block in place")
        if self._is_float8:
            import_optional("torchao.float8", PRECISION, str(training.precision), NEEDS_FP8)
            if not any(map(self._has_float8_products, range(len(self._names)))):
                why = "the model has no plain nn.Linear that could compute in float8, beside its head; use 'bf16'"
                raise ConfigError(PRECISION, str(training.precision), why)

    def block_in(self, name: str, layer: nn.Module) -> nn.Module | None:
        """Return the block that the layer `name` is or has, if any."""
        if isinstance(layer, ShellLayer):
            return layer.own_block
        return layer if name in (self._names[1:-1] if self._has_named_head else self._names) else None

    def apply_function(self, name: str, layer: nn.Module) -> None:
        """Let the user's function change a new copy's block; raise ConfigError unless that keeps its weights."""
        block = self.block_in(name, layer)
        if self._function is None or block is None:
            return
        modules = dict(block.named_modules())
        weights = _weights_of(block)
        states = {path: _state_of(weight) for path, weight in weights.items()}
        try:
            with _with_own_hooks(block), torch.random.fork_rng(devices=[]), torch.device(CPU):
                torch.default_generator.manual_seed(self._seed)  # whatever it draws is the same on every worker
                result = self._function(block)
        except MODEL_ERRORS as error:
            if is_lack_of_memory(error):
                raise
            raise self._refusal(f"fails for layer {name} with {type(error).__name__}: {error}") from error
        if isinstance(result, nn.Module) and result is not block:
            raise self._refusal(f"returns a new module for layer {name}; change the given one in place")
        _pass_on_to_replacements(modules, block)
        now = dict(block.named_buffers(remove_duplicate=False)) | dict(block.named_parameters())
        for path in weights | dict(block.named_parameters()):
            if now.get(path) is not weights.get(path):
                why = f"adds, replaces or renames {name}.{path}"
                raise self._refusal(f"{why}; give new modules the very parameters of the old ones, under their names")
            if _state_of(now[path]) != states[path]:
                raise self._refusal(f"changes {name}.{path}; leave the parameters as they are, as the job fills them")

    def _refusal(self, why: str) -> ConfigError:
        return ConfigError(CONVERT, self.setting, why)

    def use_float8(self, name: str, layer: nn.Module) -> Wrappers:
        """Let the linear modules of a new copy's block compute in float8, if that is the job's precision."""
        block = self.block_in(name, layer) if self._is_float8 else None
        return () if block is None else float8.use_float8(block, self._unnamed_head.get(name, ()))

    def _has_float8_products(self, number: int) -> bool:
        name = self._names[number]
        block = self.block_in(name, self._layers.skeleton(number))
        head = self._unnamed_head.get(name, ())
        return block is not None and any(path not in head for path, _ in float8.convertible(block))

    @cached_property
    def _unnamed_head(self) -> dict[str, list[str]]:
        """For a model that doesn't name its head: the path of its last linear module, by the name of that layer."""
        for number in () if self._has_named_head else reversed(range(len(self._names))):
            modules = self._layers.skeleton(number).named_modules()
            if paths := [path for path, module in modules if isinstance(module, nn.Linear)]:
                return {self._names[number]: paths[-1:]}
        return {}


def _weights_of(block: nn.Module) -> dict[str, torch.Tensor]:
    return {**dict(block.named_parameters()), **marked(block, FROZEN)}


def _state_of(weight: torch.Tensor) -> object:
    """Return what tells that a weight was cast, frozen, hooked or written, without reading its values."""
    hooks = len(weight._backward_hooks or ())
    return weight.shape, weight.dtype, weight.requires_grad, weight.data_ptr(), weight._version, hooks


@contextmanager
def _with_own_hooks(block: nn.Module) -> Generator[None]:
    """Keep the hooks that are registered in this context from the script's modules, whose tables a copy shares."""
    shared = [(vars(module), key, vars(module)[key]) for module in block.modules() for key in HOOKS]
    for attributes, key, hooks in shared:
        attributes[key] = copy.copy(hooks)
    try:
        yield
    finally:
        for attributes, key, hooks in shared:
            if attributes[key] == hooks:  # so that the copy still gets what the script registers later
                attributes[key] = hooks


def _pass_on_to_replacements(before: Mapping[str, nn.Module], block: nn.Module) -> None:
    """Give each module that has replaced another one the mode, the hooks and the job's marks of that one."""
    present = set(block.modules())
    for path, module in block.named_modules():
        replaced = before.get(path)
        if replaced is None or replaced in present:
            continue
        module.training = replaced.training
        vars(module).update({key: value for key, value in vars(replaced).items() if is_jobs_own(key)})
        module._is_full_backward_hook = module._is_full_backward_hook or replaced._is_full_backward_hook
        for key in HOOKS:
            hooks, new_hooks = vars(replaced)[key], vars(module)[key]
            vars(module)[key] = hooks | new_hooks if new_hooks else hooks
