"""Costs before a model is tried: those that were computed by hand, for 8 H200 and for sharded models."""

from dataclasses import replace

import pytest

from elaswave.engines.estimate import Cost, JobSize, after_loss, ddp, fits, fsdp, sharded, whole, workers_needed

SMALL = JobSize(model_parameters=1e9)


def test_a_step_of_1b_parameters_on_8_devices():
    assert ddp(SMALL).step_s == pytest.approx(0.263, rel=0.01)
    assert whole(SMALL, nccl=True).step_s == pytest.approx(0.276, rel=0.01)
    assert whole(replace(SMALL, is_exact=False), nccl=True).step_s == pytest.approx(0.269, rel=0.01)
    assert whole(SMALL, nccl=False).step_s == pytest.approx(3.1, rel=0.03)


def test_memory_of_a_whole_model():
    assert ddp(SMALL).device_bytes == 20e9
    assert whole(SMALL, nccl=True).device_bytes == 25e9  # weights 4, AdamW 8, gradients 4, sums 8 and an eighth of them
    assert whole(replace(SMALL, is_exact=False), nccl=True).device_bytes == 20.5e9
    larger = replace(SMALL, model_parameters=7e9)
    assert fits(larger, ddp(larger))
    assert not fits(larger, whole(larger, nccl=True))


def test_a_node_shares_its_snapshots_and_other_nodes_get_copies():
    on_one = sharded(JobSize(model_parameters=7e9), nccl=True)
    assert on_one.host_bytes == 2 * 84e9 / 7
    assert on_one.snapshot_s == pytest.approx(84 / 8 / 50)
    job = JobSize(model_parameters=8e9, workers=64, copies=1)
    fewer = sharded(job, nccl=True)
    more = sharded(replace(job, copies=2), nccl=True)
    assert [fewer.host_bytes, more.host_bytes] == pytest.approx([4 * 96e9 / 63, 6 * 96e9 / 63])
    assert more.device_bytes == fewer.device_bytes
    assert more.received_bytes - fewer.received_bytes == pytest.approx(1.5e9)
    assert more.step_s - fewer.step_s == pytest.approx(1.5e9 / job.network)


def test_a_step_of_400000_tokens_on_one_node_is_within_a_tenth_of_fsdp2_and_a_short_one_is_not():
    short = JobSize(model_parameters=7e9)
    long = replace(short, tokens=50_000, batches=12)
    assert sharded(long, nccl=True).step_s / fsdp(long).step_s <= 1.10
    assert sharded(short, nccl=True).step_s / fsdp(short).step_s == pytest.approx(1.18, abs=0.01)


def test_a_failure_counts_the_join_pinning_and_the_start_of_nccl():
    def loss_s(**assumed: float) -> float:
        return sharded(JobSize(model_parameters=7e9, **assumed), nccl=True).loss_s

    assert loss_s(pinning=2e9) - loss_s(pinning=4e9) == pytest.approx(6)
    assert loss_s(nccl_start=20) - loss_s(nccl_start=10) == pytest.approx(20)
    assert loss_s(worker_start=80) - loss_s(worker_start=30) == pytest.approx(10), "five rounds in place of four"
    assert loss_s(device_memory=23e9) - loss_s() == pytest.approx(24), "survivors without room wait"


def test_traffic_of_a_sharded_batch():
    """8B parameters on hosts with 8 network cards: 8 GB through each with FSDP2, and 12 GB with exact sums."""
    job = JobSize(model_parameters=8e9, workers=64, batches=1, copies=0)
    assert fsdp(job).received_bytes / 8 == pytest.approx(8e9, rel=0.02)
    assert sharded(job, nccl=True).received_bytes / 8 == pytest.approx(12e9, rel=0.02)
    assert sharded(replace(job, is_exact=False), nccl=True).received_bytes == fsdp(job).received_bytes


def test_enough_workers_are_enough_after_a_loss():
    job = JobSize(model_parameters=70e9)
    assert not fits(job, sharded(job, nccl=False))
    wanted = workers_needed(job)
    assert wanted == 24
    left = after_loss(replace(job, workers=wanted))
    assert fits(left, sharded(left, nccl=False))
    assert workers_needed(replace(job, device_memory=1e9)) is None


def test_a_single_worker_receives_nothing():
    alone = replace(SMALL, workers=1)
    costs: list[Cost] = [ddp(alone), whole(alone, nccl=False), fsdp(alone), sharded(alone, nccl=True)]
    assert [(cost.received_bytes, cost.loss_s) for cost in costs] == [(0, None)] * 4
