"""Forked ranks for measurements: they start every repetition at one agreed instant, and none outlives the bench."""

import gc
import multiprocessing
import os
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from typing import Any

lazy import torch.distributed as dist

from elaswave.base.clock import Deadline
from elaswave.base.interfaces import GLOO_VARIABLE, NCCL_VARIABLE
from elaswave.errors import BenchError
from elaswave.launch import bootstrap

BARRIER_DELAY_S = 0.025  # from the parent's reply until all ranks start: long enough for each to have read it
START_TIMEOUT_S = 120.0
STOP_TIMEOUT_S = 20.0
ON_LOOPBACK = {GLOO_VARIABLE: "lo", NCCL_VARIABLE: "lo"}  # or these listen on an interface that others reach
FORK = multiprocessing.get_context("fork")


class Child(ForkProcess, AbstractContextManager["Child"]):
    """A fork that runs a function, and ends with the `with` block, or with the thread that has started it."""

    def __init__(self, body: Callable[..., object], *arguments: object) -> None:
        super().__init__(target=_run_child, args=(os.getpid(), body, *arguments))
        self.start()

    def __exit__(self, *error: object) -> None:
        self.kill()
        self.join()


def _run_child(parent: int, body: Callable[..., object], *arguments: object) -> None:
    """Run `body` in a new fork, which ends with the process `parent` and leaves Ctrl-C to that process."""
    bootstrap.die_with_parent(parent)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to all; the parent ends its children
    gc.freeze()  # a collection that walks the parent's heap would copy every page of it
    body(*arguments)


class ForkedRank:
    """A forked rank's connection to its parent, through which it synchronizes with the other ranks."""

    def __init__(self, rank: int, size: int, pipe: Connection) -> None:
        self.rank = rank
        self.size = size
        self._pipe = pipe

    def all_gather(self, value: Any = None) -> list[Any]:
        """Share a value with all ranks, and return all their values in order of rank.

        Every rank must call it, and it returns at the same instant for all.
        """
        return self._synchronize(value)[1]

    def barrier(self) -> float:
        """Wait for all ranks, and return the instant, in monotonic seconds, at which all of them continue."""
        return self._synchronize(None)[0]

    def _synchronize(self, value: Any) -> tuple[float, list[Any]]:
        """Send `value` to the parent, and sleep until the common start that it sets; return that and all values."""
        self._pipe.send(("met", value))
        start, values = self._pipe.recv()
        while (left_s := start - time.monotonic()) > 0:
            time.sleep(left_s)
        return start, values

    def run(self, body: Callable[[ForkedRank], Any]) -> None:
        """Run `body` as this rank, send its result or traceback to the parent, and wait until that ends all ranks."""
        try:
            self._pipe.send(("done", body(self)))
        except BaseException:
            self._pipe.send(("failed", traceback.format_exc()))
        signal.pause()


def run_ranks(
    size: int,
    body: Callable[[ForkedRank], Any],
    timeout_s: float,
    on_exchange: Callable[[list[Any]], None] = lambda values: None,
) -> list[Any]:
    """Run `body` in `size` forked ranks and return what each returned.

    Call it before this process has started threads. `on_exchange` is given what the ranks exchange, each time they do.
    Raises BenchError when a rank failed, died, or was not done in time; the others have been killed.
    """
    pipes: list[Connection] = []
    deadline = Deadline(timeout_s)
    results = dict[int, Any]()
    at_barrier = dict[int, Any]()
    with ExitStack() as ranks:
        for rank in range(size):
            parent_end, child_end = FORK.Pipe()
            pipes.append(ranks.enter_context(parent_end))
            with child_end:
                ranks.enter_context(Child(ForkedRank(rank, size, child_end).run, body))
        while len(results) < size:
            ready = wait(pipes, deadline.left_s())
            if not ready:
                raise BenchError(f"the ranks were not done after {timeout_s:g} s")
            for rank in (rank for rank, pipe in enumerate(pipes) if pipe in ready):
                try:
                    kind, value = pipes[rank].recv()
                except EOFError, OSError:
                    raise BenchError(f"rank {rank} died") from None
                if kind == "failed":
                    raise BenchError(f"rank {rank}:\n{value}")
                (results if kind == "done" else at_barrier)[rank] = value
            if len(at_barrier) == size:
                values = [at_barrier.pop(rank) for rank in range(size)]
                on_exchange(values)
                start = time.monotonic() + BARRIER_DELAY_S
                for pipe in pipes:
                    pipe.send((start, values))
    return [results[rank] for rank in range(size)]


STORE = "ELASWAVE_BENCH_STORE"  # environment variable: the file by which a contender's ranks find one another


@contextmanager
def store(**variables: str) -> Generator[Mapping[str, str]]:
    """Provide a file store for the rendezvous of ranks; yield their environment, with `variables` in it."""
    with tempfile.TemporaryDirectory(prefix="elaswave-bench-") as folder:
        yield {STORE: f"file://{folder}/store", **ON_LOOPBACK, **variables}


def connect(rank: int, world: int) -> None:
    """Initialize torch's gloo process group through the `store` that the environment names."""
    timeout = timedelta(seconds=START_TIMEOUT_S)
    dist.init_process_group("gloo", os.environ[STORE], timeout, rank=rank, world_size=world)
