"""A job that is cut in two: one part goes on within a bound, and the other ends.

That is the larger part; in a job that resumes by itself, the smaller one if the larger doesn't take the witness.
"""

import pytest
from support.simulation.scenario import Fault, Kind, Scenario, draw, shrink
from support.simulation.world import TIMEOUTS, World

GO_ON_S = 2 * TIMEOUTS.takeover_s + 3.0
"""Leases run out, a standby takes over and waits for the rest, and the workers recover and make a step."""


def job(seed: int, hosts: tuple[int, ...], faults: tuple[Fault, ...] = (), **options) -> Scenario:
    fixed = {
        "survivable": False,
        "workers": 1,
        "spares": 0,
        "seeds": 1,
        "shared_storage": False,
        "min_workers": 1,
        "copies": 2,
        "steps": 1000,
        "skewed": True,
        "slow_s": 0.001,
    }
    return Scenario(seed=seed, hosts=hosts, faults=faults, **{**fixed, **options})


def cut_in_two(world: World, side: int, kind: Kind = Kind.CUT, lasts_s: float = 100.0) -> tuple[list, list]:
    """Form, cut the hosts in `side` (as bits) off from the others; returns the workers of both."""
    for host in world.scenario.hosts:
        world.add_node(host)
    world.let_pass(10.0, lambda: world.checker.committed_max > 2)
    inside = {f"h{host}" for host in range(10) if side >> host & 1}
    parts = ([], [])
    for worker in world.workers.values():
        parts[worker.node.host not in inside].append(worker)
    world.restarts = False
    world.inflict(Fault(kind=kind, gap_s=0.0, which=side, lasts_s=lasts_s))
    return parts


@pytest.mark.parametrize("kind", [Kind.CUT, Kind.CUT_ONE_WAY])
@pytest.mark.parametrize(("hosts", "side"), [(3, 0b001), (3, 0b100), (5, 0b00011), (5, 0b10100), (4, 0b0001)])
@pytest.mark.parametrize("storage", [False, True])
def test_the_majority_goes_on_and_the_minority_ends(hosts, side, kind, storage):
    for seed in range(2):
        world = World(job(seed, tuple(range(hosts)), shared_storage=storage))
        minority, majority = cut_in_two(world, side, kind)
        before = max(worker.step for worker in majority)
        world.let_pass(GO_ON_S)
        assert all(worker.step > before + 1 for worker in majority), world.describe()
        assert all(worker.dead and worker.step <= before + 1 for worker in minority), world.describe()


@pytest.mark.parametrize("storage", [False, True])
def test_of_two_halves_one_goes_on_with_a_witness_and_none_without(storage):
    for seed in range(3):
        world = World(job(seed, (0, 1, 2, 3), shared_storage=storage))
        parts = cut_in_two(world, 0b0011)
        before = world.checker.committed_max
        world.let_pass(GO_ON_S)
        going_on = [all(not worker.dead and worker.step > before + 1 for worker in part) for part in parts]
        assert sum(going_on) == storage, world.describe()
        assert sum(all(worker.dead for worker in part) for part in parts) == 2 - storage


def goes_on(world: World, part: list, since_step: int) -> bool:
    return all(not worker.dead and worker.step > since_step + 1 for worker in part)


@pytest.mark.parametrize("kind", [Kind.FREEZE, Kind.CUT_FROM_ALL])
@pytest.mark.parametrize(("hosts", "side"), [(3, 0b011), (3, 0b110), (5, 0b01011), (10, 0b0111111011)])
def test_a_minority_that_resumes_goes_on_if_the_others_vanish(hosts, side, kind):
    world = World(job(side, tuple(range(hosts)), shared_storage=True, resumes=True))
    majority, minority = cut_in_two(world, side, kind, lasts_s=25.0)
    before = world.checker.committed_max
    world.let_pass(24.0, lambda: goes_on(world, minority, before))
    assert goes_on(world, minority, before), world.describe()
    world.let_pass(35.0, lambda: all(worker.dead for worker in majority))
    assert all(worker.dead and worker.step <= before + 1 for worker in majority), world.describe()
    assert goes_on(world, minority, before), world.describe()


@pytest.mark.parametrize("side", [0b011, 0b110])
def test_a_majority_that_wakes_when_the_minority_has_gone_on_and_ended_does_not_go_on_again(side):
    """On one host, the kernel tells it of that end, so nobody is unreachable."""
    world = World(job(1, (0, 0, 0), shared_storage=True, resumes=True))
    cut_in_two(world, side, Kind.FREEZE, lasts_s=15.0)
    before = world.checker.committed_max
    world.let_pass(14.0)
    [survivor] = [node for node in world.nodes if not node.paused]
    assert goes_on(world, [*survivor.workers.values()], before), world.describe()
    world.kill_node(survivor)
    world.let_pass(1.0 + GO_ON_S)
    assert all(worker.dead for worker in world.workers.values()), world.describe()


@pytest.mark.parametrize("side", [0b00011, 0b11000])
def test_a_living_majority_takes_the_witness_first(side):
    world = World(job(side, tuple(range(5)), shared_storage=True, resumes=True))
    minority, majority = cut_in_two(world, side)
    before = world.checker.committed_max
    world.let_pass(GO_ON_S)
    assert goes_on(world, majority, before), world.describe()
    world.let_pass(TIMEOUTS.minority_wait_s)
    assert all(worker.dead and worker.step <= before + 1 for worker in minority), world.describe()


def test_a_majority_that_returns_while_the_minority_waits_loses_nothing():
    world = World(job(1, (0, 1, 2), shared_storage=True, resumes=True))
    parts = cut_in_two(world, 0b110, Kind.FREEZE, lasts_s=TIMEOUTS.minority_wait_s / 2)
    before = world.checker.committed_max
    world.let_pass(TIMEOUTS.minority_wait_s + 2.0)
    assert all(goes_on(world, part, before) for part in parts), world.describe()


@pytest.mark.parametrize("unshared", [0, 1])
@pytest.mark.parametrize("side", [0b001, 0b110])
def test_if_a_node_has_other_storage_only_a_majority_goes_on(unshared, side):
    world = World(job(1, (0, 1, 2), shared_storage=True, resumes=True, unshared=(unshared,)))
    _, others = cut_in_two(world, side, Kind.FREEZE)
    before = world.checker.committed_max
    world.let_pass(GO_ON_S)
    assert goes_on(world, others, before) == (len(others) == 2), world.describe()
    assert len(others) == 2 or "all nodes share" in str(others[0].error)


def test_a_cut_that_heals_before_a_lease_runs_out_costs_nobody():
    world = World(job(1, (0, 1, 2)))
    cut_in_two(world, 0b001)
    world.let_pass(TIMEOUTS.suspicion_s / 4)
    world.network.heal()
    before = world.checker.committed_max
    world.let_pass(3.0)
    assert len(world.checker.views) == 1
    assert world.checker.committed_max > before + 2


def test_a_scenario_that_fails_becomes_small():
    """Only a cut matters for this one."""
    scenario = next(
        s for s in map(draw, range(1000)) if len(s.faults) > 3 and any(f.kind is Kind.CUT for f in s.faults)
    )
    small = shrink(scenario, lambda candidate: any(fault.kind is Kind.CUT for fault in candidate.faults))
    assert [fault.kind for fault in small.faults] == [Kind.CUT]
    assert len(small.hosts) == 2
    assert small.workers == 1
    assert small.spares == 0
    assert small.skewed is False


@pytest.mark.parametrize("kind", [Kind.ADD_NODE, Kind.LEAVE, Kind.KILL_WORKER, Kind.KILL_NODE, Kind.RESET])
@pytest.mark.parametrize("seed", range(12))
def test_a_link_that_breaks_while_the_members_change_is_made_again(kind, seed):
    """The primary forgets complaints with every view, also with one that makes nobody reconnect."""
    world = World(job(seed, (0, 1, 2, 3), spares=seed % 2))
    for host in world.scenario.hosts:
        world.add_node(host)
    world.let_pass(10.0, lambda: world.checker.committed_max > 2)
    world.inflict(Fault(kind=kind, gap_s=0.0, which=seed, lasts_s=0.0))
    world.let_pass(seed * TIMEOUTS.reconnect_s / 3)
    links = [
        link for worker in world.workers.values() if not worker.dead for link in worker.communicator.links.values()
    ]
    world.network.reset(world.engine.random.choice(links))
    step = world.checker.committed_max + 3
    world.let_pass(GO_ON_S, lambda: world.checker.committed_max >= step)
    assert world.checker.committed_max >= step, world.describe()
