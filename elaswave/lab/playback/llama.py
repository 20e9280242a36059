"""A Llama with the kernels that it would launch on a GPU without torch.compile.

They are those of torchtitan's model, whose published figures the player is compared with: norms are made of single
operations in float32, and keys and values are repeated for all heads that share them. Tensor parallelism cuts
the sequences between its products; context parallelism gathers keys and values.
"""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy, embedding, linear, silu
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from elaswave.lab.playback.mixture import Mixture
from elaswave.lab.playback.parallel import Layout, local_shard
from elaswave.lab.playback.setup import Recompute, Shape

COMPUTED_IN = torch.bfloat16
NORM_EPSILON = 1e-5
SUMS_OF_LOSS = 3  # over a divided vocabulary: each token's largest logit, its sum of exponentials, its label's logit
ATTENTIONS = CAUSAL_ATTENTION, MASKED_ATTENTION = (
    torch.ops.aten._scaled_dot_product_flash_attention.default,
    torch.ops.aten._scaled_dot_product_efficient_attention.default,
)


def _project(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return linear(x, local_shard(weight).to(COMPUTED_IN))  # as autocast does; FSDP2 gathers weights in that type


def _normalize(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    """Apply RMSNorm, computed in float32."""
    x_float = x.float()
    scale = (x_float.square().mean(-1, keepdim=True) + NORM_EPSILON).rsqrt()
    return (x_float * scale).to(COMPUTED_IN) * local_shard(weight).to(COMPUTED_IN)


def _repeat(x: torch.Tensor, heads: int) -> torch.Tensor:
    """Repeat each head of a (batch, position, head, element) tensor until there are `heads` heads.

    This makes a copy, unless the tensor has that many already.
    """
    return x.unsqueeze(3).expand(-1, -1, -1, heads // x.shape[2], -1).flatten(2, 3)


def _rotate(x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
    """Apply the rotary position embedding; `angles` are complex numbers, one for each pair of elements."""
    pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))
    return torch.view_as_real(pairs * angles).flatten(3).type_as(x)


def _attend_with_mask(query: torch.Tensor, key: torch.Tensor, value: torch.Tensor) -> Any:
    """Launch attention with a mask for each sample that all heads share, as that of transformers."""
    mask = query.new_empty(len(query), 1, query.size(2), key.size(2)).expand(-1, query.size(1), -1, -1)
    return MASKED_ATTENTION(query, key, value, mask, compute_log_sumexp=True)


class Block(nn.Module):
    def __init__(self, shape: Shape, recompute: Recompute, layout: Layout, *, has_mask: bool) -> None:
        """Create a transformer block's weights, split as `layout` says, with experts if the shape has any."""
        super().__init__()
        self._head_width = shape.head_width
        self._recompute = recompute
        self._has_mask = has_mask
        self._tensor = layout.tensor
        self._context = layout.context
        query_width = shape.heads * shape.head_width
        key_width = shape.key_heads * shape.head_width
        weight = layout.tensor.weight
        self.attention_norm = weight(shape.width)
        self.query = weight(query_width, shape.width, cut=0)
        self.key = weight(key_width, shape.width, cut=0)
        self.value = weight(key_width, shape.width, cut=0)
        self.output = weight(shape.width, query_width, cut=1)
        self.feed_forward_norm = weight(shape.width)
        self.mixture = Mixture(shape, layout) if shape.experts else None
        if self.mixture is None:
            self.gate = weight(shape.inner_width, shape.width, cut=0)
            self.up = weight(shape.inner_width, shape.width, cut=0)
            self.down = weight(shape.width, shape.inner_width, cut=1)

    def forward(self, x: torch.Tensor, angles: torch.Tensor) -> Any:
        """Apply the block, under full or selective activation checkpointing if that is configured."""
        if self._recompute is Recompute.NONE:
            return self._compute(x, angles)
        options: Any = {"context_fn": _selective_contexts} if self._recompute is Recompute.SELECTIVE else {}
        return checkpoint(self._compute, x, angles, use_reentrant=False, preserve_rng_state=False, **options)

    def _compute(self, x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
        """Apply attention and then the feed-forward network or the experts, with tensor parallelism's exchanges."""
        tensor_parallel = self._tensor
        x = x + tensor_parallel.scatter(
            self._attend(tensor_parallel.gather(_normalize(x, self.attention_norm)), angles)
        )
        normalized = _normalize(x, self.feed_forward_norm)
        if self.mixture is not None:
            return x + self.mixture(normalized)
        gathered = tensor_parallel.gather(normalized)
        return x + tensor_parallel.scatter(
            _project(silu(_project(gathered, self.gate)) * _project(gathered, self.up), self.down)
        )

    def _attend(self, x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
        """Apply causal attention with the rotary `angles`; context parallelism gathers all keys and values."""
        query, key, value = (
            _project(x, weight).unflatten(-1, (-1, self._head_width)) for weight in (self.query, self.key, self.value)
        )
        rotated = _rotate(query, angles), self._context.gather(_rotate(key, angles)), self._context.gather(value)
        by_head = [_repeat(tensor, query.shape[2]).transpose(1, 2) for tensor in rotated]
        attended, *_ = _attend_with_mask(*by_head) if self._has_mask else CAUSAL_ATTENTION(*by_head, is_causal=True)
        return _project(attended.transpose(1, 2).flatten(2), self.output)


def _selective_contexts() -> Any:
    """Return contexts for activation checkpointing that save attention and every second matrix product."""
    products = [0, 0]  # matrix products so far: in the forward pass, and in the recomputation

    def policy(context: Any, operation: Any, *_: Any, **__: Any) -> CheckpointPolicy:
        is_saved = operation in ATTENTIONS
        if operation is torch.ops.aten.mm.default:
            products[context.is_recompute] += 1
            is_saved = products[context.is_recompute] % 2 == 1
        return CheckpointPolicy.MUST_SAVE if is_saved else CheckpointPolicy.PREFER_RECOMPUTE

    return create_selective_checkpoint_contexts(policy)


class Llama(nn.Module):
    """A Llama that returns the loss of a batch of token ids; with context parallelism, of this worker's positions."""

    def __init__(self, shape: Shape, recompute: Recompute, layout: Layout, *, has_mask: bool) -> None:
        """Create the embedding, blocks, norm and head on the meta device, split for tensor parallelism by `layout`."""
        super().__init__()
        self._head_width = shape.head_width
        self._tensor = layout.tensor
        self.embeddings = layout.tensor.weight(shape.vocabulary, shape.width, cut=0)
        self.blocks = nn.ModuleList(Block(shape, recompute, layout, has_mask=has_mask) for _ in range(shape.layers))
        self.norm = layout.tensor.weight(shape.width)
        self.head = layout.tensor.weight(shape.vocabulary, shape.width, cut=0)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        """Launch the kernels and exchanges of a forward pass, and return the loss. Its value means nothing."""
        angles = ids.new_empty((ids.shape[1], 1, self._head_width // 2), dtype=torch.complex64)
        x = self._tensor.scatter(embedding(ids, local_shard(self.embeddings)).to(COMPUTED_IN))
        for block in self.blocks:
            x = block(x, angles)
        logits = _project(self._tensor.gather(_normalize(x, self.norm)), self.head)
        # A loss over a sharded vocabulary needs these all-reduces, each of one value per token.
        for _ in range(SUMS_OF_LOSS if self._tensor.size > 1 else 0):
            self._tensor.all_reduce(ids.new_empty(ids.shape, dtype=torch.float32))
        return cross_entropy(logits.flatten(0, 1).float(), ids.flatten())
