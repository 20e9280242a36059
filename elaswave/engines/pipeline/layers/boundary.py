"""Passes a layer's output to the next layer, with the same bits whether or not a *cut* between stages lies there.

A layer's output is taken apart into tensors and their nesting, and the next layer gets it in new containers:

- A dense, aligned tensor keeps its memory and its strides. Any other is copied, as kernels round by layout.
- A tensor that occurs twice stays one tensor. Tensors that overlap, as `x` and `x[:, 1:]`, stay views of one memory.
- The next layer may change the tensors in place.
- A tensor's gradient is summed completely, and gets the tensor's strides, before it enters the layer below.
- A tensor that no later layer uses gets no gradient, as zeros could become NaN in its branch of the graph.

`to_message` and `from_message` only move the result to another worker.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch._C import _autograd

from elaswave.base.grouping import grouped
from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.engines.pipeline.layers import containers
from elaswave.engines.pipeline.layers.containers import Nesting, Unsendable
from elaswave.engines.pipeline.layers.messages import DESCRIPTION_BYTES_MAX, DTYPES, ActivationMessage, description_of
from elaswave.engines.pipeline.layers.modules import tensors_in
from elaswave.errors import ConfigError

Strides = tuple[int, ...]


class View(NamedTuple):
    """A tensor that overlaps with others, as a part of the flat tensor that spans them all."""

    span: int  # the index of that tensor
    shape: Sequence[int]
    strides: Sequence[int]
    offset: int
    takes_gradient: bool


class Activations(NamedTuple):
    """A value between two layers, taken apart.

    Attributes:
        tensors: dense and aligned; no two of them overlap.
        nesting: how the value holds its tensors, by their indices in `leaves`.
        leaves: each tensor of the value, as an index in `tensors` or a `View`; empty if they are just `tensors`.
    """

    tensors: Sequence[torch.Tensor]
    nesting: Nesting = 0
    leaves: Sequence[int | View] = ()

    def value(self) -> Any:
        """Return the argument of the next layer."""
        tensors = [_leaf_of(leaf, self.tensors) for leaf in self.leaves] or self.tensors
        return containers.build(self.nesting, tensors)

    def copy(self) -> Activations:
        """Return a copy in new memory, which a layer may change in place; gradients still reach the original."""
        return _with_own_nodes(self._replace(tensors=[*map(_dense_copy, self.tensors)]))


class Opaque(NamedTuple):
    """A value that goes on as it is: the model's output, or one that can't be sent in a model that is never cut."""

    content: Any

    @property
    def tensors(self) -> Sequence[torch.Tensor]:
        return tensors_in(self.content)

    def value(self) -> Any:
        return self.content

    def copy(self) -> Opaque:
        return self


Between = Activations | Opaque


def cross(output: Any, layer: str, *, may_be_cut: bool) -> Between:
    """Prepare the output of `layer` as the next layer's input.

    Raises ConfigError if it can't be sent and the model `may_be_cut`: a failure could move a cut to this boundary.
    """
    try:
        return _with_own_nodes(_take_apart(output))
    except Unsendable as error:
        if not may_be_cut:
            return Opaque(output)
        raise ConfigError("model", f"layer {layer}", f"returns what can't be sent to another stage: {error}") from None


def _take_apart(output: Any) -> Activations:
    """Flatten a layer's output into dense tensors and their nesting; raise Unsendable if no message can hold it."""
    indices: dict[torch.Tensor, int] = {}
    nesting = containers.describe(output, indices)
    for tensor in indices:
        if tensor.dtype not in DTYPES or tensor.layout is not torch.strided or tensor.is_nested:
            kind = "nested" if tensor.is_nested else f"{tensor.dtype}, {tensor.layout}"
            raise Unsendable(f"a tensor of the kind {kind}; pass a dense tensor of a usual dtype")
    if type(nesting) is int:  # the output is a single tensor
        return Activations([_dense_and_aligned(output)])
    activations = _with_overlaps_as_views([*indices], nesting)
    if (size := len(description_of(to_message(activations)))) > DESCRIPTION_BYTES_MAX:
        limit = f"whose description takes {size} bytes, of at most {DESCRIPTION_BYTES_MAX}"
        raise Unsendable(f"{len(indices)} tensors and other values, {limit}; stack them into fewer tensors")
    return activations


def _with_own_nodes(activations: Activations) -> Activations:
    """Pass each tensor through its own `Boundary` node; with one node for all, autograd would visit unused branches."""
    tensors = [_enter(x) if x.requires_grad else x.detach() for x in activations.tensors]
    return Activations(tensors, activations.nesting, activations.leaves)


class Boundary(torch.autograd.Function):
    """The identity. Its result is neither a leaf nor a view, and its gradient has the strides of the tensor."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        ctx.set_materialize_grads(False)
        ctx.strides = x.stride()
        return x.detach()

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> torch.Tensor | None:
        """Return the gradient in the layout that it would have after a cut."""
        (gradient,) = gradients
        if gradient is None:
            return None
        if gradient.layout is not torch.strided:
            gradient = gradient.to_dense()
        if _has_plain_memory(gradient):
            if gradient.stride() == ctx.strides:
                return gradient
            dims = zip(gradient.shape, gradient.stride(), ctx.strides, strict=True)
            if all(size == 1 or stride == wanted for size, stride, wanted in dims):  # only dims of size 1 differ
                return gradient.as_strided(gradient.shape, ctx.strides)
        return gradient.new_empty_strided(gradient.shape, ctx.strides).copy_(gradient)


_enter: Callable[..., torch.Tensor] = super(torch.autograd.Function, Boundary).apply  # type: ignore[misc]
"""`Boundary.apply` without its check for functorch transforms."""


# -- at a cut --------------------------------------------------------------------------------------------------


def to_message(activations: Activations) -> ActivationMessage:
    """Return activations as a message, which shares their memory."""
    tensors, nesting, leaves = activations
    return ActivationMessage(
        tensors=tuple(map(_in_memory_order, tensors)),
        takes_gradient=tuple(x.requires_grad for x in tensors),
        form=[[x.stride() for x in tensors], nesting, leaves],
    )


def from_message(message: ActivationMessage) -> tuple[Activations, tuple[torch.Tensor, ...]]:
    """Undo `to_message`. Also returns the leaves of the graph, whose gradients the previous stage needs."""
    all_strides, nesting, leaves = message.form
    # With `.data`, each tensor counts its own versions, although one payload holds them all.
    tensors = [
        x.as_strided(x.shape, strides).data.requires_grad_(takes_gradient)
        for x, strides, takes_gradient in zip(message.tensors, all_strides, message.takes_gradient, strict=True)
    ]
    return _with_own_nodes(Activations(tensors, nesting, leaves)), tuple(x for x in tensors if x.requires_grad)


def in_new_graph(activations: Activations) -> tuple[Activations, tuple[torch.Tensor, ...]]:
    """Cut the graph on this worker: return activations in the same memory, and the leaves of their new graph."""
    tensors = [x.detach().requires_grad_(x.requires_grad) for x in activations.tensors]
    return _with_own_nodes(activations._replace(tensors=tensors)), tuple(x for x in tensors if x.requires_grad)


def gradients_to_message(gradients: Sequence[torch.Tensor | None], inputs: Sequence[torch.Tensor]) -> ActivationMessage:
    """Pack the gradients of `inputs`. A None travels as zeros, so that the size is fixed, and is listed in `form`."""
    pairs = zip(gradients, inputs, strict=True)
    tensors = tuple(x.new_zeros(x.shape) if gradient is None else _in_memory_order(gradient) for gradient, x in pairs)
    return ActivationMessage(tensors, form=[number for number, gradient in enumerate(gradients) if gradient is None])


def gradients_from_message(message: ActivationMessage, all_strides: Sequence[Strides]) -> list[torch.Tensor | None]:
    """Undo `gradients_to_message`, for outputs that had these strides."""
    pairs = enumerate(zip(message.tensors, all_strides, strict=True))
    return [None if number in message.form else x.as_strided(x.shape, strides) for number, (x, strides) in pairs]


def _in_memory_order(x: torch.Tensor) -> torch.Tensor:
    """Reinterpret a dense tensor's memory as contiguous, without copying; the receiver restores the strides."""
    return x.detach().as_strided(x.shape, _contiguous_strides(x.shape))


@lru_cache(maxsize=1024)
def _contiguous_strides(shape: Sequence[int]) -> Strides:
    return torch.empty(tuple(shape), device="meta").stride()


# -- single tensors --------------------------------------------------------------------------------------------


def _dense_and_aligned(x: torch.Tensor) -> torch.Tensor:
    """Return a tensor itself if it is dense and aligned, and otherwise such a copy."""
    if not (x.is_contiguous() or _is_dense(x)):
        return x.contiguous()
    return x if _has_plain_memory(x) else _dense_copy(x)


def _dense_copy(x: torch.Tensor) -> torch.Tensor:
    return x.new_empty_strided(x.shape, x.stride()).copy_(x)


def _has_plain_memory(x: torch.Tensor) -> bool:
    """Return whether a tensor is aligned as a new one, and its memory holds its values, not their conjugates."""
    is_misaligned = x.data_ptr() % ALIGNMENT if x.is_cpu else x.storage_offset()
    return not (is_misaligned or x.is_conj() or x.is_neg())


def _is_dense(x: torch.Tensor) -> bool:
    """Return whether the elements fill their memory without gaps and repetitions, in any order of the dims."""
    expected = 1
    for stride, size in sorted(zip(x.stride(), x.shape, strict=True)):
        if size > 1 and stride != expected:
            return False
        expected *= size
    return True


# -- tensors that overlap --------------------------------------------------------------------------------------


def _with_overlaps_as_views(tensors: Sequence[torch.Tensor], nesting: Nesting) -> Activations:
    """Replace tensors that overlap by views of one that spans them, so that each sees changes of the others."""
    spans: list[torch.Tensor] = []
    views: dict[torch.Tensor, View] = {}
    for overlapping in _overlapping_groups(tensors):
        start = min(int(x.storage_offset()) for x in overlapping)
        stop = max(map(_end_of, overlapping))
        for x in overlapping:
            views[x] = View(len(spans), tuple(x.shape), x.stride(), int(x.storage_offset()) - start, x.requires_grad)
        spans.append(_dense_and_aligned(_common_base(overlapping).as_strided((stop - start,), (1,), start)))
    index_of_other = {x: index for index, x in enumerate((x for x in tensors if x not in views), len(spans))}
    leaves = [views[x] if x in views else index_of_other[x] for x in tensors] if views else ()
    sharers = Counter(x.untyped_storage() for x in tensors)
    # Read-only views, as from `chunk`, get memory of their own, so that the next layer may change them in place.
    separate = (x.clone() if sharers[x.untyped_storage()] > 1 and _is_read_only(x) else x for x in index_of_other)
    return Activations([*spans, *map(_dense_and_aligned, separate)], nesting, leaves)


def _overlapping_groups(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yield groups of tensors whose ranges of memory meet, in an order that doesn't depend on addresses."""
    by_storage = grouped([(x.untyped_storage(), x) for x in tensors if x.numel() and not _is_read_only(x)])
    groups: list[list[torch.Tensor]] = []
    for sharing in by_storage.values():
        reached_bytes = 0
        for x in sorted(sharing, key=lambda x: x.storage_offset() * x.itemsize):
            if x.storage_offset() * x.itemsize >= reached_bytes:
                groups.append([])
            groups[-1].append(x)
            reached_bytes = max(reached_bytes, _end_of(x) * x.itemsize)
    position = {x: number for number, x in enumerate(tensors)}
    yield from sorted((group for group in groups if len(group) > 1), key=lambda group: position[group[0]])


def _is_read_only(x: torch.Tensor) -> bool:
    """Return whether torch forbids to change a view or its base, as for the results of `chunk` or of a custom function.

    A copy of it is as good, and keeps a custom function's backward in the graph.
    """
    return x.requires_grad and x._is_view() and _autograd._get_creation_meta(x) != _autograd.CreationMeta.DEFAULT


def _common_base(overlapping: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the tensor through which the gradients of overlapping tensors flow; raise Unsendable if there is none."""
    bases = {x if x._base is None else x._base for x in overlapping if x.requires_grad}
    base = next(iter(bases), overlapping[0])
    if base.is_complex() and not (base.is_conj() or overlapping[0].is_complex()):  # as after a rotary embedding
        base = torch.view_as_real(base)
    has_own_backward = any(x._is_view() and x._backward_hooks for x in overlapping)
    reads_differently = any(x.dtype is not base.dtype or x.is_conj() or x.is_neg() for x in overlapping)
    if len(bases) > 1 or has_own_backward or reads_differently or (bases and not base.requires_grad):
        raise Unsendable("tensors that share memory, but not their dtype or gradient; clone() one of them")
    return base


def _end_of(x: torch.Tensor) -> int:
    """Return the index in a tensor's storage that follows its last element."""
    return int(x.storage_offset()) + 1 + sum((size - 1) * step for size, step in zip(x.shape, x.stride(), strict=True))


def _leaf_of(leaf: int | View, tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the tensor that an entry of `Activations.leaves` stands for: one of `tensors`, or a view of one."""
    if isinstance(leaf, int):
        return tensors[leaf]
    index, shape, strides, offset, takes_gradient = leaf
    span = tensors[index] if takes_gradient else tensors[index].detach()
    return span.as_strided(shape, strides, span.storage_offset() + offset)
