"""Layers that save entries which they can't load, as the quantized ones of bitsandbytes do, can be kept."""

import pytest
import torch
from torch import nn

from elaswave.script.kept import KeptObjects


class Quantized(nn.Module):
    def __init__(self, scale: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(4, dtype=torch.uint8), requires_grad=False)
        self.absmax = torch.tensor(scale)

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.absmax"] = self.absmax


def kept_model(scale: float = 1.0, outputs: int = 2) -> KeptObjects:
    kept = KeptObjects()
    kept.add(nn.Sequential(Quantized(scale), nn.Linear(4, outputs)))
    return kept


def test_trained_weights_are_loaded_beside_them():
    sender, receiver = kept_model(), kept_model()
    receiver.load(sender.states())
    torch.testing.assert_close(receiver.states(), sender.states(), rtol=0, atol=0)


@pytest.mark.parametrize(("other", "told"), [({"scale": 2.0}, "weight.absmax"), ({"outputs": 3}, "size mismatch")])
def test_what_differs_and_cant_be_loaded_is_an_error(other, told):
    with pytest.raises(RuntimeError, match=told):
        kept_model().load(kept_model(**other).states())
