"""What every contender trains: the same model, data, micro-batches, dropout and optimizer, taken from one config."""

from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device
from elaswave.config import Config
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.layers.dropout import set_streams
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.models.build import build_model
from elaswave.errors import BenchError
from elaswave.state.rng_resharding import Streams


class WholeModel(nn.Module):
    """All layers, built here and computed in order; a weight that several layers share is a single parameter."""

    def __init__(self, layers: Layers) -> None:
        """Build all layers of a pipeline's model in this process, and tie the weights that layers share."""
        super().__init__()
        self.loss_sum = layers.loss_sum
        self.stack = build_layers(layers, range(layers.num_layers))

    def forward(self, x: Any) -> Any:
        for layer in self.stack:
            x = layer(x)
        return x


def build_layers(layers: Layers, numbers: range) -> nn.ModuleList:
    """Build some layers, and tie the weights that they share. Raises BenchError if they share one with other layers."""
    built = {number: layers.build(number) for number in numbers}
    for weight in layers.parameter_table.parameters:
        if not any(number in built for number, _ in weight.uses):
            continue
        if not all(number in built for number, _ in weight.uses):
            raise BenchError(f"stages share {weight.name}, which the rivals' pipelines don't tie; use a model without")
        (first, name), *others = weight.uses
        parameter = built[first].get_parameter(name)
        for number, other in others:
            _replace_parameter(built[number], built[number].get_parameter(other), parameter)
    return nn.ModuleList(built.values())


def layers_of(config: Config) -> Layers:
    seed = config.training.seed
    return Layers(build_model(config.model, seed), seed=seed)


def _replace_parameter(layer: nn.Module, old: nn.Parameter, new: nn.Parameter) -> None:
    """Replace every reference to the parameter `old` in a layer by `new`, to tie weights."""
    for module in layer.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            if parameter is old:
                module.register_parameter(name, new)


class Workload:
    """Computes micro-batches of the config's training run; `model` has the initial weights that all start from."""

    def __init__(self, config: Config, device: torch.device = CPU, *, builds_model: bool = True) -> None:
        """Build the config's data set, dropout generators and model on `device`.

        A pipeline's worker turns `builds_model` off, and builds only its own `layers`.
        """
        torch.set_num_threads(config.training.threads)
        self.config = config
        self._device = device
        self._source = MicroBatches(config, build_dataset(config))
        self._streams = Streams(config.training.seed)
        self.layers = layers_of(config)
        if builds_model:
            self.model = self.new_model()

    def new_model(self) -> WholeModel:
        """Build the model again with the initial weights, make it the one that is trained, and return it."""
        self.model = WholeModel(self.layers).to(self._device)
        self.key_dropouts(self.model)
        return self.model

    def key_dropouts(self, module: nn.Module) -> None:
        """Let the module's dropouts draw the masks that `draw_for` selects."""
        set_streams(module, self._streams)

    def shard(self) -> Any:
        """Let FSDP2 cut the model over the workers; its outer layers may share weights, so they are one unit."""
        for layer in self.model.stack[1:-1]:
            fully_shard(layer)
        return fully_shard(self.model)

    @property
    def adamw(self) -> dict[str, Any]:
        """Options of AdamW by the config's settings, at a constant rate and with decay of all parameters."""
        settings = self.config.optimizer
        betas = (settings.beta1, settings.beta2)
        return {"lr": settings.lr, "betas": betas, "eps": settings.eps, "weight_decay": settings.weight_decay}

    def optimizer(self, model: nn.Module, *, fused: bool = False) -> torch.optim.Optimizer:
        return torch.optim.AdamW(model.parameters(), **self.adamw, fused=fused)

    def share(self, replica: int, num_replicas: int) -> list[int]:
        """Return the micro-batches that one data-parallel replica computes in a step."""
        return list(range(replica, self.config.micro_batches, num_replicas))

    def loss(self, wrapped: Callable[[torch.Tensor], torch.Tensor], step: int, micro_batch: int) -> torch.Tensor:
        """Return the mean loss per token of one micro-batch. `wrapped` is the model, or a wrapper of it such as DDP."""
        self.draw_for(step, micro_batch)
        inputs, targets = self.batch(step, micro_batch)
        return self.mean_loss(wrapped(inputs), targets)

    def mean_loss(self, output: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return self.layers.loss_sum(output, targets) / targets.numel()

    def backward(
        self, parallel: Any, step: int, micro_batches: Sequence[int], enter: Callable[[str], None] = lambda part: None
    ) -> torch.Tensor:
        """Accumulate the mean gradient of this replica's micro-batches, and reduce over replicas with the last one.

        `parallel` is the model under DDP or FSDP2. `enter` is called with "forward" and "backward" as these begin.
        Returns the mean loss.
        """
        total = torch.zeros(())
        for number, micro_batch in enumerate(micro_batches, 1):
            is_last = number == len(micro_batches)
            is_sharded = isinstance(parallel, FSDPModule)
            if is_sharded:
                parallel.set_requires_gradient_sync(is_last)
            with nullcontext() if is_last or is_sharded else parallel.no_sync():
                enter("forward")
                loss = self.loss(parallel, step, micro_batch) / len(micro_batches)
                enter("backward")
                loss.backward()
            total += loss.detach()
        return total

    def samples(self, step: int, micro_batch: int) -> Sequence[int]:
        return self._source.ids(step, micro_batch)

    def batch(self, step: int, micro_batch: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Return a micro-batch's inputs and targets on the device; tokens are (micro_batch_size, sequence) int64."""
        return copy_to_device(self._source.batch(self.samples(step, micro_batch)), self._device)

    def draw_for(self, step: int, micro_batch: int) -> None:
        """Key the dropout of the next computation to the samples of this micro-batch."""
        self._streams.select(step, self.samples(step, micro_batch))
