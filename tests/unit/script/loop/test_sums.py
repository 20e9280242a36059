"""Gradients of any type and layout are summed with the precision of their parameter, and get its layout."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from elaswave.config import Numerics
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.gradients.sums import Gradients

ALONE = SimpleNamespace(size=1, rank=0)


def mean_of(
    parameter: nn.Parameter, gradients: list[torch.Tensor], numerics: Numerics = Numerics.EXACT
) -> torch.Tensor:
    """The gradient of a step, once the scales are known."""
    model = nn.Module()
    model.weight = parameter
    (kept := KeptObjects()).add(model)
    sums = Gradients(kept, numerics).open()
    for _ in range(2):
        sums.begin()
        for one in gradients:
            sums.prepare_batch()
            parameter.grad = one.clone(memory_format=torch.preserve_format)
            sums.accumulate(1.0)
        largest = list(sums.largest)
        misfit = sums.needs_rescaling(largest)
        if not misfit:
            sums.reduce(ALONE, len(gradients))
            sums.set_gradients([True], largest)
        sums.rescale(largest)
    assert not misfit
    assert parameter.grad is not None
    return parameter.grad


@pytest.mark.parametrize("numerics", list(Numerics))
@pytest.mark.parametrize("faint", [0.0, 0.25, 0.6])
@pytest.mark.parametrize("dtype", [torch.float64, torch.complex128, torch.complex64, torch.float32, torch.bfloat16])
def test_a_mean_is_as_precise_as_its_parameter(dtype, faint, numerics):
    size = torch.finfo(dtype).tiny ** faint
    random = torch.Generator().manual_seed(0)
    wide = torch.complex128 if dtype.is_complex else torch.float64
    gradients = [(torch.randn(7, 3, generator=random, dtype=wide) * size).to(dtype) for _ in range(5)]
    found = mean_of(nn.Parameter(torch.zeros(7, 3, dtype=dtype)), gradients, numerics)
    assert found.dtype is dtype
    exact = sum(one.to(wide) for one in gradients) / 5
    assert (found.to(wide) - exact).abs().max() / size < 4 * torch.finfo(dtype).eps


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("shape", [(4, 3, 3, 3), (4, 3, 1, 1), (1, 3, 2, 2)])
def test_a_gradient_has_the_layout_of_its_parameter(shape, dtype):
    """Fused optimizers walk over the memory of both."""
    parameter = nn.Parameter(torch.zeros(shape, dtype=dtype).to(memory_format=torch.channels_last))
    gradient = torch.arange(parameter.numel(), dtype=dtype).view(shape)
    for one in (gradient, gradient.to(memory_format=torch.channels_last)):
        found = mean_of(parameter, [one, one])
        assert found.stride() == parameter.stride()
        assert torch.equal(found, gradient)


def test_gradients_with_gaps_or_one_element_for_all_are_summed_element_by_element():
    parameter = nn.Parameter(torch.zeros(4))
    assert mean_of(parameter, [torch.arange(8.0)[::2], torch.ones(1).expand(4)]).tolist() == [0.5, 1.5, 2.5, 3.5]


def test_compact_sums_find_what_would_overflow():
    """The largest gradients that are accepted, in all batches of a step, and the next larger ones."""
    model, batches = nn.Module(), 64
    model.weight = nn.Parameter(torch.zeros(2))
    (kept := KeptObjects()).add(model)
    sums, bound = Gradients(kept, Numerics.COMPACT).open(), torch.tensor(1.0)
    for largest, fits in ((bound.nextafter(torch.tensor(0.0)), True), (bound, False)):
        sums.begin(batches)
        for _ in range(batches):
            sums.prepare_batch()
            model.weight.grad = torch.stack([largest, -largest])
            sums.accumulate(1.0)
        assert sums.needs_rescaling(sums.largest) is not fits
        if fits:
            sums.reduce(ALONE, batches)
            sums.set_gradients([True], sums.largest)
            assert torch.allclose(model.weight.grad, torch.tensor([1.0, -1.0]))
