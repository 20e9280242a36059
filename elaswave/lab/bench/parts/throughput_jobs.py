"""A part of `throughput`: whole jobs of real processes, with a straggler, after a failure, and after scale-out.

Two cores can't run twelve workers at full speed, so each layer sleeps for the time that it would take on a device.
All else is real: detection, planning, migration, messages, snapshots and the commit of each step.

As a program, this is a worker of ElasWave's jobs.

The manual's three pairs of jobs with and without DVFS ran on a busy machine. No clock changes in a healthy job.
Sharing the cores favours fewer workers by a few percent.
"""

import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any

from elaswave.base.grouping import grouped
from elaswave.config import Config, Schedule, from_mapping, load_command
from elaswave.config.readers import note_as_read
from elaswave.engines.pipeline.dvfs.governor import Governor
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.engines.selection import pipeline_of
from elaswave.errors import BenchError
from elaswave.job import join
from elaswave.lab.bench.harness.jobs import FaultKind, LoggedCommit, LoggedJob, Processes
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import PROGRESS
from elaswave.lab.bench.parts.mttr_contenders import CONTENDERS
from elaswave.lab.bench.parts.mttr_contenders import TORCHFT as TORCHFT_DEFAULT
from elaswave.lab.bench.workloads import fixed_time, fixed_time_layers
from elaswave.lab.bench.workloads.pipeline_loop import pipeline_steps
from elaswave.lab.policies import WITH_DVFS
from elaswave.lab.simulator.goodput import OURS
from elaswave.lab.simulator.pipeline import Grid
from elaswave.reports.history import config_toml
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind

HEALTHY = "healthy"
STRAGGLER = "one at half speed"
FAILURE = "after a failure"
SCALE_OUT = "after scale-out"
VICTIM = 3  # the rank that is slow, and then fails
JOINERS = 3
SLOW_REPORTS = 2
SETTLING_STEPS = {HEALTHY: 1, STRAGGLER: SLOW_REPORTS + 3, FAILURE: 2, SCALE_OUT: 2}
"""Steps that aren't timed: until a straggler is found, the state has moved, and the clocks are set."""
TIMED_STEPS = 3
TIMEOUT_S = 240.0


@dataclass(frozen=True, slots=True, kw_only=True)
class PacedContender:
    settings: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)  # by section of the config
    is_torchft: bool = False  # its own code, which has no pipelines
    meets_failure_only: bool = False  # our versions of policies know no more than that


RECYCLE_POLICY = "recycle's policy"
TORCHFT_POLICY = "torchft's policy"
TORCHFT = "torchft"
PACED_CONTENDERS = {
    OURS: PacedContender(),
    WITH_DVFS: PacedContender(settings={"dvfs": {"backend": "simulated"}}),
    RECYCLE_POLICY: PacedContender(settings={"planner": {"policy": "recycle"}}, meets_failure_only=True),
    TORCHFT_POLICY: PacedContender(settings={"planner": {"policy": "torchft"}}, meets_failure_only=True),
    TORCHFT: PacedContender(is_torchft=True),
}


def capacities(workers: int) -> dict[str, float]:
    """Return for each phase what its workers could compute, counted in healthy workers."""
    return {HEALTHY: workers, STRAGGLER: workers - 0.5, FAILURE: workers - 1, SCALE_OUT: workers - 1 + JOINERS}


def config_of(grid: Grid, schedule: Schedule, contender: PacedContender) -> Config:
    """Return the config of a contender's endless job on this grid, with sleeping layers and without standbys."""
    values = grid.config(schedule, fluid=grid.stages > 1).model_dump(mode="json")
    values["model"] |= {"name": f"{fixed_time_layers.__name__}:OnDevice", "layers": grid.layers}
    values["data"]["source"] = f"{fixed_time_layers.__name__}:Numbers"
    values["training"]["steps"] = 1_000_000
    values["planner"] |= {"measure_steps": 1, "slow_reports": SLOW_REPORTS}
    values["elasticity"] |= {"spares": 0, "recheck": 0.0}  # a few timed steps must not be among the few checked ones
    for section, changes in contender.settings.items():
        values[section] |= changes
    return from_mapping(values)


class ForkedJob(LoggedJob):
    """Workers of ElasWave that are forked from a warm process; none is replaced."""

    def __init__(self, config: Config, workers: int, starter: Starter) -> None:
        super().__init__(config, workers, "")
        self._starter = starter

    def start(self, processes: Processes, fault_kind: FaultKind) -> None:
        """Start the job's workers from the fork server; they end when `processes` is closed."""
        self._read_events_from(processes.folder / "job")
        config = config_toml(self._config.model_dump(mode="json"))
        job = LocalJob(self._starter, self.folder, config=config, workers=self._workers, module=__name__)
        self._job = processes.enter_context(job)

    def commits(self) -> list[LoggedCommit]:
        """Return all commits so far. Raises BenchError if a worker has ended other than by SIGKILL."""
        while self._job.running and (ended := self._job.ended(0)) is not None:
            if (status := ended[2]) != -signal.SIGKILL:
                raise BenchError(f"a worker ended with {status}\n{self._job.log()}")
        return super().commits()

    def _observe(self, event: RawEvent) -> None:
        if event["kind"] == Kind.STEP_COMMITTED:
            super()._observe(event)

    def _end_nodes(self, processes: Processes, fault_kind: FaultKind, pids: Mapping[int, int]) -> float:
        """SIGKILL only these workers, as their node is a thread of this process; return the first kill's wall time."""
        return min(processes.send(pid, signal.SIGKILL) for pid in pids.values())

    def _add_worker(self, processes: Processes) -> None:
        self._job.add_node()


def measure(name: str, grid: Grid, schedule: Schedule, starter: Starter) -> Iterator[tuple[str, float]]:
    """Run one contender's job through its phases, and yield each phase with its micro-batches per second.

    Raises BenchError if the job doesn't get through them.
    """
    contender = PACED_CONTENDERS[name]
    config = config_of(grid, schedule, contender)
    if contender.is_torchft:
        job = CONTENDERS[TORCHFT_DEFAULT].make(config, grid.ranks, 1)  # tuned, it times out on the straggler
    else:
        job = ForkedJob(config, grid.ranks, starter)
    with Processes() as processes:

        def time_phase(phase: str, workers: int) -> tuple[str, float]:
            PROGRESS.report(f"{grid.replicas}x{grid.stages}, {name}: {phase}")
            since = time.time()
            step_s = processes.wait(lambda: settled_step_s(job.commits(), since, workers, phase), TIMEOUT_S, phase)
            # each replica of torchft keeps its batch, so the global batch follows their number
            return phase, grid.micro_batches * (workers / grid.ranks if contender.is_torchft else 1) / step_s

        job.start(processes, FaultKind.NODE)
        yield time_phase(HEALTHY, grid.ranks)
        pids = {commit.slot: commit.pid for commit in job.commits()}
        for pid in pids.values():
            processes.watch(pid)
        if not contender.meets_failure_only:
            processes.send(pids[VICTIM], fixed_time.HALF_SPEED)
            yield time_phase(STRAGGLER, grid.ranks)
        job.inject(processes, FaultKind.NODE, {VICTIM: pids[VICTIM]})
        yield time_phase(FAILURE, grid.ranks - 1)
        if not contender.meets_failure_only:
            for _ in range(JOINERS):
                job.inject(processes, FaultKind.JOIN, {})
            yield time_phase(SCALE_OUT, grid.ranks - 1 + JOINERS)


def settled_step_s(commits: Sequence[LoggedCommit], since: float, workers: int, phase: str) -> float | None:
    """Return the median step time in a phase that began at the wall time `since`; None while it has too few steps.

    Only steps that exactly `workers` workers committed count, and the phase's first `SETTLING_STEPS` are skipped.
    """
    by_step = grouped((commit.step, commit.t) for commit in commits if commit.t > since)
    ends = [max(times) for times in by_step.values() if len(times) == workers][SETTLING_STEPS[phase] - 1 :]
    if len(ends) <= TIMED_STEPS:
        return None
    return median(later - earlier for earlier, later in pairwise(ends[: TIMED_STEPS + 1]))


def _train(config: Config) -> None:
    """Train as one worker of a timed job, with layers that sleep for their time on the simulated device."""
    note_as_read(config.model)
    with join(config) as job:
        model = job.pipeline(fixed_time_layers.OnDevice(config.model, backward=1), fixed_time_layers.Numbers(config))
        _follow_clock(pipeline_of(job).governor)
        model.parts.stage.backward_weight = _with_fixed_time(model.parts.stage.backward_weight)
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for _ in pipeline_steps(job, model, optimizer):
            continue


def _follow_clock(governor: Governor) -> None:
    """Make the layers' sleep follow the GPU frequency that the DVFS governor sets, and slow down nothing else.

    The throttle would also stretch Python's time and the waits for a core, and only for the contender with DVFS.
    """
    governor.throttled = lambda mark_part, device, note_idle: mark_part
    fixed_time.DEVICE.clock_slowdown = lambda: governor.slowdown


def _with_fixed_time(backward_weight: Callable[[int, int, int], None]) -> Any:
    """Wrap the weight-gradient half of a backward pass, so that it takes its time on the simulated device.

    The pipeline may postpone that half, which doesn't run through the model's code.
    """

    def timed_backward_weight(micro_batch: int, start: int, stop: int) -> None:
        began_s = time.monotonic()
        backward_weight(micro_batch, start, stop)
        fixed_time.DEVICE.sleep_until_done(began_s, (stop - start) * fixed_time_layers.DEVICE_LAYER_S)

    return timed_backward_weight


if __name__ == "__main__":
    _train(load_command(sys.argv[1:], __name__))
