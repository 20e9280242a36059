"""The part of `consistency` about silent data corruption: how much is found and how soon, false alarms, overhead.

The cost is the extra time of the checked steps in one run, times their default share.

The manual's runs had three workers, twelve batches a step, and the default `elasticity.recheck`. Wrong matrix products
were found after 1 to 49 steps (1 value in 100), 56 to 114 (1 in 10,000), and 35 to 99 (1 operation in 10). The wrong
optimizer changed 1 value in 1,000.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from statistics import fmean

from elaswave.config import Elasticity
from elaswave.errors import BenchError
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import PROGRESS, Measured, Target, at_least, at_most
from elaswave.reports.history import History
from elaswave.reports.runs import read_history

SCRIPT = "elaswave.lab.bench.fault_injection.silent_corruption_script"
WORKERS = 3
BATCHES = 4 * WORKERS
TINY = 32, 8  # width and batch size
USUAL = 768, 128  # where computing takes most of a step
FIRST_WRONG_STEP = 40
STEPS_MAX = 2000  # in which a fault must be found
TIMEOUT_S = 900.0
COST_MAX = 0.015
SHARE_OF_HEALTHY = 0.125  # every second step is checked, so that there are many comparisons and many pairs
FAULTS = {
    "products, 1 value in 100": "values = 0.01",
    "products, 1 value in 10,000": "values = 0.0001",
    "products, 1 operation in 10": "rate = 0.1",
    "optimizer, 1 value in 1,000": 'operations = "optimizer"\nvalues = 0.001',
}
LAYOUTS = {"layers, 3 replicas": 1, "layers, 3 stages": WORKERS}  # the number of stages
LAYERS = f"""
model = {{ layers = 3, width = 64, heads = 2, sequence_length = 64 }}
training = {{ train_batch_size = {2 * BATCHES}, micro_batch_size = 2 }}
planner = {{ relieve = false }}
elasticity = {{ recheck = {SHARE_OF_HEALTHY} }}
run = {{ detailed_steps = 0 }}
"""
RIVAL = (
    "lm-resiliency 0.2.0 has located 344 of 344 injected faults on GPUs, for under 1 % of a step, and restarts all "
    "processes (github.com/LMResiliency/lm-resiliency at 49e4b3f: README.md, docs/validation.md)"
)


@dataclass(slots=True)
class Findings:
    """The measurements of the checks for faulty processors.

    Attributes:
        steps_until_found: by kind of fault, the steps until each run found it; None for a run whose faulty worker was
            not named and left out.
        costs: by model, the time of the checks as a share of all steps, with the default of `elasticity.recheck`.
    """

    steps_until_found: dict[str, list[int | None]] = field(default_factory=dict)
    healthy: Mapping[str, int] = field(default_factory=dict)
    costs: dict[str, float] = field(default_factory=dict)

    def measured(self) -> Measured:
        """Return the findings as the bench's rows: one per kind of fault, one for the healthy run, and one per cost."""
        rows: dict[str, dict[str, Sequence[float]]] = {}
        for kind, steps in self.steps_until_found.items():
            steps_until_found = [number for number in steps if number is not None]
            rows[kind] = {
                "faults": [len(steps)],
                "found": [len(steps_until_found)],
                **({"steps_until_found": steps_until_found} if steps_until_found else {}),
            }
        if self.healthy:
            rows["healthy"] = {name: [count] for name, count in self.healthy.items()}
        return rows | {f"checks, {model}": {"cost_percent": [100 * cost]} for model, cost in self.costs.items()}

    def targets(self) -> list[Target]:
        """Return the targets of what was measured: all faulty processors found, no false alarm, and cheap checks."""
        targets = []
        if results := [number is not None for steps in self.steps_until_found.values() for number in steps]:
            targets.append(at_least("share of the faulty processors that were found and left out", fmean(results), 1))
        if self.healthy:
            targets.append(at_most("false alarms", self.healthy["false_alarms"], 0))
        for model, cost in self.costs.items():
            targets.append(at_most(f"cost of the checks, {model}, as a share of a step", cost, COST_MAX))
        return targets


def inject_faults(starter: Starter, folder: Path, number: int, seed: int, findings: Findings) -> None:
    """Run `number` jobs in which one worker silently computes wrong values, and record how soon each is found.

    The kinds of faults and the workers take turns, and `elasticity.recheck` has its default.
    """
    for run in range(number):
        kind, keys = [*FAULTS.items()][run % len(FAULTS)]
        rank = run % WORKERS
        fault = f'[[fault]]\nwhat = "wrong"\nranks = [{rank}]\nstep = {FIRST_WRONG_STEP}\nseed = {seed + run}\n{keys}\n'
        args = _worker_args(TINY, FIRST_WRONG_STEP + STEPS_MAX, f"--training.seed={seed + run}")
        with LocalJob(starter, folder / f"wrong-{run}", workers=WORKERS, script=args, faults=fault) as job:
            if job.ended(TIMEOUT_S) is None:  # the first worker that ends has been left out, unless all end
                raise BenchError(f"{job.folder.name}: not done in {TIMEOUT_S} s\n{job.log()}")
        detections = [event for event in read_history(job.folder).wrong if event.cause == "processor"]
        steps = detections[0].step - FIRST_WRONG_STEP + 1 if detections and detections[0].target_rank == rank else None
        findings.steps_until_found.setdefault(kind, []).append(steps)
        PROGRESS.report(f"{kind} on rank {rank}: " + (f"found in {steps} steps" if steps else "NOT left out"))


def run_healthy(starter: Starter, folder: Path, steps: int, findings: Findings) -> None:
    """Train a tiny model without faults, and add the false alarms and the cost of the checks to `findings`."""
    history = _train(starter, folder / "healthy", TINY, steps)
    findings.healthy = {"steps": steps, "compared": history.run.rechecked, "false_alarms": len(history.wrong)}
    findings.costs["tiny model"] = _cost_of_checks(history)


def measure_cost(starter: Starter, folder: Path, steps: int, findings: Findings) -> None:
    """Add the overhead of the checks for silent data corruption to `findings`, for a custom loop and for pipelines."""
    findings.costs["usual model"] = _cost_of_checks(_train(starter, folder / "cost", USUAL, steps))
    for name, stages in LAYOUTS.items():
        PROGRESS.report(f"{steps} healthy steps of {name}")
        settings = [f"--parallelism.stages={stages}", f"--training.steps={steps}"]
        with LocalJob(starter, folder / f"cost-{stages}", workers=WORKERS, config=LAYERS, overrides=settings) as job:
            findings.costs[name] = _cost_of_checks(job.wait(TIMEOUT_S))


def _train(starter: Starter, folder: Path, sizes: tuple[int, int], steps: int) -> History:
    """Run a healthy job with frequent checks, and return its history. `sizes` is (model width, batch size)."""
    PROGRESS.report(f"{steps} healthy steps, of which every second one is checked")
    args = _worker_args(sizes, steps, f"--elasticity.recheck={SHARE_OF_HEALTHY}")
    with LocalJob(starter, folder, workers=WORKERS, script=args) as job:
        return job.wait(TIMEOUT_S)


def _worker_args(sizes: tuple[int, int], steps: int, setting: str) -> list[str]:
    """Return the Python arguments of a worker, for `sizes` (model width, batch size) and one further setting."""
    return [
        "-m",
        SCRIPT,
        *map(str, (*sizes, BATCHES, steps)),
        "--run.progress=false",
        "--run.detailed_steps=0",
        setting,
    ]


def _cost_of_checks(history: History) -> float:
    """Return the overhead of the checks for silent data corruption, at the default of `elasticity.recheck`.

    The extra time of a checked step is measured against its unchecked neighbours, from commit to commit. It is then
    multiplied by the share of steps that are checked by default.
    """
    commits = [commit for commit in history.commits if commit.rank == 0]
    steps = [
        (bool(commit.rechecked), commit.t - before.t)
        for before, commit in pairwise(commits)
        if commit.step.bit_count() > 1  # steps 1, 2, 4, 8, ... compute a batch twice in any case
    ]
    # Neighbouring steps of which exactly one is checked, with the unchecked one first.
    pairs = [sorted(pair) for pair in pairwise(steps) if pair[0][0] != pair[1][0]]
    if not pairs:
        raise BenchError("too few steps to compare checked ones with others")
    plain_s = sum(seconds for (_, seconds), _ in pairs)
    checked_s = sum(seconds for _, (_, seconds) in pairs)
    share_by_default = fmean(is_checked for is_checked, _ in steps) * Elasticity().recheck / SHARE_OF_HEALTHY
    return (checked_s / plain_s - 1) * share_by_default
