"""The memory that a plan is said to need, for models small enough to work it out by hand."""

import pytest
from support.planning import config_of, plan_of, view_of

from elaswave.config import from_mapping
from elaswave.core.profile import Profile
from elaswave.engines.pipeline.planner.memory import Footprint, LayerMemory, WorkerMemory, memory_of, peak_of_join
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.engines.pipeline.planner.timetable import Op

K = 1024
LAYERS = (
    LayerMemory(buffers=7, saved=100_000, output=10_000, gradients=20_000, scratch=3_000),
    LayerMemory(saved=200_000, output=30_000, gradients=40_000, scratch=5_000),
    LayerMemory(),
)


def estimate(workers, stages, *, elements=(K, 3 * K), ops=(), copies=1, every_steps=0, is_on_cpu=True, **training):
    """The memory of each worker, for layers with so many parameters and AdamW."""
    users = tuple((layer,) for layer in range(len(elements)))
    profile = Profile(costs=(1.0,) * len(elements), unit_elements=elements, users=users)
    plan = make_plan(config_of(stages=stages), None, view_of(range(workers)), profile)
    config = from_mapping(
        {
            "training": {"steps": 10, "numerics": "exact", "precision": "fp32"} | training,
            "snapshot": {"copies": copies},
            "checkpoint": {"every_steps": every_steps},
        }
    )
    footprint = Footprint(profile=profile, layers=LAYERS[: len(elements)], state_bytes=12)
    return memory_of(config, footprint, plan, ops, is_on_cpu=is_on_cpu)


def test_a_stage_alone_computes_with_its_master_weights_and_keeps_the_snapshot_of_the_other():
    # The gradient of the large shard, 12 K, doesn't fit into the sums of the small stage.
    assert estimate(2, 2) == {
        "w0": WorkerMemory(weights=7, sums=8 * K, shard=12 * K, snapshots=48 * K, passes=4 * K, checkpoint=0),
        "w1": WorkerMemory(weights=0, sums=24 * K, shard=36 * K, snapshots=12 * K, passes=12 * K, checkpoint=0),
    }


def test_replicas_have_all_weights_and_sums_and_half_of_the_state():
    each = WorkerMemory(weights=16 * K + 7, sums=32 * K, shard=24 * K, snapshots=24 * K, passes=8 * K, checkpoint=0)
    assert estimate(2, 1) == {"w0": each, "w1": each}


def test_weights_of_16_bits_come_on_top_of_the_master_weights():
    assert [memory.weights for memory in estimate(2, 2, precision="bf16").values()] == [2 * K + 7, 6 * K]


@pytest.mark.parametrize(("copies", "snapshots"), [(0, 0), (1, 12 * K), (2, 28 * K)])
def test_fast_sums_have_room_for_the_gradient_of_one_snapshot_of_their_size(copies, snapshots):
    memory = estimate(3, 3, elements=(K, K, K), copies=copies, numerics="fast")["w1"]
    assert memory.sums == 4 * K
    assert memory.snapshots == snapshots


def test_the_gradients_of_all_snapshots_that_do_not_fit_are_counted():
    assert estimate(3, 3, elements=(K, 3 * K, 5 * K), copies=2)["w0"].snapshots == (96 + 32) * K


@pytest.mark.parametrize(("copies", "snapshots"), [(0, 0), (1, 48 * K)])
def test_the_only_worker_keeps_its_own_snapshot(copies, snapshots):
    assert estimate(1, 1, copies=copies)["w0"].snapshots == snapshots


@pytest.mark.parametrize(("every_steps", "expected"), [(0, 0), (1, 48 * K), (9, 48 * K), (10, 0)])
def test_only_a_checkpoint_before_the_last_step_needs_a_copy(every_steps, expected):
    assert estimate(1, 1, every_steps=every_steps)["w0"].checkpoint == expected


@pytest.mark.parametrize(
    ("kinds", "recomputes", "peak"),
    [("FIWFIW", False, 365_000), ("FFIWIW", False, 665_000), ("FFIIWW", False, 725_000), ("FFIWIW", True, 345_000)],
)
def test_activations_last_until_the_gradients_of_the_weights_are_summed(kinds, recomputes, peak):
    ops = [Op(kind=kind, micro_batch=0, segment=0, start=0, stop=2) for kind in kinds]
    assert estimate(1, 1, ops=[ops], activation_checkpointing=recomputes)["w0"].passes == peak


def test_in_a_join_those_who_stay_have_their_old_state_too():
    old = WorkerMemory(weights=1, sums=2, shard=300, snapshots=4000, passes=5, checkpoint=6)
    new = WorkerMemory(weights=1, sums=1, shard=1, snapshots=1, passes=1, checkpoint=1)
    assert peak_of_join({"stays": old, "leaves": old}, {"stays": new, "joins": new}) == 4312


def test_snapshots_are_kept_in_another_stage():
    plan = plan_of(range(4), [1.0, 1.0], stages=2)
    stage_of = plan.stage_of()
    assert [stage_of[holder] for (holder,) in plan.holders(1)] == [1 - stage_of[owner] for owner in range(4)]


def test_a_gpu_has_all_but_the_copies_and_its_host_has_no_sums_or_activations():
    memory = WorkerMemory(weights=1, sums=2, shard=4, snapshots=8, passes=16, checkpoint=32)
    assert memory.on_device() == 1 + 2 + 4 + 16
    assert sum(memory.on_host()) == 1 + 4 + 8 + 32


def test_an_only_worker_needs_no_gradient_for_its_snapshot():
    assert estimate(1, 1, is_on_cpu=False)["w0"].snapshots == 12 * 4 * K
