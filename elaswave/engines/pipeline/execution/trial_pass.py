"""A trial pass through a worker's layers in a job's first step, which finds what bypasses the layers' outputs.

A stage gets only what the layer before it returns, and every layer computes on a copy of the script's module. So an
auxiliary loss in a list, a hook or an attribute would be lost in silence. The pass shows such losses in its graph:

- A node uses a tensor of an earlier layer that didn't cross the boundaries between them.
- A tensor outlives the pass, although no output depends on it, or a cut may part it from the loss.
- An autograd function returns a gradient for zeros. The job scales gradients by the step's number of targets, which
  it knows only afterwards, so that gradient would get a wrong weight.

Values without a gradient leave no trace in the graph. So the pass is repeated, and must give the same outputs and
leave the same attributes. A cache or a value for a log does; a counter or a running mean doesn't.
"""

import gc
from bisect import bisect_right
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.autograd.function import BackwardCFunction
from torch.nn.modules._functions import BackwardHookFunction
from torch.utils._pytree import tree_leaves

from elaswave.base.device import is_lack_of_memory
from elaswave.base.heap import live_instances
from elaswave.engines.pipeline.execution import modules
from elaswave.engines.pipeline.execution.attributes import SavedAttributes, agree
from elaswave.engines.pipeline.execution.boundary import Activations, Between, Boundary
from elaswave.engines.pipeline.execution.module_copies import derived_tensors
from elaswave.errors import ConfigError

Node = Any  # of autograd's graph
Gradients = Sequence[torch.Tensor | None]
REMEDY = "return it beside the layer's output, pass it on, and add it in the loss; see docs/pipeline.md"
KEEP_NOTHING = "keep nothing from one micro-batch to the next, or use a loop of your own"
OTHER_SCALE = 1.5
Outputs = list[list[torch.Tensor]]  # of each layer
PLAIN_FUNCTIONS = (Boundary, modules.SplitLinear, BackwardHookFunction)


class TrialLayer(NamedTuple):
    """A layer of the pass. The `call` of the model's last layer also computes the loss.

    `shared` has the paths of its attributes that other layers hold, too.
    """

    name: str
    module: nn.Module
    call: Callable[[Between], Between]
    shared: Sequence[str]


def outputs_of(layers: Sequence[TrialLayer], x: Between) -> Outputs:
    """Compute consecutive layers on a copy of `x`, and return copies of what each of them gives."""
    outputs = []
    x = x.copy()
    for layer in layers:
        x = layer.call(x)
        outputs.append(_copies(x))
    return outputs


def _copies(x: Between) -> list[torch.Tensor]:
    return [tensor.detach().clone() for tensor in x.tensors]


def first_difference(layers: Sequence[TrialLayer], outputs: Outputs, others: Outputs) -> str:
    """Return the name of the first layer whose outputs differ between two passes; empty if there is none."""
    return next((layer.name for layer, *both in zip(layers, outputs, others, strict=True) if not agree(*both)), "")


def _call_with_other_values(call: Callable[[Between], Between], x: Between) -> Between:
    if isinstance(x, Activations):
        x = x._replace(tensors=[part * OTHER_SCALE if part.is_floating_point() else part for part in x.tensors])
    return call(x)


class TrialPass:
    """Forward passes through consecutive layers, and a backward pass of zeros if they have autograd functions."""

    def __init__(self, layers: Sequence[TrialLayer], *, may_be_cut: bool, ends_in_loss: bool) -> None:
        self._layers = layers
        self._may_be_cut = may_be_cut
        self._ends_in_loss = ends_in_loss
        # Autograd numbers its nodes as it makes them. These are each layer's first number, and the one after the pass.
        self._bounds: list[int] = []
        self._used = set[int]()  # numbers of the nodes on which the outputs depend
        self._in_backward = layers[-1].name
        self._outputs: Outputs = []

    def run(self, enter: Callable[[], tuple[Between, Sequence[torch.Tensor]]]) -> None:
        """Compute the layers; raise ConfigError for lost losses and for state that a layer keeps.

        `enter` returns their input, and the leaves of its graph.
        """
        fresh = [SavedAttributes(layer.module) for layer in self._layers]
        x, leaves = enter()
        self._check_graph(self._forward(x.copy()), leaves)
        self._check_kept_tensors()
        self._check_repetition(fresh, lambda: enter()[0])

    def _check_repetition(self, fresh: Sequence[SavedAttributes], new_input: Callable[[], Between]) -> None:
        """Refuse a layer that gives other outputs, or leaves other attributes, when it is called again.

        A layer that sets attributes starts afresh with other values first, as it might on another worker.
        """
        after_first = [SavedAttributes(layer.module) for layer in self._layers]
        detour = [*self._layers]
        for position, (before, after) in enumerate(zip(fresh, after_first, strict=True)):
            layer = detour[position]
            changed = before.differing(after)
            if written := [path for path in layer.shared if any(part.startswith(f"{path}.") for part in changed)]:
                why = f"writes into its attribute {written[0]}, which other layers share, but no cut carries"
                _refuse(layer.name, f"{why}; return the value beside the layer's output")
            if changed:
                before.restore()
                detour[position] = layer._replace(call=partial(_call_with_other_values, layer.call))
        if detour != self._layers:
            outputs_of(detour, new_input())
        outputs = outputs_of(self._layers, new_input())
        for layer, expected in zip(self._layers, after_first, strict=True):
            if paths := expected.differing(SavedAttributes(layer.module)):
                _refuse(layer.name, f"changes its attribute {paths[0]} in forward; {KEEP_NOTHING}")
        if not (name := first_difference(self._layers, self._outputs, outputs)):
            return
        third = outputs_of(self._layers, new_input())  # a single wrong result is left to the job's rechecks
        if all(first_difference(self._layers, earlier, third) for earlier in (self._outputs, outputs)):
            has_loss = self._ends_in_loss and name == self._layers[-1].name
            why = "gives other values for the same input, as with a counter, or a random generator that it doesn't hold"
            _refuse(name + " or the loss" * has_loss, f"{why}; {KEEP_NOTHING}")

    def _forward(self, x: Between) -> list[torch.Tensor]:
        for layer in self._layers:
            self._bounds.append(torch.autograd._get_sequence_nr())
            x = layer.call(x)
            self._outputs.append(_copies(x))
        self._bounds.append(torch.autograd._get_sequence_nr())
        return [tensor for tensor in x.tensors if tensor.requires_grad]

    def _position_of(self, node: Node) -> int:
        """Return the index of the layer that made a node; -1 if it is older, and their number if it is younger."""
        return bisect_right(self._bounds, node._sequence_nr()) - 1

    def _check_graph(self, outputs: Sequence[torch.Tensor], leaves: Sequence[torch.Tensor]) -> None:
        """Walk the graph back from the outputs, and check each edge and each autograd function."""
        pending: list[Node] = [output.grad_fn for output in outputs]
        seen = set(pending)
        while pending:
            node = pending.pop()
            for source, _ in node.next_functions:
                if source is None:
                    continue
                self._check_edge(node, source)
                if source not in seen:
                    seen.add(source)
                    pending.append(source)
        self._used = {node._sequence_nr() for node in seen}
        functions = [
            node
            for node in seen
            if isinstance(node, BackwardCFunction) and node._forward_cls not in PLAIN_FUNCTIONS  # type: ignore[missing-attribute]
            if self._position_of(node) >= 0
        ]
        if functions:
            self._check_functions(functions, outputs, leaves)

    def _check_edge(self, node: Node, source: Node) -> None:
        """Refuse an edge that enters a layer from an earlier one, but not through the boundary before that layer."""
        position = self._position_of(node)
        distance = position - self._position_of(source)
        is_input = distance == 1 and getattr(source, "_forward_cls", None) is Boundary
        if distance > 0 and not is_input and self._may_be_cut and position < len(self._layers):
            has_loss = self._ends_in_loss and position == len(self._layers) - 1
            why = "uses a tensor that an earlier layer has put into a list, a hook or an attribute"
            _refuse(self._layers[position].name + " or the loss" * has_loss, f"{why}, which no cut carries; {REMEDY}")

    def _check_functions(
        self, functions: Iterable[Node], outputs: Sequence[torch.Tensor], leaves: Sequence[torch.Tensor]
    ) -> None:
        """Send zeros back; refuse functions that return more, or that run a backward pass of their own."""
        for node in functions:
            name = self._layers[self._position_of(node)].name
            node.register_prehook(partial(self._note_layer, name))
            node.register_hook(partial(_check_keeps_zeros, name, node.name()))
        parameters = [weight for layer in self._layers for weight in layer.module.parameters() if weight.requires_grad]
        zeros = [*map(torch.zeros_like, outputs)]
        with ExitStack() as hooks:
            for parameter in parameters:
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._refuse_accumulation))
            try:
                modules.backward(outputs, zeros, [*leaves, *parameters], modules.DeferredProducts())
            except RuntimeError as error:  # as from a reentrant checkpoint, for which torch names the remedy
                if is_lack_of_memory(error):
                    raise
                _refuse(self._in_backward, f"its backward pass fails: {error}")

    def _note_layer(self, name: str, gradients: Gradients) -> None:
        self._in_backward = name

    def _refuse_accumulation(self, parameter: torch.Tensor) -> None:
        why = "calls backward() within the backward pass, whose gradients the job doesn't see"
        _refuse(self._in_backward, f"{why}; use torch.utils.checkpoint with use_reentrant=False")

    def _check_kept_tensors(self) -> None:
        """Refuse tensors with a graph that have outlived the pass."""
        if not self._kept_nodes():
            return
        gc.collect()  # they may be garbage in a cycle
        kept = sorted((self._position_of(node), node._sequence_nr() in self._used) for node in self._kept_nodes())
        if unused := [position for position, is_used in kept if not is_used]:
            why = "keeps a tensor with a gradient, such as an auxiliary loss, in a list, a hook or an attribute"
            _refuse(self._layers[unused[0]].name, f"{why}, where a pipeline loses it; {REMEDY}. For a log, detach() it")
        if kept and self._may_be_cut and not (self._ends_in_loss and kept[0][0] == len(self._layers) - 1):
            text = "keeps an activation with its gradient in a list, a hook or an attribute, which no other stage sees"
            advice = "If a later layer or the loss needs it, return it beside the output; otherwise detach() it"
            _refuse(self._layers[kept[-1][0]].name, f"{text}. {advice}")

    def _kept_nodes(self) -> list[Node]:
        """Return the nodes of this pass whose tensors are still alive where a later layer or the loss may miss them."""
        parts = [part for layer in self._layers for part in layer.module.modules()]
        # Without a cut, only attributes are out of reach, as they are those of a copy.
        values = live_instances(torch.Tensor) if self._may_be_cut else tree_leaves([*map(vars, parts)])
        # `weight_norm` and `prune` compute a weight in a hook before each call, and store it.
        weights = {id(weight) for part in parts if part._forward_pre_hooks for _, weight in derived_tensors(part)}
        nodes = (x.grad_fn for x in values if type(x) is torch.Tensor and id(x) not in weights)
        return [node for node in nodes if node is not None and 0 <= self._position_of(node) < len(self._layers)]


def _check_keeps_zeros(layer: str, function: str, results: Gradients, arguments: Gradients) -> None:
    if _has_finite_nonzero(results) and not _has_finite_nonzero(arguments):
        _refuse(layer, f"{function} adds the gradient of a loss of its own, which the job can't average; {REMEDY}")


def _has_finite_nonzero(gradients: Gradients) -> bool:
    dense = (gradient.to_dense() for gradient in gradients if gradient is not None)
    return any(((gradient != 0) & gradient.isfinite()).any() for gradient in dense)


def _refuse(layer: str, why: str) -> NoReturn:
    raise ConfigError("model", f"layer {layer}", why)
