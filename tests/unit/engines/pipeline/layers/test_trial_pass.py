"""A loss that bypasses the layers' outputs is refused in the first step, wherever the cuts are; nothing else is."""

import copy

import pytest
import torch
from support.models.random_models import draw_model, loss_sum, runs_in_torch
from support.stages import Calls, Vectors, first_stage, loss_with_cuts, squared_error
from torch import nn
from torch.nn.utils import prune
from torch.utils.checkpoint import checkpoint

from elaswave.engines.pipeline.layers.trial_pass import TrialPass
from elaswave.errors import ConfigError

every_cut = pytest.mark.parametrize("cuts", [(), (1,), (2,), (1, 2)])
REMEDY = "return it beside the layer's output"


def linears():
    return [Calls(lambda linear, x: linear(x).tanh()) for _ in range(3)]


def with_listed_loss(position, *, by_hook):
    """Layers of which one puts a loss into a list, and a loss function that empties the list."""
    saved = []
    layers = linears()
    if by_hook:
        layers[position].register_forward_hook(lambda module, inputs, output: saved.append(output.square().sum()))
    else:
        layers[position] = Calls(lambda linear, x: (saved.append(linear(x).square().sum()), linear(x))[1])

    def loss(output, targets):
        total = squared_error(output, targets) + sum(saved)
        saved.clear()
        return total

    return layers, loss


@every_cut
@pytest.mark.parametrize("by_hook", [False, True])
@pytest.mark.parametrize("position", [0, 1])
def test_a_loss_in_a_list_is_refused(position, by_hook, cuts):
    with pytest.raises(ConfigError, match=f"a list, a hook or an attribute.*{REMEDY}"):
        loss_with_cuts(first_stage(*with_listed_loss(position, by_hook=by_hook)), *cuts)


@pytest.mark.parametrize("by_hook", [False, True])
def test_a_job_of_one_stage_trains_a_loss_in_a_list_from_its_first_micro_batch_on(by_hook):
    layers, loss = with_listed_loss(0, by_hook=by_hook)
    expected = loss(nn.Sequential(*layers)(Vectors.inputs), Vectors.targets).item()
    assert loss_with_cuts(first_stage(layers, loss, may_be_cut=False)) == pytest.approx(expected)


@pytest.mark.parametrize(("may_be_cut", "cuts"), [(False, ()), (True, ()), (True, (1, 2))])
@pytest.mark.parametrize("position", [0, 2])
def test_a_loss_in_an_attribute_is_refused_only_if_the_loss_function_looks_for_it(position, may_be_cut, cuts):
    def balanced(linear, x):
        linear.losses = {"balance": linear(x).square().sum()}
        return linear(x)

    layers = linears()
    layers[position] = Calls(balanced)
    loss_with_cuts(first_stage(copy.deepcopy(layers), may_be_cut=may_be_cut), *cuts)
    layers[position].linear.losses = {}

    def loss(output, targets):
        return squared_error(output, targets) + sum(layers[position].linear.losses.values())

    with pytest.raises(ConfigError, match=f"layer 2 or the loss.*uses {position}.linear.losses.*{REMEDY}"):
        loss_with_cuts(first_stage(layers, loss, may_be_cut=may_be_cut), *cuts)


def test_a_skip_connection_through_hooks_is_refused():
    skips = []
    layers = linears()
    layers[1].register_forward_pre_hook(lambda module, inputs: skips.append(inputs[0]))
    layers[2].register_forward_pre_hook(lambda module, inputs: inputs[0] + skips.pop())
    with pytest.raises(ConfigError, match=r"layer 2 or the loss.*uses a tensor that an earlier layer"):
        loss_with_cuts(first_stage(layers))


@every_cut
def test_an_activation_that_is_kept_is_refused_where_a_cut_may_hide_it(cuts):
    activations = {}
    layers = linears()
    layers[1].register_forward_hook(lambda module, inputs, output: activations.update(hidden=output))
    loss_with_cuts(first_stage(layers, may_be_cut=False))
    with pytest.raises(ConfigError, match=r"layer 1.*keeps an activation.*detach"):
        loss_with_cuts(first_stage(layers), *cuts)


class AddsLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx, hidden, loss):
        return hidden.clone()

    @staticmethod
    def backward(ctx, gradient):
        return gradient, torch.ones(())


class Recomputes(torch.autograd.Function):
    @staticmethod
    def forward(ctx, module, x):
        ctx.module, ctx.x = module, x.detach().requires_grad_()
        return module(x)

    @staticmethod
    def backward(ctx, gradient):
        with torch.enable_grad():
            nn.functional.linear(ctx.x, ctx.module.weight).backward(gradient)
        return None, ctx.x.grad


@every_cut
@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (lambda linear, x: checkpoint(linear, x, use_reentrant=True), "use_reentrant=False"),
        (Recomputes.apply, "use_reentrant=False"),
    ],
)
def test_a_backward_pass_that_the_job_cannot_follow_is_refused(function, reason, cuts):
    layers = linears()
    layers[1] = Calls(function)
    with pytest.raises(ConfigError, match=f"layer 1.*{reason}"):
        loss_with_cuts(first_stage(layers), *cuts)


def test_a_function_that_adds_a_gradient_is_refused_only_where_a_group_shares_the_micro_batch(monkeypatch):
    layers = [*linears(), Calls(lambda linear, x: AddsLoss.apply(x, linear(x).sum()))]
    loss_with_cuts(first_stage(layers))
    monkeypatch.setattr("elaswave.engines.pipeline.execution.trials.TrialPass", shared_trial)
    with pytest.raises(ConfigError, match=f"layer 3.*AddsLossBackward adds the gradient.*{REMEDY}"):
        loss_with_cuts(first_stage(layers))


def shared_trial(*arguments, **options):
    return TrialPass(*arguments, **options | {"is_shared": True})


def test_logs_computed_weights_and_garbage_are_no_losses():
    def leaves_garbage(linear, x):
        cycle = [linear(x).sum()]
        cycle.append(cycle)
        return linear(x)

    logged = []
    layers = [*linears(), Calls(leaves_garbage), *linears()]
    layers[0].register_forward_hook(lambda module, inputs, output: logged.append(output.detach().std()))
    prune.l1_unstructured(layers[1].linear, "weight", 0.5)
    with pytest.warns(FutureWarning):
        nn.utils.weight_norm(layers[2].linear)
    worker = first_stage(layers)
    assert loss_with_cuts(worker, 4) == loss_with_cuts(worker, 4, step=2)


def test_random_models_pass_with_the_bits_that_they_have_without_a_trial(monkeypatch):
    for net, shape, _ in filter(runs_in_torch, map(draw_model, range(12))):
        monkeypatch.setattr(Vectors, "inputs", torch.randn(shape))
        monkeypatch.setattr(Vectors, "targets", torch.randn(shape[0], shape[2]))
        worker = first_stage(net, loss_sum)
        assert loss_with_cuts(worker, 2) == loss_with_cuts(worker, 2, step=2)
