"""Notices that a script which keeps its processes stands still, and says at which lines.

Such a script may evaluate for long: so progress is a new collective in any process. Without one for a while, a node
announces a `Stall`; `rounds.node_that_hangs` decides from the stalls of all nodes.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from elaswave.base import processes, stack_text
from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.formatting import counted
from elaswave.control.detector import UNKNOWN_SHARE, Timeouts
from elaswave.control.node.hangs import SaveStacks
from elaswave.launch.restarts.agent.rounds import FailedProcess, Stall
from elaswave.launch.restarts.worker import collectives

if TYPE_CHECKING:
    from elaswave.control.service.node import NodeService

IDLE_FACTOR = 6.0  # a process that others wait for may be idle for this many times `hang_s`
PAUSE_FACTOR = 2.0  # a pause between collectives may take this many times as long as the longest one so far
BUSY_SHARE = 0.03  # of a core; the background threads of torch use a tenth of that
BUSY_BYTES_PER_S = 100_000  # read or written; logs and the published stacks are less
OTHERS_SAVE_S = 1.0  # time for the other nodes to save their stacks before the processes are ended
LINES_MAX = 4  # in the message


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """What one process does at one moment."""

    collectives: int
    cpu_s: float  # used so far, also by its children
    io_bytes: int  # the same
    is_running: bool  # its main thread wants a processor, or waits for a disk

    def is_busy_since(self, before: Sample, interval_s: float) -> bool:
        """Return whether the process runs now, or has used notable CPU time or I/O since the sample `before`."""
        has_computed = abs(self.cpu_s - before.cpu_s) >= BUSY_SHARE * interval_s
        return self.is_running or has_computed or abs(self.io_bytes - before.io_bytes) >= BUSY_BYTES_PER_S * interval_s


def sample_of(pid: int) -> Sample:
    """Measure the collectives, CPU time and I/O of a worker and its children, to tell a hang from slow work."""
    family = (pid, *processes.children(pid))
    return Sample(
        collectives=collectives.count_of(pid),
        cpu_s=sum(map(processes.cpu_seconds, family)),
        io_bytes=sum(map(processes.io_bytes, family)),
        is_running=any(map(processes.is_running, family)),
    )


class StallMeter:
    """Turns the samples of this node's processes in one round into a `Stall` (pure)."""

    def __init__(self, timeouts: Timeouts, now: float) -> None:
        """Start measuring how long this node's workers have begun no new collective, to detect a hang."""
        self._timeouts = timeouts
        self._samples: Mapping[int, Sample] = {}
        self._busy_at: dict[int, float] = {}
        self._longest_pause_s = 0.0
        self.sampled_at = now
        self.progressed_at = now

    def add(self, now: float, samples: Mapping[int, Sample]) -> Stall | None:
        """Take new samples of the living processes, by rank, and return the stall that they show, if any."""
        counts = _counts(samples)
        # A process that has begun no collective yet is still starting, which counts as progress.
        if counts != _counts(self._samples) or not counts or not all(counts.values()):
            self._longest_pause_s = max(self._longest_pause_s, now - self.progressed_at)
            self.progressed_at = now
        for rank, sample in samples.items():
            before = self._samples.get(rank)
            if before is None or sample.is_busy_since(before, now - self.sampled_at):
                self._busy_at[rank] = now
        self._samples = samples
        self.sampled_at = now
        return self._stall(now)

    @property
    def ranks_behind(self) -> list[int]:
        """The ranks that have begun the fewest collectives."""
        counts = _counts(self._samples)
        return [rank for rank, count in counts.items() if count == min(counts.values())]

    def _stall(self, now: float) -> Stall | None:
        """Return a `Stall` if no process has begun a collective for too long; otherwise None.

        The limit follows from the timeouts, and grows with the longest pause that the script has made so far.
        """
        learned_s = PAUSE_FACTOR * self._longest_pause_s
        longest_s = UNKNOWN_SHARE * self._timeouts.collective_timeout_s
        idle_limit_s = max(min(IDLE_FACTOR * self._timeouts.hang_s, longest_s), learned_s)
        stalled_s = now - self.progressed_at
        if stalled_s < idle_limit_s:
            return None
        lagging = self.ranks_behind
        return Stall(
            collectives=self._samples[lagging[0]].collectives,
            is_idle=all(now - self._busy_at[rank] >= idle_limit_s for rank in lagging),
            is_overdue=stalled_s >= max(longest_s, learned_s),
        )


def _counts(samples: Mapping[int, Sample]) -> dict[int, int]:
    return {rank: sample.collectives for rank, sample in samples.items()}


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """The place in its script at which one process of a hanging script is."""

    rank: int
    pid: int
    collectives: int
    stacks: str

    @property
    def line(self) -> str:
        return stack_text.line_of(self.stacks) or "an unknown line"


def positions_of(pids: Mapping[int, int]) -> list[Position]:
    """Return where each process is, given the pids by rank.

    Processes that have begun the fewest collectives come first, as the others wait for them.
    """
    positions = [
        Position(rank=rank, pid=pid, collectives=collectives.count_of(pid), stacks=collectives.stacks_of(pid))
        for rank, pid in pids.items()
    ]
    return sorted(positions, key=lambda position: (position.collectives, position.line, position.rank))


def describe(positions: Sequence[Position]) -> str:
    """Return a text that says at which lines the ranks are.

    An example is `rank 1 is at train.py:41 in load, having begun 16 collectives; ranks 0, 2 are at ...`.
    """
    return "; ".join(itertools.islice(_describe_groups(positions), LINES_MAX))


def _describe_groups(positions: Sequence[Position]) -> Iterator[str]:
    """Yield the phrases of a hang report, one for each run of ranks at the same line and count of collectives."""
    for (count, line), group in itertools.groupby(positions, lambda position: (position.collectives, position.line)):
        ranks = [str(position.rank) for position in group]
        subject = f"rank {ranks[0]} is" if len(ranks) == 1 else f"ranks {', '.join(ranks)} are"
        yield f"{subject} at {line}, having begun {counted(count, 'collective')}"


def stacks_file(start: int, positions: Sequence[Position]) -> SaveStacks:
    """Return the name and text of the file with one node's stacks, in the `start`-th start of all processes."""
    first = positions[0]
    sections = [
        stack_text.section(
            f"rank {position.rank} (pid {position.pid}) has begun {position.collectives} collectives", position.stacks
        )
        for position in positions
    ]
    name = f"start-{start}-collective-{first.collectives}-rank-{first.rank}"
    return SaveStacks(f"{stack_text.FOLDER}/{name}.txt", "".join(sections))


class HangWatch:
    """Watches the processes of one round on this node."""

    def __init__(self, service: NodeService, round_number: int) -> None:
        """Start hang detection for this node's workers, for one attempt (round) between two restarts of the script."""
        self._service = service
        self._round_number = round_number
        self._meter = StallMeter(service.timeouts, SYSTEM.monotonic())
        self._stall: Stall | None = None
        self._first: Position | None = None  # where the process furthest behind is, during a reported hang
        self._others_save = Deadline(0.0)  # until then, other nodes may still be saving their stacks

    def stall(self, pids: Mapping[int, int]) -> Stall | None:
        """Sample the processes if that is due, and return the stall to announce, if any. `pids` are by rank."""
        now = SYSTEM.monotonic()
        if self._service.timeouts.hang_factor and now - self._meter.sampled_at >= collectives.INTERVAL_S:
            self._stall = self._meter.add(now, {rank: sample_of(pid) for rank, pid in pids.items()})
        return self._stall

    def check(self, pids: Mapping[int, int], hung_node: str | None, node_id: str) -> FailedProcess | None:
        """Report a hang once, and return the failure with which this node is to restart all processes, if any.

        `hung_node` is the node that the stalls of all nodes blame, and `node_id` this one. Only the blamed node returns
        a failure, and only with `on_hang=replace`.
        """
        if hung_node is None or self._stall is None or not pids:
            self._first = None if self._stall is None else self._first
            return None
        if self._first is None:
            self._first = self._report(positions_of(pids))
            self._others_save = Deadline(OTHERS_SAVE_S)
        if self._service.timeouts.on_hang != "replace" or hung_node != node_id or not self._others_save.passed():
            return None
        error = f"it hangs at {self._first.line}"
        return FailedProcess(rank=self._first.rank, pid=self._first.pid, exit_code=1, error=error, is_hung=True)

    def _report(self, positions: Sequence[Position]) -> Position:
        """Report a hang to the user, save the processes' stacks, and return the position of the one furthest behind."""
        stacks = stacks_file(self._round_number + 1, positions)
        stalled_s = self._meter.sampled_at - self._meter.progressed_at
        message = f"the script has begun no collective for {stalled_s:.0f} s: {describe(positions)}"
        message += f"; see {stacks.path} in the run folder"
        if self._service.timeouts.on_hang == "auto":
            message += ". With elasticity.on_hang=replace, all processes would start again now"
        self._service.report_hang(stacks, message)
        return positions[0]
