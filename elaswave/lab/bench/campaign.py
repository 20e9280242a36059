"""Runs of the equivalence campaign: what a seed stands for, and whether the wounded run has the bits of one worker."""

import random
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.config import Config, Precision, Schedule, SnapshotMode, Transport, ZeroLayout, from_mapping
from elaswave.errors import BenchError
from elaswave.faults import kinds
from elaswave.faults.checker import check, violations
from elaswave.faults.fault import Fault
from elaswave.faults.orders import release
from elaswave.faults.scenario import What, scenario_toml
from elaswave.lab.bench import train
from elaswave.lab.bench.miniature import MiniJob, Starter
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, Phase, StepPart
from elaswave.run.monitor.history import History
from elaswave.run.monitor.runs import read_history

# Random schedules of kills, hangs, leaves and joins that a job must survive: a pure function of a seed. Now and then
# workers are held at a point until the job has seen all that happens outside them, so that the members are known when
# the next fault strikes.

HOLD_AT = StepPart.BACKWARD
"""Every member passes it in every step, looks at its messages behind it, and only then tells whether it has seen a new
view, and whether it leaves."""
PARTS = tuple(StepPart)
PHASES = tuple(Phase)
GUESTS_MAX = 2
EXTRA_MAX = 2  # workers that may come in addition to those that the job began with
STOP_SHARE = 0.22
NTH_MAX = 4  # of its micro-batches, the last in which a victim is hurt
PAIR_SHARE = 0.55
ARRIVAL_SHARE = 0.35
LEAVE_SHARE = 0.12
JOIN_SHARE = 0.12
START_SHARE = 0.25
GATHER_SHARE = {False: 0.75, True: 0.25}
"""How often it is waited for those who come, by whether there is a recovery at hand that can be disturbed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """Workers are started once the step before is committed, or as soon as a fault of this step has ended a worker."""

    step: int
    after_loss: bool = False
    ranks: tuple[int, ...] = ()
    newcomers: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Leave:
    """The node of a worker, which has no other, leaves as on SIGTERM, once the step before has been committed."""

    step: int
    rank: int


@dataclass(slots=True, kw_only=True)
class FaultSchedule:
    """What happens in a run; the last `guests` workers have a node of their own each."""

    workers: int
    guests: int
    steps: int
    faults: list[Fault] = field(default_factory=list)
    starts: list[Start] = field(default_factory=list)
    leaves: list[Leave] = field(default_factory=list)


def random_faults(seed: int, workers: int, steps: int, *, faults: int, copies: int = 2) -> FaultSchedule:
    """Draw a schedule; seeds in a row go through all points of steps and recoveries.

    At no time are more members lost than copies make up for: what is lost from one commit to the next counts
    together. One member is never lost. Needs at least 2 workers and 4 steps.
    """
    writer = _ScheduleWriter(random.Random(f"{seed} {workers} {steps}"), seed, workers, steps, faults, copies)
    for step in range(1, steps + 1):
        writer.step = step
        writer.write()
    return writer.plan


class _ScheduleWriter:
    def __init__(self, rng: random.Random, seed: int, workers: int, steps: int, wanted: int, copies: int) -> None:
        self.rng = rng
        self.seed = seed
        self.wanted = wanted
        self.copies = copies
        self.plan = FaultSchedule(workers=workers, guests=min(GUESTS_MAX, workers - 2), steps=steps)
        self.step = 0
        self.num_faults = 0
        self.leaving_until = 0
        self.members = set(range(workers))
        self.num_with_state = workers  # members that have the state which the step begins from
        self.guest_ranks = set(range(workers - self.plan.guests, workers))
        self.missing = set[int]()  # ranks that are lost, and nobody has been started for
        self.coming = set[int]()  # ranks for which a worker has been started that may be a member or not
        self.recovering = False  # this step begins with a recovery that no loss has caused
        self.in_doubt = False  # somebody who comes may be lost on arrival, and then comes a step later
        self.replaces_promptly = self.rng.random() < 0.6

    @property
    def losses_allowed(self) -> int:
        """Members that may be lost in this step."""
        return max(0, min(self.copies, self.num_with_state - 1) - (self.step <= self.leaving_until))

    @property
    def is_near_end(self) -> bool:
        """Whether a worker that joins now may get no step to compute."""
        return self.step > self.plan.steps - 2

    def write(self) -> None:
        recovering = self.recovering
        self.recovering = False
        before = len(self.members)
        draw = self.rng.random()
        may_leave = self.guest_ranks & self.members and before > 2 and self.step > self.leaving_until
        # only when no rank waits for its worker, which the newcomer could get in its stead
        may_join = not (self.missing or self.coming) and before < self.plan.workers + EXTRA_MAX
        if self.step == 1:
            if draw < START_SHARE and self.wanted:
                self._strike(recovering=True)
        elif (
            self.coming
            and not self.is_near_end
            and (not self.losses_allowed or self.rng.random() < GATHER_SHARE[recovering])
        ):
            self._wait_for_arrivals()
        elif not self.is_near_end and self._should_refill():
            ranks = self.rng.sample(sorted(self.missing), self.rng.randint(1, len(self.missing)))
            self._start(ranks, after_loss=False)
            self._wait_for_arrivals()
            self.recovering = True
        elif not self.is_near_end and draw < LEAVE_SHARE and may_leave:
            self._leave()
        elif not self.is_near_end and draw < LEAVE_SHARE + JOIN_SHARE and may_join:
            self._join()
        elif self.losses_allowed and self.num_faults < self.wanted:
            self._strike(recovering)
        self.num_with_state = min(before, len(self.members))

    def _should_refill(self) -> bool:
        return bool(self.missing) and (
            len(self.members) == 1 or self.rng.random() < (0.5 if self.replaces_promptly else 0.15)
        )

    def _wait_for_arrivals(self) -> None:
        """Hold members until all who were started are members, too."""
        self._hold()
        if not self.in_doubt:
            self.members |= self.coming
            self.coming = set()
        self.in_doubt = False

    def _hold(self) -> None:
        ranks = tuple(sorted(self.members))
        self.plan.faults.append(kinds.Hold(ranks=ranks, step=self.step, until=self.step, phase=str(HOLD_AT)))

    def _start(self, ranks: Sequence[int], *, after_loss: bool) -> None:
        self.plan.starts.append(Start(step=self.step, ranks=tuple(sorted(ranks)), after_loss=after_loss))
        self.missing -= set(ranks)
        self.coming |= set(ranks)

    def _join(self) -> None:
        self.plan.starts.append(Start(step=self.step, newcomers=1))
        rank = min(set(range(len(self.members) + 1)) - self.members)
        self.coming.add(rank)
        self.guest_ranks.add(rank)
        self._wait_for_arrivals()
        self.recovering = True

    def _leave(self) -> None:
        rank = self.rng.choice(sorted(self.guest_ranks & self.members))
        self.plan.leaves.append(Leave(step=self.step, rank=rank))
        self.members.remove(rank)
        self.guest_ranks.remove(rank)
        self._hold()
        self.leaving_until = self.step + 2
        self.recovering = True

    def _strike(self, recovering: bool) -> None:
        point = self._phase() if recovering and self.rng.random() < 0.6 else self._part()
        pair = self.losses_allowed > 1 and self.num_faults + 1 < self.wanted and self.rng.random() < PAIR_SHARE
        # a member that is lost between two steps may meet those that the step before was to lose
        pair = pair and point is not StepPart.SNAPSHOT
        victims = self.rng.sample(sorted(self.members), 2 if pair else 1)
        self._add(victims[0], point)
        if pair:
            again = self.rng.random()
            # in the recovery that the first causes, at the same point, or anywhere
            other = self._phase() if again < 0.55 else point if again < 0.75 else self._part()
            self._add(victims[1], other)
        self.members -= set(victims)
        self.missing |= set(victims)
        if self.is_near_end or not (self.replaces_promptly or self.rng.random() < 0.4):
            return
        ranks = victims if self.rng.random() < 0.8 else victims[:1]
        self._start(ranks, after_loss=True)
        if self.num_faults < self.wanted and self.rng.random() < ARRIVAL_SHARE:
            self._add(self.rng.choice(ranks), self._phase(), newcomer=True)
            self.in_doubt = True

    def _add(self, rank: int, point: StepPart | Phase, *, newcomer: bool = False) -> None:
        kind = kinds.Stop if self.rng.random() < STOP_SHARE else kinds.Kill
        nth = self.rng.randint(1, NTH_MAX) if point in (StepPart.FORWARD, StepPart.BACKWARD) else 1
        until = None if newcomer else self.step
        fault = kind(ranks=(rank,), step=self.step, until=until, phase=str(point), nth=nth, newcomer=newcomer)
        self.plan.faults.append(fault)
        self.num_faults += 1

    def _part(self) -> StepPart:
        return PARTS[(3 * self.seed + self.num_faults) % len(PARTS)]

    def _phase(self) -> Phase:
        return PHASES[(2 * self.seed + self.num_faults) % len(PHASES)]


LOOK_S = 0.02


class Conductor:
    """Starts workers, tells nodes to leave, and only then lets go of those who are held.

    `tally`: how often what was done to the run: "faults", which are "kills" and "hangs", and how many of them
    "in_recovery"; "leaves"; "joins", without replacements; "unplanned" ends of workers. `points`: how often faults
    struck where, such as "kill at forward".
    """

    def __init__(self, job: MiniJob, schedule: FaultSchedule) -> None:
        self._job = job
        self._starts = list(schedule.starts)
        self._leaves = list(schedule.leaves)
        # by the number of a fault, the step in which it holds workers until all that is to happen outside by then has
        self._holds = {
            number: fault.step for number, fault in enumerate(schedule.faults) if isinstance(fault, kinds.Hold)
        }
        self._follower = Follower(job.folder)
        self._step = 0
        self._victims: dict[int, int] = {}  # by pid, the step of its fault
        self._steps_with_losses = set[int]()
        self._committed = set[int]()  # pids that have committed a step
        self._started_later = set[int]()  # pids
        self._ranks: dict[int, int] = {}  # by pid
        self._free_local_ranks: dict[int, int] = {}  # by the rank of a lost worker
        self._to_replace: dict[int, int] = {}  # by rank, the step in which it is to be lost
        self.tally = Counter[str]()
        self.points = Counter[str]()

    def run(self, timeout_s: float) -> None:
        """Start the job and see it through; raises BenchError when it was not done in time, or a worker failed."""
        deadline = Deadline(timeout_s)
        self._job.start()
        while self._job.running:
            if deadline.passed():
                self._job.show_stacks()
                raise BenchError(f"not done in {timeout_s:g} s, the last step is {self._step}")
            self._observe(self._follower.poll())
            ended = self._job.ended(LOOK_S)
            while ended is not None:
                self._observe(self._follower.poll())
                self._on_worker_end(*ended)
                ended = self._job.ended(0.0)
            self._do_what_is_due()

    def _observe(self, events: Iterable[Mapping[str, Any]]) -> None:
        for event in events:
            kind = event.get("kind")
            if kind == Kind.STEP_COMMITTED:
                self._step = max(self._step, int(event["step"]))
                self._committed.add(int(event["pid"]))
            elif kind == Kind.JOINED:
                self._ranks[int(event["pid"])] = int(event["rank"])
            elif kind == Kind.FAULT and event["what"] != What.HOLD:
                self._victims[int(event["target_pid"])] = int(event["step"])
                how = "kills" if event["what"] == What.KILL else "hangs"
                self.tally.update({"faults": 1, how: 1, "in_recovery": int(event["phase"] in list(Phase))})
                self.points[f"{event['what']} at {event['phase']}"] += 1
            elif kind == Kind.LEFT and event.get("reason") == "asked to leave":
                self.tally["leaves"] += 1

    def _on_worker_end(self, pid: int, local_rank: int, status: int) -> None:
        if status == 0 or self._job.service.finished:
            return
        if status > 0 and status != EXIT_FENCED:
            raise BenchError(f"worker {pid} ended with status {status}")
        planned = pid in self._victims
        self.tally["unplanned"] += not planned
        arriving = pid in self._started_later and pid not in self._committed
        if planned:
            self._steps_with_losses.add(self._victims[pid])
        if arriving or not planned:
            self._started_later.add(self._job.spawn(local_rank))
        else:
            self._free_local_ranks[self._ranks[pid]] = local_rank

    def _do_what_is_due(self) -> None:
        view = self._job.service.view
        if view is None or view.finished:
            return
        for start in list(self._starts):
            is_lost = start.after_loss and start.step in self._steps_with_losses
            if self._step >= start.step - (not start.after_loss) or is_lost:
                self._starts.remove(start)
                self._to_replace |= dict.fromkeys(start.ranks, start.step)
                self._started_later |= {self._job.add_node() for _ in range(start.newcomers)}
                self.tally["joins"] += start.newcomers
        for rank, step in list(self._to_replace.items()):
            if rank in self._free_local_ranks:
                self._started_later.add(self._job.spawn(self._free_local_ranks.pop(rank)))
                del self._to_replace[rank]
            elif self._step > step:  # the loss has not happened in its step
                del self._to_replace[rank]
        for leave in [leave for leave in self._leaves if self._step >= leave.step - 1]:
            self._leaves.remove(leave)
            for pid in [member.pid for member in view.members if member.rank == leave.rank]:
                self._job.leave(pid)
        if self._job.settled:
            first = min((item.step for item in (*self._starts, *self._leaves)), default=self._step + 2)
            for number in [n for n, step in self._holds.items() if step <= self._step + 1 and step < first]:
                del self._holds[number]
                release(self._job.folder, number)


STEPS = 24
RUN_TIMEOUT_S = 300.0
SUSPICION_S = 2.0
MODELS: Mapping[str, Mapping[str, Mapping[str, Any]]] = {
    "gpt": {},
    "tied gpt": {"model": {"tied": True}},
    "encoder": {"model": {"name": "encoder"}, "data": {"source": "masked"}},
    "mixer": {"model": {"name": "mixer", "sequence_length": 64, "patch": 4}, "data": {"source": "digits"}},
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Grid:
    """`loop`: the script has a training loop of its own, and FSDP2 shards the model over all workers."""

    stages: int
    replicas: int
    loop: bool = False

    @property
    def workers(self) -> int:
        return self.stages * self.replicas

    def __str__(self) -> str:
        return f"{self.stages}x{self.replicas}" if not self.loop else f"FSDP2 over {self.replicas}"


GRIDS = (
    *(Grid(stages=s, replicas=r) for s, r in ((2, 2), (4, 2), (2, 3), (1, 4), (4, 1))),
    Grid(stages=1, replicas=4, loop=True),
)
TEXT_MODELS = "gpt", "tied gpt"  # that loops train
IN_LOOP = {"backward": "forward", "vote": "reduce", "step": "snapshot", "gather": "commit"}
"""Parts of a step that only layers have, and where a loop is hurt instead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    seed: int
    grid: Grid
    model: str
    config: Config
    schedule: FaultSchedule

    @property
    def identity(self) -> tuple[str, Precision, bool]:
        return self.model, self.config.training.precision, self.grid.loop

    def __str__(self) -> str:
        if self.grid.loop:
            return f"{self.grid}, {self.model}, {self.config.elasticity.transport}"
        parallel = self.config.parallelism
        snapshot = self.config.snapshot
        words = [str(self.grid), self.model, str(self.config.training.precision), f"ZeRO {parallel.zero_layout}"]
        words += [str(parallel.schedule)] if parallel.stages > 1 else []
        words += [f"{parallel.virtual_stages} chunks per stage"] if parallel.virtual_stages > 1 else []
        words += ["fluid"] if parallel.fluid else []
        words += ["recomputed activations"] if self.config.training.activation_checkpointing else []
        words += [] if self.config.elasticity.background_migration else ["migration waited for"]
        return ", ".join([*words, f"copies by {snapshot.mode}", str(self.config.elasticity.transport)])


def case_of(seed: int, *, faults: int, steps: int = STEPS) -> Case:
    turn, column = divmod(seed, len(GRIDS))
    grid = GRIDS[column]
    models = TEXT_MODELS if grid.loop else tuple(MODELS)
    model = models[(turn + column) % len(models)]
    rng = random.Random(f"settings {seed}")
    values = _values(model, list(Precision)[turn % len(Precision)], steps)
    values["training"]["activation_checkpointing"] = rng.random() < 0.3
    values["parallelism"] = {
        "stages": grid.stages,
        "schedule": list(Schedule)[(turn + column) % len(Schedule)],
        "virtual_stages": 2 if grid.stages == 2 and rng.random() < 0.5 else 1,
        "fluid": grid.stages > 1 and rng.random() < 0.4,
        "zero_layout": rng.choice(list(ZeroLayout)),
    }
    values["snapshot"] = {"mode": rng.choice(list(SnapshotMode))}
    values["elasticity"] |= {
        "background_migration": rng.random() < 0.8,
        "transport": rng.choice([Transport.AUTO, Transport.AUTO, Transport.TCP]),
    }
    config = from_mapping(values)
    schedule = random_faults(seed, grid.workers, steps, faults=faults, copies=config.snapshot.copies)
    if grid.loop:
        phases = [{"phase": IN_LOOP.get(str(fault.phase), fault.phase)} for fault in schedule.faults]
        schedule.faults = [fault.model_copy(update=phase) for fault, phase in zip(schedule.faults, phases, strict=True)]
    return Case(seed=seed, grid=grid, model=model, config=config, schedule=schedule)


def reference_config(case: Case) -> Config:
    """The same training by one worker, with nothing that must not change a bit."""
    return from_mapping(_values(case.model, case.config.training.precision, case.config.training.steps))


def _values(model: str, precision: Precision, steps: int) -> dict[str, dict[str, Any]]:
    return {
        "model": {"layers": 2, "width": 32, "heads": 2, "sequence_length": 16, **MODELS[model].get("model", {})},
        "data": dict(MODELS[model].get("data", {})),
        "training": {"steps": steps, "train_batch_size": 16, "micro_batch_size": 2, "precision": precision},
        "optimizer": {"warmup_steps": 2},
        # workers that are held for the sake of the schedule must not be taken for hung
        "elasticity": {
            "collective_timeout_s": 120,
            "wait_for_workers_s": 60,
            "suspicion_s": SUSPICION_S,
            "hang_factor": 0,
        },
        "run": {"progress": False},
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class CaseResult:
    case: Case
    tally: Counter[str]
    points: Counter[str]
    loss_deviation: float = 0.0
    replicas: Mapping[int, int] = field(default_factory=dict)  # by step: whole pipelines that its workers could make up
    mismatches: int = 0
    failure: str = ""  # why it did not end, or what differs
    folder: Path = Path()


def reference_of(starter: Starter, folder: Path, case: Case) -> History:
    """The unharmed run of one worker; raises BenchError when it did not end in time."""
    with MiniJob(starter, folder, workers=1, **_program(case, reference_config(case), folder)) as job:
        return job.wait(RUN_TIMEOUT_S)


def _program(case: Case, config: Config, folder: Path) -> dict[str, Any]:
    words, variables = train.program("sharded" if case.grid.loop else "layers", config, folder)
    return {"script": ("-m", *words), "variables": variables}


def run_case(
    starter: Starter, folder: Path, case: Case, reference: History, timeout_s: float = RUN_TIMEOUT_S
) -> CaseResult:
    """Compare a case with the `reference_of` one of the same identity; never raises for what the run does."""
    schedule = case.schedule
    job = MiniJob(
        starter,
        folder,
        workers=schedule.workers,
        guests=schedule.guests,
        faults=scenario_toml(schedule.faults),
        suspicion_s=SUSPICION_S,
        **_program(case, case.config, folder),
    )
    conductor = Conductor(job, schedule)
    failure = ""
    try:
        conductor.run(timeout_s)
    except BenchError as error:
        failure = f"{error}\n{job.log()}"
    finally:
        job.stop()
    history = read_history(folder)
    wrong = differences(history, reference)
    failure = failure or "\n".join(violations(check(folder)))
    return CaseResult(
        case=case,
        tally=conductor.tally,
        points=conductor.points,
        loss_deviation=loss_deviation(history, reference),
        replicas={commit.step: _replicas(history, commit.epoch, case.grid) for commit in history.commits},
        mismatches=len(wrong),
        failure=failure or (f"steps {sorted(wrong)} are not those of one worker" if wrong else ""),
        folder=folder,
    )


def _replicas(history: History, epoch: int, grid: Grid) -> int:
    view = history.view_at(epoch)
    return max(1, (len(view.members) if view is not None else grid.workers) // grid.stages)


def differences(history: History, reference: History) -> set[int]:
    """Steps that are missing, or whose digest or loss some worker told differently from the unharmed run."""
    wanted = {commit.step: (commit.digest, commit.loss) for commit in reference.commits}
    reported = [(commit.step, (commit.digest, commit.loss)) for commit in history.commits]
    wrong = {step for step, values in reported if wanted.get(step) != values}
    return wrong | (wanted.keys() - {step for step, _ in reported})


def loss_deviation(history: History, reference: History) -> float:
    wanted = {commit.step: commit.loss for commit in reference.commits}
    pairs = [(commit.loss, wanted.get(commit.step)) for commit in history.commits]
    return fmean([abs(loss - other) for loss, other in pairs if loss is not None and other is not None] or [0.0])
