"""The Muon of a config is torch's, also for each matrix of a stack."""

import pytest
import torch
from torch import nn

from elaswave.config import Optimizer
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.errors import ConfigError
from elaswave.state.zero.muon import Muon, orthogonalised


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
@pytest.mark.parametrize("shape", [(48, 48), (20, 70), (130, 36)])
@pytest.mark.parametrize(
    "options", [{"adjust_lr_fn": "match_rms_adamw"}, {"adjust_lr_fn": "original", "nesterov": False, "ns_steps": 3}]
)
def test_a_matrix_gets_the_bits_of_torch(shape: tuple[int, int], options: dict):
    start, *gradients = torch.randn(5, *shape, generator=torch.Generator().manual_seed(0))
    ours, theirs = nn.Parameter(start.clone()), nn.Parameter(start.clone())
    optimizers = Muon([{"params": [ours], "muon": True}], **options), torch.optim.Muon([theirs], **options)
    for gradient in gradients:
        ours.grad = theirs.grad = gradient
        for optimizer in optimizers:
            optimizer.step()
    assert torch.equal(ours, theirs)


def test_the_matrices_of_a_stack_do_not_affect_each_other():
    stack = torch.randn(3, 40, 24, generator=torch.Generator().manual_seed(0)) * torch.tensor([1, 0, 1e3]).view(3, 1, 1)
    newton_schulz = (3.4445, -4.775, 2.0315), 5
    apart = torch.stack([orthogonalised(matrix, *newton_schulz) for matrix in stack])
    torch.testing.assert_close(orthogonalised(stack, *newton_schulz), apart, rtol=0, atol=0.02)


@pytest.mark.parametrize("options", [{"adjust_lr_fn": "rms"}, {"weight_decay": 0.1}, {"moment": 0.9}])
def test_wrong_options_are_refused(options: dict):
    with pytest.raises(ConfigError, match=rf"optimizer\.options\.{next(iter(options))}"):
        optimizer_maker(Optimizer(name="muon", options=options))([torch.zeros(1)])
