"""Which modules of the layers train in `eval()`, such as those of a frozen backbone.

Modules keep the modes that the script has given them by the first step, as in torch. A model that is in `eval()` as a
whole has only been loaded or evaluated so, and that is ignored. Later changes are ignored, too, with a warning: a
replacement doesn't run the steps before it, so it would compute other bits.
"""

from collections.abc import Mapping

from torch import nn

from elaswave.base.log import warn_once, worker_log
from elaswave.engines.pipeline.execution.module_copies import ScriptLayer

CHANGED = (
    "the script has called train() or eval() on parts of the model during the training, which has no effect; "
    "modules keep their modes of the first step"
)


class Modes:
    """The modes of all layers' modules in training.

    Args:
        layers: every layer, by number; those of LayerSpecs may lack their weights.
        of_script: the layers that the script itself holds.
    """

    def __init__(self, layers: Mapping[int, nn.Module], of_script: Mapping[int, ScriptLayer]) -> None:
        self._script_layers = of_script.values()
        self._of_script = {number: layer.module for number, layer in of_script.items()}
        self._watched = [module for layer in self._of_script.values() for module in layer.modules()]
        self._followed: list[bool] | None = None
        self._in_eval: dict[int, set[str]] = {number: set() for number in layers}
        self._note(layers)

    def _note(self, layers: Mapping[int, nn.Module]) -> None:
        if any(module.training for layer in layers.values() for module in layer.modules()):
            for number, layer in layers.items():
                self._in_eval[number] = {name for name, module in layer.named_modules() if not module.training}

    def in_eval(self, number: int) -> set[str]:
        """Return the names of the modules of a layer that stay in `eval()`."""
        return self._in_eval[number]

    def apply(self, number: int, layer: nn.Module) -> nn.Module:
        """Put a copy of layer `number` into its modes for training, and return it."""
        for name, module in layer.train().named_modules():
            if name in self._in_eval[number]:
                module.training = False
        return layer

    def follow_script(self, copies: Mapping[int, nn.Module]) -> None:
        """Give the layers' `copies` the script's present modes in the first step; in later ones, warn of a change."""
        for script_layer in self._script_layers:
            script_layer.copy_modes()
        present = [module.training for module in self._watched]
        if self._followed is None:
            self._note(self._of_script)
            for number in copies.keys() & self._of_script.keys():
                self.apply(number, copies[number])
            self._followed = [
                name not in self._in_eval[number]
                for number, layer in self._of_script.items()
                for name, _ in layer.named_modules()
            ]
        elif present != self._followed and any(present):
            warn_once(worker_log, CHANGED)
