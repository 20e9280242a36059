"""A layer gets what the one before has returned, as in torch, whether or not a cut lies between them."""

from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch
from support.stages import Calls, Vectors, carried, first_stage, loss_with_cuts, squared_error
from torch import nn
from torch.nn import functional

from elaswave.engines.pipeline.layers import containers
from elaswave.engines.pipeline.layers.boundary import cross, from_message, to_message
from elaswave.errors import ConfigError

Pair = namedtuple("Pair", "left right")


@dataclass(frozen=True, slots=True)
class Frozen:
    left: object
    right: object


class Mask:
    keep = 0.5


class Marked(torch.Tensor):
    pass


def uncut(value):
    return cross(value, "0", may_be_cut=True).value()


def cut(value):
    return from_message(carried(to_message(cross(value, "0", may_be_cut=True))))[0].value()


both_ways = pytest.mark.parametrize("across", [uncut, cut])


def plain_loss(layers):
    return squared_error(nn.Sequential(*layers)(Vectors.inputs.clone()), Vectors.targets).item()


@both_ways
@pytest.mark.parametrize(
    "make",
    [
        lambda x: (x,),
        lambda x: [x, None, [], 1, 1.0, True, float("-inf"), "größe", torch.Size([2, 3])],
        lambda x: Pair(x, {"a": x, 3: None, (1, 2): ()}),
        lambda x: Frozen(x, OrderedDict(b=1, a=2)),
        lambda x: frozendict(hidden=x, scale=0.5),
        lambda x: SimpleNamespace(x=x),
        lambda x: x.topk(2),
        lambda x: None,
    ],
)
def test_containers_and_scalars_keep_their_types(across, make):
    value = make(torch.arange(3.0))
    received = across(value)
    assert type(received) is type(value)
    assert repr(received) == repr(value)


def test_a_worker_finds_a_class_that_it_has_never_sent(monkeypatch):
    message = carried(to_message(cross(Frozen(torch.ones(1), Pair(1, 2)), "0", may_be_cut=True)))
    monkeypatch.setattr(containers, "_classes_by_name", {})
    assert from_message(message)[0].value() == Frozen(torch.ones(1), Pair(1, 2))
    with pytest.raises(ConfigError, match="define it outside of forward"):
        containers.build(["subprocess:Popen", ["=", "args"], ["=", "true"]], [])


@both_ways
def test_an_output_of_transformers_stays_one(across):
    from transformers.modeling_outputs import BaseModelOutput

    received = across(BaseModelOutput(last_hidden_state=torch.ones(2)))
    assert type(received) is BaseModelOutput
    assert received[0] is received.last_hidden_state


DENSE = [
    torch.ones(2, 3),
    torch.ones(2, 3, 4).transpose(0, 2),
    torch.ones(2, 3, 4, 4).contiguous(memory_format=torch.channels_last),
    torch.ones(2, 3, 1, 1).to(memory_format=torch.channels_last),
]


@pytest.mark.parametrize("x", DENSE)
def test_a_dense_tensor_keeps_its_strides_and_costs_no_copy(x):
    x = x.detach().requires_grad_()
    activations = cross(x, "0", may_be_cut=True)
    assert activations.value().data_ptr() == to_message(activations).tensors[0].data_ptr() == x.data_ptr()
    assert uncut(x).stride() == cut(x).stride() == x.stride()


@both_ways
def test_a_change_in_place_shows_in_all_tensors_that_share_the_memory(across):
    x = torch.arange(12.0).view(3, 4).requires_grad_() * 1
    whole, again, part, detached, apart = across((x, x, x[:, 1:], x.detach(), x + 0))
    whole.add_(100)
    assert again is whole
    assert torch.equal(part, whole[:, 1:])
    assert torch.equal(detached, whole)
    assert torch.equal(apart, whole - 100)
    assert part.requires_grad is True
    assert detached.requires_grad is False


@both_ways
def test_a_deep_net_may_pass_on_all_its_features(across):
    features = [torch.full((2, 256, 14, 14), float(number)) for number in range(90)]
    assert all(map(torch.equal, across(features), features, strict=True))


UNSENDABLE = {
    "type Mask": lambda x: Mask(),
    "type Marked": lambda x: x.as_subclass(Marked),
    "sparse_coo": lambda x: x.to_sparse(),
    "float8": lambda x: x.detach().to(torch.float8_e5m2),
    "stack them": lambda x: [x + number for number in range(500)],
    r"clone\(\) one of them": lambda x: x.detach().view(torch.int32),
}


def passing(make):
    def first(linear, x):
        hidden = linear(x)
        return hidden, make(hidden)

    def last(linear, values):
        assert type(values[1]) is type(make(values[0]))
        return linear(values[0])

    return [Calls(first), Calls(lambda linear, values: values), Calls(last)]


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("make", UNSENDABLE.values(), ids=UNSENDABLE)
def test_a_job_of_one_stage_passes_anything(make, checkpointing):
    layers = passing(make)
    expected = plain_loss(layers)
    worker = first_stage(layers, may_be_cut=False, checkpointing=checkpointing)
    assert loss_with_cuts(worker) == pytest.approx(expected)
    assert len(worker.gradients.largest_magnitudes) == 4, "the gradient has reached the first layer"


@pytest.mark.parametrize("cuts", [(), (1,), (2,)])
@pytest.mark.parametrize(("reason", "make"), UNSENDABLE.items(), ids=UNSENDABLE)
def test_what_a_cut_could_not_carry_is_refused_wherever_the_cut_is(reason, make, cuts):
    with pytest.raises(ConfigError, match=f"layer 0.*can't be sent to another stage.*{reason}"):
        loss_with_cuts(first_stage(passing(make)), *cuts)


@pytest.mark.parametrize("checkpointing", [False, True])
@pytest.mark.parametrize("cuts", [(), (1, 2)])
def test_layers_that_change_their_inputs_leave_the_batch_and_a_repetition_alone(cuts, checkpointing):
    layers = [Calls(lambda linear, x: linear(x.add_(1))) for _ in range(3)]
    expected = plain_loss(layers)
    worker = first_stage(layers, checkpointing=checkpointing)
    assert [loss_with_cuts(worker, *cuts, step=step) for step in (1, 2)] == pytest.approx([expected] * 2)


def test_checkpointing_refuses_a_layer_that_begins_to_change_its_input():
    changes = []
    worker = first_stage([Calls(lambda linear, x: linear(functional.relu(x, bool(changes))))], checkpointing=True)
    loss_with_cuts(worker)
    changes.append(True)
    with pytest.raises(ConfigError, match="changes its input in place only for some batches"):
        loss_with_cuts(worker, step=2)


def test_the_first_layer_and_the_loss_get_a_tuple_of_one_as_a_tuple(monkeypatch):
    layers = [Calls(lambda linear, values: (linear(*values),))]
    expected = squared_error(layers[0].linear(Vectors.inputs), Vectors.targets).item()
    monkeypatch.setattr(Vectors, "inputs", [Vectors.inputs])
    worker = first_stage(layers, lambda output, targets: squared_error(*output, targets))
    assert loss_with_cuts(worker) == pytest.approx(expected)
