"""One job under faults of every kind for a long time: whether it keeps its bits, its pace and its memory.

One worker and its agent are spared until the last tenth of the time: what they take must not grow.
"""

import argparse
import json
import os
import random
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Any

from elaswave.base import processes
from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.formatting import time_left
from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.faults.checker import digests
from elaswave.lab.bench import train
from elaswave.lab.bench.harness.jobs import Processes, rendezvous, torchrun_arguments
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import PROGRESS, Result, at_least, at_most, summary
from elaswave.lab.bench.parts.soak_leaks import Sample, resource_growth, sample_process
from elaswave.launch import launch_settings
from elaswave.reports.history import build_history
from elaswave.reports.mttr import MeasuredRecovery, recoveries
from elaswave.reports.state import RunState
from elaswave.run import run_folder
from elaswave.run.event_fields import FaultInjected
from elaswave.run.event_files import Follower, JsonlSink
from elaswave.run.events import Kind, Phase, Recorder
from elaswave.run.telling import FOLLOWED_VARIABLE

NODES = 2
WORKERS = 4
STEPS = 10_000_000
LEASE_S = 2.0
RECOVERY_S = 0.2  # about what one takes; in this time a second worker may be lost
FINAL_SHARE = 0.1  # in this last part of the time nobody is spared
TIMEOUT_S = 240.0  # for anything that a job of this size does, on a machine that others use, too
RECOVERED_STEPS = (
    2  # steps that every member must have committed before the next fault: then all snapshots are complete
)
SAMPLE_S = 2.0
WARM_UP_RECOVERIES = 60
"""Recoveries after which a process has met every size of buffer that it needs, and the interpreter's own caches, which
keep names of attributes and tuples for later, are nearly full."""
RECOVERIES = 300
FULL_SIZE = "the goals for recoveries and memory need --minutes 12"
KIB_PER_RECOVERY = 4.0
REFERENCE_TIMEOUT_S = 600.0


KILL_AGAIN = "kill again"
FREEZE = "freeze"
LEAVE = "leave"
PAUSE = "pause node"
FAULT_KINDS = {
    "kill": (50, 1, signal.SIGKILL),
    "kill two": (15, 2, signal.SIGKILL),  # at once
    KILL_AGAIN: (15, 2, signal.SIGKILL),  # the second one in the recovery from the first
    "stop": (6, 1, signal.SIGSTOP),  # for good
    "hang": (2, 1, signal.SIGUSR2),  # its main thread hangs, its heartbeats go on
    FREEZE: (8, 1, signal.SIGSTOP),  # and SIGCONT before anybody may take it for dead
    "kill node": (2, 0, signal.SIGKILL),  # all workers of an agent end with it; another agent comes
    LEAVE: (1, 0, signal.SIGTERM),  # a node leaves as planned, another one comes
    PAUSE: (1, 0, signal.SIGSTOP),  # an agent is stopped until the others go on without it, and then continued
}
"""By kind of fault: how often it is drawn, in percent; how many workers it hits, 0 for a whole node; and its signal."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=1.0, help=f"how long faults go on (default 1; {FULL_SIZE})")
    parser.add_argument("--every", type=float, default=2.0, help="seconds between faults at least (default 2)")
    parser.add_argument("--seed", type=int, default=1, help="of what happens (default 1)")
    kinds = parser.add_mutually_exclusive_group()
    kinds.add_argument("--sharded", action="store_true", help="train a loop whose model FSDP2 has sharded")
    kinds.add_argument("--tensor", type=int, choices=(1, 2, 4), default=1, help="parallelism.tensor (default 1)")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help="where to make the run folder (default runs)")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds: its start, the faults, and a quarter more for the reference run."""
    return 30 + 75 * arguments.minutes


def run(arguments: argparse.Namespace) -> Result:
    """Inject faults into one job for the given time, then compare all its steps bitwise with one worker's."""
    if arguments.minutes <= 0:
        raise ConfigError("--minutes", arguments.minutes, "give more than 0")
    folder = run_folder.create(Path(arguments.runs), "soak", option="--runs")
    args, variables = _program("Sleepy", STEPS, folder, arguments)
    counts = dict.fromkeys(FAULT_KINDS, 0)
    with Processes() as job_processes:
        job = SoakJob(folder, job_processes, args, variables)
        PROGRESS.partial_result = lambda: _result(
            arguments, job, 0, counts, job.num_leftover_processes(), job.mismatches
        )
        PROGRESS.report("starting the job")
        job.start()
        spared_pid = _inject_faults(job, arguments, random.Random(arguments.seed), counts)
        num_leftover = job.stop()
    PROGRESS.report(f"{max(job.digests)} steps again, by one worker that nobody harms")
    wrong_steps = job.mismatches | _steps_differing_from_reference(folder, job.digests, arguments)
    return _result(arguments, job, spared_pid, counts, num_leftover, wrong_steps)


def _program(
    model: str, steps: int, folder: Path, arguments: argparse.Namespace
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the workers' command and environment variables. The learning rate doesn't depend on the run's length."""
    values = {
        "model": {"name": f"elaswave.lab.bench.workloads.fixed_time_layers:{model}", "layers": 2},
        "data": {"source": "elaswave.lab.bench.workloads.fixed_time_layers:Numbers"},
        "training": {"steps": steps, "train_batch_size": 16, "micro_batch_size": 2},
        "optimizer": {"schedule": "constant", "lr": 1e-4, "warmup_steps": 2},
        "parallelism": {"tensor": arguments.tensor},
        "elasticity": _ELASTICITY,
        "run": {"progress": False, "callbacks": ["elaswave.lab.bench.workloads.fixed_time_layers:Obedient"]},
    }
    return train.program("sharded" if arguments.sharded else "layers", from_mapping(values), folder)


_ELASTICITY = {"hang_s": 2, "hang_factor": 4, "collective_timeout_s": 40, "wait_for_workers_s": 60, "young_s": 0}
_ELASTICITY |= {"heartbeat_s": 0.1, "suspicion_s": LEASE_S}


def _inject_faults(job: SoakJob, arguments: argparse.Namespace, rng: random.Random, counts: dict[str, int]) -> int:
    """Inject faults until the time is up, count them in `counts`, and return the pid of the worker that was spared."""
    seconds = 60 * arguments.minutes
    spared_pid = job.members[max(job.members)]
    deadline = Deadline(seconds)
    while not deadline.passed():
        pause = Deadline(arguments.every)
        spares_nobody = deadline.left_s() < FINAL_SHARE * seconds
        spared_node = job.node_of(spared_pid)
        ranks = sorted(rank for rank, pid in job.members.items() if spares_nobody or pid != spared_pid)
        kind = rng.choices(list(FAULT_KINDS), [weight for weight, _, _ in FAULT_KINDS.values()])[0]
        victims = rng.sample(ranks, FAULT_KINDS[kind][1])  # as many as this kind hits; none for a node's fault
        job.inject(kind, victims, rng.choice([node for node in job.nodes if spares_nobody or node != spared_node]), rng)
        counts[kind] += 1
        left = time_left(deadline.left_s())
        PROGRESS.report(f"{sum(counts.values())} faults, {job.recoveries} recoveries; {left} left")
        job.wait_until(pause.passed, "the next fault is due")
    return spared_pid


def _steps_differing_from_reference(
    folder: Path, faulty_digests: Mapping[int, str], arguments: argparse.Namespace
) -> set[int]:
    """Repeat the training on one worker or group without faults, and return the steps whose digests differ."""
    last = max(faulty_digests)
    args, variables = _program("Awake", last, folder / "unharmed", arguments)
    reference_job = partial(LocalJob, config="", workers=arguments.tensor, script=("-m", *args), variables=variables)
    with closing(Starter()) as starter, reference_job(starter, folder / "unharmed") as job:
        job.wait(REFERENCE_TIMEOUT_S)
        expected = digests(job.folder)
    return {step for step in range(1, last + 1) if faulty_digests.get(step) != expected[step]}


class SoakJob:
    """A job on nodes of equally many workers, in which every failed worker or node is replaced.

    `args`: module and arguments that each worker runs, with these `variables`.
    `mismatches`: steps that two workers have reported different digests for. `events`: all but those of the parts of
    steps.
    """

    def __init__(
        self, folder: Path, job_processes: Processes, args: Sequence[str], variables: Mapping[str, str]
    ) -> None:
        """Prepare the job without starting it. `folder` is its run folder; `job_processes` will own its processes."""
        self._args = args
        self._variables = variables
        self.folder = folder
        self._processes = job_processes
        self._port = launch_settings.free_port()
        self.node_of = job_processes.parent_name
        self.nodes: list[str] = []
        self._numbers = iter(range(10**6))
        self._event_reader = Follower(folder)
        self._state = RunState()
        self._recorder = Recorder((JsonlSink(folder, node_id="soak"),), {"pid": os.getpid()})
        self._commits: dict[int, list[float]] = {}  # the times of each worker's commits, by pid
        self._view_t = self._sample_at = 0.0  # wall times of the last view and of the next sample
        self._member_pids = set[int]()  # the pids of all workers that have been members
        self._epochs = set[int]()  # the view numbers of the recoveries
        self.digests: dict[int, str] = {}  # of the state, by step
        self.mismatches: set[int] = set()
        self.events: list[Mapping[str, Any]] = []
        self.samples: list[Sample] = []

    @property
    def members(self) -> dict[int, int]:
        return {slot.rank: slot.pid for slot in self._state.members if slot.pid}

    @property
    def recoveries(self) -> int:
        """The number of recoveries so far, without the first one, which is the job's start."""
        return max(0, len(self._epochs) - 1)

    def start(self) -> None:
        for _ in range(NODES):
            self._start_node()
        self._wait_until_recovered(0.0)

    def _start_node(self) -> None:
        """Start one more torchrun with its workers and a standby, which joins the job or helps to begin it."""
        name = f"node-{next(self._numbers)}"
        node_options = rendezvous(self._port, self.folder.name, f"{1 if self.nodes else NODES}:1000")
        environment = {
            **self._variables,
            run_folder.RUN_FOLDER_VARIABLE: str(self.folder),
            launch_settings.ELASTICITY_VARIABLE: json.dumps(_ELASTICITY),
            launch_settings.SPARES_VARIABLE: "1",
            launch_settings.GRACE_VARIABLE: "0.05",
            FOLLOWED_VARIABLE: "1",
        }
        arguments = torchrun_arguments(WORKERS, *self._args, node_options=node_options)
        self._processes.start(name, "torch.distributed.run", arguments, environment)
        self.nodes.append(name)

    def stop(self) -> int:
        """End the job as planned with SIGTERM, and return how many of its processes are left."""
        for node in self.nodes:
            self._processes.signal(node, signal.SIGTERM)
        self.wait_until(lambda: all(self._processes.ended(node) is not None for node in self.nodes), "the job ends")
        self._recorder.close()
        return self.num_leftover_processes()

    def num_leftover_processes(self) -> int:
        """Return how many processes that have been members are still there."""
        return sum(processes.started_ticks(pid) > 0 for pid in self._member_pids)

    def wait_until(self, done: Callable[[], bool], description: str) -> None:
        """Read events and sample the processes until `done` returns true. Raises BenchError if that takes too long.

        `description` says in that error what was waited for.
        """

        def poll() -> bool | None:
            events = self._event_reader.poll()
            self._state.observe_all(events)
            for event in events:
                self._observe(event)
            if (now := SYSTEM.wall()) >= self._sample_at:
                self._sample_at = now + SAMPLE_S
                self._sample(now)
            return done() or None

        self._processes.wait(poll, TIMEOUT_S, f"{self.folder}: {description}")

    def _observe(self, event: Mapping[str, Any]) -> None:
        """Keep an event, and track members, recoveries, commits, and steps whose digests differ between workers."""
        kind = event["kind"]
        if kind == Kind.SPAN and event["name"] not in tuple(Phase):
            return
        self.events.append(event)
        if kind == Kind.VIEW:
            self._member_pids |= {pid for _, _, pid in event["members"]}
            self._view_t = event["t"]
        elif kind == Kind.RECOVERY:
            self._epochs.add(event["epoch"])
        elif kind == Kind.STEP_COMMITTED:
            self._commits.setdefault(event["pid"], []).append(event["t"])
            if self.digests.setdefault(event["step"], event["digest"]) != event["digest"]:
                self.mismatches.add(event["step"])

    def _sample(self, now: float) -> None:
        """Record the memory, files and threads of every worker and agent, to find leaks over the run.

        Workers are then signalled to give back free memory.
        """
        roles = dict.fromkeys(self.members.values(), "worker")
        roles |= {process.pid: "agent" for process in self._state.agents.values()}
        samples = [sample for pid, role in roles.items() if (sample := sample_process(now, pid, role, self.recoveries))]
        self.samples += samples
        with (self.folder / "vitals.jsonl").open("a") as file:
            file.writelines(json.dumps(sample) + "\n" for sample in samples)
        for pid in self.members.values():  # free memory is given back before the next sample
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGRTMIN)

    def _wait_until_recovered(self, since: float) -> None:
        """Wait until all ranks have a worker, and each of these has committed steps since then."""

        def has_recovered() -> bool:
            """Return whether all ranks have committed `RECOVERED_STEPS` steps since the fault and the last view."""
            start = max(since, self._view_t)
            last_commits = [self._commits.get(pid, [])[-RECOVERED_STEPS:] for pid in self.members.values()]
            return len(last_commits) == NODES * WORKERS and all(
                len(times) == RECOVERED_STEPS and times[0] > start for times in last_commits
            )

        self.wait_until(has_recovered, "all workers train")

    def inject(self, kind: str, ranks: Sequence[int], node: str, rng: random.Random) -> None:
        """Inject a fault into these ranks, or into `node` without any, and wait until all ranks train again."""
        since = SYSTEM.wall()
        members = self.members
        victims = {rank: members[rank] for rank in ranks}
        if not ranks:
            victims = {rank: pid for rank, pid in members.items() if self.node_of(pid) == node}
        if kind not in (LEAVE, FREEZE):  # these must not cost a worker, so a failure after them counts as unplanned
            for rank, pid in victims.items():
                step = max(self.digests, default=0) + 1
                self._recorder.emit(FaultInjected, what=kind, target_rank=rank, target_pid=pid, step=step, phase=None)
        for number, pid in enumerate(victims.values() if ranks else ()):
            if number and kind is KILL_AGAIN:
                time.sleep(RECOVERY_S * rng.random())
            with suppress(ProcessLookupError):
                os.kill(pid, FAULT_KINDS[kind][2])  # this kind's signal
        if kind is FREEZE:
            time.sleep(0.3 * LEASE_S)
            os.kill(next(iter(victims.values())), signal.SIGCONT)
        elif ranks:
            self.wait_until(lambda: not {*victims.values()} & {*self.members.values()}, f"{kind} is noticed")
        else:
            self._fail_node(kind, node, {*victims.values()})
        self._wait_until_recovered(since)

    def _fail_node(self, kind: str, node: str, workers: set[int]) -> None:
        """Signal a node's agent, wait until the others go on without it, and start a new node if it has ended."""
        self._processes.signal(node, FAULT_KINDS[kind][2])  # this kind's signal
        self.wait_until(lambda: not workers & {*self.members.values()}, f"{kind}: the others go on")
        if kind is PAUSE:  # the agent wakes up to find itself dropped from the job, and rejoins or ends
            self._processes.signal(node, signal.SIGCONT)

        def has_ended_or_rejoined() -> bool:
            return self._processes.ended(node) is not None or node in map(self.node_of, self.members.values())

        self.wait_until(has_ended_or_rejoined, f"{kind}: the node ends or is back")
        if self._processes.ended(node) is not None:
            self.nodes.remove(node)
            self._start_node()


def _result(
    arguments: argparse.Namespace,
    job: SoakJob,
    spared_pid: int,
    counts: Mapping[str, int],
    num_leftover: int,
    wrong_steps: set[int],
) -> Result:
    """Build the bench's result: recoveries by cause, throughput, leaks of the oldest processes, and the targets.

    `spared_pid` is the pid of the worker that faults avoided, `counts` has the faults by kind, `num_leftover` is the
    number of processes left behind, and `wrong_steps` has the steps whose digests differ.
    """
    history = build_history(job.events)
    measured = recoveries(history)
    unplanned = [recovery for recovery in measured if not {*recovery.cause.split(", ")} & FAULT_KINDS.keys()]
    seconds = history.commits[-1].t - history.commits[0].t
    times = sorted(event["step_s"] for event in job.events if event["kind"] == Kind.STEP_COMMITTED)
    figures: dict[str, float] = {
        "recoveries": job.recoveries,
        "workers_lost": sum(member.lost for member in history.members),
        "lost_without_a_fault": len(unplanned),
        "steps": len(job.digests),
        "steps_per_s": len(job.digests) / seconds,
        "healthy_steps_per_s": 1 / times[len(times) // 2],
        "steps_that_differ": len(wrong_steps),
        "processes_left": num_leftover,
    }
    targets = [
        at_least("recoveries in one job", job.recoveries, RECOVERIES),
        at_most("steps that are not those of one unharmed worker", len(wrong_steps), 0),
        at_most("recoveries from losses without a fault", len(unplanned), 0),
        at_most("processes left behind", num_leftover, 0),
    ]
    oldest: dict[str, dict[str, float]] = {}
    for _, process_samples in groupby(sorted(job.samples, key=itemgetter("pid")), itemgetter("pid")):
        samples = list(process_samples)
        usage_growth = resource_growth(samples, WARM_UP_RECOVERIES)
        role = f"oldest {samples[0]['role']}"
        if (
            usage_growth
            and usage_growth["recoveries_lived_through"] >= oldest.get(role, usage_growth)["recoveries_lived_through"]
        ):
            oldest[role] = usage_growth
    for name, usage in oldest.items():
        targets.append(at_most(f"{name}: memory per recovery, KiB", usage["memory_per_recovery_kib"], KIB_PER_RECOVERY))
        increase = {kind: usage[f"{kind}_last"] - usage[f"{kind}_first"] for kind in ("files", "threads")}
        targets += [at_most(f"{name}: more {kind} at the end", count, 0) for kind, count in increase.items()]
    return Result(
        bench="soak",
        config={
            "minutes": arguments.minutes,
            "seed": arguments.seed,
            "tensor": arguments.tensor,
            "nodes": NODES,
            "workers_per_node": WORKERS,
            "done": dict(counts),
            "spared_pid": spared_pid,
        },
        contenders=summary({"job": figures, **by_cause(measured), **oldest}),
        targets=targets,
        notes=[
            f"events, and what every process took every two seconds (vitals.jsonl): {job.folder}",
            f"every recovery with its phases: elaswave report {job.folder}",
            *([FULL_SIZE] if job.recoveries < RECOVERIES else []),
            *(f"unplanned loss in epoch {recovery.epoch}: {recovery.cause}" for recovery in unplanned),
        ],
    )


def by_cause(measured: Sequence[MeasuredRecovery]) -> dict[str, dict[str, list[float]]]:
    """Return the times of completed recoveries, grouped by cause, with the most frequent cause first."""
    causes: dict[str, list[dict[str, float]]] = {}
    for recovery in measured:
        if recovery.mttr_s is not None:
            times = {"mttr_s": recovery.mttr_s, **{f"{phase}_s": recovery.phases_s[phase] for phase in Phase}}
            causes.setdefault(recovery.cause, []).append({**times, "redo_s": recovery.redo_s or 0.0})
    ordered = sorted(causes.items(), key=lambda item: -len(item[1]))
    return {f"after: {cause}": {name: [row[name] for row in rows] for name in rows[0]} for cause, rows in ordered}
