"""A trial pass through a worker's layers in a job's first step, which finds what bypasses the layers' outputs.

A *cut* between stages carries only a layer's output, and every layer computes on a copy of the script's module. So an
auxiliary loss in a list, a hook or an attribute would be lost in silence. The pass shows such losses in its graph:

- A node uses a tensor of an earlier layer that didn't cross the boundaries between them.
- A tensor outlives the pass outside of its layer, where a cut may part it from the loss.
- An autograd function returns a gradient for zeros, and a group shares the micro-batch: each worker would add it.

Values without a gradient leave no trace in the graph. So whatever a layer has written is replaced by an `Unknown`. If
the outputs stay, it is only a note, such as a counter for a log. Otherwise it must be a cache: a repeated pass must
give the same outputs, and leave the same values there.
"""

import gc
from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch
from torch import nn
from torch.autograd.function import BackwardCFunction
from torch.nn.modules._functions import BackwardHookFunction

from elaswave.base.device import is_lack_of_memory
from elaswave.base.heap import live_instances
from elaswave.base.user_code import PRODUCT, is_of_product
from elaswave.engines.pipeline.layers import split_backward
from elaswave.engines.pipeline.layers.attributes import HOOKS, agree, are_same, values_in
from elaswave.engines.pipeline.layers.boundary import Activations, Between, Boundary
from elaswave.engines.pipeline.layers.contents import Contents, Path, Slot, readable, restoring_contents
from elaswave.engines.pipeline.layers.module_copies import KEEP_NOTHING, derived_tensors
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.layers.unknown import Unknown

Node = Any  # of autograd's graph
Gradients = Sequence[torch.Tensor | None]
REMEDY = "return it beside the layer's output, pass it on, and add it in the loss; see docs/pipeline.md"
OWN_LOOP = f"{KEEP_NOTHING}, or use a loop of your own"
OTHER_SCALE = 1.5
Outputs = list[list[torch.Tensor]]  # of each layer


class TrialLayer(NamedTuple):
    """A layer of the pass. The `call` of the model's last layer also computes the loss.

    `shared` has the paths of its attributes that other layers hold, too. `is_followed` tells that the script has its
    original, so that all workers try whether they need what it keeps; see `execution.following`.
    """

    name: str
    module: nn.Module
    call: Callable[[Between], Between]
    shared: Sequence[str]
    is_followed: bool

    def contents(self) -> Contents:
        return Contents({"": self.module}, is_exact=True)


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


def depends_on(layer: TrialLayer, x: Between, slots: Sequence[Slot], contents: Sequence[Contents]) -> bool:
    """Return whether a layer's outputs change, or it fails, when an `Unknown` replaces the values in `slots`.

    `contents` are the snapshots that undo what these calls write.
    """

    def outputs(answer: bool | None) -> list[torch.Tensor]:  # `answer` is the truth value of each `Unknown`
        values = [slot.read() for slot in slots]
        try:
            with restoring_contents(*contents):
                for slot in () if answer is None else slots:  # None keeps the real values
                    slot.write(OrderedDict() if slot.key in HOOKS else Unknown(slot.key, answer))
                # Twice, as the values may reach an output through other state.
                return [tensor for _ in range(2) for tensor in _copies(layer.call(x.copy()))]
        finally:
            for slot, value in zip(slots, values, strict=True):
                slot.write(value)

    if not slots:
        return False
    expected = outputs(None)
    try:
        return not all(agree(expected, outputs(answer)) for answer in (False, True))
    except Exception as error:
        if is_lack_of_memory(error):
            raise
        return True


def with_inputs(layers: Sequence[TrialLayer], x: Between, *outside: Contents) -> Iterator[tuple[Between, Contents]]:
    """Run consecutive layers, yielding each one's input and snapshot before its call; finally undo all writes."""
    with ExitStack() as undo:
        undo.enter_context(restoring_contents(*outside))
        for layer in layers:
            contents = layer.contents()
            undo.enter_context(restoring_contents(contents))
            yield x, contents
            x = layer.call(x.copy())


def _call_with_scaled_input(call: Callable[[Between], Between], x: Between) -> Between:
    if isinstance(x, Activations):
        x = x._replace(tensors=[part * OTHER_SCALE if part.is_floating_point() else part for part in x.tensors])
    return call(x)


class TrialPass:
    """Forward passes through consecutive layers, and a backward pass of zeros if they have autograd functions.

    Snapshots from before the pass show and undo what it writes, in the layers and *outside*, in the script's objects.
    """

    def __init__(
        self, layers: Sequence[TrialLayer], outside: Contents, *, may_be_cut: bool, ends_in_loss: bool, is_shared: bool
    ) -> None:
        """Prepare a pass through these layers; `outside` has the script's objects that they may write into."""
        self._layers = layers
        self._is_tensor_parallel = is_shared
        self._script_snapshot = outside
        self._layer_snapshots = [layer.contents() for layer in layers]
        self._written: list[dict[Path, dict[str, Any]]] = []  # by layer, the values that it has left in itself
        self._written_outside: list[list[Path]] = []
        self._may_be_cut = may_be_cut
        self._ends_in_loss = ends_in_loss
        # Autograd numbers its nodes as it makes them. These are each layer's first number, and the one after the pass.
        self._node_bounds: list[int] = []
        self._used = set[int]()  # numbers of the nodes on which the outputs depend
        self._layer_in_backward = layers[-1].name
        self._outputs: Outputs = []

    def run(self, enter: Callable[[], tuple[Between, Sequence[torch.Tensor]]]) -> list[str]:
        """Compute the layers, undo what they write, and return the names of those that write anything.

        Raises ConfigError for lost losses, and for state that an output depends on. `enter` returns the input, and the
        leaves of its graph.
        """
        with restoring_contents(*self._layer_snapshots, self._script_snapshot):
            x, leaves = enter()
            self._check_graph(self._forward(x.copy()), leaves)
            for layer, snapshot in zip(self._layers, self._layer_snapshots, strict=True):
                # A layer may keep tensors in itself if no cut can part it from the loss, or if it copies a module of
                # the script (`is_followed`), whose state is tried later. Undoing hides them from the check below.
                if layer.is_followed or not self._may_be_cut:
                    snapshot.restore()
            self._check_kept_tensors()
        is_written = [bool(own or other) for own, other in zip(self._written, self._written_outside, strict=True)]
        caches = self._find_caches(enter()[0]) if any(is_written) else {}
        with restoring_contents(*self._layer_snapshots, self._script_snapshot):
            self._check_repetition(is_written, caches, lambda: enter()[0])
        return [layer.name for layer, written in zip(self._layers, is_written, strict=True) if written]

    def _find_caches(self, x: Between) -> dict[int, list[Path]]:
        """Return, by layer, the attributes that it both writes and reads; refuse values that bypass layers' outputs."""
        caches = {}
        notes: dict[Path, Slot] = {}  # what earlier layers have written outside without reading it
        outside = self._script_snapshot
        for position, (layer_input, contents) in enumerate(with_inputs(self._layers, x, outside)):
            layer = self._layers[position]

            def reads(slot: Slot | None) -> bool:
                return depends_on(layer, layer_input, [slot] if slot else [], [contents, outside])  # noqa: B023

            # Refuse a layer that reads what an earlier one has left outside, as a cut may come between them.
            for path in (path for path, slot in notes.items() if self._may_be_cut and reads(slot)):
                _refuse(self._name_at(position), passed_aside(path))
            caches[position] = [path for path in self._written[position] if reads(contents.slot(path))]
            # It must not write into an object that layers share; a followed layer may, unless it also reads that value.
            left = [readable(path[1:]) for path in self._written[position]]
            left = [readable(path[1:]) for path in caches[position]] if layer.is_followed else left
            if shared := [path for path in layer.shared if any(f"{part}.".startswith(f"{path}.") for part in left)]:
                why = f"writes into its attribute {shared[0]}, which other layers share, but no cut carries"
                _refuse(layer.name, f"{why}; return the value beside the layer's output")
            slots = {path: outside.slot(path) for path in self._written_outside[position]}
            notes |= {path: slot for path, slot in slots.items() if slot and not reads(slot)}
        return caches

    def _name_at(self, position: int) -> str:
        """Return a layer's name for errors; the model's last layer also computes the loss, so that is named, too."""
        return self._layers[position].name + " or the loss" * (self._ends_in_loss and position == len(self._layers) - 1)

    def _check_repetition(
        self, is_written: Sequence[bool], caches: dict[int, list[Path]], new_input: Callable[[], Between]
    ) -> None:
        """Refuse a layer that gives other outputs, or leaves other values in its `caches`, when it is called again.

        A layer that writes anything is first called with a scaled input, as another worker may have given it others.
        """
        if any(is_written):
            variants = (layer._replace(call=partial(_call_with_scaled_input, layer.call)) for layer in self._layers)
            choices = zip(self._layers, variants, is_written, strict=True)
            outputs_of([scaled if written else layer for layer, scaled, written in choices], new_input())
        outputs = outputs_of(self._layers, new_input())
        for position, paths in caches.items():
            for path in paths:
                if not are_same(self._written[position][path], _values_at(self._layer_snapshots[position], path)):
                    kind = "buffer" if path[-2] == "_buffers" else "attribute"
                    why = f"changes its {kind} {readable(path[1:])} in forward; {OWN_LOOP}"
                    _refuse(self._layers[position].name, why)
        if not (name := first_difference(self._layers, self._outputs, outputs)):
            return
        third = outputs_of(self._layers, new_input())  # a single wrong result is left to the job's rechecks
        if all(first_difference(self._layers, earlier, third) for earlier in (self._outputs, outputs)):
            has_loss = self._ends_in_loss and name == self._layers[-1].name
            why = "gives other values for the same input, as with a counter, or a random generator that it doesn't hold"
            _refuse(name + " or the loss" * has_loss, f"{why}; {OWN_LOOP}")

    def _forward(self, x: Between) -> list[torch.Tensor]:
        """Run the layers, recording their autograd nodes, outputs and writes; return the outputs with a gradient."""
        for layer, snapshot in zip(self._layers, self._layer_snapshots, strict=True):
            self._node_bounds.append(torch.autograd._get_sequence_nr())
            # A layer's writes are what changes during its call; `before` has the earlier ones, (in the layer, outside).
            before = {path: _values_at(snapshot, path) for path in snapshot.changes()}, self._script_snapshot.changes()
            x = layer.call(x)
            self._outputs.append(_copies(x))
            now = {path: _values_at(snapshot, path) for path in snapshot.changes()}
            self._written.append({p: now[p] for p in now if p not in before[0] or not are_same(now[p], before[0][p])})
            self._written_outside.append([path for path in self._script_snapshot.changes() if path not in before[1]])
        self._node_bounds.append(torch.autograd._get_sequence_nr())
        return [tensor for tensor in x.tensors if tensor.requires_grad]

    def _layer_of_node(self, node: Node) -> int:
        """Return the index of the layer that made an autograd node; -1 before the pass, `len(layers)` after it."""
        return bisect_right(self._node_bounds, node._sequence_nr()) - 1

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
        custom_functions = [
            node
            for node in seen
            if isinstance(node, BackwardCFunction) and _is_foreign(node._forward_cls)  # type: ignore[missing-attribute]
            if self._layer_of_node(node) >= 0  # made in this pass
        ]
        if custom_functions:
            self._check_functions(custom_functions, outputs, leaves)

    def _check_edge(self, node: Node, source: Node) -> None:
        """Refuse an edge that enters a layer from an earlier one, but not through the boundary before that layer."""
        position = self._layer_of_node(node)
        distance = position - self._layer_of_node(source)
        is_input = distance == 1 and getattr(source, "_forward_cls", None) is Boundary
        if distance > 0 and not is_input and self._may_be_cut and position < len(self._layers):
            why = "uses a tensor that an earlier layer has put into a list, a hook or an attribute"
            _refuse(self._name_at(position), f"{why}, which no cut carries; {REMEDY}")

    def _check_functions(
        self, functions: Iterable[Node], outputs: Sequence[torch.Tensor], leaves: Sequence[torch.Tensor]
    ) -> None:
        """Backpropagate zeros; refuse autograd functions that add a gradient of their own, or call `backward()`."""
        for node in functions:
            name = self._layers[self._layer_of_node(node)].name
            node.register_prehook(partial(self._note_layer, name))
            if self._is_tensor_parallel:  # each rank would add such a gradient
                node.register_hook(partial(_check_keeps_zeros, name, node.name()))
        parameters = [weight for layer in self._layers for weight in layer.module.parameters() if weight.requires_grad]
        zeros = [*map(torch.zeros_like, outputs)]
        with ExitStack() as hooks:
            for parameter in parameters:
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(self._refuse_accumulation))
            try:
                split_backward.backward(outputs, zeros, [*leaves, *parameters], split_backward.DeferredProducts())
            except RuntimeError as error:  # as from a reentrant checkpoint, for which torch names the remedy
                if is_lack_of_memory(error):
                    raise
                _refuse(self._layer_in_backward, f"its backward pass fails: {error}")

    def _note_layer(self, name: str, gradients: Gradients) -> None:
        """Remember the layer that the backward pass has reached, for errors."""
        self._layer_in_backward = name

    def _refuse_accumulation(self, parameter: torch.Tensor) -> None:
        why = "calls backward() within the backward pass, whose gradients the job doesn't see"
        _refuse(self._layer_in_backward, f"{why}; use torch.utils.checkpoint with use_reentrant=False")

    def _check_kept_tensors(self) -> None:
        """Refuse tensors with a graph that have outlived the pass, as the loss may look for them beyond a cut."""
        if not (self._may_be_cut and self._kept_nodes()):
            return
        gc.collect()  # they may be garbage in a cycle
        kept = sorted((self._layer_of_node(node), node._sequence_nr() in self._used) for node in self._kept_nodes())
        if unused := [position for position, is_used in kept if not is_used]:
            why = "keeps a tensor with a gradient, such as an auxiliary loss, in a list, a hook or an attribute"
            _refuse(self._layers[unused[0]].name, f"{why}, where a pipeline loses it; {REMEDY}. For a log, detach() it")
        # Only the model's last layer may keep activations, as no cut lies between it and the loss.
        if kept and not (self._ends_in_loss and kept[0][0] == len(self._layers) - 1):
            text = "keeps an activation with its gradient in a list, a hook or an attribute, which no other stage sees"
            advice = "If a later layer or the loss needs it, return it beside the output; otherwise detach() it"
            _refuse(self._layers[kept[-1][0]].name, f"{text}. {advice}")

    def _kept_nodes(self) -> list[Node]:
        """Return the autograd nodes of this pass's tensors that are still alive, because something has stored them."""
        parts = [part for layer in self._layers for part in layer.module.modules()]
        # `weight_norm` and `prune` compute a weight in a hook before each call, and store it.
        weights = {id(weight) for part in parts if part._forward_pre_hooks for _, weight in derived_tensors(part)}
        nodes = (x.grad_fn for x in live_instances(torch.Tensor) if type(x) is torch.Tensor and id(x) not in weights)
        return [node for node in nodes if node is not None and 0 <= self._layer_of_node(node) < len(self._layers)]


def _is_foreign(function: type) -> bool:
    """Return whether an autograd function needs a trial: it is not ours, nor that of an operator of ours or a hook."""
    is_of_operator = function.__name__.startswith(f"GeneratedBackwardFor_{PRODUCT}_")
    return not (is_of_product(function.__module__) or is_of_operator or function is BackwardHookFunction)


def _values_at(contents: Contents, path: Path) -> dict[str, Any]:
    """Return comparable copies of what the attribute at `path` holds now."""
    slot = contents.slot(path)
    return values_in(slot and slot.read())


def passed_aside(path: Path) -> str:
    """Return the error text for a layer that reads the variable at `path`, which another layer has written."""
    why = f"uses {readable(path)}, which another layer writes in forward, but which no cut carries"
    return f"{why}; return it beside the layer's output, and pass it on; see docs/pipeline.md"


def _check_keeps_zeros(layer: str, function: str, results: Gradients, arguments: Gradients) -> None:
    """Refuse an autograd function whose backward turns zero gradients into nonzero ones, as for an auxiliary loss."""
    if _has_finite_nonzero(results) and not _has_finite_nonzero(arguments):
        _refuse(
            layer,
            f"{function} adds the gradient of a loss of its own, which each worker of a group would add; {REMEDY}",
        )


def _has_finite_nonzero(gradients: Gradients) -> bool:
    dense = (gradient.to_dense() for gradient in gradients if gradient is not None)
    return any(((gradient != 0) & gradient.isfinite()).any() for gradient in dense)


def _refuse(layer: str, why: str) -> NoReturn:
    raise ConfigError("model", f"layer {layer}", why)
