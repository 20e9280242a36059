"""A small model that is hard to divide, stages that hold parts of it, and micro-batches computed segment by segment."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from elaswave.engines.pipeline.execution.following import ScriptFollower
from elaswave.engines.pipeline.execution.stage import Stage
from elaswave.engines.pipeline.layers.dropout import KeyedDropout, set_streams
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.messages import ActivationMessage, allocate_for_header, encode_header, pack
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.state.numerics.flat_sums import Accumulator
from elaswave.state.rng_resharding import Streams

MICRO_BATCHES = 6
LAYERS = 5
VOCABULARY, WIDTH, SEQUENCE = 11, 8, 5
Way = Sequence[tuple[int, int, int]]
"""Segments: (member, start, stop)."""
Sums = dict[int, torch.Tensor]
"""By unit."""


class First(nn.Module):
    """Tokens to vectors and, beside them, the tokens: a tuple of float and int64."""

    def __init__(self) -> None:
        super().__init__()
        self.token = nn.Embedding(VOCABULARY, WIDTH)

    def forward(self, tokens: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return self.token(tokens), tokens


class Middle(nn.Module):
    """Products that can be put off, a norm whose gradients cannot, and draws; tokens pass through."""

    def __init__(self, layer: int) -> None:
        super().__init__()
        self.norm, self.mix = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)
        self.dropout = KeyedDropout(0.3, layer=layer, site=0)

    def forward(self, parts: tuple[torch.Tensor, torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
        x, tokens = parts
        return x + self.dropout(torch.tanh(self.mix(self.norm(x)))), tokens


class Last(nn.Module):
    """Vectors to logits, by the matrix of the first layer; looks at the tokens again."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.logits = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, VOCABULARY, bias=False)

    def forward(self, parts: tuple[torch.Tensor, torch.Tensor]) -> torch.Tensor:
        x, tokens = parts
        return self.logits(self.norm(x)) - functional.one_hot(tokens, VOCABULARY)


class Knot:
    """The first and the last layer share a matrix, and tuples go from layer to layer."""

    def layers(self) -> list[LayerSpec]:
        return [
            LayerSpec(First, ties={"token.weight": "token"}, name="first"),
            *(LayerSpec(lambda n=number: Middle(n), name=f"middle.{number}") for number in range(1, LAYERS - 1)),
            LayerSpec(Last, ties={"logits.weight": "token"}, name="last"),
        ]

    def loss_sum(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(output.float().flatten(0, 1), targets.flatten(), reduction="sum")


class Rows:
    """Two samples of token ids in each micro-batch, others in every step."""

    def ids(self, step: int, micro_batch: int) -> tuple[int, ...]:
        first = 2 * (step * MICRO_BATCHES + micro_batch)
        return first, first + 1

    def batch(self, ids: Sequence[int]) -> tuple[Any, torch.Tensor]:
        shape = (SEQUENCE + 1,)
        rows = [torch.randint(0, VOCABULARY, shape, generator=torch.Generator().manual_seed(i)) for i in ids]
        stacked = torch.stack(rows)
        return stacked[:, :-1], stacked[:, 1:]

    def work(self, ids: Sequence[int]) -> float:
        return float(len(ids))


def layers_of(model: object | None = None) -> Layers:
    return Layers(model or Knot(), seed=7)


def empty_stage(
    layers: Layers | None = None,
    *,
    source: Any = None,
    dtype: torch.dtype = torch.float32,
    checkpointing: bool = False,
    dropout: bool = True,
) -> Stage:
    """A stage that holds nothing yet."""
    streams = Streams(7)
    return Stage(
        layers or layers_of(),
        source or Rows(),
        streams,
        make_accumulator=Accumulator,
        set_streams=lambda module: set_streams(module, streams if dropout else None),
        dtype=dtype,
        targets_per_step=MICRO_BATCHES * 2 * SEQUENCE,
        checkpointing=checkpointing,
    )


def units_of(layers: Layers, held: Iterable[int]) -> tuple[int, ...]:
    """Units that these layers use."""
    return tuple(unit for unit, users in enumerate(layers.parameter_table.layers_by_unit) if set(users) & set(held))


def hold(stage: Stage, held: Sequence[int], keys: Sequence[tuple[int, ...]] | None = None) -> Stage:
    """Let a stage hold layers with their initial weights, as version 0; in one bucket by default."""
    stage.hold(held, (units_of(stage.layers, held),) if keys is None else keys, 0)
    for unit in stage.weights.buckets.units:
        stage.weights.put(unit, stage.layers.initial_values(unit), 0)
    stage.bind()
    return stage


def whole_stage(layers: Layers | None = None, **options: Any) -> Stage:
    """A stage that holds all layers."""
    stage = empty_stage(layers, **options)
    return hold(stage, range(stage.layers.num_layers))


def carried(message: ActivationMessage) -> ActivationMessage:
    """What another worker receives of a message."""
    payload, received = allocate_for_header(encode_header(message))
    payload.copy_(pack(message.tensors))
    return received


def compute_forward(
    members: Mapping[int, Stage] | Sequence[Stage],
    way: Way,
    micro_batch: int,
    missing: tuple[tuple[int, int], ...],
    step: int = 1,
) -> float:
    """Take a micro-batch through the segments of its way; returns its part of the loss."""
    received = ActivationMessage()
    for member, start, stop in way:
        received = carried(members[member].forward(step, micro_batch, start, stop, received, missing))
    return received.tensors[0].item()


def compute_backward(
    members: Mapping[int, Stage] | Sequence[Stage],
    way: Way,
    micro_batch: int,
    missing: tuple[tuple[int, int], ...],
    step: int = 1,
) -> None:
    """The way back for gradients of inputs, down to the lowest missing layer."""
    gradients = ActivationMessage()
    for member, start, stop in reversed(way):
        if stop > missing[0][0]:
            gradients = carried(members[member].backward_input(step, micro_batch, start, stop, gradients))


def compute_weights(
    members: Mapping[int, Stage] | Sequence[Stage], way: Way, micro_batch: int, missing: tuple[tuple[int, int], ...]
) -> None:
    """Add up the gradients of weights that are wanted."""
    for member, start, stop in way:
        if any(low < stop and high > start for low, high in missing):
            members[member].backward_weight(micro_batch, start, stop)
        else:
            members[member].end_pass(micro_batch, start)


def compute(
    members: Mapping[int, Stage] | Sequence[Stage],
    way: Way,
    micro_batch: int,
    missing: tuple[tuple[int, int], ...] | None = None,
    step: int = 1,
) -> float:
    """All of a micro-batch; returns its part of the loss."""
    ranges = missing or ((0, way[-1][2]),)
    loss = compute_forward(members, way, micro_batch, ranges, step)
    compute_backward(members, way, micro_batch, ranges, step)
    compute_weights(members, way, micro_batch, ranges)
    return loss


def sums_of(stages: Iterable[Stage]) -> Sums:
    """By unit the gradients that the stages have added up, those set aside included."""
    found: Sums = {}
    for stage in stages:
        for unit in stage.weights.buckets.units:
            place = stage.weights.buckets.of_unit(unit)
            part = stage.gradients.sums[place.bucket].buffer[place.start : place.stop]
            found[unit] = found[unit] + part if unit in found else part.clone()
        for unit, part in stage.gradients.set_aside.items():
            found[unit] = found[unit] + part if unit in found else part.clone()
    return found


def same_sums(one: Sums, other: Sums) -> bool:
    """Equal in every bit; units without elements do not count."""
    filled = [{unit: part for unit, part in sums.items() if len(part)} for sums in (one, other)]
    return filled[0].keys() == filled[1].keys() and all(torch.equal(p, filled[1][u]) for u, p in filled[0].items())


def alone(
    micro_batches: Iterable[int] = range(MICRO_BATCHES), step: int = 1, **options: Any
) -> tuple[dict[int, float], Sums]:
    """Losses and sums of one worker that computes all layers in one segment."""
    stage = whole_stage(**options)
    way = [(0, 0, stage.layers.num_layers)]
    losses = {micro_batch: compute([stage], way, micro_batch, step=step) for micro_batch in micro_batches}
    return losses, sums_of([stage])


class Calls(nn.Module):
    """A layer of a function, which gets a linear layer and the input."""

    def __init__(self, function: Callable[[nn.Linear, Any], Any], **buffers: torch.Tensor) -> None:
        super().__init__()
        self.function, self.linear = function, nn.Linear(WIDTH, WIDTH)
        for name, buffer in buffers.items():
            self.linear.register_buffer(name, buffer)

    def forward(self, x: Any) -> Any:
        return self.function(self.linear, x)


class Vectors:
    """The same micro-batch of vectors, again and again."""

    inputs, targets = torch.randn(2, 4, WIDTH, generator=torch.Generator().manual_seed(0))

    def ids(self, step: int, micro_batch: int) -> tuple[int, ...]:
        return (micro_batch,)

    def batch(self, ids: Sequence[int]) -> tuple[Any, torch.Tensor]:
        return self.inputs, self.targets


def squared_error(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (output.float() - targets).square().sum()


def first_stage(
    layers: Sequence[Any], loss: Callable[..., Any] = squared_error, *, may_be_cut: bool = True, **options: Any
) -> Stage:
    """A stage with all these layers for `Vectors`, at the start of a job."""
    stage = whole_stage(Layers(layers, seed=0, loss=loss), source=Vectors(), **options)
    stage.may_be_cut, stage.trial_step = may_be_cut, 1
    stage.follow_script(ScriptFollower)
    return stage


def loss_with_cuts(stage: Stage, *cuts: int, step: int = 1) -> float:
    """The summed loss of a micro-batch, whose gradients are added to the stage's sums."""
    way = [(0, *segment) for segment in pairwise([0, *cuts, stage.layers.num_layers])]
    with stage.computing(step):
        return compute([stage], way, 0, step=step) * stage.loss.targets_per_step
