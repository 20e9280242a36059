"""Compiled code hands the gradients of linear weights to the sums at once, and each counts exactly once."""

from collections import defaultdict

import pytest
import torch
from support.stages import (
    LAYERS,
    WIDTH,
    Calls,
    compute,
    compute_backward,
    compute_forward,
    compute_weights,
    first_stage,
    loss_with_cuts,
    same_sums,
    sums_of,
    whole_stage,
)
from torch import nn
from torch.func import functional_call

from elaswave.base.degrees import Degrees
from elaswave.engines.pipeline.layers import compilation, split_backward
from elaswave.engines.pipeline.layers.compiled_products import give_handles, handle_of, look_for_hooks
from elaswave.engines.pipeline.parallel import overlap
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup

pytestmark = pytest.mark.filterwarnings("ignore:The .grad attribute")  # which the compiler reads
WHOLE, CUT, ALL = [(0, 0, LAYERS)], [(0, 0, 2), (0, 2, LAYERS)], ((0, LAYERS),)


@pytest.fixture(autouse=True, params=["aot_eager", pytest.param("inductor", marks=pytest.mark.slow)])
def backend(request, monkeypatch):
    monkeypatch.setattr(compilation, "BACKEND", request.param)
    yield
    torch.compiler.reset()


def assert_close_sums(one, other) -> None:
    for unit, sums in other.items():
        assert (one[unit] - sums).double().norm() <= 1e-5 * sums.double().norm(), unit


def without_dropout(**options):
    worker = whole_stage(**options)
    for number in range(1, LAYERS - 1):
        worker.held.modules[number].dropout.p = 0.0
    return worker


def test_a_micro_batch_counts_once_in_any_parts_and_also_as_squares():
    plain, whole, parts = without_dropout(), without_dropout(compiles=True), without_dropout(compiles=True)
    compute([plain], WHOLE, 0)
    compute_forward([whole], WHOLE, 0, ALL)
    compute_backward([whole], WHOLE, 0, ALL)
    (open_pass,) = whole.stage._passes.values()
    assert [x.shape for x in open_pass.gradients if x.dim() == 2] == [whole.held.modules[0].token.weight.shape]
    assert not len(open_pass.deferred)
    compute_weights([whole], WHOLE, 0, ALL)
    whole.stage.drop_passes()
    assert not whole.gradients.are_spent
    assert_close_sums(sums_of([whole]), sums_of([plain]))
    for missing in ((0, 2), (3, 4)), ((2, 3), (4, LAYERS)):
        compute([parts], CUT, 0, missing)
    assert same_sums(sums_of([parts]), sums_of([whole]))

    for worker, way in (plain, WHOLE), (whole, WHOLE), (parts, CUT):
        worker.gradients.begin()
        worker.loss.has_single_samples, worker.loss.samples_per_step = True, 12
        compute([worker], way, 0)
    assert_close_sums(sums_of([whole]), sums_of([plain]))
    assert same_sums(sums_of([parts]), sums_of([whole]))

    whole.loss.has_single_samples = False
    compute_forward([whole], WHOLE, 1, ALL)
    compute_backward([whole], WHOLE, 1, ALL)
    whole.stage.drop_passes()
    assert whole.gradients.are_spent, "half a pass is in them"


def uses_of_one_weight(linear: nn.Linear, x: torch.Tensor) -> torch.Tensor:
    twice = linear(linear(input=x[None]).relu_())[0] + x @ linear.weight
    return twice + functional_call(linear, {"weight": 2 * linear.weight}, x)


def test_weights_that_are_used_often_hooked_later_or_frozen():
    def sums(*, compiles: bool) -> list:
        torch.manual_seed(0)
        layers = [nn.Linear(WIDTH, WIDTH), Calls(uses_of_one_weight), *(nn.Linear(WIDTH, WIDTH) for _ in range(2))]
        worker = first_stage(layers, compiles=compiles)
        loss_with_cuts(worker)
        before = sums_of([worker])
        worker.held.modules[2].weight.register_hook(lambda gradient: gradient.clamp(min=0))
        worker.held.modules[3].weight.requires_grad_(False)
        loss_with_cuts(worker)
        return [before, sums_of([worker])]

    for compiled, plain in zip(sums(compiles=True), sums(compiles=False), strict=True):
        assert_close_sums(compiled, plain)


@pytest.mark.parametrize("ranks", [2, 3])
def test_products_beside_exchanges_hand_over_what_autograd_would_return(ranks):
    class Sums(split_backward.GradientSink, defaultdict):
        def add(self, parameter, gradient):
            self[parameter] += gradient

    group = ModelParallelGroup(Degrees(tensor=ranks))
    linears = frozen, up, down = nn.ModuleList(nn.Linear(*sizes, bias=False) for sizes in ((4, 5), (4, 5), (5, 4)))
    frozen.requires_grad_(False)
    give_handles(linears)
    look_for_hooks(linears)
    wanted = part, *_ = [torch.randn(6 // ranks, 4, requires_grad=True), up.weight, down.weight]

    def block(x):
        _, gate, wide = overlap.gather_linears(group, x, [frozen.weight, up.weight], 6, [*map(handle_of, linears[:2])])
        return overlap.linear_scatter(group, gate * wide, down.weight, handle_of(down)).square().sum()

    sums = Sums(float)
    loss = compilation.LayerCompiler(1, lambda: None).compiled("block", block)(part)
    of_part, *of_weights = split_backward.backward([loss], None, wanted, split_backward.DeferredProducts(None, sums))
    assert (of_weights, len(sums)) == ([None, None], 2)
    torch.testing.assert_close((of_part, sums[up.weight], sums[down.weight]), torch.autograd.grad(block(part), wanted))
