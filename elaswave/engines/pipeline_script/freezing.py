"""Lets a pipeline follow the `requires_grad` of the script's parameters. A weight without a gradient is not stepped."""

from collections.abc import Mapping, Sequence

from torch import nn

from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.errors import ConfigError

CONSTANT = "it has been frozen from the start, and so the job doesn't train it; freeze it only after job.shard"
OF_SPEC = "the script has changed its requires_grad, which a LayerSpec decides; give job.pipeline the module instead"


class Freezing:
    """Which weights the script wants to have trained.

    Attributes:
        flags: the `requires_grad` of each weight in the open step.
    """

    def __init__(
        self, model: ModelHandle, parameters: Sequence[list[nn.Parameter]], constants: Mapping[nn.Parameter, str]
    ) -> None:
        """`parameters` are the script's for each weight, if any; `constants` its others, with their names."""
        self._model = model
        self._parameters = parameters
        self._constants = {parameter: name for parameter, name in constants.items() if not parameter.requires_grad}
        self._table = model.parts.layers.whole.parameter_table.parameters
        self.flags = self._first_flags = tuple(weight.is_trained for weight in self._table)
        self._has_changed = False

    def give_to_layers(self) -> None:
        """Let the layers compute the gradients that the script wants; raise ConfigError for one that it can't have."""
        held = self._model.parts.held
        for parameter, name in self._constants.items():
            if parameter.requires_grad:
                raise ConfigError("model", name, f"the script has unfrozen it, but {CONSTANT}")
        pairs = zip(self._parameters, self._first_flags, strict=True)
        self.flags = tuple([own[0].requires_grad if own else first for own, first in pairs])
        self._has_changed |= self.flags != self._first_flags
        if not self._has_changed:
            return
        has_all = bool(self._model.stand_ins.given_optimizers)  # also those that were frozen at first
        for weight, own, flag in zip(self._table, self._parameters, self.flags, strict=True):
            if flag != weight.is_trained and own[0] not in held.script_parameters:
                raise ConfigError("model", weight.name, OF_SPEC)
            if flag and not (weight.is_trained or has_all):
                raise ConfigError("model", weight.name, f"the script has unfrozen it, but {CONSTANT}")
        held.set_requires_grad(self.flags)
