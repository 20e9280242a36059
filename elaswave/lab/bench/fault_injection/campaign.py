"""Runs of the equivalence campaign: derives a job with faults from a seed, and compares it bitwise with one worker."""

import random
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Any

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.config import LOOP_MODEL_NAME, Config, Precision, Schedule, Transport, ZeroLayout, from_mapping
from elaswave.errors import BenchError
from elaswave.faults.checker import check, violations
from elaswave.faults.scenario import scenario_toml
from elaswave.lab.bench import train
from elaswave.lab.bench.fault_injection.schedule_runner import ScheduleRunner
from elaswave.lab.bench.fault_injection.schedules import FaultSchedule, random_faults
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.reports.history import History
from elaswave.reports.runs import read_history

STEPS = 24
RUN_TIMEOUT_S = 300.0
SUSPICION_S = 2.0
STANDBYS = (0, 2, 2, 0, 0)  # by seed; no other choice has a period of five, so all of them are made with and without
OPTIMIZERS = ("adamw", "adamw", "adamw", "muon")  # of pipelines, by seed
LOOPS = {"sharded": "FSDP2", "loop": "own loop"}
MODELS: Mapping[str, Mapping[str, Mapping[str, Any]]] = {
    "gpt": {},
    "tied gpt": {"model": {"tied": True}},
    "encoder": {"model": {"name": "encoder"}, "data": {"source": "masked"}},
    "mixer": {"model": {"name": "mixer", "sequence_length": 64, "patch": 4}, "data": {"source": "digits"}},
}
MIXTURE = "elaswave.lab.bench.workloads.mixture"
WITH_EXPERTS = {"qwen": {"model": {"name": f"{MIXTURE}:qwen"}}}


@dataclass(frozen=True, slots=True, kw_only=True)
class JobShape:
    stages: int
    replicas: int
    program: str = "layers"  # see `train.program`
    degrees: Degrees = NO_GROUPS

    @property
    def loop(self) -> bool:
        """Whether the script has a training loop of its own."""
        return self.program != "layers"

    @property
    def workers(self) -> int:
        return self.stages * self.replicas * self.degrees.group_size

    @property
    def models(self) -> tuple[str, ...]:
        """The names of the models that such a job can train."""
        if self.degrees.expert > 1:
            return (*WITH_EXPERTS,)
        return TEXT_MODELS if self.loop or self.degrees.tensor > 1 else (*MODELS,)

    def __str__(self) -> str:
        if self.loop:
            return f"{LOOPS[self.program]} over {self.replicas}"
        return f"{self.stages}x{self.replicas}" + (f" ({self.degrees})" if self.degrees != NO_GROUPS else "")


GRIDS = (
    JobShape(stages=2, replicas=2),
    JobShape(stages=2, replicas=2, degrees=Degrees(tensor=2)),
    JobShape(stages=1, replicas=3, degrees=Degrees(expert=2)),
    JobShape(stages=1, replicas=4),
    JobShape(stages=4, replicas=1),
    *(JobShape(stages=1, replicas=4, program=program) for program in LOOPS),
)
TEXT_MODELS = "gpt", "tied gpt"  # that loops and tensor parallelism train


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    seed: int
    grid: JobShape
    model: str
    config: Config
    schedule: FaultSchedule

    @property
    def identity(self) -> tuple[object, ...]:
        """The settings that decide the result; cases with the same identity share a reference run."""
        config = self.config
        return self.model, config.training.precision, config.optimizer.name, self.grid.program, self.grid.degrees

    def __str__(self) -> str:
        """Describe the case in one line: its layout of workers, its model, and the settings that were drawn."""
        features = [f"{self.grid} with standbys" if self.schedule.standbys else str(self.grid), self.model]
        if self.grid.loop:
            return ", ".join([*features, str(self.config.elasticity.transport)])
        parallelism = self.config.parallelism
        features += [str(self.config.training.precision), self.config.optimizer.name, f"ZeRO {parallelism.zero_layout}"]
        features += [str(parallelism.schedule)] if parallelism.stages > 1 else []
        features += [f"{parallelism.virtual_stages} chunks per stage"] if parallelism.virtual_stages > 1 else []
        features += ["fluid"] if parallelism.fluid else []
        features += ["recomputed activations"] if self.config.training.activation_checkpointing else []
        features += [] if self.config.elasticity.background_migration else ["migration waited for"]
        return ", ".join([*features, str(self.config.elasticity.transport)])


def case_of(seed: int, *, faults: int, steps: int = STEPS) -> Case:
    """Derive a test case from a seed: its parallel layout, model, settings and schedule of faults."""
    # Consecutive seeds go through all grids; each pass shifts the model, the precision and the schedule.
    round_number, grid_index = divmod(seed, len(GRIDS))
    grid = GRIDS[grid_index]
    model = grid.models[(round_number + grid_index) % len(grid.models)]
    rng = random.Random(f"settings {seed}")
    optimizer = OPTIMIZERS[0 if grid.loop else seed % len(OPTIMIZERS)]
    settings = _shared_settings(
        model, (Precision.FP32, Precision.BF16)[round_number % 2], steps, grid.degrees, optimizer
    )
    settings["training"]["activation_checkpointing"] = rng.random() < 0.3
    settings["parallelism"] |= {
        "stages": grid.stages,
        "schedule": list(Schedule)[(round_number + grid_index) % len(Schedule)],
        "virtual_stages": 2 if grid.stages == 2 and rng.random() < 0.5 else 1,
        "fluid": grid.stages > 1 and rng.random() < 0.4,
        "zero_layout": rng.choice(list(ZeroLayout)),
    }
    settings["elasticity"] |= {
        "background_migration": rng.random() < 0.8,
        "transport": rng.choice([Transport.AUTO, Transport.AUTO, Transport.TCP]),
    }
    config = from_mapping(settings)
    standbys = STANDBYS[seed % len(STANDBYS)]
    schedule = random_faults(
        seed, grid.workers, steps, faults=faults, copies=config.snapshot.copies, standbys=standbys, degrees=grid.degrees
    )
    if grid.loop:
        schedule.fit_engine(LOOP_MODEL_NAME)
    return Case(seed=seed, grid=grid, model=model, config=config, schedule=schedule)


def reference_config(case: Case) -> Config:
    """Return the config of the case's training by one worker or group, without settings that must not change a bit."""
    training = case.config.training
    optimizer = case.config.optimizer.name
    return from_mapping(_shared_settings(case.model, training.precision, training.steps, case.grid.degrees, optimizer))


def _shared_settings(
    model: str, precision: Precision, steps: int, degrees: Degrees, optimizer: str
) -> dict[str, dict[str, Any]]:
    """Return the settings, by section, that a run with faults shares with its reference run."""
    of_model = {**MODELS, **WITH_EXPERTS}[model]
    return {
        "model": {"layers": 2, "width": 32, "heads": 2, "sequence_length": 16, **of_model.get("model", {})},
        "data": dict(of_model.get("data", {})),
        "parallelism": asdict(degrees),
        "training": {"steps": steps, "train_batch_size": 16, "micro_batch_size": 2, "precision": precision},
        "optimizer": {"name": optimizer, "warmup_steps": 2},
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
    counts: Counter[str]
    counts_by_point: Counter[str]
    loss_deviation: float = 0.0
    replicas: Mapping[int, int] = field(default_factory=dict)  # by step: whole pipelines that its workers could make up
    mismatches: int = 0
    failure: str = ""  # why it did not end, or what differs
    folder: Path = Path()


def reference_of(starter: Starter, folder: Path, case: Case) -> History:
    """Run the case's training on one worker or group without faults, and return its history.

    Raises BenchError when it did not end in time.
    """
    workers = case.grid.degrees.group_size
    with LocalJob(starter, folder, workers=workers, **_program(case, reference_config(case), folder)) as job:
        return job.wait(RUN_TIMEOUT_S)


def _program(case: Case, config: Config, folder: Path) -> dict[str, Any]:
    """Return the `script` and `variables` arguments of a `LocalJob` whose workers train this case."""
    args, variables = train.program(case.grid.program, config, folder)
    return {"script": ("-m", *args), "variables": variables}


def run_case(
    starter: Starter, folder: Path, case: Case, reference: History, timeout_s: float = RUN_TIMEOUT_S
) -> CaseResult:
    """Run a case with its faults, and compare it with the `reference_of` a case of the same identity.

    A run that fails is reported in the result, and raises nothing.
    """
    schedule = case.schedule
    job = LocalJob(
        starter,
        folder,
        workers=schedule.workers,
        guests=schedule.guests,
        faults=scenario_toml(schedule.faults),
        suspicion_s=SUSPICION_S,
        **_program(case, case.config, folder),
    )
    runner = ScheduleRunner(job, schedule)
    failure = ""
    try:
        runner.run(timeout_s)
    except BenchError as error:
        failure = f"{error}\n{job.log()}"
    finally:
        job.stop()
    history = read_history(folder)
    wrong_steps = differing_steps(history, reference)
    failure = failure or "\n".join(violations(check(folder)))
    return CaseResult(
        case=case,
        counts=runner.counts,
        counts_by_point=runner.counts_by_point,
        loss_deviation=loss_deviation(history, reference),
        replicas={commit.step: _num_pipelines(history, commit.epoch, case.grid) for commit in history.commits},
        mismatches=len(wrong_steps),
        failure=failure or (f"steps {sorted(wrong_steps)} are not those of one worker" if wrong_steps else ""),
        folder=folder,
    )


def _num_pipelines(history: History, epoch: int, grid: JobShape) -> int:
    """Return how many complete pipelines the workers of membership epoch `epoch` could form; at least 1."""
    view = history.view_at(epoch)
    return max(1, (len(view.members) if view is not None else grid.workers) // grid.stages)


def differing_steps(history: History, reference: History) -> set[int]:
    """Return the steps that are missing, or whose digest or loss on some worker differs from the reference run."""
    expected = {commit.step: (commit.digest, commit.loss) for commit in reference.commits}
    reported = [(commit.step, (commit.digest, commit.loss)) for commit in history.commits]
    wrong = {step for step, values in reported if expected.get(step) != values}
    return wrong | (expected.keys() - {step for step, _ in reported})


def loss_deviation(history: History, reference: History) -> float:
    """Return the mean absolute difference between a run's losses and the reference run's at the same steps."""
    expected = {commit.step: commit.loss for commit in reference.commits}
    pairs = [(commit.loss, expected.get(commit.step)) for commit in history.commits]
    return fmean([abs(loss - other) for loss, other in pairs if loss is not None and other is not None] or [0.0])
