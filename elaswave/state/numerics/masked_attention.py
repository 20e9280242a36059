"""Keeps a GPU busy in the deterministic backward pass of attention with a mask, as of a padded or packed batch.

torch computes that with its memory-efficient kernel, which gives each head of a sample to a single multiprocessor: to
share a head's keys among several would add its queries' gradients in any order. One sample with 32 heads then leaves
three quarters of an H200 idle.

So a sample's keys are cut into parts here, which that same kernel gets as a batch, and the gradients of the queries are
added in a fixed order. A part needs only the output and the `logsumexp` of the whole, as in torch's ring attention. The
mask's values are never read, so it may be any, and the host doesn't wait. The parts depend only on shapes and on the
number of multiprocessors, which is equal on all workers.
"""

import math
from collections.abc import Sequence
from functools import cache, partial
from typing import Any

import torch
from torch.nn.functional import pad

from elaswave.state.numerics.attention import CallVariant, passes_trial, trial_inputs
from elaswave.state.numerics.overrides import Arguments, Kernel, Overrides, present_kernel

FORWARD = "aten::_scaled_dot_product_efficient_attention"
BACKWARD = f"{FORWARD}_backward"
BLOCK_KEYS = 128  # the most that the kernel takes at a time; whole blocks also keep the mask's rows aligned
PART_BLOCKS_MIN = 2  # each part reads all queries, and writes a gradient for them


@cache  # which also keeps the override alive
def install(device: torch.device) -> Overrides:
    """Put the cutting of keys in front of torch's kernel, for the rest of this process; only on NVIDIA's GPUs."""
    in_front = Overrides(device.type)
    if multiprocessors := multiprocessors_of(device):
        in_front.wrap(BACKWARD, partial(_backward, multiprocessors))
    return in_front


def multiprocessors_of(device: torch.device) -> int:
    """Return the number of a GPU's multiprocessors; 0 if its kernels aren't NVIDIA's."""
    is_supported = device.type == "cuda" and not torch.version.hip
    return torch.cuda.get_device_properties(device).multi_processor_count if is_supported else 0


def keys_per_part(query_shape: Sequence[int], keys: int, multiprocessors: int) -> int:
    """Return the size of parts with which one sample fills a GPU; 0 unless the batch is clearly faster that way.

    Samples in parts follow each other. Whole ones run side by side, in waves; but of heads with up to 64 elements,
    several fit on one multiprocessor. Times are in that of a whole head, and a fifth is left for the parts' copies.
    """
    samples, heads, _, head_size = query_shape
    size = BLOCK_KEYS * max(PART_BLOCKS_MIN, math.ceil(keys / BLOCK_KEYS / max(1, multiprocessors // heads)))
    waves = math.ceil(samples * heads / multiprocessors) if head_size > 64 else 1
    return size if 0 < samples < 0.8 * waves * math.ceil(keys / size) and keys > size else 0


def _backward(multiprocessors: int, _name: str, kernel: Kernel, arguments: Arguments) -> Any:
    """Compute a backward pass in parts if that is faster, and has passed its trial; otherwise as a whole."""
    size = _can_cut(arguments) and keys_per_part(arguments["query"].shape, arguments["key"].size(2), multiprocessors)
    if size and parts_pass_trial(kernel, CallVariant.of(arguments), arguments["query"].device):
        return _in_parts(size, kernel, arguments)
    return kernel(arguments)


def _can_cut(arguments: Arguments) -> bool:
    """Return whether a call is deterministic and has a constant mask that all heads share, but no other one.

    Dropout and `is_causal` go by a key's position, which a part doesn't know. A bias for each head is costly to copy.
    """
    return (
        torch.are_deterministic_algorithms_enabled()
        and arguments["grad_out_"] is not None
        and arguments["attn_bias"] is not None
        and arguments["attn_bias"].stride(1) == 0
        and not (arguments["grad_input_mask"][3] or arguments["dropout_p"] or arguments["is_causal"])
    )


def _in_parts(size: int, kernel: Kernel, arguments: Arguments) -> tuple[torch.Tensor | None, ...]:
    """Return what the kernel does, also with its strides, on which compiled code relies."""
    by_sample = [_of_sample(sample, size, kernel, arguments) for sample in range(len(arguments["query"]))]
    return *(torch.stack(gradients).transpose(1, 2) for gradients in zip(*by_sample, strict=True)), None


def _of_sample(sample: int, size: int, kernel: Kernel, arguments: Arguments) -> list[torch.Tensor]:
    """Return the gradients of a sample's queries, keys and values, each by position, head and element."""
    _, heads, queries, keys = arguments["attn_bias"].shape
    parts = math.ceil(keys / size)
    missing = -keys % size  # the last part is filled with keys that no query sees
    batch = {
        name: arguments[name][sample].expand(parts, *arguments[name].shape[1:])
        for name in ("grad_out_", "query", "out", "logsumexp")
    }
    for name in ("key", "value"):
        batch[name] = pad(arguments[name][sample], (0, 0, 0, missing)).unflatten(1, (parts, size)).transpose(0, 1)
    mask = arguments["attn_bias"][sample, 0]
    rows = pad(mask if mask.stride(0) else mask[:1], (0, missing), value=-math.inf)  # all queries may share one row
    batch["attn_bias"] = rows.unflatten(1, (parts, 1, size)).movedim(0, 2).expand(parts, heads, queries, size)
    of_queries, *others = (gradient.transpose(1, 2) for gradient in kernel({**arguments, **batch})[:3])
    # Without `dtype`, autocast would widen the sum.
    return [of_queries.sum(0, dtype=of_queries.dtype), *(gradient.flatten(0, 1)[:keys] for gradient in others)]


@cache
def parts_pass_trial(kernel: Kernel, variant: CallVariant, device: torch.device) -> bool:
    """Return whether a backward pass in parts runs on this GPU, agrees with the whole one, and repeats its bits."""
    inputs = trial_inputs(variant, device)
    samples, heads, length, _ = inputs["query"].shape
    options = {
        "attn_bias": inputs["query"].new_full((length, length), -math.inf).triu(1).expand(samples, heads, -1, -1),
        "compute_log_sumexp": True,
        "grad_out_": inputs["grad_out"],
        "grad_input_mask": [True, True, True, False],
    }

    def gradients_by(backward: Kernel) -> list[torch.Tensor]:
        out, logsumexp, seed, offset = present_kernel(FORWARD, device.type)({**inputs, **options})
        return backward(dict(inputs, **options, out=out, logsumexp=logsumexp, philox_seed=seed, philox_offset=offset))[
            :3
        ]

    return passes_trial(gradients_by, kernel, partial(_in_parts, 3 * BLOCK_KEYS, kernel))  # the last part is incomplete
