"""The balances of all members cancel if a route has delivered what they gave it, and only then."""

import math

import pytest
import torch

from elaswave.communicator.checksums import Checksums, wrong_operations

MEMBERS = "abc"
LENGTH = 10_000
DAMAGES = {
    "none": lambda result: result,
    "zeros": torch.zeros_like,
    "reversed": lambda result: result.flip(0),
    "cut": lambda result: torch.cat([result[:-1], result[:1]]),
}


def values(dtype, length):
    """A row for each member. Sums of the integers overflow."""
    generator, shape = torch.Generator().manual_seed(0), (len(MEMBERS), length)
    if dtype.is_floating_point:
        return torch.randn(shape, generator=generator, dtype=dtype)
    return torch.randint(torch.iinfo(dtype).min, torch.iinfo(dtype).max, shape, generator=generator, dtype=dtype)


def verdict(sample, results, damage):
    balances = []
    for rank, result in enumerate(results):
        check, out = Checksums(rank, MEMBERS), torch.empty_like(result)
        with sample(check, rank, out):
            out.copy_(damage(result) if rank == 1 else result)
        balances.append(check.take_balance(torch.Event.synchronize))
    return wrong_operations(balances)


def verdict_on_sums(rows, damage):
    sums = (rows[0] + rows[1] + rows[2]).chunk(3)
    return verdict(lambda check, rank, out: check.reducing(out, rows[rank]), sums, damage)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("dtype", [torch.int64, torch.int32, torch.float32])
def test_reductions(dtype, damage):
    assert verdict_on_sums(values(dtype, 3 * LENGTH), DAMAGES[damage]) == ["reductions"] * (damage != "none")


def test_a_sum_may_be_nan_only_if_an_addend_is_not_finite():
    rows = values(torch.float32, 3)
    assert verdict_on_sums(rows, lambda result: result * math.nan) == ["reductions"]
    rows[0, 1] = math.nan
    assert not verdict_on_sums(rows, DAMAGES["none"])


@pytest.mark.parametrize("damage", DAMAGES)
def test_gathers(damage):
    rows = values(torch.bfloat16, LENGTH)
    routes = verdict(lambda check, rank, out: check.gathering(out, rows[rank]), [rows.view(-1)] * 3, DAMAGES[damage])
    assert routes == ["all-gathers"] * (damage != "none")


@pytest.mark.parametrize(("distance", "routes"), [(1, []), (2, ["sends"])])
def test_a_message_must_come_from_its_sender(distance, routes):
    rows = values(torch.bfloat16, LENGTH)

    def pass_on(check, rank, out):
        return check.shifting([((rank + 1) % 3, rows[rank])], [((rank - 1) % 3, out.view(torch.uint8))])

    assert verdict(pass_on, rows.roll(distance, 0), DAMAGES["none"]) == routes
