"""The backward pass of masked attention has torch's gradients when it is computed in parts, at every position."""

import pytest
import torch
from support.masked_attention import Kernel, attend
from torch.nn.functional import scaled_dot_product_attention

from elaswave.base.device import CPU
from elaswave.state.numerics import masked_attention
from elaswave.state.numerics.masked_attention import keys_per_part

HEADS = 2
LENGTH = 701
POSITIONS = torch.arange(LENGTH)
CAUSAL = POSITIONS[:, None] >= POSITIONS
IS_TOKEN = (torch.tensor([[LENGTH], [200]]) > POSITIONS)[:, None, None]
MASKS = {
    "padded on the right": CAUSAL & IS_TOKEN,
    "padded on the left, where queries see nothing": CAUSAL & IS_TOKEN.flip(-1),
    "packed": CAUSAL & (POSITIONS[:, None] // 300 == POSITIONS // 300),
    "sliding": CAUSAL & (POSITIONS[:, None] - POSITIONS < 100),
    "of an encoder": IS_TOKEN,
    "additive": -(POSITIONS[:, None] - POSITIONS).abs() / 64,
}


@pytest.fixture
def kernel(monkeypatch, torch_as_before):
    torch.set_deterministic_debug_mode("error")
    kernel = Kernel(monkeypatch, CPU, multiprocessors=4 * HEADS)
    masked_attention.install(CPU)
    yield kernel
    kernel.remove()


def gradients(attention, mask, samples=2, queries=LENGTH, keys=LENGTH, dtype=torch.float32, **options):
    """Of queries, keys and values that lie by position, as a model's do; values have another size."""
    generator = torch.Generator().manual_seed(0)
    *inputs, of_output = (
        torch.randn(samples, length, HEADS, size, generator=generator).to(dtype).transpose(1, 2).requires_grad_()
        for length, size in ((queries, 8), (keys, 8), (keys, 16), (queries, 16))
    )
    return torch.autograd.grad(attention(*inputs, mask, **options), inputs, of_output)


@pytest.mark.parametrize("name", MASKS)
def test_any_mask_has_the_gradients_of_torch(name, kernel):
    in_parts = gradients(attend, MASKS[name])
    assert kernel.batches[-2:] == [(3, 256)] * 2
    torch.testing.assert_close(in_parts, gradients(scaled_dot_product_attention, MASKS[name]))


def test_so_has_attention_to_other_keys_that_fill_their_parts(kernel):
    mask = torch.arange(1024).expand(1, 1, 1, -1) < 900
    in_parts = gradients(attend, mask, samples=1, queries=40, keys=1024)
    assert kernel.batches[-1] == (4, 256)
    torch.testing.assert_close(in_parts, gradients(scaled_dot_product_attention, mask, 1, 40, 1024))


def test_under_autocast_the_gradients_have_the_type_and_strides_of_the_kernel_and_about_its_error(kernel):
    exact = gradients(scaled_dot_product_attention, CAUSAL)
    with torch.autocast("cpu"):
        in_parts = gradients(attend, CAUSAL, dtype=torch.bfloat16)
    assert kernel.batches[-1] == (3, 256)
    masked_attention.install.cache_clear()
    whole = gradients(attend, CAUSAL, dtype=torch.bfloat16)
    assert kernel.batches[-1] == (2, LENGTH)
    for ours, theirs, expected in zip(in_parts, whole, exact, strict=True):
        assert (ours.dtype, ours.stride()) == (theirs.dtype, theirs.stride())
        assert (ours - expected).norm() < 1.2 * (theirs - expected).norm()


@pytest.mark.parametrize(
    "call",
    [
        {"mask": None},
        {"mask": CAUSAL, "dropout": 0.1},
        {"mask": CAUSAL, "is_causal": True},
        {"mask": CAUSAL, "samples": 3},
        {"mask": CAUSAL.repeat(HEADS, 1, 1)},
    ],
    ids=["no mask", "dropout", "causal", "a full GPU", "a bias for each head"],
)
def test_other_calls_stay_whole(call, kernel):
    gradients(attend, **call)
    assert kernel.batches == [(call.get("samples", 2), LENGTH)]


def test_so_does_one_whose_mask_is_trained(kernel):
    x = torch.ones(1, HEADS, LENGTH, 8)
    attend(x, x, x, torch.zeros(LENGTH, requires_grad=True)).sum().backward()
    assert kernel.batches == [(1, LENGTH)]


def test_without_the_deterministic_mode_torch_shares_the_keys_itself(kernel):
    torch.set_deterministic_debug_mode("default")
    gradients(attend, CAUSAL)
    assert kernel.batches == [(2, LENGTH)]


@pytest.mark.parametrize("fault", ["noisy", "wrong", "refuses"])
def test_after_a_failed_trial_the_pass_stays_whole(fault, kernel):
    kernel.fault = fault
    first = gradients(attend, CAUSAL)
    kernel.batches.clear()
    assert all(map(torch.equal, first, gradients(attend, CAUSAL), strict=True))
    assert kernel.batches == [(2, LENGTH)]


@pytest.mark.parametrize(
    ("samples", "heads", "keys", "head_size", "size"),
    [
        (1, 32, 4096, 128, 1024),
        (3, 32, 4096, 64, 1024),
        (4, 32, 4096, 128, 0),
        (5, 32, 4096, 128, 1024),  # whole, the fifth would have a wave of its own
        (5, 32, 4096, 64, 0),
        (8, 32, 1024, 128, 0),
        (1, 32, 3817, 128, 1024),
        (1, 12, 1024, 64, 256),
        (1, 32, 256, 128, 0),
        (1, 256, 4096, 128, 0),
        (0, 32, 4096, 64, 0),
    ],
)
def test_a_sample_is_cut_only_as_far_as_that_fills_the_gpu(samples, heads, keys, head_size, size):
    assert keys_per_part((samples, heads, keys, head_size), keys, multiprocessors=132) == size
