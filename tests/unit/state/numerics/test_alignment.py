"""Layers that every worker makes for itself are recognised by a few of their values."""

import torch

from elaswave.state.numerics.digests import fingerprint, first_difference

SIZES = (1000, 3, 0, 70)


def units(seed: int) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return [torch.randn(size, generator=generator) for size in SIZES]


def told(made: list[torch.Tensor]) -> list[int]:
    return [word for unit in made for word in fingerprint(unit)]


def test_the_first_unit_with_other_values_is_found() -> None:
    one, other = units(1), units(2)
    assert first_difference([told(one), told(one), told(other)]) == 0
    assert first_difference([told(one), told([*one[:3], other[3]])]) == 3


def test_rounding_and_units_that_a_member_has_not_made_are_no_difference() -> None:
    one, nothing = units(1), torch.empty(0)
    assert first_difference([told(one), told([unit * (1 + 1e-6) for unit in one])]) is None
    assert first_difference([told([one[0], nothing, nothing, nothing]), told([nothing, *one[1:]]), told(one)]) is None
    assert first_difference([told([torch.zeros(4)]), told([torch.zeros(4)])]) is None
