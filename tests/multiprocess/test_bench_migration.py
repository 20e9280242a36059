"""Layers change their stage in real jobs that go on with the same bits, and interleaved shards move the least."""

import argparse
from unittest import mock

import pytest

from elaswave.core.member import Member
from elaswave.core.recovery import rearrange
from elaswave.lab.bench import migration
from elaswave.state.numerics.flat_sums import Accumulator


def rearrange_without_zeroing(member: Member, cause: str) -> None:
    with mock.patch.object(Accumulator, "zero", side_effect=AssertionError("a move drops these sums")):
        rearrange(member, cause)


@pytest.mark.slow
def test_a_layer_moves_there_and_back(monkeypatch):
    monkeypatch.setattr(migration, "rearrange", rearrange_without_zeroing)
    parser = argparse.ArgumentParser()
    migration.add_arguments(parser)
    small = ["--workers", "4", "--layers", "4", "--widths", "64", "--layer-ms", "0"]
    result = migration.run(parser.parse_args([*small, "--copies", "1", "--repetitions", "1", "--ablations"]))
    assert result.contenders.keys() == {f"width 64: {name}" for name in migration.CONTENDERS}
    layer_mib = 12 * 12 * 64**2 / 2**20
    for name, metrics in result.contenders.items():
        share = 1 / 2 if "interleaved" in name else 1
        assert metrics["state_received_mib"].max == share * layer_mib
        assert 0 < metrics["weights_received_mib"].max <= layer_mib / 3
        assert metrics["stall_ms"].n == 2
    by_name = {target.name: target for target in result.targets}
    assert by_name["width 64: bytes per rank, interleaved / contiguous"].met
    assert result.config["steps_compared"] > 10
