"""Which sharded jobs are refused for their memory, and that the advice helps."""

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from elaswave.config import Numerics
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.memory.estimates import PEER_BYTES, ModelSize, connection_bytes
from elaswave.engines.sharded.memory.verdicts import Host, Outcome, judge_devices, judge_hosts
from elaswave.engines.sharded.snapshots.copy_routes import copy_routes

GB = 10**9
MODEL = ModelSize(state_bytes=96 * GB, trained_elements=8 * GB, block_elements=GB / 8)
"""On 8 devices it takes at least 20 GB with exact sums, and 16 with compact ones."""


def on_devices(capacity, model=MODEL, shards=8, numerics=Numerics.EXACT, *, may_use_compact=False, is_resumed=False):
    return judge_devices(model, shards, numerics, capacity, may_use_compact=may_use_compact, is_resumed=is_resumed)


@pytest.mark.parametrize(
    ("capacity_gb", "options", "outcome", "said"),
    [
        (23, {"may_use_compact": True}, Outcome.FITS, ""),
        (20, {}, Outcome.DOUBTFUL, "use --training.numerics=compact"),
        (19, {}, Outcome.REFUSED, "use --training.numerics=compact"),
        (16, {"may_use_compact": True}, Outcome.USES_COMPACT, "takes --training.numerics=compact"),
        (19, {"may_use_compact": True, "is_resumed": True}, Outcome.REFUSED, "at least 10 shards"),
        (15, {"may_use_compact": True}, Outcome.REFUSED, "at least 13 shards"),
        (16, {"may_use_compact": True, "numerics": Numerics.FAST}, Outcome.DOUBTFUL, "shards"),
        (11, {"model": replace(MODEL, is_offloaded=True)}, Outcome.FITS, ""),
        (23, {"model": replace(MODEL, frozen_bytes=32 * GB)}, Outcome.REFUSED, "compact"),
        (35, {"model": replace(MODEL, unsharded_bytes=16 * GB)}, Outcome.REFUSED, "compact"),
        (48, {"model": replace(MODEL, unsharded_bytes=32 * GB, viewed_bytes=32 * GB)}, Outcome.DOUBTFUL, "compact"),
        (40, {"model": replace(MODEL, block_elements=8 * GB)}, Outcome.REFUSED, "smaller blocks"),
    ],
)
def test_devices(capacity_gb, options, outcome, said):
    verdict = on_devices(capacity_gb * GB, **options)
    assert verdict.outcome is outcome
    assert said in verdict.text


@given(st.integers(3 * GB, 60 * GB), st.integers(1, 64))
def test_the_option_that_is_named_fits(capacity, shards):
    verdict = on_devices(capacity, shards=shards)
    outcome, text = verdict.outcome, verdict.text
    if wanted := re.search(r"at least (\d+) shards", text):
        assert on_devices(capacity, shards=int(wanted[1]) - 1).outcome is not Outcome.FITS
        outcome = on_devices(capacity, shards=int(wanted[1])).outcome
    elif "compact" in text:
        outcome = on_devices(capacity, shards=shards, numerics=Numerics.COMPACT).outcome
    assert outcome is Outcome.FITS


@pytest.mark.parametrize(
    ("nodes", "machines", "container_gb", "said"),
    [
        ("aaaa", "mmmm", 192, ""),
        ("aaaa", "mmmm", 191, "4 workers in the container of rank 0"),
        ("a" * 8, "m" * 8, 219, "more memory or more nodes"),  # its buffers have room for 7 shards
        ("a" * 8, "m" * 8, 220, ""),
        ("aabbcc", "mmnnoo", 192, ""),
        ("aabbcc", "mmnnoo", 191, "use --snapshot.copies=1"),
        ("aabbcc", "mmmmmm", 192, "6 workers in the machine of rank 0"),
    ],
)
def test_hosts(nodes, machines, container_gb, said):
    hosts = [
        Host(node=node, machine=machine, machine_bytes=500 * GB, container_bytes=container_gb * GB, is_pinned=True)
        for node, machine in zip(nodes, machines, strict=True)
    ]
    grid = Grid(shards=len(nodes))
    verdict = judge_hosts(MODEL, grid.shards, hosts, 2, lambda copies: copy_routes(tuple(nodes), copies, grid))
    assert verdict.outcome is (Outcome.REFUSED if said else Outcome.FITS)
    assert said in verdict.text


@pytest.mark.parametrize(
    ("shards", "mp_size", "numerics", "peers"),
    [(8, 1, "exact", 7), (8, 1, "fast", 0), (16, 1, "exact", 0), (4, 2, "compact", 4), (4, 16, "fast", 7)],
)
def test_nccl_takes_memory_for_each_peer_of_direct_sends_in_a_node(shards, mp_size, numerics, peers):
    assert connection_bytes(shards, mp_size, 8, Numerics(numerics)) == peers * PEER_BYTES


def test_the_memory_of_nccl_is_warned_of_but_refuses_no_job():
    verdict = judge_devices(
        MODEL, 8, Numerics.EXACT, 23 * GB, may_use_compact=False, is_resumed=False, nccl_bytes=4 * GB
    )
    assert on_devices(23 * GB).outcome == Outcome.FITS
    assert verdict.outcome == Outcome.DOUBTFUL
