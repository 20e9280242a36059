"""Compiled loops and torch's operations give the same bits, whatever the length, the alignment and the values."""

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from support import torch_loops

from elaswave.base.kernels import loops
from elaswave.base.kernels.library import LOOPS, load
from elaswave.errors import ElasWaveError

BLOCK = 1 << 15
LENGTHS = st.integers(0, 200) | st.sampled_from([BLOCK - 1, BLOCK + 17])
SEEDS = st.integers(0, 999)
FACTORS = {
    "scale": 0.7,
    "decay": 0.9997,
    "first_weight": 1 - 0.9,
    "second_decay": 0.95,
    "second_weight": 1 - 0.95,
    "root": math.sqrt(1 - 0.95**3),
    "eps": 1e-8,
    "rate": 3e-3 / (1 - 0.9**3),
}


def values(seed: int, length: int, at: int = 0, scale: float = 1.0) -> torch.Tensor:
    found = np.random.default_rng(seed).standard_normal(length + at) * scale
    return torch.from_numpy(found.astype(np.float32))[at:]


def integers(seed: int, length: int, bits: int = 63) -> torch.Tensor:
    if not length:
        return torch.empty(0, dtype=torch.int64)
    return torch.from_numpy(np.random.default_rng(seed).integers(-(2**bits), 2**bits - 1, length))


@given(seed=SEEDS, length=LENGTHS, at=st.integers(0, 3), power=st.integers(-50, 6), exponent=st.integers(-120, 160))
def test_fixed_point_sums(seed: int, length: int, at: int, power: int, exponent: int):
    part, sums = values(seed, length, at, 2.0 ** (power - exponent)), [integers(seed, length, 62) for _ in range(2)]
    largest = loops.add_fixed(part, sums[0], exponent=exponent)
    assert largest == torch_loops.add_fixed(part, sums[1], exponent=exponent)
    assert torch.equal(*sums)
    found = [torch.empty(length) for _ in range(2)]
    loops.to_float(sums[0], found[0], exponent)
    torch_loops.to_float(sums[0], found[1], exponent)
    assert torch.equal(*found)


@pytest.mark.parametrize("exponent", [-100, -7, 0, 3, 60])
def test_a_scale_multiplies_before_it_is_rounded(exponent: int):
    part, sums = values(5, 300), [torch.zeros(300, dtype=torch.int64) for _ in range(2)]
    loops.add_fixed(part, sums[0])
    loops.add_fixed(part * 2.0**-exponent, sums[1], exponent=exponent)
    assert torch.equal(*sums)
    assert torch.equal(sums[0], (part.double() * 2**44).round().long())


@pytest.mark.parametrize("bad", [math.inf, -math.inf, math.nan, -math.nan, 1e30])
def test_what_is_too_large_or_no_number_is_told(bad: float):
    part = values(0, 100)
    part[41] = bad
    assert not loops.add_fixed(part, torch.zeros(100, dtype=torch.int64)) < 1e29


@pytest.mark.parametrize("length", [0, 1, 5, 100, BLOCK - 1, 3 * BLOCK + 17])
def test_sums_become_numbers_also_in_their_own_memory(length: int):
    sums = integers(length, length)
    wanted, elsewhere = (sums.double() * 2.0**-44).float(), torch.empty(length)
    loops.to_float(sums, elsewhere)
    found = sums.view(torch.float32)[:length]
    loops.to_float(sums, found)
    assert torch.equal(elsewhere, wanted)
    assert torch.equal(found, wanted)


@pytest.mark.parametrize("exponent", [-9, 0, 5])
def test_the_mean_over_workers_is_that_of_their_fixed_point_sums(exponent: int):
    """One has numbers, one a sum of several batches, and one has nothing."""
    part, sums, length = values(1, 5001, scale=2.0**-exponent), integers(2, 5001, 62), 5001
    scale = loops.scale_bits(exponent)
    found, wanted = torch.empty(length), torch.empty(length)
    pieces = np.array([[2000, *scale, found.data_ptr(), part.data_ptr(), 4, 0, 0, sums.data_ptr(), 8]] * 2)
    pieces[1] += [1001, 0, 0, 4 * 2000, 4 * 2000, 0, 0, 0, 8 * 2000, 0]
    loops.mean(pieces.tolist(), 3.7)
    loops.add_fixed(part, sums, exponent=exponent)
    loops.to_float(sums, wanted, exponent)
    assert torch.equal(found, wanted.div_(3.7))


def test_the_largest_magnitude_of_many_tensors():
    found = loops.largest([values(1, 100), torch.tensor([1.0, -3.0]), torch.empty(0), torch.tensor([math.nan, 1.0])])
    assert found[:3] == [float(values(1, 100).abs().max()), 3.0, 0.0]
    assert math.isnan(found[3])


@given(seed=SEEDS, lengths=st.lists(st.integers(1, 300), max_size=9), power=st.sampled_from([-70, 0, 70]))
def test_sums_of_squares(seed: int, lengths: list[int], power: int):
    part = values(seed, sum(lengths), scale=2.0**power)
    starts = np.cumsum([0, *lengths[:-1]])[: len(lengths)].astype(np.int64)
    found = loops.square_sums(part, torch.from_numpy(starts))
    assert np.array_equal(found, torch_loops.square_sums(part, torch.from_numpy(starts)))
    chunks = np.split(part.numpy().astype(np.float64), starts[1:]) if lengths else []
    assert found == pytest.approx([float((chunk**2).sum()) for chunk in chunks], rel=1e-12)


def test_fixed_point_sums_are_squared_and_stepped_from_as_the_numbers_they_are():
    sums, starts = integers(3, 700), torch.tensor([0, 256, 512])
    numbers = (sums.double() * 2.0**-44).float()
    assert np.array_equal(loops.square_sums(sums, starts), loops.square_sums(numbers, starts))
    state = [values(seed, 700) ** 2 for seed in range(3)]
    found, wanted = ([torch.empty(700) for _ in range(size)] for size in (3, 4))
    whole = torch.tensor([[0, 700]])
    loops.adamw([*state, sums], found, whole, **FACTORS)
    loops.adamw([*state, numbers], wanted, whole, **FACTORS)
    assert all(torch.equal(a, b) for a, b in zip(found, wanted, strict=False))


def test_a_square_that_is_no_number_shows_in_its_chunk_alone():
    part = values(0, 600)
    part[300] = math.nan
    assert np.isnan(loops.square_sums(part, torch.tensor([0, 256, 512]))).tolist() == [False, True, False]


@given(seed=SEEDS, sizes=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 99)), max_size=4))
def test_pieces_are_weighed_wherever_they_begin(seed: int, sizes: list[tuple[int, int]]):
    found, weights = integers(seed, 100).view(torch.uint8), integers(seed + 1, 20)
    pieces, wanted = [], 0
    for factor, (low, size) in enumerate(sizes, 2):
        first = 7 * factor
        pieces.append((factor, low, first, first + size))
        for place, byte in enumerate(found[first : first + size].tolist(), low):
            wanted += factor * (byte << 8 * (place % 8)) * weights[place // 8].item()
    assert loops.weigh(found, torch.tensor(pieces, dtype=torch.int64).view(-1, 4), weights) == wanted % 2**64


@given(seed=SEEDS, length=LENGTHS, at=st.integers(0, 3), scale=st.sampled_from([1.0, 1e-20, 1e-38, 1e10, 1e30]))
def test_updates(seed: int, length: int, at: int, scale: float):
    weights, first, gradient = (values(seed + i, length, at, scale) for i in range(3))
    before = [weights, first, values(seed + 3, length, at) ** 2, gradient]
    aside, other, in_place = ([x.clone() for x in before] for _ in range(3))
    whole = torch.tensor([[0, length]])
    loops.adamw(before, aside, whole, **FACTORS)
    loops.adamw(in_place, in_place, whole, **FACTORS)
    torch_loops.adamw(before, other, whole, **FACTORS)
    for found in (other, in_place):
        assert all(np.array_equal(a.numpy(), b.numpy(), equal_nan=True) for a, b in zip(aside, found, strict=True))


def test_only_stretches_are_updated():
    before, whole, some = ([values(i, 20) ** 2 for i in range(4)] for _ in range(3))
    loops.adamw(before, whole, torch.tensor([[0, 20]]), **FACTORS)
    loops.adamw(before, some, torch.tensor([[1, 4], [9, 20]]), **FACTORS)
    for old, new, found in zip(before, whole, some, strict=True):
        assert torch.equal(found, torch.cat([old[:1], new[1:4], old[4:9], new[9:]]))
    loops.adamw(before, some, torch.zeros(0, 2, dtype=torch.int64), **FACTORS)
    for stretch in ((-1, 4), (3, 21)):
        with pytest.raises(ValueError, match="reaches outside of 20 elements"):
            loops.adamw(before, some, torch.tensor([stretch]), **FACTORS)


@pytest.mark.parametrize(
    "wrong", [torch.zeros(3, dtype=torch.float64), torch.zeros(4), torch.zeros(6)[::2], torch.zeros(3, device="meta")]
)
def test_other_tensors_are_refused(wrong: torch.Tensor):
    with pytest.raises(ValueError, match=r"needs 3 elements of torch\.float32 on CPU"):
        loops.to_float(torch.zeros(3, dtype=torch.int64), wrong)


@pytest.mark.parametrize("piece", [(0, 0, 41), (0, -1, 2), (0, 4, 2), (-1, 0, 4), (1, 0, 16)])
def test_words_and_weights_must_be_there(piece: tuple[int, int, int]):
    with pytest.raises(ValueError, match="reaches outside of 40 bytes and 2 weights"):
        loops.weigh(torch.zeros(10), torch.tensor([[1, *piece]]), torch.zeros(2, dtype=torch.int64))


@pytest.mark.parametrize("other", [{"name": "elaswave.base.kernels._absent"}, {"version": LOOPS.version + 1}])
def test_a_library_that_is_missing_or_of_another_version_is_refused_with_the_remedy(other: dict[str, Any]):
    with pytest.raises(ElasWaveError, match="pip install"):
        load(replace(LOOPS, **other))
