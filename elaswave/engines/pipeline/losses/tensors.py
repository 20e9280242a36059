"""The tensors that a script's loss holds or names: parameters of its own, those of the model, and constants.

Parameters that the job trains form a further layer after the model's last one. So they are sharded, clipped and stored
like any weight, and one of the model is a weight that two layers share. The loss itself is not copied: while it runs,
its operations get that layer's tensors in place of the script's. `gradients` serves the other parameters.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves, tree_map_only

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device
from elaswave.base.user_code import name_of
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.modules import cast
from elaswave.engines.pipeline.layers.spec import FLOAT32
from elaswave.engines.pipeline.losses.loss import MicroBatchMean
from elaswave.errors import ConfigError
from elaswave.state.generator_search import reachable
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring
from elaswave.state.zero.schema import eagerly

UNKNOWN = (
    "uses a parameter of shape {} that would get no gradient; give job.pipeline a loss= that takes it from your own "
    "module, from the first micro-batch on, if only with a factor of 0; or let the last layer return it"
)


class LossLayer(nn.Module):
    """Holds the parameters of a loss, and passes the model's output on."""

    def __init__(self, own: Sequence[torch.Tensor], of_model: Sequence[torch.Tensor]) -> None:
        super().__init__()
        self._parameters.update({str(number): x for number, x in enumerate([*own, *of_model])})  # type: ignore[no-matching-overload]
        vars(self)[FLOAT32] = frozenset(map(str, range(len(own))))  # a temperature is too coarse in bfloat16

    def forward(self, output: Any) -> Any:
        return output


class _Replacing(TorchFunctionMode):
    """Swaps each tensor of an operation for `replace(x, False)`; then, if devices differ, `replace(x, True)`."""

    def __init__(self, replace: Callable[[torch.Tensor, bool], torch.Tensor]) -> None:
        super().__init__()
        self._replace = replace

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        given = args, kwargs or {}
        given = tree_map_only(torch.Tensor, lambda x: self._replace(x, False), given)
        is_mixed = len({x.device for x in tree_leaves(given) if isinstance(x, torch.Tensor)}) > 1
        if is_mixed and func is not torch.Tensor.copy_:
            given = tree_map_only(torch.Tensor, lambda x: self._replace(x, True), given)
        return func(*given[0], **given[1])


class LossTensors:
    """Finds the tensors of a loss, and gives it those that this worker computes with."""

    def __init__(self, layers: Layers, computing: Mapping[int, Sequence[tuple[nn.Parameter, int]]]) -> None:
        """Keep `computing`, a live map from each layer that this worker holds to its (parameter, index) pairs."""
        self._layers = layers
        self._computing = computing
        self._on_device: dict[int, torch.Tensor] = {}  # copies of constants in this step, by their ids
        self._checks_graph = False
        self._may_be_cut = True

    @cached_property
    def reached(self) -> list[torch.Tensor]:
        """The tensors that the loss holds or that its code names, in the same order on every worker."""
        loss = self._layers.loss_sum
        found = reachable({"loss": loss.mean if isinstance(loss, MicroBatchMean) else loss}, (torch.Tensor,))
        return [tensor for _, tensor in sorted(found, key=lambda pair: pair[0])]

    @cached_property
    def _of_layers(self) -> set[int]:
        """The ids of the parameters of the model's layers, as the script has them."""
        modules = (module for modules in self._layers.script_modules.originals.values() for module in modules)
        return {id(parameter) for module in modules for parameter in module.parameters()}

    @cached_property
    def own(self) -> list[torch.Tensor]:
        """The parameters that the job doesn't train, also frozen ones."""
        others = [x for x in self.reached if id(x) not in self._of_layers]
        return [x for x in others if x.is_leaf and (x.requires_grad or isinstance(x, nn.Parameter))]

    def layer_for(self, trained: Iterable[torch.Tensor], batch: tuple[Any, Any] | None) -> LossLayer | None:
        """Return a layer with the loss's own parameters among `trained`, and the model's that it uses; or None.

        A forward pass on `batch` shows which of the model's it uses, as a loss may name a model for other reasons.
        """
        own_ids = set(map(id, self.own))
        own = [parameter for parameter in trained if id(parameter) in own_ids]
        of_model = [x for x in self.reached if id(x) in self._of_layers]
        used = self._ids_used_with(*batch) if of_model and batch is not None else set()
        of_model = [parameter for parameter in of_model if id(parameter) in used]
        return LossLayer(own, of_model) if own or of_model else None

    @torch.no_grad()
    def _ids_used_with(self, inputs: Any, targets: Any) -> set[int]:
        """Compute the whole model on the host, a layer at a time, and return the ids of what the loss then uses."""
        layers = self._layers.whole
        used = set[int]()

        def note(x: torch.Tensor, _: bool) -> torch.Tensor:
            used.add(id(x))
            return x

        with restoring(GLOBAL_GENERATORS), eagerly(), suppress(Exception):  # the first step raises what is wrong
            x = cast(inputs, torch.float32)
            for number in range(layers.num_layers):
                x = layers.build(number)(x)
            with _Replacing(note):
                layers.loss_sum(x, targets)
        return used

    def begin_step(self, *, may_be_cut: bool) -> None:
        self._may_be_cut = may_be_cut
        self._on_device = {}  # the script may have written into its tensors, also through `.data`
        self._checks_graph = True

    @contextmanager
    def in_place(
        self, device: torch.device, around: AbstractContextManager[object], *, may_have_new: bool
    ) -> Generator[None]:
        """Within `around`, let the loss use this worker's weights, and move its CPU tensors to `device` on demand.

        With `may_have_new`, tensors are moved even if the loss had none at the start.
        """
        layer = self._layers.loss_layer
        weights = {}
        if layer is not None:
            computing = self._computing[self._layers.num_layers - 1]
            weights = {id(x): weight for x, (weight, _) in zip(layer.parameters(), computing, strict=True)}

        def replace(x: torch.Tensor, is_mixed: bool) -> torch.Tensor:
            if not (is_mixed and x.is_cpu):
                return weights.get(id(x), x)
            if x.requires_grad and torch.is_grad_enabled():
                return x.to(device, non_blocking=True)
            if id(x) not in self._constants:
                return copy_to_device(x.detach(), device)
            if id(x) not in self._on_device:
                self._on_device[id(x)] = copy_to_device(x.detach(), device)
            return self._on_device[id(x)]

        is_needed = weights or (device != CPU and (may_have_new or any(x.is_cpu for x in self.reached)))
        with around, _Replacing(replace) if is_needed else nullcontext():
            yield

    @cached_property
    def _constants(self) -> set[int]:
        return set(map(id, self.reached))

    def check_graph(self, loss: torch.Tensor, first_node: int) -> None:
        """Raise ConfigError if a loss uses a parameter whose gradient would be lost; only once in a step.

        `first_node` is the number that autograd has given to the loss's first operation.
        """
        pending: list[Any] = [loss.grad_fn] if self._checks_graph and loss.grad_fn else []
        self._checks_graph = False
        nodes = set(pending)
        while pending:
            sources = {source for source, _ in pending.pop().next_functions if source is not None} - nodes
            nodes |= sources
            pending += [source for source in sources if source._sequence_nr() >= first_node]
        used = [leaf for node in nodes if isinstance(leaf := getattr(node, "variable", None), nn.Parameter)]
        if not used:
            return
        numbers = [self._layers.num_layers - 1] if self._may_be_cut else self._computing
        known = {id(weight) for number in numbers for weight, _ in self._computing[number]} | set(map(id, self.own))
        if unknown := [parameter for parameter in used if id(parameter) not in known]:
            raise ConfigError("loss", name_of(self._layers.loss_sum), UNKNOWN.format(tuple(unknown[0].shape)))
