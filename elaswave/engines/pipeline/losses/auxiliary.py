"""The form of a model's loss that has auxiliary parts, such as a z-loss."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

LossPart = Callable[[Any, Any], torch.Tensor]
"""Output of the last layer and targets -> a sum over the targets."""


@dataclass(frozen=True, slots=True)
class WithAuxiliary:
    """A main loss plus auxiliary ones by name. All are trained; only `main` is evaluated.

    In a step, the auxiliary losses get their targets on the host, so they can count them without waiting for a device.
    """

    main: LossPart
    auxiliary: Mapping[str, LossPart]

    def __call__(self, output: Any, targets: Any) -> torch.Tensor:
        return sum((loss(output, targets) for loss in self.auxiliary.values()), self.main(output, targets))
