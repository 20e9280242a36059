"""The flag of `Accelerator.set_trigger`, kept like a variable of the rank, so that a replacement has it."""

from types import SimpleNamespace

import torch

from elaswave.integrations.interface.launched import role


class Trigger:
    """Holds the flag apart from the script's variables, as a new worker copies those from another rank.

    Attributes:
        variables: the object that the job keeps for the rank.
    """

    def __init__(self) -> None:
        self.variables = SimpleNamespace(is_triggered=None)

    def read(self, device: torch.device) -> torch.Tensor | None:
        flag = self.variables.is_triggered
        return None if flag is None else torch.full((), int(flag), device=device)

    def write(self, flag: torch.Tensor | None) -> None:
        is_real = not role.is_sandboxed  # a replay computes with other numbers, so it must not set the flag
        self.variables.is_triggered = None if flag is None else is_real and bool(flag)
