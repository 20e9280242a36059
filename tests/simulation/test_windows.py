"""As many members as there are snapshots die in each window of a step and a recovery; no state or commit is lost."""

from dataclasses import replace
from functools import cache
from typing import Any

import pytest
from support.simulation import payload
from support.simulation.campaign import attempt, explain
from support.simulation.scenario import IN_RECOVERY, IN_STEP, Strike, Window, draw_aimed
from support.simulation.state import Held
from support.simulation.world import World

FEW = 48
MANY = 4_000
BLOCK = 52


@cache
def finished_world(seed: int) -> World:
    world = World(draw_aimed(seed))
    world.run()
    return world


def test_some_seeds_survive_every_window():
    worlds = [finished_world(seed) for seed in range(FEW)]
    assert all(world.checker.finished and world.checker.unrecoverable is None for world in worlds)
    struck = [strike for world in worlds for strike in world.struck]
    assert {window for window, _ in struck} == set(Window)
    assert {window for window, nodes in struck if len(set(nodes)) > 1} == set(IN_STEP), "at once, on several nodes"
    assert {len(nodes) for _, nodes in struck} == {1, 2, 3}
    recoveries = {recovery for world in worlds for recovery in world.recoveries}
    assert recoveries == {(who, keeps_layout) for who in ("nobody", "some", "all") for keeps_layout in (False, True)}


@pytest.mark.parametrize("second", IN_RECOVERY)
def test_a_second_member_dies_in_the_recovery_from_any_window(second: Window):
    for seed, first in enumerate(IN_STEP):
        strikes = (Strike(first, seed), Strike(second, seed // 2))
        world = World(replace(draw_aimed(seed), hosts=(0, 1), workers=2, copies=2, steps=4, strikes=strikes))
        assert world.run().finished
        assert [window for window, _ in world.struck] == [first, second]


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(FEW, MANY, BLOCK))
def test_many_seeds(first: int):
    for scenario in map(draw_aimed, range(first, first + BLOCK)):
        if attempt(scenario) is not None:
            pytest.fail(explain(scenario))


def never(member: Any, stage: None, state: Any) -> None:
    for held in state.kept_shards():
        held.roll_forward(0)


def within_reach(held: Held) -> list[tuple[int, int]]:
    """The shards and steps that a member has, or has a whole update for."""
    updates = [(shard, step) for shard, step in held.expected.items() if shard in held.arrived]
    updates += [] if held.update is None else [(held.index, held.update)]
    return [*updates, *((offer.shard, offer.version) for offer in held.offers())]


def whenever_offers_are_complete(member: Any, stage: None, state: Any) -> None:
    kept = state.kept_shards()
    rows = member.world().tell("reach", {held.layout_number: within_reach(held) for held in kept})
    for held in kept:
        reach = {pair for row in rows.values() for pair in row.get(held.layout_number, ())}
        complete = [step for _, step in reach if all((shard, step) in reach for shard in range(held.num_shards))]
        held.expected = {shard: step for shard, step in held.expected.items() if shard in held.arrived}
        held.roll_forward(max(complete, default=0))


@pytest.mark.parametrize("rule", [never, whenever_offers_are_complete])
def test_a_wrong_rule_for_going_forward_is_caught(monkeypatch, rule):
    monkeypatch.setattr(payload, "roll_forward", rule)
    problem = next(filter(None, (attempt(draw_aimed(seed)) for seed in range(FEW))), "no seed fails")
    assert "state is gone" in problem or "was committed" in problem
