"""Exchanges run behind the products next to them, and an expert's rows are sorted once."""

import copy
from collections import Counter
from functools import partial

import pytest
import torch
from support.lazy import needs
from support.models.grouped_models import INPUTS, ON_PIECES, PLAN, SQUARES, VOCABULARY, gpt, own_layers, stock_model
from support.models.groups import Group, assert_alike, stock_gradients, token_batches
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.engines.pipeline.layers import split_backward
from elaswave.engines.pipeline.models.loaded import LoadedLM
from elaswave.engines.pipeline.parallel import dispatch, mixture, overlap
from elaswave.engines.pipeline.parallel.group import OVERLAP_ELEMENTS, ModelParallelGroup

with_transformers = needs("hf", "transformers")
TWO = Degrees(tensor=2)


class Operations(TorchDispatchMode):
    """Notes the names of torch's operations in a list."""

    def __init__(self, names: list[str]) -> None:
        super().__init__()
        self.names = names

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        self.names.append(func.overloadpacket.__name__)
        return func(*args, **(kwargs or {}))


def test_six_ranks_have_the_gradients_of_one_worker_with_and_without_overlap():
    """Their rounds have several ranks each, and their parts are unequal."""
    batches = token_batches(1, 257)
    expected = Group(gpt(), NO_GROUPS).run(batches)
    group = Group(gpt(), Degrees(tensor=6))
    assert_alike(group.run(batches), expected)
    for rank in group.groups:
        rank.overlap_elements = OVERLAP_ELEMENTS
    assert_alike(group.run(batches), expected)


def test_products_are_launched_between_the_beginning_of_an_exchange_and_the_wait_for_it():
    names = []
    group = ModelParallelGroup(TWO, 0, lambda *_: names.append("begin") or partial(names.append, "wait"))
    part, up, down = (torch.ones(shape, requires_grad=True) for shape in ((3, 4), (5, 4), (4, 5)))

    def launches() -> str:
        told = " ".join(name for name in names if name in ("mm", "addmm", "begin", "wait"))
        names.clear()
        return told

    with Operations(names):
        _, wide = overlap.gather_linears(group, part, [up], 6)
        output = overlap.linear_scatter(group, wide, down)
        assert launches() == "begin mm wait mm mm begin mm wait"
        output.sum().backward()
    assert launches() == "begin mm wait mm mm begin mm begin wait mm wait addmm", "the rows are gathered again"


def test_an_error_in_the_middle_of_an_exchange_waits_for_what_has_begun():
    waits = []

    def shift(sends, receives):
        if shift.has_begun:
            raise ConnectionError
        shift.has_begun = True
        return partial(waits.append, "first")

    shift.has_begun = False
    with pytest.raises(ConnectionError):
        overlap.linear_scatter(ModelParallelGroup(Degrees(tensor=4), 0, shift), torch.ones(8, 3), torch.ones(2, 3))
    assert waits == ["first"]


def test_postponed_gradients_of_weights_have_the_same_bits():
    class Sums(split_backward.GradientSink, dict):
        def add(self, parameter, gradient):
            self[parameter] = gradient

    group = ModelParallelGroup(TWO)
    wanted = part, up, down = [torch.randn(shape, requires_grad=True) for shape in ((3, 4), (5, 4), (4, 5))]

    def loss() -> torch.Tensor:
        return overlap.linear_scatter(group, overlap.gather_linears(group, part, [up], 6)[1], down).square().sum()

    deferred, sums = split_backward.DeferredProducts(), Sums()
    of_part, *of_weights = split_backward.backward([loss()], None, wanted, deferred)
    assert of_weights == [None, None]
    deferred.compute(sums)
    torch.testing.assert_close((of_part, sums[up], sums[down]), torch.autograd.grad(loss(), wanted), rtol=0, atol=0)


class Doubling(nn.Linear):
    def forward(self, x):
        return super().forward(2 * x)


@pytest.mark.parametrize("change", ["subclass", "hook"])
def test_a_linear_module_that_is_not_plain_computes_by_its_own_code(change):
    model = own_layers(PLAN | ON_PIECES)
    for linear in (part for block in model[:3] for part in (block.up, block.down)):
        nn.init.normal_(linear.weight, std=0.3)
        if change == "subclass":
            linear.__class__ = Doubling
        else:
            linear.register_forward_pre_hook(lambda _, inputs: 2 * inputs[0])
    batches = [(INPUTS, INPUTS[..., :3])]
    assert_alike(Group(model, TWO, loss=SQUARES).run(batches), Group(model, NO_GROUPS, loss=SQUARES).run(batches))


@with_transformers
def test_no_bit_depends_on_whether_blocks_share_a_message(monkeypatch):
    """Rounds have two experts, and some ranks have one more."""
    stock = stock_model("qwen3_moe", num_experts=17, num_hidden_layers=1)
    batches = token_batches(1, VOCABULARY)
    group = Group(LoadedLM(copy.deepcopy(stock), checks_loss=True), TWO)
    shared = group.run(batches)
    assert_alike(shared, stock_gradients(stock, batches))
    monkeypatch.setattr(dispatch, "MESSAGE_ELEMENTS", 0)
    torch.testing.assert_close(group.run(batches), shared, rtol=0, atol=0)
    monkeypatch.setattr(dispatch, "PRODUCT_ELEMENTS", 0)
    assert_alike(group.run(batches), shared)
    for rank in group.groups:
        rank.overlap_elements = OVERLAP_ELEMENTS
    assert_alike(group.run(batches), shared)


@with_transformers
def test_experts_with_their_own_code_have_the_stock_gradients_also_where_none_gets_a_row(monkeypatch):
    monkeypatch.setattr(mixture, "PLAIN_IMPLEMENTATIONS", ())
    stock = stock_model("qwen3_moe", num_hidden_layers=1, num_experts_per_tok=1)
    batches = token_batches(8, VOCABULARY, (1, 3))[:1] * 8
    group = Group(LoadedLM(copy.deepcopy(stock), checks_loss=True), Degrees(expert=8))
    assert_alike(group.run(batches), stock_gradients(stock, batches))


@with_transformers
def test_rows_are_gathered_once_on_each_way_and_the_host_reads_once(monkeypatch):
    model = LoadedLM(stock_model("qwen3_moe", num_hidden_layers=1), checks_loss=True)
    group = Group(model, Degrees(expert=2))
    names = []
    read = ModelParallelGroup.read_counts
    monkeypatch.setattr(ModelParallelGroup, "read_counts", lambda *given: names.append("read") or read(*given))
    with group.groups[0].alone(), Operations(names):
        group.stacks[0][1].mlp(torch.randn(1, 9, 32, requires_grad=True)).sum().backward()
    counts = Counter(names)
    assert (counts["index"], counts["read"]) == (4, 1)
    assert not {"index_put", "index_put_", "index_add", "index_add_", "index_copy_", "histc"} & counts.keys()
