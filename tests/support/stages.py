"""A small model that is hard to divide, stages that hold parts of it, and micro-batches computed segment by segment."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from elaswave.config import from_mapping
from elaswave.config.training import Precision
from elaswave.engines.pipeline.build import Parts, assemble
from elaswave.engines.pipeline.layers import transforms
from elaswave.engines.pipeline.layers.dropout import KeyedDropout, set_streams
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.messages import ActivationMessage, allocate_for_header, encode_header, pack
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.engines.pipeline.layers.transforms import LayerOptions, prepare_layer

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
    checkpointing: bool | float = False,
    keeps_attention: bool = False,
    compiles: bool = False,
    member: Any = None,
) -> Parts:
    """The parts of a worker that holds nothing yet."""
    precision = next(each for each in Precision if getattr(torch, each.dtype_name) is dtype)
    training = {"seed": 7, "precision": precision, "activation_checkpointing": checkpointing, "compile": compiles}
    training["keep_attention"] = keeps_attention
    config = from_mapping({"training": training, "parallelism": {"stages": 2}})
    worker = assemble(config, layers or layers_of(), source or Rows(), member)
    worker.loss.targets_per_step = 1 if worker.loss.is_sum else MICRO_BATCHES * 2 * SEQUENCE
    return worker


def units_of(layers: Layers, held: Iterable[int]) -> tuple[int, ...]:
    """Units that these layers use."""
    return tuple(unit for unit, users in enumerate(layers.parameter_table.layers_by_unit) if set(users) & set(held))


def hold(worker: Parts, held: Sequence[int], keys: Sequence[tuple[int, ...]] | None = None) -> Parts:
    """Let a stage hold layers with their initial weights, as version 0; in one bucket by default."""
    worker.held.hold(held, (units_of(worker.layers, held),) if keys is None else keys, 0)
    for unit in worker.weights.buckets.units:
        worker.weights.put(unit, worker.layers.initial_values(unit), 0)
    worker.held.bind()
    return worker


def whole_stage(layers: Layers | None = None, **options: Any) -> Parts:
    """A stage that holds all layers."""
    worker = empty_stage(layers, **options)
    return hold(worker, range(worker.layers.num_layers))


def carried(message: ActivationMessage) -> ActivationMessage:
    """What another worker receives of a message."""
    payload, received = allocate_for_header(encode_header(message))
    payload.copy_(pack(message.tensors))
    return received


def compute_forward(
    members: Mapping[int, Parts] | Sequence[Parts],
    way: Way,
    micro_batch: int,
    missing: tuple[tuple[int, int], ...],
    step: int = 1,
) -> float:
    """Take a micro-batch through the segments of its way; returns its part of the loss."""
    received = ActivationMessage()
    for member, start, stop in way:
        received = carried(members[member].stage.forward(step, micro_batch, start, stop, received, missing))
    return received.tensors[0].item()


def compute_backward(
    members: Mapping[int, Parts] | Sequence[Parts],
    way: Way,
    micro_batch: int,
    missing: tuple[tuple[int, int], ...],
    step: int = 1,
) -> None:
    """The way back for gradients of inputs, down to the lowest missing layer."""
    gradients = ActivationMessage()
    for member, start, stop in reversed(way):
        if stop > missing[0][0]:
            gradients = carried(members[member].stage.backward_input(step, micro_batch, start, stop, gradients))


def compute_weights(
    members: Mapping[int, Parts] | Sequence[Parts], way: Way, micro_batch: int, missing: tuple[tuple[int, int], ...]
) -> None:
    """Add up the gradients of weights that are wanted."""
    for member, start, stop in way:
        if any(low < stop and high > start for low, high in missing):
            members[member].stage.backward_weight(micro_batch, start, stop)
        else:
            members[member].stage.end_pass(micro_batch, start)


def compute(
    members: Mapping[int, Parts] | Sequence[Parts],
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


def sums_of(stages: Iterable[Parts]) -> Sums:
    """By unit the gradients that the stages have added up, those set aside included."""
    found: Sums = {}
    for worker in stages:
        for unit in worker.weights.buckets.units:
            place = worker.weights.buckets.of_unit(unit)
            part = worker.gradients.sums[place.bucket].buffer[place.start : place.stop]
            found[unit] = found[unit] + part if unit in found else part.clone()
        for unit, part in worker.gradients.set_aside.items():
            found[unit] = found[unit] + part if unit in found else part.clone()
    return found


def same_sums(one: Sums, other: Sums) -> bool:
    """Equal in every bit; units without elements do not count."""
    filled = [{unit: part for unit, part in sums.items() if len(part)} for sums in (one, other)]
    return filled[0].keys() == filled[1].keys() and all(torch.equal(p, filled[1][u]) for u, p in filled[0].items())


def alone(
    micro_batches: Iterable[int] = range(MICRO_BATCHES), step: int = 1, *, dropout: bool = True, **options: Any
) -> tuple[dict[int, float], Sums]:
    """Losses and sums of one worker that computes all layers in one segment."""
    worker = whole_stage(**options)
    for module in () if dropout else worker.held.modules.values():
        set_streams(module, None)
    way = [(0, 0, worker.layers.num_layers)]
    losses = {micro_batch: compute([worker], way, micro_batch, step=step) for micro_batch in micro_batches}
    return losses, sums_of([worker])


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

    def first_batch(self) -> tuple[Any, torch.Tensor]:
        return self.inputs, self.targets


def squared_error(output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
    return (output.float() - targets).square().sum()


def first_stage(
    layers: Sequence[Any], loss: Callable[..., Any] = squared_error, *, may_be_cut: bool = True, **options: Any
) -> Parts:
    """A stage with all these layers for `Vectors`, at the start of a job."""
    worker = whole_stage(Layers(layers, seed=0, loss=loss), source=Vectors(), **options)
    worker.calls.may_be_cut, worker.trials.step = may_be_cut, 1
    worker.follow_script()
    return worker


def loss_with_cuts(worker: Parts, *cuts: int, step: int = 1) -> float:
    """The summed loss of a micro-batch, whose gradients are added to the stage's sums."""
    way = [(0, *segment) for segment in pairwise([0, *cuts, worker.layers.num_layers])]
    with worker.held.computing(step):
        return compute([worker], way, 0, step=step) * worker.loss.targets_per_step


def split_linears(model: nn.Module) -> int:
    """Let the backward pass of a model's plain linear modules be split; returns their number."""
    prepare_layer(model, LayerOptions(), [transforms.split_backward])
    return sum("forward" in vars(module) for module in model.modules())
