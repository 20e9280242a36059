"""The production control plane in a world of virtual time: under random faults no job does what no job may do."""

import os
import subprocess
import sys

import pytest
from support.simulation.campaign import attempt, explain
from support.simulation.scenario import Kind, draw
from support.simulation.world import World

FEW, MANY, BLOCK = 80, 20_000, 80


def check(first: int, count: int) -> None:
    for seed in range(first, first + count):
        scenario = draw(seed)
        if attempt(scenario) is not None:
            pytest.fail(explain(scenario))


def test_few_seeds_have_every_kind_of_trouble():
    """Cuts of every kind, crashes and pauses; and packets that are late, lost or repeated, and clocks that differ."""
    drawn = [draw(seed) for seed in range(FEW)]
    assert {fault.kind for scenario in drawn for fault in scenario.faults} == set(Kind)
    for trouble in ("slow_s", "lossy", "twice", "skewed", "decides_rarely"):
        assert {bool(getattr(scenario, trouble)) for scenario in drawn} == {False, True}


@pytest.mark.parametrize("first", range(0, FEW, 10))
def test_some_seeds(first):
    check(first, 10)


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(FEW, MANY, BLOCK))
def test_many_seeds(first):
    check(first, BLOCK)


def test_the_same_seed_is_the_same_run_in_every_process():
    """Nothing hangs on the order of sets, on time, or on chance of its own."""
    program = (
        "from support.simulation.scenario import draw\n"
        "from support.simulation.world import World\n"
        "print(*[World(draw(seed)).run().digest for seed in (1, 2)])\n"
    )
    here = [World(draw(seed)).run().digest for seed in (1, 2)]
    env = {**os.environ, "PYTHONHASHSEED": "7", "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    there = subprocess.run([sys.executable, "-c", program], env=env, capture_output=True, text=True, check=True)
    assert there.stdout.split() == here
    assert len(set(here)) == len(here)
