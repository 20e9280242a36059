"""A stage computes each micro-batch alone: whoever computes which layers, in whatever order, the sums are the same."""

import re
from functools import cache

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.stages import (
    LAYERS,
    MICRO_BATCHES,
    Rows,
    Sums,
    alone,
    carried,
    compute,
    compute_backward,
    compute_forward,
    compute_weights,
    empty_stage,
    hold,
    layers_of,
    same_sums,
    sums_of,
    units_of,
    whole_stage,
)
from torch import nn
from torch.nn import functional

from elaswave.engines.pipeline.build import Parts
from elaswave.engines.pipeline.layers.messages import ActivationMessage
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.errors import ConfigError
from elaswave.lab.bench.workloads.workload import WholeModel

ALL = ((0, LAYERS),)
DTYPES = [torch.float32, torch.bfloat16]


reference = cache(alone)


@st.composite
def ways(draw: st.DrawFn, members: int = 3) -> list[tuple[int, int, int]]:
    """Any cut of the layers into segments, each computed by anybody."""
    cuts = sorted(draw(st.sets(st.integers(1, LAYERS - 1))))
    bounds = [0, *cuts, LAYERS]
    owners = draw(st.lists(st.integers(0, members - 1), min_size=len(bounds) - 1, max_size=len(bounds) - 1))
    return list(zip(owners, bounds, bounds[1:], strict=False))


@st.composite
def buckets(draw: st.DrawFn, units: tuple[int, ...]) -> list[tuple[int, ...]]:
    """Any grouping of units into buckets."""
    homes = draw(st.lists(st.integers(0, 2), min_size=len(units), max_size=len(units)))
    return [tuple(u for u, home in zip(units, homes, strict=True) if home == number) for number in sorted(set(homes))]


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@settings(deadline=None, max_examples=15)
@given(data=st.data(), step=st.integers(1, 2))
def test_any_segments_and_any_order_give_the_bits_of_one_segment(dtype, data, step):
    layers = layers_of()
    routes = [data.draw(ways()) for _ in range(MICRO_BATCHES)]
    members: dict[int, Parts] = {}
    for member in range(3):
        held = sorted({n for way in routes for m, start, stop in way if m == member for n in range(start, stop)})
        worker = empty_stage(layers, dtype=dtype, checkpointing=data.draw(st.booleans()))
        members[member] = hold(worker, held, data.draw(buckets(units_of(layers, held))))
    losses = {}
    for micro_batch in data.draw(st.permutations(range(MICRO_BATCHES))):
        losses[micro_batch] = compute_forward(members, routes[micro_batch], micro_batch, ALL, step)
    for micro_batch in data.draw(st.permutations(range(MICRO_BATCHES))):
        compute_backward(members, routes[micro_batch], micro_batch, ALL, step)
    for micro_batch in data.draw(st.permutations(range(MICRO_BATCHES))):
        compute_weights(members, routes[micro_batch], micro_batch, ALL)
    wanted_losses, wanted = reference(step=step, dtype=dtype)
    assert losses == wanted_losses
    assert same_sums(sums_of(members.values()), wanted)


@settings(deadline=None, max_examples=15)
@given(
    ways(),
    st.lists(st.integers(0, 2), min_size=LAYERS, max_size=LAYERS),
    st.permutations(range(3)),
    st.sampled_from(DTYPES),
)
def test_only_the_layers_that_are_wanted_are_added(way, turns, order, dtype):
    """Each layer's gradient is wanted in one of three turns; together they give each exactly once."""
    layers = layers_of()
    members = [whole_stage(layers, dtype=dtype) for _ in range(3)]
    for turn in order:
        wanted = [number for number in range(LAYERS) if turns[number] == turn]
        if not wanted:
            continue
        before, missing = sums_of(members), tuple((number, number + 1) for number in wanted)
        loss = compute(members, way, 2, missing)
        assert {2: loss} == reference((2,), dtype=dtype)[0]
        for unit in units_of(layers, set(range(LAYERS)) - set(wanted)):
            if not set(layers.parameter_table.layers_by_unit[unit]) & set(wanted):
                assert torch.equal(sums_of(members)[unit], before[unit])
    recorded = [number for member in members for number in member.gradients.summed_layers.get(2, ())]
    assert sorted(recorded) == list(range(LAYERS))
    assert same_sums(sums_of(members), reference((2,), dtype=dtype)[1])


def test_nothing_is_kept_of_a_forward_below_all_missing_layers():
    members = [whole_stage(), whole_stage()]
    way = [(0, 0, 3), (1, 3, LAYERS)]
    missing = ((4, LAYERS),)
    compute_forward(members, way, 0, missing)
    outputs = members[0].stage.forward(1, 0, 0, 3, ActivationMessage(), missing)
    assert not any(x.grad_fn for x in outputs.tensors)
    with pytest.raises(KeyError):
        members[0].stage.backward_input(1, 0, 0, 3, ActivationMessage())


def test_uses_of_a_tied_weight_on_two_stages_add_up():
    layers = layers_of()
    first, last = hold(empty_stage(layers), [0, 1, 2]), hold(empty_stage(layers), [3, 4])
    tie = len(layers.parameter_table.layers_by_unit) - 1
    assert layers.parameter_table.layers_by_unit[tie] == (0, LAYERS - 1)
    assert torch.equal(first.weights.unit(tie), last.weights.unit(tie))
    compute([first, last], [(0, 0, 3), (1, 3, LAYERS)], 0)
    parts = [sums_of([worker])[tie] for worker in (first, last)]
    assert all(part.any() for part in parts)
    assert not torch.equal(*parts)
    assert torch.equal(parts[0] + parts[1], reference((0,))[1][tie])


def test_what_goes_from_segment_to_segment_are_tuples_of_any_dtypes():
    worker = whole_stage(dtype=torch.bfloat16)
    received = carried(worker.stage.forward(1, 0, 0, 2, ActivationMessage(), ALL))
    x, tokens = received.tensors
    assert x.dtype == torch.bfloat16
    assert tokens.dtype == torch.int64
    assert received.takes_gradient == (True, False)
    (loss,) = worker.stage.forward(1, 0, 2, LAYERS, received, ALL).tensors
    assert loss.dtype == torch.float32
    gradients = worker.stage.backward_input(1, 0, 2, LAYERS, ActivationMessage())
    assert [(gradient.dtype, gradient.shape) for gradient in gradients.tensors] == [(x.dtype, x.shape)]
    assert worker.stage.backward_input(1, 0, 0, 2, gradients).tensors == ()


def test_unfinished_passes_of_a_step_are_dropped():
    worker = whole_stage()
    worker.stage.forward(1, 3, 0, LAYERS, ActivationMessage(), ALL)
    worker.stage.drop_passes()
    with pytest.raises(KeyError):
        worker.stage.backward_input(1, 3, 0, LAYERS, ActivationMessage())
    compute([worker], [(0, 0, LAYERS)], 1)
    worker.gradients.begin()
    for micro_batch in range(MICRO_BATCHES):
        compute([worker], [(0, 0, LAYERS)], micro_batch)
    assert same_sums(sums_of([worker]), reference()[1])


def test_the_gradient_is_that_of_the_mean_loss_of_the_whole_batch():
    losses, sums = alone(dropout=False)
    model, source = WholeModel(layers_of()), Rows()
    ids = [i for micro_batch in range(MICRO_BATCHES) for i in source.ids(1, micro_batch)]
    inputs, targets = source.batch(ids)
    loss = model.loss_sum(model(inputs), targets) / targets.numel()
    loss.backward()
    assert sum(losses.values()) == pytest.approx(loss.item(), rel=1e-5)
    table = layers_of().parameter_table
    flat = torch.cat([sums[unit] for unit in range(len(table.layers_by_unit))])
    for parameter in table.parameters:
        layer, name = parameter.uses[0]
        wanted = model.stack[layer].get_parameter(name).grad.flatten()
        found = flat[parameter.start : parameter.stop].double() * 2.0**-44
        torch.testing.assert_close(found.float(), wanted, rtol=1e-4, atol=1e-7)


def test_dropout_is_in_force():
    assert alone((0,), dropout=False)[0] != reference((0,))[0]


# -- what is held ----------------------------------------------------------------------------------------------


def test_layers_that_stay_keep_their_modules_weights_and_sums():
    worker = hold(empty_stage(), [0, 1, 2], [(0, 1), (2,), (5,)])
    compute([worker, whole_stage()], [(0, 0, 3), (1, 3, LAYERS)], 0)
    before, buffer = worker.weights.unit(2), worker.gradients.sums[2,].buffer
    expected: Sums = sums_of([worker])
    worker.held.hold([1, 2, 3], [(1,), (2,), (3,)], 0)
    assert worker.held.numbers == (1, 2, 3)
    assert worker.weights.unit(2) is before
    assert worker.gradients.sums[2,].buffer.data_ptr() == buffer.data_ptr()
    assert torch.equal(worker.weights.unit(1), worker.layers.initial_values(1))
    assert worker.weights.versions.keys() == {1, 2}
    assert worker.gradients.set_aside.keys() == {0, 5}
    assert same_sums({unit: part for unit, part in sums_of([worker]).items() if unit != 3}, expected)
    worker.weights.put(3, worker.layers.initial_values(3), 0)
    worker.held.bind()
    compute([whole_stage(), worker], [(0, 0, 1), (1, 1, 4), (0, 4, LAYERS)], 1)
    assert worker.gradients.summed_layers == {0: {0, 1, 2}, 1: {1, 2, 3}}


def test_holding_the_same_layers_changes_nothing():
    worker = whole_stage()
    buckets, sums = worker.weights.buckets, worker.gradients.sums
    worker.held.hold(range(LAYERS), buckets.keys, 5)
    assert worker.weights.buckets is buckets
    assert worker.gradients.sums == sums
    assert not worker.weights.missing_units(0)


def test_a_layer_that_is_not_held_cannot_be_computed():
    with pytest.raises(KeyError):
        hold(empty_stage(), [0, 1]).stage.forward(1, 0, 0, 3, ActivationMessage(), ALL)


def test_the_next_version_of_the_weights_is_computed_with_wherever_it_lies():
    worker, way = whole_stage(), [(0, 0, LAYERS)]
    (key,) = worker.weights.buckets.keys
    initial = torch.cat([worker.weights.unit(unit) for unit in key])
    before = compute([worker], way, 0)
    for version, factor in enumerate((1.5, 1.0), start=1):
        worker.weights.begin_version()
        worker.weights.flat(key).copy_(initial * factor)
        worker.weights.mark_filled(key, version)
        worker.held.bind()
        assert (compute([worker], way, 0) == before) == (factor == 1.0)


# -- what is refused -------------------------------------------------------------------------------------------


class Logits(nn.Module):
    """Token ids to logits, through one matrix."""

    def __init__(self) -> None:
        super().__init__()
        self.token = nn.Embedding.from_pretrained(torch.eye(11), freeze=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.token(tokens)


class Toy:
    """Logits, and behind them a layer that is given."""

    def __init__(self, last: nn.Module) -> None:
        self._last = last

    def layers(self) -> list[nn.Module]:
        return [Logits(), self._last]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(output.flatten(0, 1), targets.flatten(), reduction="sum")


class Loud(nn.Module):
    """Adds a multiple of a parameter to the logits."""

    def __init__(self, factor: float) -> None:
        super().__init__()
        self.quiet, self.loud, self.factor = nn.Parameter(torch.zeros(1)), nn.Parameter(torch.zeros(1)), factor

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        slope = torch.zeros_like(x)
        slope[..., 0] = self.factor
        return x + self.quiet + self.loud * slope


@pytest.mark.parametrize(
    ("factor", "told"),
    [(torch.inf, "0.token.weight: micro-batch 4 has a gradient of (inf|nan)"), (torch.nan, "0.token.weight: .* nan")],
)
def test_a_gradient_that_is_not_finite_names_parameter_micro_batch_and_value(factor, told):
    worker = whole_stage(layers_of(Toy(Loud(factor))))
    worker.stage.forward(1, 4, 0, 2, ActivationMessage(), ((0, 2),))
    worker.stage.backward_input(1, 4, 0, 2, ActivationMessage())
    worker.stage.backward_weight(4, 0, 2)
    assert re.match(rf"{told}; .*optimizer.lr", worker.gradients.not_finite.cause)


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_immediate_and_deferred_gradients_give_the_same_sums(dtype):
    stages = [whole_stage(layers_of(), dtype=dtype) for _ in range(2)]
    missing = ((0, 1), (2, LAYERS))
    for worker, at_once in zip(stages, (False, True), strict=True):
        for micro_batch in range(MICRO_BATCHES):
            worker.stage.forward(1, micro_batch, 0, LAYERS, ActivationMessage(), missing)
            worker.stage.backward_input(1, micro_batch, 0, LAYERS, ActivationMessage(), at_once=at_once)
            worker.stage.backward_weight(micro_batch, 0, LAYERS)
    assert same_sums(sums_of([stages[0]]), sums_of([stages[1]]))


def test_parameters_that_nothing_uses_have_zero_gradients():
    class Idle(nn.Linear):
        def forward(self, x):
            return x

    worker = whole_stage(layers_of(Toy(Idle(2, 2))))
    compute([worker], [(0, 0, 2)], 0)
    sums = sums_of([worker])
    assert sums[0].any()
    assert not sums[1].any()
    assert worker.gradients.summed_layers == {0: {0, 1}}


class Noisy:
    """Layers that draw, by modules and by functions, and one that begins to when it is computed for the fifth time."""

    def __init__(self):
        self.late = Late()

    def layers(self):
        attention = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.2, batch_first=True)
        return [
            LayerSpec(lambda: nn.Embedding(11, 8)),
            attention,
            self.late,
            nn.Sequential(nn.AlphaDropout(0.1), nn.Linear(8, 11)),
        ]

    def loss_sum(self, output, targets):
        return functional.cross_entropy(output.flatten(0, 1), targets.flatten(), reduction="sum")


class Late(nn.Module):
    def __init__(self):
        super().__init__()
        self.left = 5

    def forward(self, x):
        self.left -= 1
        return x if self.left > 0 else functional.dropout(x, 0.5)


@pytest.mark.parametrize("checkpointing", [False, True])
def test_draws_of_any_layer_depend_on_the_micro_batch_alone(checkpointing):
    def member(held):
        torch.manual_seed(1)
        layers = layers_of(Noisy())
        layers.script_modules.modules[2].left = 0
        return hold(empty_stage(layers, checkpointing=checkpointing), held)

    whole, first, second, missing = member(range(4)), member((0, 1)), member((2, 3)), ((0, 4),)
    losses = {m: compute([whole], [(0, 0, 4)], m, missing) for m in range(3)}
    torch.manual_seed(2)
    again = {m: compute([first, second], [(0, 0, 2), (1, 2, 4)], m, missing) for m in (2, 0, 1)}
    assert losses == again
    assert len(set(losses.values())) == 3
    assert same_sums(sums_of([first, second]), sums_of([whole]))


def test_a_loss_that_draws_is_refused():
    class Drawing(Noisy):
        def loss_sum(self, output, targets):
            return super().loss_sum(functional.dropout(output), targets)

    with pytest.raises(ConfigError, match="the loss draws random numbers; draw them in the last layer"):
        compute([whole_stage(layers_of(Drawing()))], [(0, 0, 4)], 0)


def test_a_layer_may_begin_to_draw_late():
    stages = []
    for _ in range(2):
        torch.manual_seed(1)
        stages.append(whole_stage(layers_of(Noisy())))
    late, early = stages
    early.held.modules[2].left = 0
    for micro_batch in range(MICRO_BATCHES):
        one, other = (compute([worker], [(0, 0, 4)], micro_batch, ((0, 4),)) for worker in (late, early))
    assert one == other


def test_layers_that_keep_something_from_one_micro_batch_to_the_next_are_refused():
    worker = whole_stage(layers_of(Toy(nn.InstanceNorm1d(5, track_running_stats=True))))
    with pytest.raises(ConfigError, match=r"layer 1'?: changes its buffers? .*in forward; keep nothing"):
        worker.stage.forward(1, 0, 0, 2, ActivationMessage(), ((0, 2),))


def test_buffers_that_are_only_read_or_made_on_first_use_are_welcome():
    class Shifted(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("shift", torch.arange(11.0))
            self.cached = None

        def forward(self, x):
            self.cached = self.shift * 2 if self.cached is None else self.cached
            return x + self.cached

    worker = whole_stage(layers_of(Toy(Shifted())))
    assert compute([worker], [(0, 0, 2)], 0) == compute([worker], [(0, 0, 2)], 0)


def test_the_first_layer_may_take_a_dict_and_the_last_may_return_one():
    class Named(Rows):
        def batch(self, ids):
            tokens, targets = super().batch(ids)
            return {"tokens": tokens, "more": {"scale": torch.ones(len(ids), 1, 1)}}, targets

    class First(nn.Module):
        def forward(self, x):
            assert x["more"]["scale"].dtype is torch.bfloat16
            return functional.one_hot(x["tokens"], 11).to(torch.bfloat16) * x["more"]["scale"]

    class Last(nn.Linear):
        def forward(self, x):
            return {"logits": super().forward(x)}

    class Net:
        def layers(self):
            return [First(), Last(11, 11)]

        def loss_sum(self, output, targets):
            return functional.cross_entropy(output["logits"].float().flatten(0, 1), targets.flatten(), reduction="sum")

    worker = whole_stage(layers_of(Net()), source=Named(), dtype=torch.bfloat16)
    compute([worker], [(0, 0, 2)], 0)
    assert sums_of([worker])[1].any()
