"""Gives a device torch's memory-efficient attention: its arithmetic, its layouts, and its demands on alignment."""

import math
import os
import warnings

import torch

from elaswave.state.numerics import attention, masked_attention

ALIGNMENT = 8  # elements


def attend(query, key, value, mask, dropout=0.0, *, is_causal=False):
    """As `scaled_dot_product_attention` calls that kernel on a GPU."""
    if mask is not None:
        keys = key.size(2)
        if mask.dtype == torch.bool:
            mask = torch.where(mask, 0.0, -math.inf).to(query.dtype)
        mask = torch.nn.functional.pad(mask, (0, -keys % ALIGNMENT))[..., :keys].expand(*query.shape[:3], keys)
    operation = torch.ops.aten._scaled_dot_product_efficient_attention
    return operation(query, key, value, mask, True, dropout, is_causal)[0]


class Kernel:
    """Attributes:
    batches: the samples and keys of each backward pass.
    fault: of a backward pass whose samples share their queries: `noisy`, `wrong` or `refuses`.
    """

    def __init__(self, monkeypatch, device, multiprocessors):
        self.batches = []
        self.fault = ""
        self._library = torch.library.Library("aten", "IMPL")
        key = torch._C._dispatch_key_for_device(device.type)
        with warnings.catch_warnings(action="ignore"):
            self._library.impl(masked_attention.FORWARD, self._forward, key)
            self._library.impl(masked_attention.BACKWARD, self._backward, key)
        masked_attention.install.cache_clear()
        monkeypatch.setattr(masked_attention, "multiprocessors_of", lambda _: multiprocessors)
        monkeypatch.setattr(attention, "TRIAL_SHAPE", (1, 2, 392))
        monkeypatch.setattr(attention, "TRIAL_ROUNDS", 2)

    def remove(self):
        masked_attention.install.cache_clear()
        masked_attention.parts_pass_trial.cache_clear()
        self._library._destroy()

    def _forward(self, query, key, value, mask, *_, scale=None):
        with torch.autocast("cpu", enabled=False):
            scores = _scores(query, key, mask, scale)
            logsumexp = scores.logsumexp(-1).nan_to_num(neginf=0.0)  # of a query that sees no key
            out = _by_position((scores - logsumexp[..., None]).exp() @ value.float(), query)
        padded = torch.nn.functional.pad(logsumexp, (0, -query.size(2) % 32), value=math.inf)
        return out, padded, torch.tensor(0), torch.tensor(0)

    def _backward(self, gradient, query, key, value, mask, out, logsumexp, *others, scale=None):
        self.batches.append((len(key), key.size(2)))
        assert len({len(tensor) for tensor in (gradient, query, key, value, out, logsumexp)}) == 1
        assert out[0].transpose(0, 1).is_contiguous()
        assert mask is None or mask.shape == (*query.shape[:3], key.size(2))
        for tensor in (query, key, value, logsumexp, *([] if mask is None else [mask])):
            assert tensor.stride(-1) == 1
            assert not any(stride % ALIGNMENT for stride in (tensor.storage_offset(), *tensor.stride()[:-1]))
        fault = self.fault if query.stride(0) == 0 else ""
        if fault == "refuses":
            raise RuntimeError("query is not correctly aligned (strideB)")
        gradient = gradient.float() * (
            1 + (fault == "wrong") + (fault == "noisy") * int.from_bytes(os.urandom(3)) / 2**32
        )
        with torch.autocast("cpu", enabled=False):
            weights = (_scores(query, key, mask, scale) - logsumexp[..., : query.size(2), None]).exp()
            of_scores = weights * (gradient @ value.float().mT - (gradient * out).sum(-1, keepdim=True))
            scaled = of_scores * (scale or query.size(3) ** -0.5)
            gradients = scaled @ key.float(), scaled.mT @ query.float(), weights.mT @ gradient
        return *(_by_position(part, query) for part in gradients), of_scores if others[3][3] else None


def _scores(query, key, mask, scale):
    return query.float() @ key.float().mT * (scale or query.size(3) ** -0.5) + (0 if mask is None else mask)


def _by_position(result, like):
    return result.to(like.dtype).transpose(1, 2).contiguous().transpose(1, 2)
