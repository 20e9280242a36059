"""Who works together, and how much each team and member gets: against all cases of small grids, and brute force."""

from collections import Counter
from dataclasses import replace
from itertools import combinations, product

import pytest
from support.planning import model_of, plan_of

from elaswave.engines.pipeline.planner import microbatch_resharding, scheduler
from elaswave.engines.pipeline.planner.microbatch_resharding import (
    OVERLOAD_MAX,
    regrouped_teams,
    remaining_tasks,
    replica_teams,
    route,
)
from elaswave.engines.pipeline.planner.pipeline_resharding import (
    BYTES_PER_PARAMETER,
    NO_MEMORY_LIMIT,
    cut,
    fluid_cuts,
    layers_gib_of,
    memory_limit_of,
)
from elaswave.engines.pipeline.planner.scheduler import _uneven_shares
from elaswave.errors import ConfigError


def remains_of_grid(size):
    return [ranks for count in range(1, size + 1) for ranks in combinations(range(size), count)]


def members_of(team):
    return sorted(member for stage in team for member in stage)


@pytest.mark.parametrize(("stages", "size"), [(2, 6), (3, 6), (4, 7)])
def test_everybody_is_in_one_team_and_nobody_has_too_many_layers_unless_all_are_one_team(stages, size):
    for ranks in remains_of_grid(size):
        for teams in (replica_teams(ranks, stages), *regrouped_teams(ranks, stages)):
            assert sorted(member for team in teams for member in members_of(team)) == list(range(len(ranks)))
            busiest = [max(map(len, team)) / len(members_of(team)) for team in teams]
            assert len(teams) == 1 or max(busiest) <= OVERLOAD_MAX / stages


@pytest.mark.parametrize(
    ("stages", "ranks", "teams"),
    [
        (3, [0, 1, 2, 3, 4], [[0, 1, 2], [3, 4]]),  # two of three are just enough
        (3, [0, 1, 2, 3, 4, 8], [[0, 1, 2], [3, 4, 5]]),  # one alone joins the replica that lacks its stage
        (3, [2, 3, 4, 5, 6, 7], [[0, 4, 5], [1, 2, 3]]),
        (3, [0, 1, 2, 3, 6, 7, 8], [[0, 1, 2, 3], [4, 5, 6]]),
    ],
)
def test_a_replica_works_alone_if_it_can_and_else_with_the_one_that_suits_it_best(stages, ranks, teams):
    assert [members_of(team) for team in replica_teams(ranks, stages)] == teams


@pytest.mark.parametrize(("stages", "size"), [(3, 8), (4, 8)])
def test_regrouping_makes_complete_or_equal_replicas_and_moves_few_members(stages, size, monkeypatch):
    monkeypatch.setattr(microbatch_resharding, "OVERLOAD_MAX", stages)
    for ranks in remains_of_grid(size)[::3]:
        whole, equal = regrouped_teams(ranks, stages)
        sizes = [sorted((len(members_of(team)) for team in teams), reverse=True) for teams in (whole, equal)]
        assert len(whole) == len(equal) == -(-len(ranks) // stages)
        assert set(sizes[0][:-1]) <= {stages}
        assert sizes[1][0] - sizes[1][-1] <= 1
        before = sorted(Counter(rank // stages for rank in ranks).values(), reverse=True)
        for teams, after in zip((whole, equal), sizes, strict=True):
            staying = [max(Counter(ranks[member] // stages for member in members_of(t)).values()) for t in teams]
            assert sum(staying) >= sum(map(min, before, after, strict=False)), ranks


@pytest.mark.parametrize(
    ("ranks", "team"),
    [
        ([0, 1, 6, 7], ((0,), (1,), (2,), (3,))),
        ([2, 3, 4, 5], ((2,), (3,), (0,), (1,))),
        ([0, 1, 2, 4], ((0,), (1,), (2,), (3,))),
        ([0, 1, 4, 7], ((0,), (1,), (2,), (3,))),
        ([0, 3, 5, 7], ((0,), (2,), (3,), (1,))),
    ],
)
def test_a_moved_member_keeps_its_stage_if_that_is_free(ranks, team):
    assert regrouped_teams(ranks, 4)[0] == (team,)


@pytest.mark.parametrize("paces", [(1.0, 1.0), (1.0, 1.5, 4.0), (0.5, 0.25, 0.25), (3.0, 1.0)])
def test_no_other_shares_of_teams_end_earlier(paces):
    def end(shares):
        return max(share * pace for share, pace in zip(shares, paces, strict=True))

    for count in range(8):
        shares = microbatch_resharding.team_shares(count, paces)
        every = [other for other in product(range(count + 1), repeat=len(paces)) if sum(other) == count]
        assert shares in every
        assert end(shares) == min(map(end, every))
        ids = microbatch_resharding.micro_batches_by_team(shares)
        assert tuple(map(len, ids)) == shares
        assert sorted(micro_batch for team_ids in ids for micro_batch in team_ids) == list(range(count))


def test_work_goes_to_the_team_that_has_least_for_its_size():
    assert microbatch_resharding.assign_to_teams([0.25] * 6, [2, 0, 1]) == [0, 2, 0, 0, 2, 0]
    assert microbatch_resharding.assign_to_teams([4.0, 1.0, 1.0, 1.0, 1.0, 1.0], [1, 1]) == [0, 1, 1, 1, 1, 0]


def test_a_micro_batch_goes_to_the_member_that_is_done_with_it_first():
    costs = [0.25, 0.125, 0.5]
    speeds = [1.0, 0.5, 0.0, 2.0, 0.5]
    cuts = [(0, 1, 2, 3), (0, 2, 3, 3), (0, 1, 1, 3), (0, 3, 3, 3)] * 4
    loads = dict.fromkeys((3, 0, 1, 4), 0.0)
    for task in route(cuts, [range(5), (5,)], costs, [*speeds, 1.0]):
        segments = [s for s in task.segments if s.member != 5]
        work = 3 * sum(sum(costs[s.start : s.stop]) for s in segments)
        first = min(loads, key=lambda member: loads[member] + work / speeds[member])
        assert {s.member for s in segments} == {first}
        loads[first] += work / speeds[first]


def test_empty_chunks_are_skipped_and_neighbours_on_one_stage_are_one_segment():
    assert microbatch_resharding.path_through((0, 1, 3, 3, 4, 6), 2) == ((0, 0, 1), (1, 1, 4), (0, 4, 6))
    assert microbatch_resharding.path_through((0, 0, 2, 2, 5), 2) == ((1, 0, 5),)


def test_missing_work_is_assigned_by_costs_and_speeds():
    plan = plan_of(range(2), [1.0, 1.0], 4)
    missing = {0: [0, 1], 1: [1], 2: [], 3: [1]}

    def members(*arguments):
        return [task.segments[0].member for task in remaining_tasks(plan, missing, *arguments)]

    assert members([1.0, 1.0]) == [0, 1, 1]
    assert members([1.0, 1.0], [1.0, 0.25]) == [0, 0, 0]
    missing = {0: [1], 1: [0], 3: [1]}
    assert members([8.0, 1.0]) == [0, 1, 0]


def test_a_step_of_which_all_is_missing_is_the_planned_one_in_teams_of_any_size():
    costs = [1.0] * 10
    plan = plan_of([0, 1, 2, 3, 4, 6, 7, 8], costs, 16, stages=3, fluid=True)
    assert len(plan.teams) > 1
    assert remaining_tasks(plan, dict.fromkeys(range(16), range(10)), costs) == plan.tasks


def test_a_layer_needs_room_for_all_weights_that_it_uses():
    profile = replace(model_of([1.0] * 3, [(0, 2)]), unit_elements=(1, 2, 4, 8))
    limit = memory_limit_of(profile, 12 * BYTES_PER_PARAMETER / 2**30)
    assert limit.layer_bytes == tuple(elements * BYTES_PER_PARAMETER for elements in (9, 2, 12))
    assert limit.holds([(0, 1), (2,)])
    assert not limit.holds([(0,), (1, 2)])
    assert memory_limit_of(profile, 0.0) == NO_MEMORY_LIMIT
    assert layers_gib_of(8 * 2**30, 2 * BYTES_PER_PARAMETER) == 4.0


@pytest.mark.parametrize(
    ("costs", "capacities", "options", "cuts"),
    [
        ([1, 1, 1], [1, 1], {}, (0, 1, 3)),  # of equals, the leftmost
        ([0.25, 0.25, 0.25], [1, 0.5], {}, (0, 2, 3)),
        ([9, 0], [1, 0.01], {}, (0, 1, 2)),  # no stage is idle
        ([1, 1], [100, 1], {}, (0, 1, 2)),
        ([1], [1, 2], {}, (0, 0, 1)),  # but where there are too few layers
        ([1, 1], [100, 0, 1], {}, (0, 1, 1, 2)),
        ([1, 1, 1, 1], [1, 1], {"memory": [1, 1, 1, 3], "limit": 3}, (0, 3, 4)),
        ([1, 1, 1, 1], [1, 1], {"limit": 0.5}, (0, 2, 4)),  # of unknown size
        ([1, 1, 1, 1], [1, 1], {"delays": [0, 2, 2, 2]}, (0, 3, 4)),
    ],
)
def test_cuts_at_the_edges(costs, capacities, options, cuts):
    assert cut(costs, capacities, **options) == cuts


@pytest.mark.parametrize(
    ("cutter", "arguments", "words"),
    [
        (cut, ([], [1]), r"costs = \[\]"),
        (cut, ([1, -0.5], [1]), r"costs = \[1, -0.5\]"),
        (cut, ([1], []), r"capacities = \[\]"),
        (cut, ([1], [0, 0]), r"capacities = \[0, 0\]"),
        (cut, ([1], [1, -0.5]), r"capacities = \[1, -0.5\]"),
        (fluid_cuts, ([1, 0], [1], 4), r"costs = \[1, 0\].*positive cost"),
        (lambda: cut([1] * 3, [1], memory=[4] * 3, limit=4), (), "limit = 4.*the layers of 12 bytes fit in no cut"),
        (lambda: cut([1] * 2, [1], memory=[4, 5], limit=4), (), "layer 1 of 5 bytes fits in no stage"),
    ],
)
def test_what_cannot_be_cut_is_refused_with_its_value(cutter, arguments, words):
    with pytest.raises(ConfigError, match=words):
        cutter(*arguments)


def test_the_larger_cuts_of_a_fraction_are_spread_over_the_step():
    assert [cuts[1] for cuts in fluid_cuts([0.5] * 3, [0.5, 0.5], 4)] == [2, 1, 2, 1]
    assert fluid_cuts([1.0] * 2, [1, 1, 2], 4) == ((0, 1, 1, 2), (0, 0, 1, 2)) * 2


def test_missing_work_is_assigned_to_teams_by_the_cost_of_all_its_passes():
    plan = plan_of(range(4), [1.0, 1.0], 4, stages=2, fluid=True)
    tasks = remaining_tasks(plan, {0: [0, 1], 1: [1], 2: [1], 3: [1]}, [8.0, 1.0])
    assert [plan.team_of()[task.segments[0].member] for task in tasks] == [0, 1, 1, 1]


def test_workers_are_regrouped_also_in_steps_too_large_to_simulate_as_one_team(monkeypatch):
    """Of six workers in four stages, only two teams of three are an alternative to one team."""
    arguments = (range(6), [1.0] * 12, 8)
    assert [len(team) for team in plan_of(*arguments, stages=4, fluid=True).teams] == [3, 3]
    monkeypatch.setattr(scheduler, "SEGMENTS_SIMULATED_MAX", 0)
    assert [len(team) for team in plan_of(*arguments, stages=4, fluid=True).teams] == [3, 3]


def test_a_pipeline_of_half_the_speed_is_tried_with_half_and_a_quarter_of_the_others_micro_batches():
    assert _uneven_shares([((0,),), ((1,),)], 15, (1.0, 0.5)) == [(10, 5), (12, 3)]
