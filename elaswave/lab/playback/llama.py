"""A Llama with the kernels that it would launch on a GPU without torch.compile.

They are those of torchtitan's model, whose published figures the player is compared with: norms are made of single
operations in float32, and keys and values are repeated for all heads that share them.
"""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy, embedding, linear, silu
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from elaswave.lab.playback.setup import Recompute, Shape

COMPUTED_IN = torch.bfloat16
NORM_EPSILON = 1e-5


def _weight(*size: int) -> nn.Parameter:
    return nn.Parameter(torch.empty(size, device="meta"))


def _project(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    return linear(x, weight.to(COMPUTED_IN))  # as autocast does; FSDP2 gathers weights in that type


def _normalize(x: torch.Tensor, weight: torch.Tensor) -> torch.Tensor:
    wide = x.float()
    scale = (wide.square().mean(-1, keepdim=True) + NORM_EPSILON).rsqrt()
    return (wide * scale).to(COMPUTED_IN) * weight.to(COMPUTED_IN)


def _repeat(x: torch.Tensor, heads: int) -> torch.Tensor:
    """(batch, position, head, element) with each head so often that there are `heads`; a copy unless there are."""
    return x.unsqueeze(3).expand(-1, -1, -1, heads // x.shape[2], -1).flatten(2, 3)


def _rotate(x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
    pairs = torch.view_as_complex(x.float().unflatten(-1, (-1, 2)))
    return torch.view_as_real(pairs * angles).flatten(3).type_as(x)


class Block(nn.Module):
    def __init__(self, shape: Shape, recompute: Recompute) -> None:
        super().__init__()
        self._head_width = shape.width // shape.heads
        self._recompute = recompute
        key_width = shape.key_heads * self._head_width
        self.attention_norm = _weight(shape.width)
        self.query = _weight(shape.width, shape.width)
        self.key = _weight(key_width, shape.width)
        self.value = _weight(key_width, shape.width)
        self.output = _weight(shape.width, shape.width)
        self.feed_forward_norm = _weight(shape.width)
        self.gate = _weight(shape.inner_width, shape.width)
        self.up = _weight(shape.inner_width, shape.width)
        self.down = _weight(shape.width, shape.inner_width)

    def forward(self, x: torch.Tensor, angles: torch.Tensor) -> Any:
        if self._recompute is Recompute.NONE:
            return self._compute(x, angles)
        options: Any = {"context_fn": _selective_contexts} if self._recompute is Recompute.SELECTIVE else {}
        return checkpoint(self._compute, x, angles, use_reentrant=False, preserve_rng_state=False, **options)

    def _compute(self, x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
        x = x + self._attend(_normalize(x, self.attention_norm), angles)
        normalized = _normalize(x, self.feed_forward_norm)
        return x + _project(silu(_project(normalized, self.gate)) * _project(normalized, self.up), self.down)

    def _attend(self, x: torch.Tensor, angles: torch.Tensor) -> torch.Tensor:
        query, key, value = (
            _project(x, weight).unflatten(-1, (-1, self._head_width)) for weight in (self.query, self.key, self.value)
        )
        rotated = _rotate(query, angles), _rotate(key, angles), value
        by_head = [_repeat(tensor, query.shape[2]).transpose(1, 2) for tensor in rotated]
        attended, *_ = torch.ops.aten._scaled_dot_product_flash_attention(*by_head, is_causal=True)
        return _project(attended.transpose(1, 2).flatten(2), self.output)


def _selective_contexts() -> Any:
    products = [0, 0]  # so far in the first computation, and in the second

    def policy(context: Any, operation: Any, *_: Any, **__: Any) -> CheckpointPolicy:
        is_saved = operation is torch.ops.aten._scaled_dot_product_flash_attention.default
        if operation is torch.ops.aten.mm.default:
            products[context.is_recompute] += 1
            is_saved = products[context.is_recompute] % 2 == 1
        return CheckpointPolicy.MUST_SAVE if is_saved else CheckpointPolicy.PREFER_RECOMPUTE

    return create_selective_checkpoint_contexts(policy)


class Llama(nn.Module):
    """Returns the loss of a batch of token ids."""

    def __init__(self, shape: Shape, recompute: Recompute) -> None:
        super().__init__()
        self._head_width = shape.width // shape.heads
        self.embeddings = _weight(shape.vocabulary, shape.width)
        self.blocks = nn.ModuleList(Block(shape, recompute) for _ in range(shape.layers))
        self.norm = _weight(shape.width)
        self.head = _weight(shape.vocabulary, shape.width)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        angles = ids.new_empty((ids.shape[1], 1, self._head_width // 2), dtype=torch.complex64)
        x = embedding(ids, self.embeddings).to(COMPUTED_IN)
        for block in self.blocks:
            x = block(x, angles)
        logits = _project(_normalize(x, self.norm), self.head)
        return cross_entropy(logits.flatten(0, 1).float(), ids.flatten())
