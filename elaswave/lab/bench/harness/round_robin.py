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
from elaswave.lab.bench.harness.forked import START_TIMEOUT_S, Rank, run_ranks
from elaswave.lab.bench.harness.result import PROGRESS, Measured, Result, complete

WARM_UP_STEPS = 1
BLOCK_TIMEOUT_S = 60.0
STARTS = "starts"
COMPUTES = "computes"

Lap = dict[str, float | None]
Service = Callable[[], AbstractContextManager[Mapping[str, str]]]


class TurnTaker(Protocol):
    def steps(self, count: int) -> None: ...

    def figures(self) -> Mapping[str, float | None]:
        """Return this worker's further figures by metric; None for one that another worker reports. Not timed."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Contender:
    service: Service  # what must run beside the workers, and yields their environment
    start: Callable[[int], TurnTaker]  # makes a worker by its index, ready for its first step, in a process of its own


def take_turns(
    contenders: Mapping[str, Contender],
    *,
    workers: int,
    steps: int,
    repetitions: int,
    result: Callable[[Measured], Result] | None = None,
) -> dict[str, dict[str, list[float]]]:
    """Time all contenders' jobs, each for one block of steps per repetition; call it before this process has threads.

    `steps` are per block, after `WARM_UP_STEPS` that are not counted. `result` makes figures if the bench is stopped
    early, of the contenders that have had a turn. Returns `step_ms` of the slowest worker, `cpu_per_worker_ms` of a
    step, and the mean over workers of what else they tell. Raises BenchError, which names the contender that failed.
    """
    from elaswave.launch.worker.late_compiler import import_compiler

    import_compiler()
    names = list(contenders)
    timeout_s = len(names) * (START_TIMEOUT_S + repetitions * BLOCK_TIMEOUT_S)
    measured: dict[str, dict[str, list[float]]] = {name: {} for name in names}

    def heard(values: list[Any]) -> None:
        """Report progress, or store the laps that the workers have exchanged.

        Only one contender's workers send a value: what they are about to do, or their laps.
        """
        told = {rank: value for rank, value in enumerate(values) if value is not None}
        name = names[min(told) // workers]
        if STARTS in values:
            PROGRESS.tell(f"starting {name}", always=True)
        elif COMPUTES in values:
            done = sum(len(of["step_ms"]) for of in measured.values() if of)
            PROGRESS.tell(f"block {done + 1} of {repetitions * len(names)}: {name}")
        else:
            for metric, value in merged(list(told.values())).items():
                measured[name].setdefault(metric, []).append(value)

    PROGRESS.so_far = None if result is None else partial(_so_far, result, measured)
    with ExitStack() as services:
        environments = [services.enter_context(contender.service()) for contender in contenders.values()]

        def body(me: Rank) -> None:
            """Run one forked rank as a worker of the contender that the rank belongs to, in its environment."""
            turn, worker = divmod(me.rank, workers)
            os.environ |= {**environments[turn], "WORLD_SIZE": str(workers)}
            os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(worker))
            start = partial(contenders[names[turn]].start, worker)
            try:
                _compute(me, start, turn, len(names), steps, repetitions)
            except Exception as error:
                raise BenchError(f"{names[turn]} failed") from error

        run_ranks(workers * len(names), body, timeout_s, heard)
    return complete(measured)


def _so_far(result: Callable[[Measured], Result], measured: Measured) -> Result:
    """Build the result of a bench that was stopped early, from the contenders that have had a turn."""
    begun = {name: metrics for name, metrics in measured.items() if metrics}
    return result(complete(begun) if begun else {})


def _compute(me: Rank, start: Callable[[], TurnTaker], turn: int, turns: int, steps: int, repetitions: int) -> None:
    """Start this rank's trainer in its turn, then compute a timed block in its turn of each repetition.

    `turn` is the number of this rank's contender among `turns` contenders. While the others compute, this rank waits.
    """
    for _ in range(turn):  # one job starts after the other
        me.meet()
    me.exchange(STARTS)
    trainer = start()
    trainer.steps(1)
    for _ in range(turns - turn - 1):
        me.meet()
    for repetition in range(repetitions):
        for number in random.Random(repetition).sample(range(turns), turns):
            me.exchange(COMPUTES if number == turn else None)
            me.exchange(_block(trainer, steps) if number == turn else None)


def _block(trainer: TurnTaker, steps: int) -> Lap:
    """Warm up, time `steps` steps, and return the wall and CPU milliseconds per step with the trainer's own figures."""
    trainer.steps(WARM_UP_STEPS)  # the CPU caches still hold the previous contender's data
    start = time.monotonic()
    cpu_s = time.process_time()
    trainer.steps(steps)
    elapsed_s = time.monotonic() - start
    cpu_s = time.process_time() - cpu_s
    return {"step_ms": 1e3 * elapsed_s / steps, "cpu_per_worker_ms": 1e3 * cpu_s / steps, **trainer.figures()}


def merged(block: Sequence[Lap]) -> dict[str, float]:
    """Merge the laps of a contender's workers into one: the maximum of `step_ms`, and the mean of other metrics."""
    by_metric = {metric: [value for lap in block if (value := lap[metric]) is not None] for metric in block[0]}
    return {metric: (max if metric == "step_ms" else fmean)(values) for metric, values in by_metric.items()}
