"""Which modules of the layers train in `eval()`, such as those of a frozen backbone.

Modules keep the modes that the script has given them by the first step, as in torch. They can't follow a later change:
a replacement doesn't run the steps before it, so it would compute other bits. So such a change is refused if it changes
what a layer computes.
"""

from collections import Counter
from collections.abc import Container, Generator, Mapping
from contextlib import contextmanager

from torch import nn

from elaswave.engines.pipeline.execution.module_copies import ScriptLayer

CHANGED = (
    "the script has called train() or eval() since the first step, which a new worker would miss; set the modes before "
    "the loop, and restore them after an evaluation"
)


class Modes:
    """The modes of all layers' modules in training.

    Args:
        layers: every layer, by number; those of LayerSpecs may lack their weights.
        of_script: the layers that the script itself holds.
    """

    def __init__(self, layers: Mapping[int, nn.Module], of_script: Mapping[int, ScriptLayer]) -> None:
        self._script_layers = of_script
        self._modules = {number: dict(layer.module.named_modules()) for number, layer in of_script.items()}
        self._names = {number: {name for name, _ in layer.named_modules()} for number, layer in layers.items()}
        self._in_eval = {number: _in_eval(dict(layer.named_modules())) for number, layer in layers.items()}
        self._wanted = dict(self._in_eval)  # what the script has set by now
        self._has_begun = False
        self._passes_since_change = Counter[range]()

    def in_eval(self, number: int) -> set[str]:
        """Return the names of the modules of a layer that stay in `eval()`."""
        return self._in_eval[number]

    def train(self, mode: bool) -> None:
        """Do what `train(mode)` of a module with all layers would do."""
        self._wanted = {number: set() if mode else names for number, names in self._names.items()}
        for layer in self._script_layers.values():
            for module in layer.originals:
                module.train(mode)

    def apply(self, number: int, layer: nn.Module) -> nn.Module:
        """Put a copy of layer `number` into its modes for training, and return it."""
        return _set_modes(layer, self._in_eval[number])

    def follow_script(self, copies: Mapping[int, nn.Module]) -> None:
        """Note the script's present modes, and in the first step give them to the layers' `copies`."""
        for number, layer in self._script_layers.items():
            layer.copy_modes()
            self._wanted[number] = _in_eval(self._modules[number])
        if not self._has_begun:
            self._has_begun = True
            self._in_eval = dict(self._wanted)
            for number, layer in copies.items():
                self.apply(number, layer)

    def is_trial_due(self, numbers: range) -> bool:
        """Count a pass through some layers, and return whether to try the modes that the script has changed in them.

        That is so in passes 1, 2, 4, 8 and so on, as a layer may use its mode only for some batches.
        """
        if self._wanted == self._in_eval or all(self._wanted[n] == self._in_eval[n] for n in numbers):
            del self._passes_since_change[numbers]
            return False
        self._passes_since_change[numbers] += 1
        return self._passes_since_change[numbers].bit_count() == 1

    @contextmanager
    def as_wanted(self, copies: Mapping[int, nn.Module]) -> Generator[None]:
        """Give the layers' `copies` the script's present modes within this context."""
        for number, layer in copies.items():
            _set_modes(layer, self._wanted[number])
        try:
            yield
        finally:
            for number, layer in copies.items():
                self.apply(number, layer)


def _in_eval(modules: Mapping[str, nn.Module]) -> set[str]:
    return {name for name, module in modules.items() if not module.training}


def _set_modes(layer: nn.Module, in_eval: Container[str]) -> nn.Module:
    for name, module in layer.train("" not in in_eval).named_modules():
        module.training = name not in in_eval
    return layer
