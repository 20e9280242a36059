"""Forked ranks for measurements: they start every repetition at one agreed instant, and none outlives the bench."""

import gc
import multiprocessing
import os
import random
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from statistics import fmean
from typing import Any, Protocol

from elaswave.base.clock import Deadline
from elaswave.errors import BenchError
from elaswave.lab.bench.result import PROGRESS, Measured, Result, complete
from elaswave.launch import bootstrap

LEAD_S = 0.025  # from the parent's word until all ranks start: long enough for each of them to be awake and sleeping
START_TIMEOUT_S = 120.0
FORK = multiprocessing.get_context("fork")


class Child(ForkProcess):
    """A fork that runs a function, and ends with the `with` block, or with the thread that has started it."""

    def __init__(self, body: Callable[..., object], *arguments: object) -> None:
        super().__init__(target=_run, args=(os.getpid(), body, *arguments))
        self.start()

    def __enter__(self) -> "Child":
        return self

    def __exit__(self, *error: object) -> None:
        self.kill()
        self.join()


def _run(parent: int, body: Callable[..., object], *arguments: object) -> None:
    bootstrap.die_with_parent(parent)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to all; the parent ends its children
    gc.freeze()  # a collection that walks the parent's heap would copy every page of it
    body(*arguments)


class Rank:
    def __init__(self, rank: int, size: int, link: Connection) -> None:
        self.rank = rank
        self.size = size
        self._link = link

    def exchange(self, value: Any = None) -> list[Any]:
        """Everybody's value, in order of rank; everybody must call it. Returns at the same instant for all."""
        return self._meet(value)[1]

    def meet(self) -> float:
        """Wait for all ranks; returns the instant, monotonic seconds, at which all of them go on."""
        return self._meet(None)[0]

    def _meet(self, value: Any) -> tuple[float, list[Any]]:
        self._link.send(("met", value))
        start, values = self._link.recv()
        while (left := start - time.monotonic()) > 0:
            time.sleep(left)
        return start, values

    def run(self, body: Callable[["Rank"], Any]) -> None:
        """Tell the parent the result, or why there is none, and stay until it ends all ranks."""
        try:
            self._link.send(("done", body(self)))
        except BaseException:
            self._link.send(("failed", traceback.format_exc()))
        signal.pause()


def run_ranks(
    size: int, body: Callable[[Rank], Any], timeout_s: float, heard: Callable[[list[Any]], None] = lambda values: None
) -> list[Any]:
    """Run `body` in `size` forked ranks and return what each returned.

    Call it before this process has started threads. `heard` is given what the ranks exchange, each time they do. Raises
    BenchError when a rank failed, died, or was not done in time; the others have been killed.
    """
    links: list[Connection] = []
    deadline = Deadline(timeout_s)
    done = dict[int, Any]()
    met = dict[int, Any]()
    with ExitStack() as ranks:
        for rank in range(size):
            near, far = FORK.Pipe()
            links.append(ranks.enter_context(near))
            with far:
                ranks.enter_context(Child(Rank(rank, size, far).run, body))
        while len(done) < size:
            ready = wait(links, deadline.left_s())
            if not ready:
                raise BenchError(f"the ranks were not done after {timeout_s:g} s")
            for rank in (rank for rank, link in enumerate(links) if link in ready):
                try:
                    kind, value = links[rank].recv()
                except (EOFError, OSError):
                    raise BenchError(f"rank {rank} died") from None
                if kind == "failed":
                    raise BenchError(f"rank {rank}:\n{value}")
                (done if kind == "done" else met)[rank] = value
            if len(met) == size:
                values = [met.pop(rank) for rank in range(size)]
                heard(values)
                start = time.monotonic() + LEAD_S
                for link in links:
                    link.send((start, values))
    return [done[rank] for rank in range(size)]


STORE = "ELASWAVE_BENCH_STORE"  # environment variable: the file by which a contender's ranks find one another


@contextmanager
def store(**more: str) -> Iterator[Mapping[str, str]]:
    """Where the ranks of one contender find one another through torch; yields their environment, with `more` in it."""
    with tempfile.TemporaryDirectory(prefix="elaswave-bench-") as folder:
        yield {STORE: f"file://{folder}/store", "GLOO_SOCKET_IFNAME": "lo", **more}


def connect(rank: int, world: int) -> None:
    import torch.distributed as dist

    timeout = timedelta(seconds=START_TIMEOUT_S)
    dist.init_process_group("gloo", os.environ[STORE], timeout, rank=rank, world_size=world)


# Jobs that are alive at once and compute in turns, so that all meet the same load; the others are blocked meanwhile.
# The order changes, so that no job always follows the same other.

WARM_UP_STEPS = 1
BLOCK_TIMEOUT_S = 60.0

Lap = dict[str, float | None]
Service = Callable[[], AbstractContextManager[Mapping[str, str]]]


class Trainer(Protocol):
    def steps(self, count: int) -> None: ...

    def figures(self) -> Mapping[str, float | None]:
        """What else is to be told of this worker, by metric; None where another one tells it. Not timed."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class Contender:
    service: Service  # what must run beside the workers, and yields their environment
    start: Callable[[int], Trainer]  # makes a worker by its index, ready for its first step, in a process of its own


def take_turns(
    contenders: Mapping[str, Contender],
    *,
    workers: int,
    steps: int,
    repetitions: int,
    result: Callable[[Measured], Result] | None = None,
) -> dict[str, dict[str, list[float]]]:
    """Let every contender compute a block of steps in every repetition; call it before this process has threads.

    `steps` are per block, after `WARM_UP_STEPS` that are not counted. `result` makes figures if the bench is stopped
    early. Returns `step_ms` of the slowest worker, `cpu_per_worker_ms` of a step, and the mean over workers of what
    else they tell. Raises BenchError, which names the contender that failed.
    """
    from elaswave.launch.late_compiler import import_compiler

    import_compiler()
    names = list(contenders)
    timeout_s = len(names) * (START_TIMEOUT_S + repetitions * BLOCK_TIMEOUT_S)
    measured: dict[str, dict[str, list[float]]] = {name: {} for name in names}

    def heard(values: list[Lap | None]) -> None:
        if block := {rank: lap for rank, lap in enumerate(values) if lap is not None}:
            metrics = measured[names[min(block) // workers]]
            for metric, value in merged(list(block.values())).items():
                metrics.setdefault(metric, []).append(value)
            done = sum(len(of["step_ms"]) for of in measured.values() if of)
            PROGRESS.tell(f"{done} of {repetitions * len(names)} blocks of steps")

    PROGRESS.so_far = None if result is None else lambda: result(complete(measured))
    PROGRESS.tell(f"starting {', '.join(names)}")
    with ExitStack() as services:
        environments = [services.enter_context(contender.service()) for contender in contenders.values()]

        def body(me: Rank) -> None:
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


def _compute(me: Rank, start: Callable[[], Trainer], turn: int, turns: int, steps: int, repetitions: int) -> None:
    for _ in range(2 * turn + 1):  # one job starts after the other
        me.meet()
    trainer = start()
    trainer.steps(1)
    for _ in range(2 * (turns - turn) - 1):
        me.meet()
    for repetition in range(repetitions):
        for number in random.Random(repetition).sample(range(turns), turns):
            me.meet()
            me.exchange(_block(trainer, steps) if number == turn else None)


def _block(trainer: Trainer, steps: int) -> Lap:
    trainer.steps(WARM_UP_STEPS)  # caches hold the memory of the job before
    start = time.monotonic()
    cpu_s = time.process_time()
    trainer.steps(steps)
    elapsed_s = time.monotonic() - start
    cpu_s = time.process_time() - cpu_s
    return {"step_ms": 1e3 * elapsed_s / steps, "cpu_per_worker_ms": 1e3 * cpu_s / steps, **trainer.figures()}


def merged(block: Sequence[Lap]) -> dict[str, float]:
    """What the workers of a contender tell of the same steps, as one."""
    by_metric = {metric: [value for lap in block if (value := lap[metric]) is not None] for metric in block[0]}
    return {metric: (max if metric == "step_ms" else fmean)(values) for metric, values in by_metric.items()}
