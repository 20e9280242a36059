"""Models drawn from a seed, whose layers pass on all that layers of torch may. As a script, it trains one in a job."""

import random
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

import elaswave as ew
from elaswave.config import load_command
from elaswave.config.readers import note_as_read


class Named(NamedTuple):
    hidden: torch.Tensor
    others: Any


@dataclass
class Record:
    hidden: torch.Tensor
    others: Any


# How a layer hands on its hidden states (batch, tokens, width) and its other values, and how the next one reads them.
CONTAINERS = {
    "tuple": (lambda h, o: (h, *o) if o else h, lambda x: (x[0], [*x[1:]]) if isinstance(x, tuple) else (x, [])),
    "one_tuple": (lambda h, o: (h, *o), lambda x: (x[0], [*x[1:]])),
    "list": (lambda h, o: [h, *o], lambda x: (x.pop(0), x)),
    "nested": (lambda h, o: (h, tuple(o)), lambda x: (x[0], [*x[1]])),
    "named": (lambda h, o: Named(h, tuple(o)), lambda x: (x.hidden, [*x.others])),
    "dict": (lambda h, o: {"hidden": h, **dict(enumerate(o))}, lambda x: (x["hidden"], [*x.values()][1:])),
    "dataclass": (Record, lambda x: (x.hidden, [*x.others])),
}
LAYOUTS = {
    "contiguous": lambda h: h.contiguous(),
    "as_computed": lambda h: h,
    "transposed": lambda h: h.transpose(1, 2).contiguous().transpose(1, 2),
    "time_major": lambda h: h.transpose(0, 1).contiguous().transpose(0, 1),
    "sliced": lambda h: torch.cat([h, h * 2], -1)[..., : h.shape[-1]],
    "offset": lambda h: torch.cat([h.new_ones(3), h.flatten()])[3:].view(h.shape),
}
OPERATIONS = [
    "linear", "residual", "norm", "mean", "conv1d", "channels_last", "lstm", "gru", "encoder", "rotary", "relu_",
    "add_", "linear_relu_", "frozen_eval", "frozen_encoder", "frozen_batch_norm", "checkpoint", "branch", "identity",
]  # fmt: skip
VALUES = [
    "twice", "skip", "expanded", "view", "detached", "chunk", "reversed", "image", "bool", "int", "complex", "unused",
    "none", "scalar",
]  # fmt: skip


class Reversed(torch.autograd.Function):
    """A view of the input, whose gradient has the other sign."""

    @staticmethod
    def forward(ctx, x):
        return x.view_as(x)

    @staticmethod
    def backward(ctx, gradient):
        return -gradient


class Layer(nn.Module):
    """Reads a container, uses some of the other values, computes, adds values, and fills another container."""

    def __init__(self, width, reads, operation, layout, adds, writes, kinds, uses):
        super().__init__()
        self.reads, self.operation, self.layout, self.adds, self.writes = reads, operation, layout, adds, writes
        self.kinds, self.uses = kinds, uses  # of the other values; for each: "pass", "use" (and pass), or "last"
        self.linear = nn.Linear(width, width)
        self.side = nn.Linear(width, width)
        self.norm = nn.LayerNorm(width)
        match operation:
            case "conv1d":
                self.inner = nn.Conv1d(width, width, 3, padding=1)
            case "lstm" | "gru":
                self.inner = (nn.LSTM if operation == "lstm" else nn.GRU)(width, width, batch_first=True)
            case "encoder" | "frozen_encoder":
                self.inner = nn.TransformerEncoderLayer(width, 2, 2 * width, 0.0, batch_first=True)
            case "frozen_eval":
                self.inner = nn.Sequential(nn.Linear(width, width), nn.Dropout(0.5))
            case "frozen_batch_norm":
                self.inner = nn.BatchNorm1d(width)
                self.inner.running_mean.normal_()
            case "rotary":
                self.register_buffer("turns", torch.exp(1j * torch.arange(width / 2)), persistent=False)
        if operation.startswith("frozen"):
            self.inner.requires_grad_(False).eval()
        if operation == "channels_last" or "image" in (*adds, *kinds):
            self.conv = nn.Conv2d(width, width, 3, padding=1)

    def image(self, h):
        return self.conv(h.unflatten(1, (2, -1)).permute(0, 3, 1, 2).contiguous(memory_format=torch.channels_last))

    def compute(self, h, states):
        match self.operation:
            case "linear":
                return self.linear(h)
            case "residual":
                return h + self.linear(self.norm(h)).tanh()
            case "norm":
                return h * (h.square().mean(-1, keepdim=True) + 1).rsqrt() * self.norm.weight
            case "mean":
                return h + self.linear(h.mean(1, keepdim=True))
            case "conv1d" | "frozen_batch_norm":
                return self.inner(h.transpose(1, 2)).transpose(1, 2)
            case "channels_last":
                return self.image(h).flatten(2).transpose(1, 2)
            case "lstm" | "gru":
                h, state = self.inner(h)
                states.append(state)
                return h
            case "encoder" | "frozen_encoder" | "frozen_eval":
                return self.inner(h)
            case "rotary":
                pairs = torch.view_as_complex(self.linear(h).unflatten(-1, (-1, 2)).contiguous())
                return torch.view_as_real(pairs * self.turns).flatten(2)
            case "relu_":
                return functional.relu(h, inplace=True) + self.norm.bias
            case "add_":
                h += self.norm.bias + 0.5
                return h
            case "linear_relu_":
                return self.linear(h).relu_() - 0.1
            case "checkpoint":
                return h + checkpoint(lambda x: self.linear(x).sin(), h, use_reentrant=False)
            case "branch":
                return h + self.linear(h) if h[0, 0, 0] > 0 else h * 0.9
        return h

    def use(self, h, kind, value):
        match kind:
            case "twice" | "skip" | "expanded" | "detached" | "reversed":
                return h + 0.3 * value * value.mean(1, keepdim=True).cos()
            case "view" | "chunk":
                return h + value.sum(1, keepdim=True).sin()
            case "image":
                return h + (self.conv(value) + value.mean((2, 3), keepdim=True)).flatten(2).transpose(1, 2).tanh()
            case "bool":
                return h.masked_fill(value, 0.25)
            case "int":
                return h.gather(1, value)
            case "complex":
                return h + (value * value).imag.tanh()
            case "scalar":
                return h * value
            case "none":
                return h if value is None else -h
            case "lstm" | "gru":
                return h + (value[0] * value[1] if kind == "lstm" else value).transpose(0, 1)
        return h

    def add(self, h, kind):
        match kind:
            case "twice":
                return h
            case "skip":
                return self.side(h)
            case "expanded":
                return self.side(h[:, :1]).expand_as(h)
            case "view":
                return h[:, 1:]
            case "detached":
                return h.detach()
            case "chunk":
                return h.chunk(2, 1)[1]
            case "reversed":
                return Reversed.apply(h)
            case "image":
                return self.image(h)
            case "bool":
                return (torch.arange(h.shape[1]) % 3 == 0)[None, :, None]
            case "int":
                return torch.arange(h.shape[1]).flip(0)[None, :, None].expand(h.shape)
            case "complex":
                return torch.complex(h, self.side(h)).conj()
            case "unused":  # a statistic that no later layer needs; its derivative is infinite
                return (self.side(h).abs() * 0).sqrt()
        return {"none": None, "scalar": 0.75}[kind]

    def forward(self, x):
        h, others = CONTAINERS[self.reads][1](x)
        states = []
        h = self.compute(h, states)
        for kind, use, value in zip(self.kinds, self.uses, others, strict=True):
            h = h if use == "pass" else self.use(h, kind, value)
        if self.writes is None:
            return self.side(h.mean(1))
        h = LAYOUTS[self.layout](h)
        others = [value for use, value in zip(self.uses, others, strict=True) if use != "last"]
        others += [states[0] if kind in ("lstm", "gru") else self.add(h, kind) for kind in self.adds]
        return CONTAINERS[self.writes][0](h, others)


class Drawn(NamedTuple):
    net: nn.Sequential
    shape: tuple[int, int, int]  # of a micro-batch: samples, tokens, width
    ingredients: set[str]


def draw_model(seed: int, num_layers: int | None = None, most_kinds: int = 3) -> Drawn:
    """A model has few kinds of each ingredient, so that one fault doesn't hide all others."""
    draw = random.Random(seed)
    torch.manual_seed(seed)
    shape = draw.choice([1, 2, 3]), draw.choice([4, 10, 18]), draw.choice([6, 16, 34])

    def several(names):
        return draw.sample([*names], draw.randint(most_kinds - 3, most_kinds))

    operations = ["residual", *several(OPERATIONS)]
    layouts = ["as_computed", *several(LAYOUTS)]
    containers = ["tuple", *several(CONTAINERS)]
    values = several(VALUES)
    layers, kinds, reads, ingredients = [], [], "tuple", set()
    num_layers = num_layers or draw.randint(3, 5)
    for number in range(num_layers):
        is_last = number == num_layers - 1
        operation, layout = draw.choice(operations), draw.choice(layouts)
        uses = ["last" if is_last else draw.choice(["pass", "use", "last"]) for _ in kinds]
        adds = [] if is_last else [kind for kind in values if draw.random() < 0.5]
        if not is_last and operation in ("lstm", "gru"):
            adds.append(operation)
        writes = None if is_last else draw.choice(containers)
        layers.append(Layer(shape[2], reads, operation, layout, adds, writes, kinds, uses))
        ingredients |= {operation, *adds, *(() if is_last else (layout, writes))}
        kinds = [kind for kind, use in zip(kinds, uses, strict=True) if use != "last"] + adds
        reads = writes
    return Drawn(nn.Sequential(*layers), shape, ingredients)


def loss_sum(output, targets):
    return (output - targets).square().sum()


def runs_in_torch(drawn: Drawn) -> bool:
    """Some drawn models change a tensor in place that autograd needs."""
    try:
        drawn.net(torch.randn(drawn.shape)).sum().backward()
    except RuntimeError:
        return False
    finally:
        drawn.net.zero_grad()
    return True


def main(argv: Sequence[str]) -> int:
    """Train the first deep model from `training.seed` on that runs in torch."""
    config = load_command(argv, "random_models")
    seeds = range(100 * config.training.seed, 100 * (config.training.seed + 1))
    net, shape, _ = next(filter(runs_in_torch, (draw_model(seed, num_layers=9, most_kinds=6) for seed in seeds)))
    samples = TensorDataset(torch.randn(64, *shape[1:]), torch.randn(64, shape[2]))
    note_as_read(config.model)  # the tests' config also describes a model, which this script doesn't train
    with ew.join(config) as job:
        model = job.pipeline(net, samples, loss=loss_sum)
        optimizer = job.shard(torch.optim.AdamW(net.parameters(), lr=1e-3), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
