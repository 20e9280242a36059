"""Many lives of a job: the same again for the same seeds, energy by what was powered and computed, sweeps of both."""

import json

import pytest

from elaswave.config import Schedule
from elaswave.control.detector import Timeouts
from elaswave.engines.pipeline.planner.dvfs import ClockProfile
from elaswave.lab.simulator.agreement import agreement_s
from elaswave.lab.simulator.cluster import HOUR_S, Cluster, Failure, FailureKind
from elaswave.lab.simulator.goodput import COSTS, Account, SimulatedJob, Study, report_of, simulate_policies, summary
from elaswave.lab.simulator.pipeline import Grid
from elaswave.lab.simulator.workload import SimulatedWork

GRID = Grid(replicas=8, stages=4, layers=16, micro_batches=256)
CLUSTER = Cluster(ranks=32, per_node=4, nodes_per_rack=2, mtbf_h=100.0, rack_mtbf_h=500.0, slow_mtbf_h=200.0)
CLOCKS = ClockProfile(nominal_mhz=1000, static_w=100.0, dynamic_w=300.0)


def job(cluster: Cluster) -> SimulatedJob:
    micro_batches = cluster.ranks // 4 * 32
    work = SimulatedWork(profile=GRID.profile(), stages=4, micro_batches=micro_batches, schedule=Schedule.SPLIT)
    return SimulatedJob(work=work, step_s=10.0)


def study(**changes: object) -> Study:
    values = {"cluster": CLUSTER, "job": job, "days": 1.0, "seeds": 2, "timeouts": Timeouts(), "clocks": CLOCKS}
    return Study(**(values | changes))


def test_the_same_seeds_are_the_same_report_and_others_are_not() -> None:
    first, second = (json.dumps(report_of(study(), {"seed": 0}), sort_keys=True) for _ in range(2))
    assert first == second
    assert study(seeds=2).runs()[0] != study(seeds=2).runs()[1]


def test_a_report_has_a_point_for_every_size_and_rate_and_a_source_for_every_cost() -> None:
    found = report_of(study(seeds=1), {})
    assert [point["at"] for point in found["by_ranks"]] == [4, 8, 16, 32]
    assert [point["at"] for point in found["by_mtbf_h"]] == [12.5, 25.0, 50.0, 100.0, 200.0, 400.0]
    for point in (*found["by_ranks"], *found["by_mtbf_h"]):
        assert set(point["goodput"]) == set(COSTS)
        assert all(0 <= share <= 1.001 for share in point["goodput"].values())
    rare, often = found["by_mtbf_h"][-1]["goodput"], found["by_mtbf_h"][0]["goodput"]
    assert all(rare[name] > often[name] for name in COSTS)
    assert list(found["policies"]) == sorted(found["policies"], key=lambda name: -found["policies"][name]["goodput"])
    assert all(row["source"] for row in found["costs"].values())


def test_devices_that_cannot_fail_have_no_sweep_of_rates() -> None:
    quiet = Cluster(ranks=32, per_node=4, mtbf_h=0.0)
    found = report_of(study(cluster=quiet, seeds=1), {})
    assert found["by_mtbf_h"] == []
    assert found["policies"]["elaswave"]["goodput"] == pytest.approx(10 / (10 + 2 * agreement_s(32)))


def test_energy_is_static_power_while_there_and_dynamic_power_while_computing() -> None:
    account = Account(powered_s=10.0, computed_s=4.0)
    assert account.energy_j(CLOCKS) == 10 * 100 + 4 * 300
    assert account.energy_j(CLOCKS, devices_per_worker=8) == 8 * (10 * 100 + 4 * 300)


def test_what_is_down_takes_no_power_and_what_waits_does() -> None:
    day_s = 24 * HOUR_S
    failure = Failure(at_s=day_s / 2, kind=FailureKind.DOWN, ranks=range(5, 6), lasts_s=1e9)
    accounts = simulate_policies(CLUSTER, job(CLUSTER), (failure,), 24, Timeouts())
    for account in accounts.values():
        assert account.powered_s == pytest.approx(day_s / 2 * (32 + 31))
        assert account.computed_s < account.powered_s
    ours, torchft = accounts["elaswave"], accounts["torchft"]
    assert ours.computed_s > torchft.computed_s
    assert ours.energy_j(CLOCKS) / ours.done_s < torchft.energy_j(CLOCKS) / torchft.done_s


def test_a_row_is_the_mean_of_its_runs() -> None:
    here = study()
    lives = here.runs()
    row = summary(here, lives)["elaswave"]
    shares = [each["elaswave"].done_s / (24 * HOUR_S) for each in lives]
    assert row["goodput"] == pytest.approx(sum(shares) / 2)
    assert (row["goodput_min"], row["goodput_max"]) == (min(shares), max(shares))
    assert row["energy_kwh"] == pytest.approx(sum(each["elaswave"].energy_j(CLOCKS) for each in lives) / 2 / 3.6e6)
