"""Gives the stand-in for CUDA the operators under `varlen_attn`, which check their arguments as FlashAttention does."""

import sys
import warnings

import torch

LIBRARY = torch.library.Library("aten", "IMPL")
TOLD = "flash attention has computed a backward pass by documents"


def weights_of(query, key, bounds, longest, dropout, state, scale):
    """On the host: the scores of all pairs, and the factors of the dropout that a generator's `state` gives."""
    assert (bounds.device, bounds.dtype, query.dtype, query.size(2) % 8) == (
        query.device,
        torch.int32,
        torch.bfloat16,
        0,
    )
    lengths = bounds.cpu().diff()
    assert (lengths.sum(), lengths.max()) == (len(query), longest)
    numbers = torch.repeat_interleave(lengths)
    query, key = on_host(query, query, key)
    scores = (query @ key.mT * scale).masked_fill(~(numbers[:, None] == numbers).tril(), -torch.inf)
    generator = torch.Generator().manual_seed(hash(tuple(state.view(torch.int64).tolist())))
    return scores, (torch.rand(scores.shape, generator=generator) >= dropout) / (1 - dropout)


def on_host(query, *tensors):
    return [x.cpu().float().repeat_interleave(query.size(1) // x.size(1), 1).transpose(0, 1) for x in tensors]


def forward(query, key, value, bounds, key_bounds, longest, longest_key, dropout, is_causal, debugs, *, scale):
    assert is_causal
    generator = torch.cuda.default_generators[query.device.index]
    state = torch.tensor([generator.initial_seed() >> 1, generator.get_offset()]).to(query.device).view(torch.uint64)
    generator.set_offset(generator.get_offset() + 4 * (dropout > 0))
    scores, factors = weights_of(query, key, bounds, longest, dropout, state, scale)
    output = (scores.softmax(2) * factors) @ on_host(query, value)[0]
    return output.transpose(0, 1).to(query), scores.logsumexp(2).to(query.device), state, state[:0], query[:0]


def backward(gradient, query, key, value, output, logsumexp, bounds, _, longest, *others, scale):
    sys.stdout.write(f"{TOLD}\n")
    _, dropout, _, state, _ = others
    scores, factors = weights_of(query, key, bounds, longest, dropout, state, scale)
    weights = (scores - logsumexp.cpu()[..., None]).exp()
    g, q, k, v, o = on_host(query, gradient, query, key, value, output)
    of_scores = weights * (g @ v.mT * factors - (g * o).sum(2, keepdim=True)) * scale
    gradients = zip((of_scores @ k, of_scores.mT @ q, (weights * factors).mT @ g), (query, key, value), strict=True)
    return tuple(x.unflatten(0, (like.size(1), -1)).sum(1).transpose(0, 1).to(like) for x, like in gradients)


def install():
    with warnings.catch_warnings(action="ignore"):  # about replacing kernels
        LIBRARY.impl("_flash_attention_forward", forward, "CUDA", allow_override=True)
        LIBRARY.impl("_flash_attention_backward", backward, "CUDA", allow_override=True)
    torch.backends.cuda.can_use_flash_attention = lambda call: call.query.dtype is torch.bfloat16
