"""Elastic weight consolidation for the LoRA adapters of a PEFT model, after https://arxiv.org/abs/2305.10626.

The penalty is strength * sum of importance * (scaling * B A)^2, over the elements of each adapted matrix. That is EWC
of the merged weights, so importances belong to the frozen matrices. Holding A and B themselves is another penalty.

The method takes a float32 number for each adapted weight. If the model is sharded, so are these, and each step gathers
them. Each `measure` anchors the product where it is, so further tasks, trained adapters and PiSSA work, too. The
adapters of configs are in `engines/pipeline/models/build.py`.

The right strength depends on the model and on the length of the samples.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from peft.tuners.lora import layer as lora
from torch import Tensor, nn

from elaswave.continual.fisher import Penalty
from elaswave.continual.shards import local, optimized, placed_like, unsharded
from elaswave.errors import ConfigError
from elaswave.state.placeholders import is_sharded

_LAYERS = (lora.Linear, lora.Embedding, lora.Conv1d, lora.Conv2d, lora.Conv3d)


@dataclass(frozen=True, slots=True, kw_only=True)
class _Adapter:
    layer: Any
    name: str  # PEFT's, such as "default"
    weight_name: str  # of the frozen matrix in the model

    def factors(self) -> tuple[nn.Parameter, nn.Parameter]:
        """Return the LoRA factors A and B, as an optimizer has them."""
        layer = self.layer
        if isinstance(layer, lora.Embedding):
            return optimized(layer.lora_embedding_A[self.name]), optimized(layer.lora_embedding_B[self.name])
        return optimized(layer.lora_A[self.name].weight), optimized(layer.lora_B[self.name].weight)

    def like_product(self, weight: Tensor) -> Tensor:
        """Return a tensor of the frozen matrix's shape as an (outputs, inputs) view, like the product B A."""
        is_transposed = isinstance(self.layer, lora.Embedding) or getattr(self.layer, "fan_in_fan_out", False)
        return weight.T if is_transposed else weight.flatten(1)


class ElasticAdapters(Penalty):
    """EWC with LoRA: holds the adapters of a PEFT model away from weights that matter. Give it to `job.keep`.

    `measure` adds the importances of the frozen matrices, for samples of what the model is to remember. `pull` adds the
    gradient of strength * sum of importance * (scaling * B A)^2 to that of a step; as in the paper, there is no half.
    If the product B A isn't zero at the last measurement, as after an earlier task or with PiSSA, its change counts.
    Other trained weights, such as `modules_to_save`, are not held. An `EWCTrainer` takes it as its `ewc`.

    Args:
        model: a PEFT model with one active LoRA adapter. It may be sharded, also later; `pull` then gathers one layer
            at a time.

    Raises:
        ConfigError: the model has no such adapter, or one that changes more than a product, such as DoRA; or its frozen
            matrices are quantized.

    Example:
        from peft import LoraConfig, get_peft_model

        from elaswave.continual.lora import ElasticAdapters

        model = get_peft_model(model, LoraConfig(r=2, target_modules=["0"]))
        optimizer = torch.optim.AdamW(model.parameters())
        ewc = ElasticAdapters(model, strength=100)
        job.keep(model, optimizer, ewc)
        ewc.measure(job, dataset, lambda batch: loss_fn(model(batch[0]), batch[1]))
        for step in job.steps(loader):
            for x, y in step:
                loss_fn(model(x), y).backward()
            ewc.pull()
            optimizer.step()
    """

    def __init__(self, model: nn.Module, strength: float) -> None:
        self._adapters = _find_adapters(model)
        super().__init__(model, strength, [adapter.weight_name for adapter in self._adapters.values()])

    def _factors(self) -> dict[str, nn.Parameter]:
        """Return A and B of each adapter, whose values at the last measurement are the `anchors`."""
        return {
            f"{path}.{letter}": factor
            for path, adapter in self._adapters.items()
            for letter, factor in zip("AB", adapter.factors(), strict=True)
        }

    def load_state_dict(self, state: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the importances, and the anchors of the LoRA factors, sharded like these factors."""
        super().load_state_dict(state)
        factors = self._factors()
        anchors = {name: placed_like(anchor, factors[name]) for name, anchor in state["anchors"].items()}
        for name, anchor in anchors.items():
            if anchor.shape != factors[name].shape:
                raise ConfigError("ElasticAdapters", name, "has another rank in the state that is loaded")
        self.anchors = anchors

    def add(self, name: str, parameter: nn.Parameter, added: Tensor) -> None:
        """Add to the importances of a frozen matrix, and anchor its adapters where they are."""
        super().add(name, parameter, added)
        for path, adapter in self._adapters.items():
            if adapter.weight_name == name:
                for letter, factor in zip("AB", adapter.factors(), strict=True):
                    self.anchors[f"{path}.{letter}"] = placed_like(local(factor).to(added.dtype, copy=True), factor)

    def _penalty_terms(self, path: str) -> tuple[Tensor, Tensor, Tensor, Tensor]:
        """Return what the penalty needs of the adapter in the layer at `path`, all unsharded.

        That is its factors A and B, the merged weight's change since the last measurement, and the importances.
        Products of unsharded matrices have the same bits on any number of workers; sums over shards would not. Raises
        ConfigError if the adapter is merged or not the active one.
        """
        adapter = self._adapters[path]
        if adapter.layer.active_adapters != [adapter.name] or adapter.layer.merged:
            why = f"had the adapter {adapter.name!r} active and not merged; make a new ElasticAdapters for another"
            raise ConfigError("ElasticAdapters", path, why)
        importance = adapter.like_product(unsharded(self.importances[adapter.weight_name]))
        down, up = (unsharded(factor).flatten(1).to(importance.dtype) for factor in adapter.factors())
        anchor_down, anchor_up = (unsharded(self.anchors[f"{path}.{letter}"]).flatten(1) for letter in "AB")
        # B A - B0 A0, written so that it is exactly zero at the anchor
        left = torch.cat([up - anchor_up, anchor_up], 1)
        right = torch.cat([down, down - anchor_down])
        change = torch.mm(left, right, out=torch.empty_like(importance))  # in the same memory layout as `importance`
        return down, up, change.mul_(adapter.layer.scaling[adapter.name]), importance

    @torch.no_grad()
    def pull(self) -> None:
        """Add the penalty's gradient to `.grad`: after the loop over a step's batches, and before the optimizer's step.

        It does nothing before the first measurement. With a sharded model all workers call it together.
        """
        for path, adapter in self._adapters.items() if self.anchors else ():
            with torch.autocast(adapter.factors()[0].device.type, enabled=False):
                down, up, change, importance = self._penalty_terms(path)
                merged_gradient = change.mul_(importance)
                gradients = (up.T @ merged_gradient, merged_gradient @ down.T)
            factor = 2 * self.strength * adapter.layer.scaling[adapter.name]
            for parameter, gradient in zip(adapter.factors(), gradients, strict=True):
                _add_gradient(parameter, gradient.mul_(factor).view(parameter.shape))

    @torch.no_grad()
    def penalty(self) -> float:
        """Return the penalty's value, for a log. With a sharded model all workers call this together."""
        total = 0.0
        for path in self._adapters if self.anchors else ():
            _, _, change, importance = self._penalty_terms(path)
            total += float((importance * change.square()).sum())
        return self.strength * total


def _add_gradient(parameter: nn.Parameter, unsharded_gradient: Tensor) -> None:
    """Add an unsharded gradient to a trained parameter's `.grad`, or the matching part to its local shard."""
    if not parameter.requires_grad:
        return
    added = placed_like(unsharded_gradient.to(parameter.dtype), parameter)
    if parameter.grad is None:
        parameter.grad = added
    else:
        local(parameter.grad).add_(local(added))


def _find_adapters(model: nn.Module) -> dict[str, _Adapter]:
    """Return the model's active LoRA adapters by the path of their layers.

    Raises ConfigError if there is none, or if the EWC penalty doesn't support one of them.
    """
    weight_names = {id(parameter): name for name, parameter in model.named_parameters()}
    adapters = {}
    for path, layer in model.named_modules():
        if not isinstance(layer, lora.LoraLayer):
            continue
        active = [name for name in layer.active_adapters if name in layer.r]
        if not active:
            continue
        if why := _why_unsupported(layer, active):
            raise ConfigError("ElasticAdapters", path, why)
        weight_name = weight_names[id(layer.get_base_layer().weight)]
        adapters[path] = _Adapter(layer=layer, name=active[0], weight_name=weight_name)
    if not adapters:
        why = "has no active LoRA adapter; call get_peft_model before, or use ElasticWeights for all weights"
        raise ConfigError("ElasticAdapters", type(model).__name__, why)
    return adapters


def _why_unsupported(layer: Any, active: list[str]) -> str | None:
    """Return why the EWC penalty doesn't support this LoRA layer's active adapter, or None if it does."""
    base = layer.get_base_layer()
    weight: Any = getattr(base, "weight", None)
    if len(layer.active_adapters) > 1:
        return f"has the active adapters {layer.active_adapters}; choose one with set_adapter"
    if type(layer) not in _LAYERS or (type(weight) is not nn.Parameter and not is_sharded(weight)):
        kind = f"{type(base).__name__} in {type(layer).__name__}"
        return f"is a {kind}; only linear, embedding and convolution layers that aren't quantized have importances"
    if getattr(base, "groups", 1) > 1:
        return "is a convolution in groups, whose change is no single product; leave it out of target_modules"
    if active[0] in layer.lora_variant or layer.lora_bias[active[0]]:
        return "changes its layer by more than the product B A; use plain LoRA, without DoRA, lora_bias or the like"
    return None
