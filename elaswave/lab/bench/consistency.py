"""Whether wounded runs have the bits of one worker that nobody harmed, and how far rival behaviours come to lie off."""

import argparse
import importlib.util
import math
import shutil
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import closing
from enum import StrEnum
from functools import partial, reduce
from pathlib import Path
from statistics import fmean

import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

from elaswave.cli.arguments import whole_from
from elaswave.config import Config, Precision
from elaswave.engines.layers.models.transformer import MaskSource, connect
from elaswave.errors import ConfigError
from elaswave.lab.bench.campaign import GRIDS, CaseResult, case_of, reference_config, reference_of, run_case
from elaswave.lab.bench.miniature import Starter
from elaswave.lab.bench.result import PROGRESS, Measured, Result, at_least, at_most, summary
from elaswave.lab.bench.workload import Workload
from elaswave.run.monitor.history import History

ELASWAVE = "elaswave"
RUNS = 20
FAULTS = 200
IN_RECOVERY = 30
FAULTS_PER_RUN = 12  # that a schedule asks for; some find nobody at the point they are for
MORE_RUNS = 2  # as many times the runs that were asked for are done at most, until there have been enough faults
DEVIATION_RUNS = 4
COUNTS = ("kills", "hangs", "in_recovery", "leaves", "joins", "unplanned")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=whole_from(1), default=RUNS, help=f"runs at least (default {RUNS})")
    parser.add_argument("--seed", type=int, default=1, help="of the first run, the next has the next (default 1)")
    about = f"more runs until so many workers were hurt (default {FAULTS})"
    parser.add_argument("--faults", type=int, default=FAULTS, help=about)


def run(arguments: argparse.Namespace) -> Result:
    if importlib.util.find_spec("sklearn") is None:
        raise ConfigError("bench", "consistency", "some runs train on scikit-learn's digits: pip install -e .[bench]")
    folder = Path(tempfile.mkdtemp(prefix="elaswave-consistency-"))
    played: list[CaseResult] = []
    PROGRESS.so_far = partial(_result, arguments, played, {})
    try:
        campaign(folder, arguments, played)
    finally:
        if not any(run.failure for run in played):
            shutil.rmtree(folder, ignore_errors=True)
    PROGRESS.tell("deviation of other systems for the same faults")
    return _result(arguments, played, deviations(played))


def _result(arguments: argparse.Namespace, played: Sequence[CaseResult], others: Measured) -> Result:
    def figures(runs: Sequence[CaseResult]) -> dict[str, list[int]]:
        counts = {name: [run.tally[name] for run in runs] for name in COUNTS}
        return {**counts, "mismatches": [run.mismatches for run in runs]}

    sums = {name: sum(values) for name, values in figures(played).items()}
    sums |= {
        "faults": sum(run.tally["faults"] for run in played),
        "failed_runs": sum(bool(run.failure) for run in played),
    }
    by_grid = {f"grid {grid}": [run for run in played if run.case.grid == grid] for grid in GRIDS}
    contenders = summary(
        {
            ELASWAVE: {**sums, "loss_deviation": [run.loss_deviation for run in played]},
            **{grid: figures(runs) for grid, runs in by_grid.items() if runs},
            **others,
        }
    )
    points = sum((run.points for run in played), Counter[str]())
    totals = contenders[ELASWAVE]
    return Result(
        bench="consistency",
        config={
            "seed": arguments.seed,
            "runs": len(played),
            "steps_per_run": played[0].case.config.training.steps,
            "cases": {str(run.case.seed): str(run.case) for run in played},
            "points": dict(sorted(points.items())),
        },
        contenders=contenders,
        targets=[
            at_most("steps that are not those of one worker", totals["mismatches"], 0),
            at_most("runs that failed", totals["failed_runs"], 0),
            at_least("workers killed or hung", totals["faults"], FAULTS),
            at_least("of these during a recovery", totals["in_recovery"], IN_RECOVERY),
            at_most("elaswave: mean |loss - loss of the unharmed run|", totals["loss_deviation"].max, 0),
        ],
        notes=[failure_report(run) for run in played if run.failure],
    )


def campaign(folder: Path, arguments: argparse.Namespace, played: list[CaseResult]) -> None:
    runs = arguments.runs
    references = dict[object, History]()

    def enough() -> bool:
        hurt = sum(run.tally["faults"] for run in played)
        return len(played) >= runs and (hurt >= arguments.faults or len(played) >= MORE_RUNS * runs)

    with closing(Starter("elaswave.engines.sharded.loop")) as starter:
        while not enough():
            case = case_of(arguments.seed + len(played), faults=FAULTS_PER_RUN)
            PROGRESS.tell(f"run {len(played) + 1} of at least {runs}: {case}")
            if case.identity not in references:
                references[case.identity] = reference_of(starter, folder / f"one-{len(references)}", case)
            played.append(run_case(starter, folder / f"seed-{case.seed}", case, references[case.identity]))
            PROGRESS.tell(summary_line(played[-1]))


def summary_line(run: CaseResult) -> str:
    kills, hangs, in_recovery, leaves, joins, _ = (run.tally[name] for name in COUNTS)
    return (
        f"seed {run.case.seed} ({run.case}): {kills} kills, {hangs} hangs, {in_recovery} of them in recoveries, "
        f"{leaves} leaves, {joins} joins, {f'FAILED: {run.failure.splitlines()[0]}' if run.failure else 'equal'}"
    )


def failure_report(run: CaseResult) -> str:
    again = f"elaswave bench consistency --runs 1 --faults 0 --seed {run.case.seed}"
    return f"{summary_line(run)}\nagain: {again}\nevents and logs: {run.folder}\n{run.failure}"


def deviations(played: Sequence[CaseResult]) -> dict[str, dict[str, list[float]]]:
    """Of runs that have lost a whole replica, and compute in float32."""
    exact = [run for run in played if not run.failure and run.case.config.training.precision is Precision.FP32]
    usable = [run for run in exact if min(run.replicas.values()) < run.case.grid.replicas][:DEVIATION_RUNS]
    by_behaviour = {}
    for behaviour in Behaviour if usable else ():
        each = [
            deviation(behaviour, reference_config(run.case), run.replicas, run.case.grid.replicas) for run in usable
        ]
        by_behaviour[str(behaviour)] = {"loss_deviation": each}
    return by_behaviour


# How far the losses of a wounded job come to lie from an unharmed one's when it goes on as other systems do. Losses are
# of the whole global batch, so that only what the parameters have become counts; that flatters the dropped batch.


class Behaviour(StrEnum):
    """What a job does about a change of its replicas.

    Rank-keyed: dropout draws from one generator per rank by call count, as torch's own does. Dropped batch: a lost
    replica's micro-batches are not computed, and gradients are averaged over the rest, as TorchFT does
    (https://github.com/meta-pytorch/torchft). Ring: float32 sums in the order of the replicas that are alive.
    """

    RANK_RNG = "rank-keyed RNG"
    DROPPED_BATCH = "dropped batch"
    FLOAT_RING = "float32 ring"


def deviation(behaviour: Behaviour, config: Config, replicas: Mapping[int, int], full: int) -> float:
    """Mean |loss - loss of the unharmed job| over the steps after the first change of replicas; float32 only.

    `replicas`: of the wounded job at each step, from 1 on without a gap. `full`: those of the unharmed job.
    """
    counts = [min(full, replicas[step]) for step in sorted(replicas)]
    changed = next(at for at, count in enumerate(counts) if count != full)
    wounded = Emulation(config, behaviour, full).run(counts)
    unharmed = Emulation(config, behaviour, full).run([full] * len(counts))
    gaps = [abs(ours - theirs) for ours, theirs in zip(wounded, unharmed, strict=True)]
    return fmean(gaps[changed + 1 :] or [0.0])


class RankStreams:
    """Dropout masks of one generator per rank, each going on from where its rank's last draw left it."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._generators: dict[int, torch.Generator] = {}
        self.rank = 0

    def resize(self, ranks: int) -> None:
        """Ranks that are lost take their generators with them; those who come begin with fresh ones."""
        fresh = {rank: torch.Generator().manual_seed(self._seed + rank) for rank in range(ranks)}
        self._generators = {rank: self._generators.get(rank, generator) for rank, generator in fresh.items()}

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        """True with probability `keep`; where it is used does not matter."""
        return torch.rand(shape, generator=self._generators[self.rank]) < keep


class Emulation(Workload):
    """A job of `full` replicas that compute in turns; `config` must be float32."""

    def __init__(self, config: Config, behaviour: Behaviour, full: int) -> None:
        super().__init__(config)
        self._behaviour = behaviour
        self._full = full
        self._parameters = list(self.model.parameters())
        self._optimizer = self.optimizer(self.model)
        self._ranked = RankStreams(config.training.seed)

    def run(self, replicas: Sequence[int]) -> list[float]:
        """The loss of each step, when so many replicas have a part in it."""
        losses = []
        micro_batches = range(self.config.micro_batches)
        for step, count in enumerate(replicas, start=1):
            self._ranked.resize(count)
            with torch.no_grad():
                losses.append(sum(self._part_of_loss(step, run, self._streams).item() for run in micro_batches))
            parts = self._gradient(step, count).split([parameter.numel() for parameter in self._parameters])
            for parameter, part in zip(self._parameters, parts, strict=True):
                parameter.grad = part.view_as(parameter)
            clip_grad_norm_(self._parameters, self.config.training.clip_norm or math.inf)
            self._optimizer.step()
        return losses

    def _part_of_loss(self, step: int, micro_batch: int, streams: MaskSource) -> torch.Tensor:
        connect(self.model, streams)
        return self.loss(self.model, step, micro_batch) / self.config.micro_batches

    def _gradient(self, step: int, count: int) -> torch.Tensor:
        total = self.config.micro_batches
        if self._behaviour is Behaviour.DROPPED_BATCH:
            kept = [micro_batch for rank in range(count) for micro_batch in range(rank, total, self._full)]
            return self._share(step, 0, kept) * (total / len(kept))
        parts = [self._share(step, rank, self.share(rank, count)) for rank in range(count)]
        if self._behaviour is Behaviour.FLOAT_RING:
            return ring_sum(parts)
        return torch.stack(parts).double().sum(0).float()

    def _share(self, step: int, rank: int, micro_batches: Sequence[int]) -> torch.Tensor:
        self._ranked.rank = rank
        streams = self._ranked if self._behaviour is Behaviour.RANK_RNG else self._streams
        losses = torch.stack([self._part_of_loss(step, micro_batch, streams) for micro_batch in micro_batches])
        return parameters_to_vector(torch.autograd.grad(losses.sum(), self._parameters))


def ring_sum(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    """Sum as a ring reduce-scatter adds: chunk c begins at the replica behind the c-th, and goes round once."""
    size = len(parts)
    chunks = [part.tensor_split(size) for part in parts]
    ways = [[chunks[(chunk + step) % size][chunk] for step in range(1, size + 1)] for chunk in range(size)]
    return torch.cat([reduce(torch.add, way) for way in ways])
