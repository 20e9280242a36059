"""How workers share a model."""

import pytest

from elaswave.engines.sharded.gradients.sharded_sums import axes_with_direct_sends
from elaswave.engines.sharded.grid import ALL, BASE_AXES, Grid, fit_grid, have_complete_groups, missing_ranks_by_group


def test_a_dimension_of_a_mesh_tells_what_it_stands_for():
    grid = Grid(replicas=2, shards=3, mp_size=2)
    assert {axes: grid.axes_of(*grid.stride(axes)) for axes in BASE_AXES} == {axes: axes for axes in BASE_AXES}
    assert grid.axes_of(3, 4) == ""
    assert grid.ranks_along("partners", 7) == (6, 7)
    assert grid.ranks_along("shards", 7) == (7, 9, 11)
    assert grid.ranks_along("replicas shards", 7) == (1, 3, 5, 7, 9, 11)
    assert grid.ranks_along(ALL, 7) == tuple(range(12))
    assert [grid.shard_id_of(rank) for rank in grid.ranks_along("replicas", 7)] == [1, 1]


@pytest.mark.parametrize("grid", [Grid(2, 3, 4), Grid(2, 1, 3), Grid(1, 2, 3), Grid(3, 2, 1)])
def test_a_stride_describes_the_ranks_along_its_axes(grid):
    for axes in BASE_AXES:
        size, distance = grid.stride(axes)
        assert tuple(range(0, size * distance, distance)) == grid.ranks_along(axes, 0)


def test_a_dimension_of_one_worker_has_the_stride_that_torch_gives_it():
    assert Grid(replicas=2, shards=3, mp_size=1).stride("partners") == (1, 1)


def test_all_remaining_workers_compute_and_none_has_a_larger_part_if_possible():
    wanted = Grid(replicas=8, shards=8)
    found = [fit_grid(wanted, workers) for workers in (64, 63, 61, 7)]
    assert [(one.replicas, one.shards) for one in found] == [(8, 8), (7, 9), (1, 61), (1, 7)]
    assert fit_grid(Grid(shards=4), 8) == Grid(shards=8)
    assert fit_grid(Grid(shards=4, mp_size=2), 6) == Grid(shards=3, mp_size=2)


def test_workers_of_incomplete_model_parallel_groups_are_found():
    assert have_complete_groups([0, 1, 2, 5, 4], 2) == [True, True, False, True, True]
    assert have_complete_groups([0, 3], 1) == [True, True]


@pytest.mark.parametrize(
    ("group", "workers", "expected"),
    [
        ((1, 1, 1), 8, ["shards"]),
        ((1, 1, 1), 16, []),
        ((2, 1, 1), 16, []),
        ((8, 1, 1), 16, ["shards"]),
        ((1, 1, 8), 64, ["expert shards"]),
        ((1, 1, 4), 8, ["dense shards", "expert shards"]),
    ],
)
def test_gradients_are_sent_directly_within_a_node_and_where_each_node_has_one_shard(group, workers, expected):
    grid = fit_grid(Grid.of_one_group(*group), workers)
    nodes = [str(rank // 8) for rank in range(workers)]
    assert [axes_with_direct_sends(grid, nodes, rank) for rank in range(workers)] == [expected] * workers


@pytest.mark.parametrize(
    ("tensor", "context", "experts", "addends"),
    [
        (1, 1, 1, 5),
        (2, 1, 1, 5),  # each worker has another part of a weight
        (2, 3, 1, 15),  # each third of a sequence gives a gradient
        (1, 1, 2, 6),  # three rounds of two batches
        (4, 1, 2, 10),  # two workers have the same expert
    ],
)
def test_exact_sums_have_room_for_every_gradient_of_five_batches(tensor, context, experts, addends):
    assert Grid.of_one_group(tensor, context, experts).num_addends(5) == addends


def test_a_tensor_that_is_split_among_fewer_ranks_has_more_shards():
    assert Grid(replicas=5, shards=3, mp_size=4).divided_by(2) == Grid(replicas=5, shards=6, mp_size=2)


def test_ranks_count_through_a_group_then_the_shards_then_the_replicas():
    grid = Grid(replicas=2, shards=3, mp_size=2)
    assert [*map(grid.coordinates, (0, 1, 2, 5, 6, 9))] == [
        (0, 0, 0),
        (0, 0, 1),
        (0, 1, 0),
        (0, 2, 1),
        (1, 0, 0),
        (1, 1, 1),
    ]


def test_only_groups_that_are_partly_there_miss_ranks():
    assert missing_ranks_by_group([11, 0, 1, 2, 3, 5], 3) == [[4], [9, 10]]


def test_experts_lie_on_neighbouring_ranks():
    assert Grid(shards=2, mp_size=4, experts=4).stride("experts") == (4, 1)
