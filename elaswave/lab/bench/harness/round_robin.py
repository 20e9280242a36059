"""Jobs that are alive at once and compute in turns, so that all meet the same load; the others are blocked meanwhile.

The order changes, so that no job always follows the same other.
"""

import os
import random
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from statistics import fmean
from typing import Any, Protocol

from elaswave.errors import BenchError
from elaswave.lab.bench.harness.forked import START_TIMEOUT_S, ForkedRank, run_ranks
from elaswave.lab.bench.harness.result import PROGRESS, Measured, Result, complete_repetitions
lazy from elaswave.launch.worker.late_compiler import import_compiler

WARM_UP_STEPS = 1
BLOCK_TIMEOUT_S = 60.0
STARTS = "starts"
COMPUTES = "computes"

BlockTiming = dict[str, float | None]
Service = Callable[[], AbstractContextManager[Mapping[str, str]]]


class BenchTrainer(Protocol):
    def steps(self, count: int) -> None: ...

    def figures(self) -> Mapping[str, float | None]:
        """Return this worker's further figures by metric; None for one that another worker reports. Not timed."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Contender:
    service: Service  # what must run beside the workers, and yields their environment
    # Makes a worker by its index, ready for its first step, in a process of its own.
    start: Callable[[int], BenchTrainer]


def time_round_robin(
    contenders: Mapping[str, Contender],
    *,
    workers: int,
    steps: int,
    repetitions: int,
    make_result: Callable[[Measured], Result] | None = None,
) -> dict[str, dict[str, list[float]]]:
    """Time all contenders' jobs, each for one block of steps per repetition; call it before this process has threads.

    `steps` are per block, after `WARM_UP_STEPS` that are not counted. `make_result` makes figures if the bench is
    stopped early, of the contenders that have had a turn. Returns `step_ms` of the slowest worker, `cpu_per_worker_ms`
    of a step, and the mean over workers of their other figures. Raises BenchError, which names the contender that
    failed.
    """
    import_compiler()
    names = list(contenders)
    timeout_s = len(names) * (START_TIMEOUT_S + repetitions * BLOCK_TIMEOUT_S)
    measured: dict[str, dict[str, list[float]]] = {name: {} for name in names}

    def on_exchange(values: list[Any]) -> None:
        """Report progress, or store the timings that the workers have exchanged.

        Only one contender's workers send a value: what they are about to do, or their timings.
        """
        sent = {rank: value for rank, value in enumerate(values) if value is not None}
        name = names[min(sent) // workers]
        if STARTS in values:
            PROGRESS.report(f"starting {name}", always=True)
        elif COMPUTES in values:
            done = sum(len(metrics["step_ms"]) for metrics in measured.values() if metrics)
            PROGRESS.report(f"block {done + 1} of {repetitions * len(names)}: {name}")
        else:
            for metric, value in merge_timings(list(sent.values())).items():
                measured[name].setdefault(metric, []).append(value)

    PROGRESS.partial_result = None if make_result is None else partial(_partial_result, make_result, measured)
    with ExitStack() as services:
        environments = [services.enter_context(contender.service()) for contender in contenders.values()]

        def run_rank(process: ForkedRank) -> None:
            """Run one forked rank as a worker of the contender that the rank belongs to, in its environment."""
            contender_index, worker = divmod(process.rank, workers)
            os.environ |= {**environments[contender_index], "WORLD_SIZE": str(workers)}
            os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(worker))
            start = partial(contenders[names[contender_index]].start, worker)
            try:
                _run_blocks(process, start, contender_index, len(names), steps, repetitions)
            except Exception as error:
                raise BenchError(f"{names[contender_index]} failed") from error

        run_ranks(workers * len(names), run_rank, timeout_s, on_exchange)
    return complete_repetitions(measured)


def _partial_result(make_result: Callable[[Measured], Result], measured: Measured) -> Result:
    """Build the result of a bench that was stopped early, from the contenders that have had a turn."""
    begun = {name: metrics for name, metrics in measured.items() if metrics}
    return make_result(complete_repetitions(begun) if begun else {})


def _run_blocks(
    process: ForkedRank,
    start: Callable[[], BenchTrainer],
    contender_index: int,
    num_contenders: int,
    steps: int,
    repetitions: int,
) -> None:
    """Start this rank's trainer in its turn, then compute a timed block in its turn of each repetition.

    The contenders take turns in a random order. While the others compute, this rank waits.
    """
    for _ in range(contender_index):  # one job starts after the other
        process.barrier()
    process.all_gather(STARTS)
    trainer = start()
    trainer.steps(1)
    for _ in range(num_contenders - contender_index - 1):
        process.barrier()
    for repetition in range(repetitions):
        for number in random.Random(repetition).sample(range(num_contenders), num_contenders):
            process.all_gather(COMPUTES if number == contender_index else None)
            process.all_gather(_time_block(trainer, steps) if number == contender_index else None)


def _time_block(trainer: BenchTrainer, steps: int) -> BlockTiming:
    """Warm up, time `steps` steps, and return the wall and CPU milliseconds per step with the trainer's own figures."""
    trainer.steps(WARM_UP_STEPS)  # the CPU caches still hold the previous contender's data
    start = time.monotonic()
    cpu_s = time.process_time()
    trainer.steps(steps)
    elapsed_s = time.monotonic() - start
    cpu_s = time.process_time() - cpu_s
    return {"step_ms": 1e3 * elapsed_s / steps, "cpu_per_worker_ms": 1e3 * cpu_s / steps, **trainer.figures()}


def merge_timings(timings: Sequence[BlockTiming]) -> dict[str, float]:
    """Merge the timings of a contender's workers into one: the maximum of `step_ms`, and the mean of other metrics."""
    by_metric = {
        metric: [value for timing in timings if (value := timing[metric]) is not None] for metric in timings[0]
    }
    return {metric: (max if metric == "step_ms" else fmean)(values) for metric, values in by_metric.items()}
