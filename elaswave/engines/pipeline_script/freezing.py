"""Lets a pipeline follow the `requires_grad` of the script's parameters. A weight without a gradient is not stepped."""

from collections.abc import Sequence
from types import SimpleNamespace

from torch import nn

from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.errors import ConfigError

CONSTANT = (
    "it was frozen before job.pipeline, and so is no weight of the job; to change or unfreeze it during the training, "
    "freeze it after job.shard"
)


class Freezing:
    """Which weights the script wants to have trained.

    Attributes:
        variable: its `flags` have a digit for each weight; they are one of the script's variables.
    """

    def __init__(
        self, engine: PipelineEngine, parameters: Sequence[list[nn.Parameter]], constants: dict[nn.Parameter, str]
    ) -> None:
        """`parameters` are the script's for each weight, if any; `constants` its others, with their names."""
        self._engine = engine
        self._parameters = parameters
        self._constants = {parameter: name for parameter, name in constants.items() if not parameter.requires_grad}
        self._table = engine.stage.layers.whole.parameter_table.parameters
        self._flags = self._first_flags = "".join("01"[weight.is_trained] for weight in self._table)
        self._has_changed = False
        self.variable = SimpleNamespace()
        self.note()

    def note(self) -> None:
        """Read the flags from the parameters."""
        pairs = zip(self._parameters, self._flags, strict=True)
        self.variable.flags = self._flags = "".join(
            ["01"[own[0].requires_grad] if own else flag for own, flag in pairs]
        )

    def restore(self, *, is_forced: bool = False) -> None:
        """Give the parameters the flags, if a recovery or a checkpoint has set the variable."""
        if is_forced or self.variable.flags != self._flags:
            for own, flag in zip(self._parameters, self.variable.flags, strict=True):
                for parameter in own:
                    parameter.requires_grad_(flag == "1")
            self._flags = self.variable.flags

    def give_to_layers(self) -> None:
        """Let the layers compute the gradients that the script wants; raise ConfigError for one that it can't have."""
        engine = self._engine
        for parameter, name in self._constants.items():
            if parameter.requires_grad:
                raise ConfigError("model", name, f"the script has unfrozen it, but {CONSTANT}")
        self._has_changed |= self._flags != self._first_flags
        if not self._has_changed:
            return
        engine.stage.set_requires_grad([flag == "1" for flag in self._flags])
        if engine.model_handle.stand_ins.given_optimizers:  # these have their frozen parameters, too
            return
        for weight, flag in zip(self._table, self._flags, strict=True):
            if flag == "1" and not weight.is_trained:
                why = f"the script has unfrozen it, but {CONSTANT}, or give job.shard an optimizer that has it"
                raise ConfigError("model", weight.name, why)
