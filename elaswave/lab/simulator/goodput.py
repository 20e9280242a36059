"""Simulates a job with failures under a virtual clock, and reports the goodput and lost work of every policy."""

import io
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from statistics import mean
from typing import Any

import numpy as np
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from elaswave.control.detector import Timeouts
from elaswave.core.choice import Choice, RecoveryEstimates, decide
from elaswave.engines.pipeline.planner.dvfs import ClockProfile
from elaswave.engines.pipeline.planner.plan import PASSES
from elaswave.faults.spot_trace import best_fixed_size
from elaswave.lab.policies import TITLES
from elaswave.lab.simulator.agreement import agreement_s
from elaswave.lab.simulator.cluster import (
    BEYOND_LIMIT,
    HOUR_S,
    Cluster,
    Failure,
    MembershipChange,
    SpotCapacity,
    failures,
    is_beyond_limit,
    membership_changes,
)
from elaswave.lab.simulator.workload import SimulatedWork, StepTimes, busy

OURS = "elaswave"
FIXED_SIZE = "fixed size"


@dataclass(frozen=True, slots=True, kw_only=True)
class PolicyCosts:
    """The costs of a policy that its plan doesn't show: pauses, lost work and agreements."""

    source: str
    change_s: float = 1.0  # from the detection of a loss until the next step
    join_s: float = 1.0  # to take in workers that have come back; infinite if that waits for the next loss
    to_checkpoint: bool = False  # a loss puts the job back to its last checkpoint
    keeps_partial_step: bool = False  # survivors keep what they have added up of the open step
    evicts_stragglers: bool = False  # slow workers are left out where that is faster
    agreements: int = 0  # of all workers, in every step; what other systems pay for theirs is not known


COSTS: Mapping[str, PolicyCosts] = {
    OURS: PolicyCosts(
        keeps_partial_step=True,
        evicts_stragglers=True,
        agreements=2,  # a pipeline's vote and commit
        source="ElasWave publishes less than 1 s for its communicator, which is most of it "
        "(https://arxiv.org/abs/2510.00606); `bench mttr` measures less on one host",
    ),
    "torchft": PolicyCosts(
        source="less than 1 s for a replica with gloo, of torchft's run on 300 GPUs; its users report far more "
        "(https://github.com/meta-pytorch/torchft/issues/329)"
    ),
    "recycle": PolicyCosts(
        source="assumed as short as torchft's: the abstract gives no time (https://arxiv.org/abs/2405.14009)"
    ),
    "oobleck": PolicyCosts(
        change_s=10.0,
        join_s=10.0,
        source="assumed: layers are fetched from other pipelines and groups built anew, of which no abstract gives a "
        "time (https://arxiv.org/abs/2309.08125); a full rebuild of groups takes 12-16 s in ElasWave's measurements",
    ),
    "restart": PolicyCosts(
        change_s=300.0,
        join_s=math.inf,
        to_checkpoint=True,
        source="assumed between published ones: 150 s with 4,800 devices (FlashRecovery, "
        "https://arxiv.org/abs/2509.03047) and 600 s with 100,000 (FT-HSDP, https://arxiv.org/abs/2602.00277)",
    ),
}
"""The costs of each recovery policy. Times are equal where nothing speaks against it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedJob:
    """A job to simulate: its work, step time, checkpoint interval and snapshots.

    `step_s` is the time of a step on the full grid, under the job's schedule and with our plan. Writing checkpoints
    costs nothing.
    """

    work: SimulatedWork
    step_s: float
    checkpoint_s: float = 1800.0
    copies: int = 2
    min_workers: int = 1
    has_groups: bool = False  # its workers are groups, which compute an interrupted step again in full


@dataclass(slots=True)
class Account:
    """The totals of one policy in one simulated run: useful work, repeated work, pauses and failures."""

    done_s: float = 0.0  # of the full grid, for what was committed and kept
    again_s: float = 0.0  # the same for what was computed and lost
    stopped_s: float = 0.0
    losses: int = 0
    fallbacks: int = 0
    powered_s: float = 0.0  # of all workers that are there, working or not
    computed_s: float = 0.0  # of all workers together, at their nominal clock; also what was lost

    def energy_j(self, clocks: ClockProfile, devices_per_worker: int = 1) -> float:
        """Return the joules that the devices used: static power while present, and dynamic power while computing.

        P = Ps + Pd at the nominal clock, as in `planner.dvfs`; a device that is down takes nothing.
        """
        watts = clocks.power_w(clocks.nominal_mhz) - clocks.static_w
        return devices_per_worker * (clocks.static_w * self.powered_s + watts * self.computed_s)


def simulate_policies(
    cluster: Cluster,
    job: SimulatedJob,
    disruptions: Sequence[Failure] | SpotCapacity,
    hours: float,
    timeouts: Timeouts,
    costs: Mapping[str, PolicyCosts] = COSTS,
    reached: Callable[[float], None] = lambda hours: None,
) -> dict[str, Account]:
    """Simulate a job under each recovery policy with the same failures, and return each one's useful and lost work.

    The failures must be in order of time. `reached` is called with the hours simulated so far.
    """
    all_alive = np.ones(cluster.ranks, bool)
    periods = StepTimes(job.work)
    unit_s = job.step_s / periods.of(OURS, all_alive)
    runs = {name: _PolicyRun(name, policy_costs, job, cluster, periods, unit_s) for name, policy_costs in costs.items()}
    powered_s = 0.0
    num_alive = cluster.ranks
    since_s = 0.0
    if isinstance(disruptions, SpotCapacity):
        changes = disruptions.membership_changes(cluster, job.copies, timeouts)
    else:
        changes = membership_changes(cluster, job.min_workers, job.copies, disruptions, hours, timeouts)
    for change in changes:
        powered_s += num_alive * (change.at_s - since_s)
        num_alive = int(change.alive.sum())
        since_s = change.at_s
        for run in runs.values():
            run.apply_change(change)
        reached(change.at_s / HOUR_S)
    powered_s += num_alive * (hours * HOUR_S - since_s)
    # The seconds that all workers together compute in a step.
    step_compute_s = PASSES * sum(job.work.profile.costs) * job.work.micro_batches * unit_s
    for run in runs.values():
        run.work_until(hours * HOUR_S)
        run.account.powered_s = powered_s
    accounts = {name: run.account for name, run in runs.items()}
    if isinstance(disruptions, SpotCapacity):
        accounts[FIXED_SIZE] = _fixed_size(cluster, job, disruptions)
    for account in accounts.values():
        account.computed_s = (account.done_s + account.again_s) / job.step_s * step_compute_s
    return accounts


def _fixed_size(cluster: Cluster, job: SimulatedJob, spot: SpotCapacity) -> Account:
    """Return the account of the baseline on spot capacity: a job that is not elastic, at its best fixed size.

    That job restarts whenever it has enough workers again. Each of its workers does as much as in the full grid.
    """
    capacity = [(seconds, int(alive.sum())) for seconds, alive in spot.periods(cluster)]
    restart_s = COSTS["restart"].change_s
    fixed = best_fixed_size(capacity, lambda size: job.checkpoint_s, restart_s, has_notice=spot.has_notice)
    return Account(
        done_s=fixed.done_s / cluster.ranks,
        again_s=fixed.lost_s / cluster.ranks,
        stopped_s=fixed.stopped_s,
        losses=fixed.restarts,
        fallbacks=fixed.restarts,
        powered_s=sum(seconds * fixed.size for seconds, count in capacity if count >= fixed.size),
    )


class _PolicyRun:
    """One policy's run through the simulation, which keeps its `account` as workers fail and come back."""

    def __init__(
        self, name: str, costs: PolicyCosts, job: SimulatedJob, cluster: Cluster, periods: StepTimes, unit_s: float
    ) -> None:
        """Start the run of the policy `name`, with all workers of the cluster.

        `periods` gives step times in units of the layers' costs, and `unit_s` is the seconds of one such unit.
        """
        self.account = Account()
        self._name = name
        self._costs = costs
        self._job = job
        self._cluster = cluster
        self._periods = periods
        self._unit_s = unit_s
        self._saved_s = 0.0  # when the last checkpoint was written
        self._since_saved_s = 0.0
        self._resume(0.0, alive=np.ones(cluster.ranks, bool), slow=np.zeros(cluster.ranks, bool))

    def _resume(self, at_s: float, alive: np.ndarray, slow: np.ndarray) -> None:
        """Resume work at `at_s` with these workers, and compute their step's time: infinite if they can't train."""
        self._from_s = at_s
        # By rank: the workers that the job has taken in, and those of them that the policy doesn't leave idle.
        self._admitted = alive
        self._busy = busy(self._name, self._job.work, alive)
        self._step_s = self._step_time_s(alive, slow) + self._costs.agreements * agreement_s(int(alive.sum()))

    def apply_change(self, change: MembershipChange) -> None:
        """Work until a change of the workers, then account for the pause and the lost work that it causes."""
        self.work_until(change.at_s)
        if change.lost and bool((self._busy & ~change.alive).any()):
            self._handle_failure(change)
            return
        joined = bool((change.alive & ~self._admitted).any())
        # A policy that can't admit workers (infinite `join_s`) leaves them waiting, unless the job stands still.
        waits = math.isinf(self._costs.join_s) and not math.isinf(self._step_s)
        alive = self._admitted & change.alive if joined and waits else change.alive
        join_s = self._costs.change_s if math.isinf(self._costs.join_s) else self._costs.join_s
        if not self._admitted.any():
            join_s = COSTS["restart"].change_s
        self._pause(join_s if joined and not waits else 0.0, alive, change.slow & alive)

    def work_until(self, at_s: float) -> None:
        """Account for the work and the checkpoints until `at_s`. The last step may be unfinished."""
        passed_s = max(0.0, at_s - self._from_s)
        if math.isinf(self._step_s):
            self.account.stopped_s += passed_s
        else:
            gained_s = passed_s * self._job.step_s / self._step_s
            self.account.done_s += gained_s
            self._since_saved_s += gained_s
            while at_s - self._saved_s >= self._job.checkpoint_s:
                self._saved_s += self._job.checkpoint_s
                self._since_saved_s = gained_s * min(1.0, (at_s - self._saved_s) / passed_s) if passed_s else 0.0
        self._from_s = max(self._from_s, at_s)

    def _handle_failure(self, change: MembershipChange) -> None:
        """Account for a failure of busy workers: the lost work, a fallback to a checkpoint if needed, and the pause."""
        account = self.account
        job = self._job
        account.losses += 1
        stages = job.work.stages
        has_every_stage = all(change.alive[stage::stages].any() for stage in range(stages))  # what rivals need
        falls_back = self._costs.to_checkpoint or (change.state_lost if self._name == OURS else not has_every_stage)
        if falls_back:
            account.fallbacks += 1
            lost_s = 0.0 if change.has_notice else min(self._since_saved_s, account.done_s)
            self._since_saved_s = 0.0
        elif change.has_notice:
            lost_s = 0.0
        else:
            keeps_sums = self._costs.keeps_partial_step and not job.has_groups
            share = min(1.0, change.lost * job.work.stages / self._cluster.ranks) if keeps_sums else 1.0
            lost_s = min(share * job.step_s / 2, account.done_s)  # a failure comes in the middle of a step on average
            self._since_saved_s = max(0.0, self._since_saved_s - lost_s)
        account.done_s -= lost_s
        account.again_s += lost_s
        change_s = COSTS["restart"].change_s if falls_back else self._costs.change_s
        self._pause(change.noticed_s + change_s if change.alive.any() else 0.0, change.alive, change.slow)

    def _pause(self, pause_s: float, alive: np.ndarray, slow: np.ndarray) -> None:
        """Account for a pause of `pause_s` seconds, and then resume work with these live and slow workers."""
        self.account.stopped_s += pause_s
        self._resume(self._from_s + pause_s, alive, slow)

    def _step_time_s(self, alive: np.ndarray, slow: np.ndarray) -> float:
        """Return the seconds of a step. A slow worker delays everyone, unless the policy leaves it out."""
        if alive.sum() < self._job.min_workers:
            return math.inf
        full_s = self._periods.of(self._name, alive) * self._unit_s
        if not slow.any():
            return full_s
        slowed_s = full_s * self._cluster.slowdown
        if not self._costs.evicts_stragglers:
            return slowed_s
        without_s = self._periods.of(self._name, alive & ~slow) * self._unit_s
        outlook = RecoveryEstimates(
            steps_left=max(1, round(self._cluster.slow_h * HOUR_S / self._job.step_s)),
            arrival_s=math.inf,
            step_full_s=full_s,
            step_now_s=slowed_s,
            step_shrunk_s=without_s,
            shrink_s=self._costs.change_s,
            admit_s=self._costs.join_s,
        )
        return without_s if decide(outlook)[0] is Choice.SHRINK else slowed_s


SIZES = (1 / 16, 1 / 8, 1 / 4, 1 / 2, 1.0)  # of the cluster, as shares of the one that was asked for
RATES = (1 / 8, 1 / 4, 1 / 2, 1.0, 2.0, 4.0)  # hours between failures, as shares of those that were asked for
JOULE_PER_KWH = 3.6e6


@dataclass(frozen=True, slots=True, kw_only=True)
class Study:
    """The settings of a simulation over several seeds. `reached` is called with the current run's hours so far."""

    cluster: Cluster
    job: Callable[[Cluster], SimulatedJob]
    days: float
    seeds: int
    timeouts: Timeouts
    clocks: ClockProfile
    devices_per_worker: int = 1
    spot: SpotCapacity | None = None  # in place of the cluster's failures
    reached: Callable[[float], None] = lambda hours: None

    def runs(self, cluster: Cluster | None = None) -> list[dict[str, Account]]:
        """Simulate one run per seed, and return each run's accounts by policy. The same seed gives the same run."""
        simulated_cluster = cluster or self.cluster
        job = self.job(simulated_cluster)
        hours = 24 * self.days
        drawn = (
            failures(simulated_cluster, hours, np.random.default_rng(seed))
            if self.spot is None
            else replace(self.spot, seed=seed)
            for seed in range(self.seeds)
        )
        return [
            simulate_policies(simulated_cluster, job, disruptions, hours, self.timeouts, reached=self.reached)
            for disruptions in drawn
        ]

    def row(self, accounts: Sequence[Account]) -> dict[str, float]:
        """Return one policy's figures, averaged over its runs. Shares are of the wall time of the full grid."""
        wall_s = self.days * 24 * HOUR_S
        shares = [account.done_s / wall_s for account in accounts]
        energy_kwh = mean(
            account.energy_j(self.clocks, self.devices_per_worker) / JOULE_PER_KWH for account in accounts
        )
        return {
            "goodput": mean(shares),
            "goodput_min": min(shares),
            "goodput_max": max(shares),
            "again": mean(account.again_s for account in accounts) / wall_s,
            "stopped": mean(account.stopped_s for account in accounts) / wall_s,
            "losses": mean(account.losses for account in accounts),
            "fallbacks": mean(account.fallbacks for account in accounts),
            "energy_kwh": energy_kwh,
            "energy_kwh_per_step": energy_kwh / max(1e-9, mean(shares) * wall_s / self.job(self.cluster).step_s),
        }


def summary(study: Study, runs: Sequence[Mapping[str, Account]]) -> dict[str, dict[str, float]]:
    """Return each policy's figures over all runs, the policy with the highest goodput first."""
    rows = {name: study.row([accounts[name] for accounts in runs]) for name in runs[0]}
    return dict(sorted(rows.items(), key=lambda item: -item[1]["goodput"]))


def report_of(study: Study, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Run the study and its sweeps, and return all that the report shows, as the plain values of `report.json`."""
    return {
        "settings": dict(settings),
        "cluster": asdict(study.cluster),
        "is_beyond_limit": is_beyond_limit(study.cluster.ranks, study.cluster.per_node),
        "days": study.days,
        "seeds": study.seeds,
        "policies": summary(study, study.runs()),
        "by_ranks": _sweep(study, "ranks", _sizes(study)),
        "by_mtbf_h": _sweep(study, "mtbf_h", [study.cluster.mtbf_h * share for share in RATES if study.cluster.mtbf_h]),
        "costs": {
            name: {"change_s": costs.change_s, "source": costs.source, "to_checkpoint": costs.to_checkpoint}
            for name, costs in COSTS.items()
        },
    }


def _sweep(study: Study, name: str, values: Iterable[Any]) -> list[dict[str, Any]]:
    """Return the goodput by policy for each of these values of the cluster's field `name`."""
    points = []
    for value in values:
        cluster = replace(study.cluster, **{name: value})
        rows = summary(study, study.runs(cluster))
        goodput = {policy: row["goodput"] for policy, row in rows.items()}
        is_beyond = is_beyond_limit(cluster.ranks, cluster.per_node)
        points.append({"at": value * study.devices_per_worker, "goodput": goodput, "is_beyond_limit": is_beyond})
    return points


def _sizes(study: Study) -> list[int]:
    """Return the cluster sizes of the sweep, ascending: fractions in whole pipelines, then the size asked for."""
    stages = study.job(study.cluster).work.stages
    ranks = study.cluster.ranks
    smaller = {round(ranks * share) // stages * stages for share in SIZES[:-1]} - {0}
    return [*sorted(size for size in smaller if size < ranks), ranks]


COLUMNS: Mapping[str, str] = {
    "goodput": "{goodput:.2%}",
    "from": "{goodput_min:.2%}",
    "to": "{goodput_max:.2%}",
    "again": "{again:.3%}",
    "stopped": "{stopped:.3%}",
    "losses": "{losses:,.0f}",
    "fallbacks": "{fallbacks:,.0f}",
    "kWh": "{energy_kwh:,.0f}",
    "kWh a step": "{energy_kwh_per_step:,.3f}",
}
PAGE_WIDTH = 160  # characters in a line


def by_policy(title: str, rows: Mapping[str, Mapping[str, float]]) -> Table:
    cells = ((name, *(text.format(**row) for text in COLUMNS.values())) for name, row in rows.items())
    return _table(f"{title}\nSimulated, with our versions of the others' policies", ("policy", *COLUMNS), cells)


def _table(title: str, columns: Sequence[str], rows: Iterable[Sequence[str]], justify: Any = "right") -> Table:
    """Build a table whose first column is aligned left, and whose other columns as `justify` says."""
    first, *others = columns
    shown = (Column(name, justify=justify) for name in others)
    table = Table(first, *shown, title=title, title_justify="left", padding=0)
    for row in rows:
        table.add_row(*map(Text, row))
    return table


def page(report: Mapping[str, Any]) -> str:
    """Return the HTML page of a report from `report_of`."""
    cluster = report["cluster"]
    policies = report["policies"]
    best = next(iter(policies))
    console = Console(record=True, file=io.StringIO(), width=PAGE_WIDTH, highlight=False)
    console.print(
        f"{report['days']:g} days of {cluster['ranks']:,} workers among failures, under a virtual clock, "
        f"{report['seeds']} time{'s' * (report['seeds'] != 1)}. {best} keeps {100 * policies[best]['goodput']:.1f} % "
        "of what the full grid would have done in the time.\n\nAll get the same failures. again: work that "
        "was lost and computed once more; stopped: time without work; fallbacks: to a checkpoint.\n"
    )
    if report.get("is_beyond_limit"):
        console.print(f"This job, and every column with a *, is {BEYOND_LIMIT}.\n")
    console.print(by_policy("By policy", policies))
    sweeps = {"by_ranks": "Goodput by number of devices", "by_mtbf_h": "By hours between a device's failures"}
    for key, title in sweeps.items():
        sweep = report[key]
        rows = ((TITLES.get(name, name), *(f"{point['goodput'][name]:.2%}" for point in sweep)) for name in policies)
        columns = [f"{point['at']:,.0f}{'*' if point.get('is_beyond_limit') else ''}" for point in sweep]
        console.print(_table(title, ("simulated", *columns), rows if sweep else ()))
    costs = ((TITLES.get(name, name), f"{row['change_s']:g} s", row["source"]) for name, row in report["costs"].items())
    console.print(_table("What a change costs, beside the lost work", ("policy", "change", "source"), costs, "left"))
    for title, values in (("The cluster; 0 hours mean never", cluster), ("Asked for", report["settings"])):
        console.print(_table(title, ("", ""), ((name, str(value)) for name, value in values.items())))
    return console.export_html()
