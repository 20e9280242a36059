"""Forked ranks for measurements: they start every repetition at one agreed instant, and none outlives the bench."""

import gc
import multiprocessing
import os
import signal
import tempfile
import time
import traceback
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from datetime import timedelta
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkProcess
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.errors import BenchError
from elaswave.lab.bench.train import ON_LOOPBACK
from elaswave.launch import bootstrap

LEAD_S = 0.025  # from the parent's word until all ranks start: long enough for each of them to be awake and sleeping
START_TIMEOUT_S = 120.0
FORK = multiprocessing.get_context("fork")


class Child(ForkProcess, AbstractContextManager["Child"]):
    """A fork that runs a function, and ends with the `with` block, or with the thread that has started it."""

    def __init__(self, body: Callable[..., object], *arguments: object) -> None:
        super().__init__(target=_run, args=(os.getpid(), body, *arguments))
        self.start()

    def __exit__(self, *error: object) -> None:
        self.kill()
        self.join()


def _run(parent: int, body: Callable[..., object], *arguments: object) -> None:
    """Run `body` in a new fork, which ends with the process `parent` and leaves Ctrl-C to that process."""
    bootstrap.die_with_parent(parent)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to all; the parent ends its children
    gc.freeze()  # a collection that walks the parent's heap would copy every page of it
    body(*arguments)


class Rank:
    """A forked rank's connection to its parent, through which it meets the other ranks."""

    def __init__(self, rank: int, size: int, link: Connection) -> None:
        self.rank = rank
        self.size = size
        self._link = link

    def exchange(self, value: Any = None) -> list[Any]:
        """Share a value with all ranks, and return all their values in order of rank.

        Every rank must call it, and it returns at the same instant for all.
        """
        return self._meet(value)[1]

    def meet(self) -> float:
        """Wait for all ranks; returns the instant, monotonic seconds, at which all of them go on."""
        return self._meet(None)[0]

    def _meet(self, value: Any) -> tuple[float, list[Any]]:
        """Send `value` to the parent, and sleep until the common start that it sets; return that and all values."""
        self._link.send(("met", value))
        start, values = self._link.recv()
        while (left := start - time.monotonic()) > 0:
            time.sleep(left)
        return start, values

    def run(self, body: Callable[["Rank"], Any]) -> None:
        """Run `body` as this rank, send its result or traceback to the parent, and wait until that ends all ranks."""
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
    """Provide a file store through which a contender's ranks meet; yield their environment, with `more` in it."""
    with tempfile.TemporaryDirectory(prefix="elaswave-bench-") as folder:
        yield {STORE: f"file://{folder}/store", **ON_LOOPBACK, **more}


def connect(rank: int, world: int) -> None:
    """Initialize torch's gloo process group through the `store` that the environment names."""
    import torch.distributed as dist

    timeout = timedelta(seconds=START_TIMEOUT_S)
    dist.init_process_group("gloo", os.environ[STORE], timeout, rank=rank, world_size=world)
