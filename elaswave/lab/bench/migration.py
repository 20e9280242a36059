"""Measures the stall when a layer moves to another stage: blocking or not, with contiguous or interleaved ZeRO.

No worker fails: between two steps all members get other costs of the layers, so that the planner shifts the
boundary between two stages by one layer, and later back. Workers outnumber cores, so each layer sleeps for most of its
fixed time.
"""

import argparse
import os
import random
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from typing import Any

import numpy as np

from elaswave.cli.arguments import int_at_least
from elaswave.config import Config, ZeroLayout, from_mapping
from elaswave.control.detector import Timeouts
from elaswave.core.recovery import rearrange
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.engines.selection import pipeline_of
from elaswave.errors import BenchError, ConfigError
from elaswave.job import connect_job
from elaswave.lab.bench.harness.forked import ForkedRank, run_ranks
from elaswave.lab.bench.harness.local_job import local_node
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Measured,
    Result,
    Spread,
    Target,
    at_least,
    at_most,
    paired_ratios,
    spread,
    summary,
)
from elaswave.lab.bench.workloads.fixed_time_layers import Blocks, Vectors
from elaswave.lab.bench.workloads.pipeline_loop import pipeline_steps
from elaswave.launch.worker.late_compiler import import_compiler
from elaswave.run.events import StepPart
from elaswave.state.numerics.digests import combine

STAGES = 2
BLOCKING = "blocking"
BACKGROUND = "non-blocking"
MODES = (BLOCKING, BACKGROUND)
CONTENDERS = tuple(f"{kind}, {mode}" for kind in ZeroLayout for mode in MODES)
LAYOUTS = 2  # between which a layer moves there and back
BASELINE = f"{ZeroLayout.CONTIGUOUS}, {BLOCKING}"
BEST = f"{ZeroLayout.INTERLEAVED}, {BACKGROUND}"
WIDTHS = (256, 384)
"""The default model widths. The workers' work before they compute takes the same time at both, while the state that
they move grows with the square of the width."""
GOALS = {0: 0.0, 256: 0.5, 384: 0.8}  # the share of the stall to save, from each width on
SEQUENCE_LENGTH = 8
STEPS_PER_MOVE = 2  # the layer moves in the first, and the second is healthy
START_TIMEOUT_S = 180.0
VISIT_TIMEOUT_S = 300.0

SHARED_CORES_NOTE = (
    "what all of them do before they compute, such as to agree and to plan, takes longer than with cores of their own; "
    "it is part of every stall, and of larger ones a smaller part: of wider models, as a rule"
)
NOTES = (
    "stall_ms: until the last worker computes, beside healthy steps of the same layout, and what is waited for at the "
    "step's end",
    "step_longer_ms: the step in which a layer moves, beside healthy steps of the same layout, however caused",
    "resumed_ms: until the last worker has done all that it must do before it computes",
    "blocking: shards and their snapshots arrive before any worker computes",
    "optimizer state is master weights and moments",
)

Move = dict[str, Any]  # one worker's record of a move


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--workers", type=int, default=8, help="of each job, half of them per stage (default 8)")
    add("--layers", type=int, default=16, help="of the model, half of them per stage (default 16)")
    about = f"of models, in turns; a layer has 12 * width^2 parameters (default {' '.join(map(str, WIDTHS))})"
    add("--widths", type=int, nargs="+", default=list(WIDTHS), help=about)
    add("--layer-ms", type=float, default=15.0, help="least time of a layer's forward (default 15)")
    add("--copies", type=int_at_least(0), default=0, help="snapshots of each shard (default 0)")
    add("--repetitions", type=int_at_least(1), default=3, help="moves there and back, in turns (default 3)")
    add("--ablations", action="store_true", help="also measure interleaved shards and non-blocking moves, each alone")


def contenders_of(arguments: argparse.Namespace) -> tuple[str, ...]:
    return CONTENDERS if arguments.ablations else (BASELINE, BEST)


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds: for each width, the steps of all moves, and work on the weights."""
    step_s = 0.2 + 15e-3 * arguments.layer_ms * arguments.layers / STAGES / 2
    steps = LAYOUTS * STEPS_PER_MOVE * (len(contenders_of(arguments)) * arguments.repetitions + 1)
    matrices = 12 * arguments.layers * arguments.workers // STAGES  # of width^2 weights, in a job
    return sum(steps * step_s + 0.53e-6 * matrices * width**2 for width in arguments.widths)


def run(arguments: argparse.Namespace) -> Result:
    """Time the moves of a layer at each model width, check the results bitwise, and return the stalls and targets.

    Call it before this process has threads, as it forks.
    """
    data_parallel = arguments.workers // STAGES
    contenders = contenders_of(arguments)
    result = Result(
        bench="migration",
        config={
            **{name: getattr(arguments, name) for name in ("workers", "layers", "layer_ms", "copies")},
            "stages": STAGES,
            "data_parallel": data_parallel,
            "layer_parameters": [12 * width**2 for width in arguments.widths],
            "moves": 2 * arguments.repetitions,
            "steps_compared": 0,
        },
    )
    PROGRESS.partial_result = lambda: result
    for width in arguments.widths:
        PROGRESS.report(f"width {width}: starting the jobs with {' and '.join(ZeroLayout)} shards")
        ranks = measure(arguments, width)
        check_digests(ranks)
        moves = {name: [rank["moves"][name] for rank in ranks if name in rank["moves"]] for name in contenders}
        measured = {name: figures(workers) for name, workers in moves.items()}
        ratios = ratios_of(measured)
        label = f"width {width}: "
        result.contenders |= {label + name: metrics for name, metrics in summary(measured).items()}
        result.ratios |= {label + name: values for name, values in ratios.items()}
        targets = targets_of(ratios, data_parallel, width)
        result.targets += [replace(target, name=label + target.name) for target in targets]
        result.config["steps_compared"] += len(ranks[-1]["digests"])
        result.notes = [
            f"{arguments.workers} paced workers share {os.cpu_count()} cores: {SHARED_CORES_NOTE}",
            *NOTES,
            f"every step's digest equals that of one worker without a move: {result.config['steps_compared']} steps",
        ]
    return result


def prepare_arguments(arguments: argparse.Namespace) -> None:
    """Raise ConfigError unless the workers, layers and widths allow a layer to move between two equal stages."""
    for name, why in (("workers", "state is cut in a stage"), ("layers", "one moves, one stays")):
        value = getattr(arguments, name)
        if value < 2 * STAGES or value % STAGES:
            raise ConfigError(f"--{name}", value, f"give an even number of at least 4: {why}")
    widths = arguments.widths
    if any(width < 64 or width % 64 for width in widths) or len(set(widths)) < len(widths):
        raise ConfigError("--widths", widths, "give different multiples of 64: shards begin at those of 256")
    if arguments.layer_ms < 0:
        raise ConfigError("--layer-ms", arguments.layer_ms, "give 0 or more")


def check_digests(ranks: Sequence[Any]) -> None:
    """Raise BenchError if moving layers has changed some worker's state.

    `ranks` is the result of `measure`, whose last item has the digests of a single worker without a move.
    """
    expected = ranks[-1]["digests"]
    for number, rank in enumerate(ranks):
        wrong_steps = [step for step, digest in rank["digests"].items() if expected[step] != digest]
        if wrong_steps:
            raise BenchError(
                f"worker {number}: the state of step {min(wrong_steps)} is not that of a run without a move"
            )


def figures(workers: Sequence[Sequence[Move]]) -> dict[str, list[float]]:
    """Return the stall, the step times and the received MiB of each move of a layer, by metric.

    `workers` has each worker's records of its moves, which go there and back in turns. The slowest worker counts.
    """

    def stacked(key: str) -> np.ndarray:
        return np.array([[move[key] for move in moves] for moves in workers])  # (workers, moves, ...)

    def healthy_median(values: np.ndarray) -> np.ndarray:
        """Return for each move the median of healthy steps with the same layout, (moves,).

        `values` is (moves, steps).
        """
        return np.array([np.median(values[move % LAYOUTS :: LAYOUTS, 1:]) for move in range(len(values))])

    committed = stacked("committed").max(0)
    waited_at_end_s = stacked("waited_at_end_s").max(0)
    steps_s = np.diff(committed)  # (moves, steps) from one commit to the next; a layer moves in the first
    until_s = stacked("first_forward").max(0) - committed[:, :-1]  # until the last worker computes
    until_computing_s = until_s[:, 0] - healthy_median(until_s)
    healthy_s = healthy_median(steps_s)
    state = stacked("state_bytes")
    metrics = {
        "stall_ms": 1e3 * (until_computing_s + waited_at_end_s),
        "until_computing_ms": 1e3 * until_computing_s,
        "waited_at_end_ms": 1e3 * waited_at_end_s,
        "resumed_ms": 1e3 * (stacked("resumed").max(0) - committed[:, 0]),
        "step_longer_ms": 1e3 * (steps_s[:, 0] - healthy_s),
        "healthy_step_ms": 1e3 * healthy_s,
        "state_received_mib": state.max(0) / 2**20,
        "state_received_by_all_mib": state.sum(0) / 2**20,
        "weights_received_mib": stacked("weight_bytes").max(0) / 2**20,
    }
    return {metric: values.tolist() for metric, values in metrics.items()}


def ratios_of(measured: Measured) -> dict[str, Spread]:
    """Return each contender's stall, added step time and moved state, relative to blocking, contiguous migration."""
    ratios = {}
    for name in (name for name in measured if name != BASELINE):
        byte_metrics = ("state_received_mib",) if name.startswith(ZeroLayout.INTERLEAVED) else ()
        for metric in ("stall_ms", "step_longer_ms", *byte_metrics):
            if pairs := paired_ratios(measured[name][metric], measured[BASELINE][metric]):
                ratios[f"{name} / {BASELINE}, {metric}"] = spread(pairs)
    return ratios


def targets_of(ratios: dict[str, Spread], data_parallel: int, width: int) -> list[Target]:
    """Return the targets that interleaved shards move fewer bytes, and in the background save a share of the stall.

    `data_parallel` is the number of workers in a stage.
    """
    stall, moved = (ratios.get(f"{BEST} / {BASELINE}, {metric}") for metric in ("stall_ms", "state_received_mib"))
    saved = None if stall is None else 1 - stall.median
    goal = max(goal for least_width, goal in GOALS.items() if width >= least_width)
    return [
        at_most("bytes per rank, interleaved / contiguous", moved, 1 / data_parallel),
        at_least("share of the stall that is saved, non-blocking interleaved", saved, goal),
    ]


def config_of(arguments: argparse.Namespace, layout: ZeroLayout, *, background: bool = True) -> Config:
    """Return the config of an endless two-stage pipeline with this ZeRO layout, whose layer costs are given."""
    return from_mapping(
        {
            "training": {
                "steps": 1_000_000,
                "train_batch_size": 2 * arguments.workers // STAGES,
                "micro_batch_size": 1,
            },
            "parallelism": {"stages": STAGES, "zero_layout": str(layout)},
            "planner": {"measure_steps": 0},  # the costs are given
            "elasticity": {"spares": 0, "background_migration": background},
            "snapshot": {"copies": arguments.copies},
        }
    )


def measure(arguments: argparse.Namespace, width: int) -> list[Any]:
    """Run both jobs, and return the moves and digests of each worker.

    The last item is that of a single worker without a move.
    """
    import_compiler()
    layouts = list(ZeroLayout)
    workers = arguments.workers
    moves = len(contenders_of(arguments)) * arguments.repetitions
    timeout_s = START_TIMEOUT_S + (1 + moves) * VISIT_TIMEOUT_S
    move_numbers = count(1)
    with ExitStack() as nodes:
        timeouts = Timeouts.from_settings(config_of(arguments, layouts[0]).elasticity)
        environments = [
            nodes.enter_context(local_node(f"bench-migration-{layout}", workers, timeouts)) for layout in layouts
        ]

        def run_rank(process: ForkedRank) -> Any:
            """Run a forked rank as a worker of one of the jobs: each ZeRO layout has `workers` consecutive ranks."""
            job_index = process.rank // workers
            os.environ.update(environments[job_index])
            return _run_worker(process, arguments, width, layouts[job_index])

        def report_progress(_: list[Any]) -> None:
            PROGRESS.report(f"width {width}: move there and back {next(move_numbers)} of {moves}")

        ranks = run_ranks(workers * len(layouts), run_rank, timeout_s, report_progress)
    steps = max(max(rank["digests"]) for rank in ranks)
    PROGRESS.report(f"width {width}: training one worker without a move, to compare the bits")
    return ranks + run_ranks(1, lambda process: _reference_run(arguments, width, steps), timeout_s)


class _Training:
    def __init__(self, config: Config, layers: int, width: int, layer_s: float) -> None:
        """Join the job as one worker, with a model whose layers each take at least `layer_s` seconds in forward."""
        self.first_forward: dict[int, float] = {}
        self.job = connect_job(config, probe=self._on_step_point)
        self.engine = pipeline_of(self.job)
        self.model = self.job.pipeline(Blocks(layers, width, layer_s), Vectors(SEQUENCE_LENGTH, width))
        optimizer = self.job.shard(optimizer_maker(config.optimizer), self.model, schedule=schedule_of(config))
        self._attempts = pipeline_steps(self.job, self.model, optimizer)
        self.digests: dict[int, str] = {}

    def _on_step_point(self, step: int, point: str, _: object) -> None:
        """Note when each step's first forward begins. The job calls this probe at every point of a step."""
        if point == StepPart.FORWARD:
            self.first_forward.setdefault(step, time.monotonic())

    def step(self) -> float:
        """Train one step, record its digest, and return the monotonic seconds at which it was committed."""
        next(self._attempts)
        committed = time.monotonic()
        self.digests[self.job.step] = f"{combine(self.engine.shards.digests[self.job.step]):016x}"
        return committed

    def move_and_move_back(self, start_s: float) -> list[Move]:
        """Move one layer to the second stage and back again, and return the records of both moves.

        `start_s` is the time at which all workers go on after their last commit.
        """
        outward = self._move(start_s, shifted=True)
        return [outward, self._move(outward["committed"][-1], shifted=False)]

    def _move(self, last_commit_s: float, *, shifted: bool) -> Move:
        """Move a layer by changing the layers' costs, train two steps, and return times and bytes received.

        `last_commit_s` is the time of the last commit. With `shifted` the second stage gains a layer; without, it gives
        that back.
        """
        engine = self.engine
        held = self.model.parts.held
        first_step = self.job.step + 1
        layers_before = held.numbers
        half = held.layers.num_layers // STAGES
        # With `shifted`, the first half of the layers costs so much more that the planner moves one to stage 2.
        held.layers.set_costs([(half + 0.5) / (half - 1) if shifted else 1.0] * half + [1.0] * half)
        rearrange(engine.member, "other costs of layers")
        if held.numbers == layers_before:
            raise BenchError("no layer has moved")
        resumed = time.monotonic()
        waited_s = engine.migration.waited_s
        committed = [last_commit_s, *(self.step() for _ in range(STEPS_PER_MOVE))]
        return {
            "committed": committed,
            "resumed": resumed,
            "first_forward": [self.first_forward[step] for step in range(first_step, first_step + len(committed) - 1)],
            "waited_at_end_s": engine.migration.waited_s - waited_s,
            "state_bytes": engine.migration.bytes_received,
            "weight_bytes": engine.migration.weight_bytes,
        }


def _reference_run(arguments: argparse.Namespace, width: int, steps: int) -> Any:
    """Train on one worker without moving a layer, and return the digests that the measured jobs must match."""
    training = _Training(config_of(arguments, ZeroLayout.CONTIGUOUS), arguments.layers, width, 0.0)
    while training.job.step < steps:
        training.step()
    return {"moves": {}, "digests": training.digests}


def _run_worker(process: ForkedRank, arguments: argparse.Namespace, width: int, layout: ZeroLayout) -> Any:
    """Run one worker: move a layer there and back in turns with the other job, and return the moves and digests.

    The other job's workers wait meanwhile.
    """
    configs = {f"{layout}, {mode}": config_of(arguments, layout, background=mode == BACKGROUND) for mode in MODES}
    training = _Training(configs[f"{layout}, {BLOCKING}"], arguments.layers, width, arguments.layer_ms / 1e3)
    training.move_and_move_back(training.step())  # a warm-up, as the first use of memory is slow
    contenders = contenders_of(arguments)
    moves: dict[str, list[Move]] = {name: [] for name in contenders if name in configs}
    for repetition in range(arguments.repetitions):
        for name in random.Random(repetition).sample(contenders, len(contenders)):
            start_s = process.barrier()
            if name in moves:
                training.job.member.set_config(configs[name])
                moves[name] += training.move_and_move_back(start_s)
    # The job isn't closed: the node would then kill this worker before it has returned its measurements.
    return {"moves": moves, "digests": training.digests}
