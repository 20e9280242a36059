"""A job of toy workers under real torchrun agents: start, hurt, and wait for what the workers report."""

import json
import os
import select
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from support.agents import Agents
from support.warm import Process

from elaswave.base import linux
from elaswave.base.clock import Deadline

Event = dict[str, Any]
TIMEOUT_S = 60.0


class ToyJob(Agents):
    """Agents, their workers, and a FIFO through which the workers speak.

    Args:
        folder: for output, logs, the FIFO and the run folders.
        environment: variables for all agents.
    """

    def __init__(self, folder: Path, environment: Mapping[str, str] | None = None) -> None:
        self._stop, fifo = folder / "stop", folder / "events"
        defaults = {
            "TOY_EVENTS": str(fifo),
            "TOY_STOP": str(self._stop),
            "ELASWAVE_RUNS": str(folder / "runs"),
            "ELASWAVE_FORK_SERVER": "0",  # toys import nothing that takes long
        }
        super().__init__(folder, {**defaults, **(environment or {})})
        os.mkfifo(fifo)
        self._fifo = os.open(fifo, os.O_RDWR | os.O_NONBLOCK)
        self.events: list[Event] = []
        self._rest = b""

    # -- agents -----------------------------------------------------------------------------------------------

    def command(self) -> list[str]:
        """What every worker runs."""
        return [f"--log-dir={self.folder}/logs", "-m", "support.toy_worker"]

    def start(self, command: Sequence[str], environment: Mapping[str, str] | None = None) -> Process:
        """Start any command as an agent of this job; its workers can tell which."""
        return super().start(command, {"TOY_AGENT": str(len(self.agents)), **(environment or {})})

    def ended(self, agent: Process, timeout_s: float = TIMEOUT_S) -> int:
        """Exit status of an agent; reads events while it waits, so that no worker blocks on a full pipe."""
        deadline = Deadline(timeout_s)
        fd = linux.pidfd_open(agent.pid) if agent.poll() is None else None
        try:
            while agent.poll() is None:
                assert not deadline.passed(), f"agent still runs after {timeout_s} s:\n{self.story()}"
                select.select([fd, self._fifo], [], [], deadline.left_s())
                self._drain()
        finally:
            if fd is not None:
                os.close(fd)
        self._drain()
        return agent.returncode

    def finish(self) -> None:
        """Tell the workers that the last step is done."""
        self._stop.touch()

    # -- events -----------------------------------------------------------------------------------------------

    def wait(self, wanted: Callable[[Event], bool], timeout_s: float = TIMEOUT_S) -> Event:
        """The first event, past or to come, that is wanted."""
        deadline, seen = Deadline(timeout_s), 0
        while True:
            for event in self.events[seen:]:
                if wanted(event):
                    return event
            seen = len(self.events)
            assert not deadline.passed(), f"not seen within {timeout_s} s:\n{self.story()}"
            select.select([self._fifo], [], [], deadline.left_s())
            self._drain()

    def wait_joined(self, ranks: Sequence[int], since: int = 0) -> dict[int, int]:
        """Wait until each of these ranks has joined after event number `since`; returns rank -> pid."""
        return {rank: self.wait(self.after(since, lambda e, r=rank: _joined(e, r)))["pid"] for rank in ranks}

    def wait_view(self, ranks: Sequence[int], pid: int, since: int = 0) -> Event:
        """Wait until the worker `pid` sees a view with exactly these ranks, after event number `since`."""
        wanted = sorted(ranks)
        return self.wait(
            self.after(since, lambda e: e["event"] == "view" and e["pid"] == pid and sorted(e["ranks"]) == wanted)
        )

    def after(self, since: int, wanted: Callable[[Event], bool]) -> Callable[[Event], bool]:
        """`wanted`, but only for events later than the first `since`."""
        return lambda event: event["number"] >= since and wanted(event)

    def mark(self) -> int:
        """Number of events so far."""
        self._drain()
        return len(self.events)

    def _drain(self) -> None:
        while True:
            try:
                chunk = os.read(self._fifo, 65536)
            except BlockingIOError:
                return
            *lines, self._rest = (self._rest + chunk).split(b"\n")
            for line in lines:
                event = {**json.loads(line), "number": len(self.events), "t": time.monotonic()}
                self.events.append(event)
                self.watch(event["pid"])

    def alive(self) -> list[int]:
        """Workers that have reported something and still run."""
        self._drain()
        return super().alive()

    def close(self) -> None:
        """End everything; fails when a process of the job outlives its agents."""
        try:
            super().close()
        finally:
            os.close(self._fifo)

    def story(self) -> str:
        """What is known, for whoever reads a failure."""
        return "\n".join(str(event) for event in self.events[-40:]) + "\n" + self.outputs(3000)


def _joined(event: Event, rank: int) -> bool:
    return event["event"] == "joined" and event["rank"] == rank
