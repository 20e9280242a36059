"""Build the model that a config names. It may start from weights in a file, and train all of them or only adapters."""

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from elaswave.base.plugins import Registry, call_factory, import_named
from elaswave.config import Model
from elaswave.config.readers import note_as_read
from elaswave.engines.pipeline.layers.spec import (
    FirstWeights,
    LayerSpec,
    PipelineModel,
    as_pipeline_model,
    frozen_to_buffers,
    keep_attributes,
)
from elaswave.engines.pipeline.losses.auxiliary import LossPart, WithAuxiliary
from elaswave.engines.pipeline.models.gpt import GPT, Encoder
from elaswave.engines.pipeline.models.shape import shape_of
from elaswave.errors import ConfigError
from elaswave.state.weight_shards import WeightShard, shard_in
lazy from elaswave.engines.pipeline.models.huggingface import from_path
lazy from elaswave.engines.pipeline.models.kept_files import weights_digest

# LoRA (https://arxiv.org/abs/2106.09685), and EWC with LoRA as in Language Models Meet World Models
# (https://arxiv.org/abs/2305.10626): the loss is CE + strength * sum of importance * (scale B A)^2. The importance is
# that of the merged weights; because they are the frozen ones plus scale B A, no copy of the frozen ones is needed.


class LowRank(nn.Module):
    """A frozen linear layer, plus a trained product of two thin matrices, `up` and `down`, which begins at zero."""

    def __init__(self, base: nn.Linear, rank: int, alpha: float, generator: torch.Generator | None = None) -> None:
        """Freeze `base`, and add LoRA's matrices, whose product is scaled by alpha / rank; `generator` draws `down`."""
        super().__init__()
        if not 1 <= rank <= (rank_max := min(base.weight.shape)):
            raise ValueError(f"rank = {rank}: use 1 to {rank_max} for a layer of {tuple(base.weight.shape)}")
        keep_attributes(base, self)
        self.base = base.requires_grad_(False)
        self.scale = alpha / rank
        weight = base.weight
        self.down = nn.Parameter(torch.empty(rank, weight.shape[1], dtype=weight.dtype, device=weight.device))
        nn.init.normal_(self.down, std=1 / math.sqrt(weight.shape[1]), generator=generator)
        self.up = nn.Parameter(torch.zeros(weight.shape[0], rank, dtype=weight.dtype, device=weight.device))

    def forward(self, x: Tensor) -> Tensor:  # (..., in) -> (..., out)
        thin = x @ self.down.T
        return self.base(x) + self.scale * (thin @ self.up.T)

    @property
    def weight(self) -> Tensor:
        """The merged weight, for modules that read it without calling this layer, as `nn.MultiheadAttention` does."""
        return self.base.weight + self.change()

    @property
    def bias(self) -> Tensor | None:
        return self.base.bias

    def change(self) -> Tensor:
        """Return the matrix that the adapter adds to the frozen weight."""
        return self.scale * (self.up @ self.down)


def adapt(
    model: nn.Module, targets: Collection[str], rank: int, alpha: float, generator: torch.Generator | None = None
) -> dict[str, LowRank]:
    """Freeze a model, and add adapters to linear layers whose names end in one of `targets`; returns them by name."""
    model.requires_grad_(False)
    chosen = {
        name: layer
        for name, layer in model.named_modules()
        if isinstance(layer, nn.Linear) and name.rpartition(".")[2] in targets
    }
    if missing := sorted(set(targets) - {name.rpartition(".")[2] for name in chosen}):
        raise ValueError(f"targets: no linear layer is called {' or '.join(missing)}")
    adapters = {}
    for name, layer in chosen.items():
        adapters[name] = LowRank(layer, rank, alpha, generator)
        model.set_submodule(name, adapters[name])
    return adapters


def penalty(adapters: Mapping[str, LowRank], fisher: Mapping[str, Tensor], strength: float) -> Tensor:
    """Return the penalty of elastic weight consolidation (EWC): strength * sum of importance * (scale B A)^2.

    `fisher` has the importances. This follows the paper on EWC with LoRA; `ewc.EWC` follows the original, with 1/2.
    """
    parts = [(fisher[f"{name}.weight"] * adapter.change().square()).sum() for name, adapter in adapters.items()]
    return strength * torch.stack(parts).sum()


IMPORTANCE = "importance"
"""Suffix: the importance of the weight `w`, as the optimizer `ewc` keeps it, is stored as `w.importance`."""


class PretrainedModel(PipelineModel):
    """A model of layers whose initial weights come from the file `model.base`, with adapters if the config has them."""

    def __init__(self, model: PipelineModel, config: Model) -> None:
        self._model = model
        self._config = config
        self._file = WeightsFile(config.base)
        self.first_weights = FirstWeights(weights_digest([Path(config.base)]), are_frozen=bool(config.adapter_rank))
        model.tie_as_in(self._file.names)
        self._specs = [entry for entry in model.layers() if isinstance(entry, LayerSpec)]
        self._shared_names = _first_uses(self._specs)
        self.loss_sum = _with_penalty(model.loss_sum) if config.adapter_rank else model.loss_sum

    @property
    def architecture(self) -> PipelineModel:
        return self._model

    def layers(self) -> list[LayerSpec]:
        """Return the layers, which load their weights when built; with adapters, each also outputs the EWC penalty."""
        if not self._config.adapter_rank:
            return [
                LayerSpec(partial(self._build_with_weights, spec), ties=spec.ties, name=spec.name, cost=spec.cost)
                for spec in self._specs
            ]
        shape = shape_of(self._config.model_copy(update={"adapter_rank": 0}))
        costs = [spec.cost for spec in self._specs] if shape is None else shape.costs
        return [
            LayerSpec(partial(self._build_with_adapters, spec, first=number == 0), name=spec.name, cost=cost)
            for number, (spec, cost) in enumerate(zip(self._specs, costs, strict=True))
        ]

    def read_weights(self, parts: Mapping[str, WeightShard | None]) -> Mapping[str, Tensor] | None:
        if self._config.adapter_rank:
            return None
        return {name: shard_in(self._file.read(name), part) for name, part in parts.items()}

    def _build_with_weights(self, spec: LayerSpec) -> nn.Module:
        layer = spec.build()
        with torch.no_grad():
            for name, parameter in layer.named_parameters():
                parameter.copy_(self._file.read(self._name_in_file(spec, name), parameter.shape))
        return layer

    def _name_in_file(self, spec: LayerSpec, name: str) -> str:
        """Return the name under which a layer's parameter is stored; a tied one has that of its first use."""
        return self._shared_names.get((spec.name, name), f"{spec.name}.{name}")

    def _build_with_adapters(self, spec: LayerSpec, *, first: bool) -> nn.Module:
        """Build a layer with frozen weights from the file and LoRA adapters; `first` marks the model's first layer.

        With `model.adapter_hold`, the weights' importances are read, too, for the EWC penalty.
        """
        config = self._config
        layer = self._build_with_weights(spec)
        importance = {}
        if config.adapter_hold:
            for name, parameter in layer.named_parameters():
                importance[name] = self._file.read(f"{self._name_in_file(spec, name)}.{IMPORTANCE}", parameter.shape)
        return Adapted(layer, importance, config, first=first)


def _with_penalty(loss: LossPart) -> WithAuxiliary:
    """Return `loss` for `Adapted` layers, whose last output is the EWC penalty, which becomes an auxiliary loss."""

    def adapted(part: LossPart) -> LossPart:
        return lambda output, targets: part(_single_or_tuple(output[:-1]), targets)

    parts = loss if isinstance(loss, WithAuxiliary) else WithAuxiliary(loss, {})
    auxiliary = {name: adapted(part) for name, part in parts.auxiliary.items()}
    # The step divides by the number of targets, so the penalty is multiplied by it.
    auxiliary["adapter_loss"] = lambda output, targets: output[-1].float().sum() * targets.numel()
    return WithAuxiliary(adapted(parts.main), auxiliary)


class Adapted(nn.Module):
    """A layer with frozen weights, in buffers, and adapters; the `first` one gets no penalty with its input."""

    def __init__(self, layer: nn.Module, importance: Mapping[str, torch.Tensor], config: Model, *, first: bool) -> None:
        """Freeze `layer`, and give its linear layers adapters; `importance` weighs their penalty, by weight's name."""
        super().__init__()
        self.layer = layer
        self.first = first
        self._strength = config.adapter_hold
        targets = {name.rpartition(".")[2] for name, part in self.named_modules() if type(part) is nn.Linear}
        self._adapters = adapt(self, targets, config.adapter_rank, config.adapter_rank * config.adapter_scale)
        frozen_to_buffers(self)
        for number, name in enumerate(self._adapters if importance else ()):
            self.register_buffer(f"importance_{number}", importance[f"{name}.weight".removeprefix("layer.")])

    def forward(self, x: Any) -> tuple[torch.Tensor, ...]:
        """Return the layer's activations, followed by the penalty of all layers up to this one, (1,)."""
        *parts, earlier_penalty = (x, None) if self.first else x
        output = self.layer(_single_or_tuple(parts))
        parts = list(output) if isinstance(output, tuple | list) else [output]
        has_penalty = self.training and self._strength and self._adapters  # it is no part of a held-out loss
        own_penalty = self._penalty() if has_penalty else parts[0].new_zeros(1)
        return *parts, own_penalty if earlier_penalty is None else earlier_penalty + own_penalty

    def _penalty(self) -> torch.Tensor:
        """Return this layer's EWC penalty, (1,), from the importances that its buffers hold."""
        fisher = {f"{name}.weight": self.get_buffer(f"importance_{n}") for n, name in enumerate(self._adapters)}
        return penalty(self._adapters, fisher, self._strength).reshape(1)


class WeightsFile:
    """The safetensors file that `model.base` names."""

    def __init__(self, path: str) -> None:
        self._path = path
        try:
            with safe_open(path, "pt") as file:
                self.names = frozenset(file.keys())
        except (OSError, SafetensorError) as error:
            raise ConfigError("model.base", path, f"cannot be read: {error}") from error

    def read(self, name: str, shape: Sequence[int] | None = None) -> torch.Tensor:
        """Return a view of a stored tensor in the mapped file; raise ConfigError if it lacks a given `shape`."""
        if name not in self.names:
            hint = "; export it with --state importance" if name.endswith(IMPORTANCE) else ""
            raise ConfigError("model.base", self._path, f"lacks {name}{hint}")
        with torch.device("cpu"), safe_open(self._path, "pt") as file:
            tensor = file.get_tensor(name)
        if shape is not None and tensor.shape != torch.Size(shape):
            raise ConfigError("model.base", self._path, f"{name} is {tuple(tensor.shape)}, the model's {tuple(shape)}")
        return tensor


def _first_uses(specs: Sequence[LayerSpec]) -> Mapping[tuple[str, str], str]:
    """Return the name in the file of each shared weight, by (layer, parameter); it is the name of the first use."""
    first: dict[str, str] = {}
    shared = [(spec.name, name, key) for spec in specs for name, key in spec.ties.items()]
    return {(layer, name): first.setdefault(key, f"{layer}.{name}") for layer, name, key in shared}


def _single_or_tuple(parts: Sequence[Any]) -> Any:
    return parts[0] if len(parts) == 1 else tuple(parts)


def _of_transformers(config: Model) -> Any:
    """Build a model of transformers; no other job loads the code that does so."""
    return from_path(config)


KNOWN: Mapping[str, Callable[[Model], Any]] = Registry(
    "model.name", {"encoder": Encoder, "gpt": GPT, "transformers": _of_transformers}
)


def build_model(config: Model, seed: int) -> Any:
    """Build the model that `config.name` names; the same bits for the same seed, on any worker.

    It is one of `KNOWN`, or `package.module:Class` of a class that takes (config, seed), (config) or nothing, and has
    `layers()` and `loss_sum(output, targets)`.
    """
    note_as_read(config)
    if config.name in KNOWN:
        model = KNOWN[config.name](config)
        return PretrainedModel(as_pipeline_model(model), config) if config.base else model
    custom = call_factory("model.name", config.name, import_named("model.name", config.name, KNOWN), config, seed)
    if missing := [method for method in ("layers", "loss_sum") if not hasattr(custom, method)]:
        raise ConfigError("model.name", config.name, f"lacks {' and '.join(missing)}")
    return custom
