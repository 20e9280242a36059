"""Turns a whole layer into the one that a rank of a group computes.

With sequence parallelism (https://arxiv.org/abs/2205.05198), a rank has a *sequence shard* of a micro-batch's tokens,
as (1, tokens, width), for norms, residuals, dropouts and routers. Tokens are gathered for each module that has
matrices, and its last product, which is a partial sum, is scattered again. Plain linear modules next to a large
exchange are computed together with it, which hides it; see `overlap`. All others compute by their own code.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import prod
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.engines.pipeline.layers import split_backward
from elaswave.engines.pipeline.layers.compiled_products import handle_of
from elaswave.engines.pipeline.layers.dropout import KeyedDropout
from elaswave.engines.pipeline.layers.experts import COUNTED_TOKENS
from elaswave.engines.pipeline.layers.spec import ShellLayer, keep_attributes
from elaswave.engines.pipeline.layers.transforms import Wrappers
from elaswave.engines.pipeline.losses.next_token import Deferred
from elaswave.engines.pipeline.parallel import mixture, overlap, vocabulary
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup, Move
from elaswave.engines.pipeline.parallel.plan import (
    COLUMNS,
    EMBEDDING,
    EXPERTS,
    GATHERED,
    MATRICES,
    ROWS,
    SEQUENCE,
    SPLIT_INPUT,
    ParallelPlan,
)
from elaswave.errors import ConfigError
from elaswave.state.weight_shards import part_of

Forward = Callable[..., Any]
OWN_CHECKPOINT = (
    "recomputes a part of itself, which a group can't follow; use training.activation_checkpointing instead"
)


class Borders(NamedTuple):
    """What a layer's input and output are. A sequence shard comes in a pair, with the shape of all tokens."""

    takes_shard: bool = False
    gives_shard: bool = False


def _hidden_states(value: Any) -> torch.Tensor:
    """Return the hidden states in a module's input or output."""
    return value[0] if isinstance(value, tuple) else value


def _map_hidden(move: Move, value: Any) -> Any:
    """Return a module's input or output with `move` applied to its hidden states."""
    return (move(value[0]), *value[1:]) if isinstance(value, tuple) else move(value)


def _without_bias(linear: nn.Linear, forward: Forward, x: torch.Tensor) -> torch.Tensor:
    """Run the own code of a linear module while it has no bias."""
    table: dict[str, Any] = linear._parameters if "bias" in linear._parameters else linear._buffers
    bias, table["bias"] = table["bias"], None
    try:
        return forward(x)
    finally:
        table["bias"] = bias


class _BlockOnShard(nn.Module):
    """Replaces a block in its shell: calls it with the sequence shard, while the shell sees a full-size stand-in.

    Attributes:
        sequence_shards: the block's input until it has run, and then its output.
    """

    def __init__(self, group: ModelParallelGroup | None, block: nn.Module) -> None:
        """Wrap a block; `group` is given if it has routers, which then count only the tokens of the sequence shard."""
        super().__init__()
        self.block = block
        self.sequence_shards: list[torch.Tensor] = []
        self._group = group
        keep_attributes(block, self)

    def forward(self, stand_in: torch.Tensor, *others: Any, **named: Any) -> Any:
        if self._group is not None and (mask := COUNTED_TOKENS.get()) is not None:  # routers see only this shard
            counted = self._group.own_part(mask.flatten(), 0)
            COUNTED_TOKENS.set(counted if len(counted) else None)  # the layer resets it
        output = self.block(self.sequence_shards.pop(), *others, **named)
        self.sequence_shards.append(_hidden_states(output))
        return _map_hidden(lambda _: stand_in, output)


class _EarlyProduct:
    """The product of a column-parallel linear module, computed while the module around it gathered its tokens.

    Attributes:
        known: the gathered tokens and their product, while that module runs.
    """

    def __init__(self, linear: nn.Linear) -> None:
        self.linear = linear
        self.known: tuple[torch.Tensor, torch.Tensor] | None = None

    def forward(self, forward: Forward, x: torch.Tensor) -> torch.Tensor:
        """Return the known product if the module is called with the very tokens; otherwise compute one."""
        if self.known is None or x is not self.known[0]:
            return forward(x)
        (_, product), self.known = self.known, None  # only once, as the caller may change it
        return product if self.linear.bias is None else product + self.linear.bias


def _plain_columns(module: nn.Module, styles: Mapping[nn.Module, str]) -> list[Any]:
    """Return the plain column-parallel linear modules that may get a module's input unchanged: it, or its children."""
    if any(getattr(part, "inplace", False) and isinstance(part, nn.Dropout) for part in module.children()):
        return []  # only in training, where no trial would notice it
    return [part for part in (module, *module.children()) if styles[part] in COLUMNS and split_backward.is_plain(part)]


class LayerSharder:
    """Shards one copy of a layer, and wraps its modules' `forward` with the collectives that they need."""

    def __init__(
        self, name: str, plan: ParallelPlan, group: ModelParallelGroup, borders: Borders, *, has_values: bool = True
    ) -> None:
        """Prepare to shard the layer `name`; without `has_values`, its parameters are filled later, and not copied."""
        self._has_values = has_values
        self._name = name
        self._plan = plan
        self._group = group
        self._borders = borders
        self._is_sequence_parallel = plan.style_of(name) == SEQUENCE
        self._shape: tuple[int, ...] | None = None  # of all tokens, while the layer runs
        self._shell_layer: ShellLayer | None = None

    def _styles_in(self, layer: nn.Module) -> dict[nn.Module, str]:
        return {module: self._plan.style_of(path) for path, module in layer.named_modules(prefix=self._name)}

    def _linear_in(self, module: nn.Module, style: str) -> nn.Linear:
        """Return the `nn.Linear` of a row-parallel module, which may lie under an adapter."""
        for part in module.modules():
            if isinstance(part, nn.Linear):
                return part
        raise ConfigError("model", f"layer {self._name}", f"only an nn.Linear can have the style {style}")

    def defer_row_biases(self, layer: nn.Module) -> Wrappers:
        """Yield wrappers that leave the bias out of row-parallel linear layers; `_row_parallel` adds it once."""
        for module, style in self._styles_in(layer).items():
            if style in (*ROWS, SPLIT_INPUT):
                linear = self._linear_in(module, style)
                if split_backward.is_plain(linear):
                    yield linear, partial(split_backward.product_with, linear)
                elif linear.bias is not None:
                    yield linear, partial(_without_bias, linear)

    def shard(self, layer: nn.Module) -> Wrappers:
        """Replace a layer's weights by copies of this rank's shards, and yield the wrappers with its collectives.

        The layer changes while this is iterated, so iterate once, to the end. A *shell* is the cut-down copy of a model
        of transformers around a block. It makes masks and positions from its input's shape, so the shard must bypass
        it.
        """
        styles = self._styles_in(layer)
        for module, style in styles.items():
            yield from self._exchanges_of(module, style, layer)  # first, as these read the sizes of whole weights
        self._shard_weights(layer)
        if isinstance(layer, ShellLayer):
            self._shell_layer = layer
            if self._is_sequence_parallel:
                block = layer.wrap_module(partial(_BlockOnShard, self._group if EXPERTS in styles.values() else None))
                yield layer, partial(self._bypass_shell, block)
        if self._is_sequence_parallel:
            yield from self._gathers_for_children(layer, styles, is_mixture=False)
        if self._group.tensor > 1:
            yield layer, self._convert_at_borders  # outermost: it gathers or scatters the layer's input and output

    def _shard_weights(self, layer: nn.Module) -> None:
        """Replace parameters and buffers, among which are frozen weights, by new ones with this rank's shards."""
        replaced: dict[torch.Tensor, Any] = {}
        for path, module in layer.named_modules(prefix=self._name):
            for key, whole in (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False)):
                values = whole.detach()
                if part := self._plan.shard_of(f"{path}.{key}", whole.shape, self._group.degrees, self._group.rank):
                    values = values.new_empty(part.shape_of(whole.shape))
                    if self._has_values or key in module._buffers:
                        shard = part.view_in(whole.detach())
                        values.view_as(shard).copy_(shard)
                table = module._parameters if key in module._parameters else module._buffers
                new = nn.Parameter(values, whole.requires_grad) if isinstance(whole, nn.Parameter) else values
                table[key] = replaced.setdefault(whole, new)

    def _exchanges_of(self, module: Any, style: str, layer: nn.Module) -> Wrappers:
        """Yield the wrapper with the collective for a module's `style`. Its weights must not be sharded yet."""
        group = self._group
        if style in (*ROWS, SPLIT_INPUT):
            linear = self._linear_in(module, style)
            yield module, partial(self._row_parallel, linear, split_backward.is_plain(module), style == SPLIT_INPUT)
        elif style == GATHERED:
            yield module, partial(self._gather_columns, len(module.weight))
        elif style == EMBEDDING:
            held = group.own_range(len(module.weight))
            module.padding_idx = held.index(module.padding_idx) if module.padding_idx in held else None  # a local row
            yield module, partial(vocabulary.look_up, group, len(module.weight))
        elif style == EXPERTS:
            if "num_experts" not in vars(module):
                why = "its module of experts lacks the attribute num_experts; if it has an adapter, leave that out"
                raise ConfigError("model", f"layer {self._name}", why)
            yield module, partial(self._through_experts, module, mixture.has_plain_experts(module), module.num_experts)
            module.num_experts = len(part_of(module.num_experts, group.size, group.rank))
        elif isinstance(module, KeyedDropout) and self._is_sequence_parallel:
            yield module, partial(self._through_dropout, module)

    def _gathers_for_children(
        self, parent: nn.Module, styles: Mapping[nn.Module, str], *, is_mixture: bool
    ) -> Wrappers:
        """Yield wrappers that all-gather the sequence for children that have sharded matrices, or may mix tokens.

        Any child with submodules may mix tokens, as Mamba's does, except within a mixture of experts (`is_mixture`).
        """
        for child in parent.children():
            style = styles[child]
            inside = {styles[part] for part in child.modules()}
            if style in (EXPERTS, *ROWS):  # these have exchanges of their own
                continue
            if EXPERTS in inside or isinstance(child, nn.ModuleList | nn.ModuleDict):
                yield from self._gathers_for_children(child, styles, is_mixture=is_mixture or EXPERTS in inside)
            elif inside & MATRICES or ([*child.children()] and not is_mixture):
                early = [*map(_EarlyProduct, _plain_columns(child, styles))]
                yield from ((product.linear, product.forward) for product in early)
                yield child, partial(self._on_all_tokens, early, style not in COLUMNS)  # colwise keeps all tokens

    # -- sequence shards -------------------------------------------------------------------------------------------

    def _full_shape(self) -> tuple[int, ...]:
        """Return the (batch, sequence) of all tokens; refuse a call after the layer's forward has ended."""
        if self._shape is None:
            raise ConfigError("model", f"layer {self._name}", OWN_CHECKPOINT)
        return self._shape

    def _shard_of(self, x: torch.Tensor) -> torch.Tensor:
        """Return this rank's sequence shard of `x`, as (1, own tokens, width)."""
        return self._group.own_part(x.reshape(1, -1, x.shape[-1]), 1)

    def _whole_of(self, sequence_shard: torch.Tensor) -> torch.Tensor:
        """All-gather the sequence shards into (batch, sequence, width)."""
        shape = self._full_shape()
        return self._group.all_gather(sequence_shard.flatten(0, -2), 0, prod(shape)).view(*shape, -1)

    def _overlaps(self, elements: int, x: torch.Tensor, weight: torch.Tensor) -> bool:
        """Return whether an exchange of so many elements is to run behind a product of `x`; all ranks say the same."""
        is_large = elements >= self._group.overlap_elements
        return is_large and x.dtype is weight.dtype and not torch.is_autocast_enabled(x.device.type)

    def _whole_with_products(self, sequence_shard: torch.Tensor, early: Sequence[_EarlyProduct]) -> torch.Tensor:
        """All-gather the sequence shards; if they are large, compute the `early` products of that width meanwhile."""
        shape, width = self._full_shape(), sequence_shard.shape[-1]
        early = [
            product
            for product in early
            if product.linear.in_features == width
            and self._overlaps(prod(shape) * width, sequence_shard, product.linear.weight)
        ]
        if not early:
            return self._whole_of(sequence_shard)
        weights = [product.linear.weight for product in early]
        handles = [handle_of(product.linear) for product in early]
        results = overlap.gather_linears(self._group, sequence_shard.flatten(0, -2), weights, prod(shape), handles)
        whole, *products = (result.view(*shape, result.shape[-1]) for result in results)
        for product, values in zip(early, products, strict=True):
            product.known = whole, values
        return whole

    def _scatter_sequence(self, value: Any) -> Any:
        """Keep this rank's sequence shard of the hidden states and routers' logits, and record the full shape."""
        self._shape = tuple(_hidden_states(value).shape[:-1])
        value = self._with_routers(partial(self._group.own_part, dim=1), value)
        # A view would keep all tokens alive, and its strides would give the next block compiled code of its own.
        return _map_hidden(lambda x: self._shard_of(x).clone(memory_format=torch.contiguous_format), value)

    def _gather_sequence(self, value: Any) -> Any:
        gather = partial(self._group.all_gather, dim=1, length=prod(self._full_shape()))
        return _map_hidden(self._whole_of, self._with_routers(gather, value))

    def _with_routers(self, move: Move, value: Any) -> Any:
        """Apply `move` to the routers' logits in a layer's input or output, if it has any."""
        return value if self._shell_layer is None else self._shell_layer.map_router_logits(move, value)

    # -- in place of `forward` -------------------------------------------------------------------------------------

    def _convert_at_borders(self, forward: Forward, x: Any) -> Any:
        """Call the layer, gathering or scattering the sequence before and after it as its `Borders` require."""
        takes_shard, gives_shard = self._borders
        x, self._shape = x if takes_shard else (x, None)  # a shard comes paired with the shape of all tokens
        try:
            if takes_shard != self._is_sequence_parallel:
                x = self._gather_sequence(x) if takes_shard else self._scatter_sequence(x)
            output = forward(x)
            if gives_shard != self._is_sequence_parallel:
                output = self._scatter_sequence(output) if gives_shard else self._gather_sequence(output)
            return (output, self._shape) if gives_shard else output
        finally:
            self._shape = None  # so that `_full_shape` refuses a later recomputation

    def _bypass_shell(self, block: _BlockOnShard, forward: Forward, x: Any) -> Any:
        """Hand the sequence shard straight to the block; its shell gets zeros of the full shape, to make masks from."""
        sequence_shard = _hidden_states(x)
        block.sequence_shards.append(sequence_shard)
        output = forward(
            _map_hidden(lambda _: sequence_shard.new_zeros(()).expand(*self._full_shape(), sequence_shard.shape[-1]), x)
        )
        return _map_hidden(lambda _: block.sequence_shards.pop(), output)

    def _on_all_tokens(
        self, early: Sequence[_EarlyProduct], gives_shard: bool, forward: Forward, /, *arguments: Any, **named: Any
    ) -> Any:
        """Call a module with all tokens in place of the sequence shard that is its first argument."""
        sequence_shard = (*arguments, *named.values())[0]
        whole = self._whole_with_products(sequence_shard, early)
        try:
            if arguments:
                output = forward(whole, *arguments[1:], **named)
            else:
                output = forward(**named | {next(iter(named)): whole})
        finally:
            for product in early:
                product.known = None

        def as_given(x: torch.Tensor) -> torch.Tensor:
            is_whole = x.shape[:-1] == self._shape  # unless a product by rows has scattered it
            return (self._shard_of(x) if is_whole else x).reshape(*sequence_shard.shape[:-1], x.shape[-1])

        return _map_hidden(as_given, output) if gives_shard else output

    def _row_parallel(
        self, linear: nn.Linear, is_plain: bool, splits_input: bool, forward: Forward, x: torch.Tensor
    ) -> torch.Tensor:
        """Compute a row-parallel linear layer: sum the ranks' partial outputs, then add the bias once."""
        group = self._group
        x = group.own_part(x, -1) if splits_input else x
        tokens = prod(x.shape[:-1])
        if is_plain and self._overlaps(tokens * linear.out_features, x, linear.weight):
            rows = overlap.linear_scatter(group, x.reshape(tokens, x.shape[-1]), linear.weight, handle_of(linear))
        else:
            part = forward(x)
            rows = group.reduce_scatter(part.reshape(tokens, part.shape[-1]), 0)
        total = rows[None] if self._is_sequence_parallel else group.all_gather(rows, 0, tokens).view(*x.shape[:-1], -1)
        return total if linear.bias is None else total + linear.bias

    def _gather_columns(self, length: int, forward: Forward, x: Any) -> Any:
        """All-gather a column-parallel output, unless it stands for logits that the loss takes in slices."""
        output = forward(x)
        if isinstance(_hidden_states(output), Deferred):
            return output
        return _map_hidden(partial(self._group.all_gather, dim=-1, length=length), output)

    def _through_experts(
        self, module: nn.Module, is_plain: bool, num_experts: int, forward: Forward, /, *arguments: Any, **named: Any
    ) -> torch.Tensor:
        """Run the experts. Where tensor-parallel ranks have the same tokens, each dispatches only its part."""
        group = self._group
        given = (*arguments, *named.values())
        compute = partial(mixture.through_experts, group, module, None if is_plain else forward, num_experts)
        if self._is_sequence_parallel or group.tensor == 1:
            return compute(*given)
        return group.all_gather(compute(*(group.own_part(x, 0) for x in given)), 0, len(given[0]))

    def _through_dropout(self, dropout: KeyedDropout, forward: Forward, x: torch.Tensor) -> torch.Tensor:
        """Apply dropout to a sequence shard with its slice of the mask that a single worker would draw."""
        if dropout.is_compiled:  # torch's own dropout, whose seed is another on each rank
            return forward(x)
        shape = self._full_shape()
        is_shard = x.shape[:-1].numel() == self._group.own_length(prod(shape))
        if not (is_shard and dropout.training and dropout.p and dropout.streams):
            return forward(x)
        kept = self._shard_of(forward(x.new_ones(()).expand(*shape, x.shape[-1]))) != 0
        return x * kept.view_as(x) * (1 / (1 - dropout.p) if dropout.p < 1 else 0.0)
