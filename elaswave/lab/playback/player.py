"""Plays a trace back at given speeds (pure).

The host issues operations in order, and runs ahead of the device until it waits. Each operation starts when it has been
issued, its stream and its events have come to it, and its part of the device is free: streams take turns on the
processors, on the links within the host, on the network, and on each direction of the bus.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass

from elaswave.lab.playback.setup import SHAPES, Setup, Speeds
from elaswave.lab.playback.trace import ON_HOST, Kind, Operation
from elaswave.lab.simulator.agreement import agreement_s

PROCESSORS = "processors"
LINKS = "links"
NETWORK = "network"  # in place of the links, for an exchange that leaves the host
RESOURCES = {
    Kind.KERNEL: PROCESSORS,
    Kind.PRODUCT: PROCESSORS,
    Kind.ATTENTION: PROCESSORS,
    Kind.COLLECTIVE: LINKS,
    Kind.SHIFT: LINKS,
    Kind.TO_HOST: "bus to the host",
    Kind.TO_DEVICE: "bus to the device",
    Kind.STEP: "nothing",
}
FAIR_SHARE = 0.5  # of the links, which an exchange over the network takes at most from one within the host
WAKE_S = 2e-5  # until a host that has waited goes on


@dataclass(frozen=True, slots=True, kw_only=True)
class Played:
    """The times and counts of the last complete step of a trace.

    Attributes:
        kernels_s: how long the processors are busy in the step; for the rest they wait for exchanges or for the host.
        host_s: how long the host is busy in the step with Python, calls of torch and launches.
        seconds_by_name: what the operations of each name take, whether or not something hides them.
    """

    step_s: float
    kernels_s: float
    host_s: float
    python_calls: float
    launches: float
    host_waits: float
    agreements: float
    exchanged_bytes: float
    seconds_by_name: dict[str, float]


def _flops_per_s(operation: Operation, speeds: Speeds) -> float:
    """Return the assumed FLOP/s of a kernel: that of matrix products, or of the matching attention kernel."""
    if operation.kind is not Kind.ATTENTION:
        return speeds.product_flops
    if operation.name.endswith("backward"):
        return speeds.deterministic_backward_flops if operation.is_deterministic else speeds.attention_backward_flops
    return speeds.deterministic_flops if operation.is_deterministic else speeds.attention_flops


def _slowdown_by_mask(operation: Operation, setup: Setup, speeds: Speeds) -> float:
    """Return how many times as long an operation's arithmetic takes because attention has a mask.

    With a mask, kernels compute all pairs of tokens, and not only the causal half. The only deterministic one, torch's
    memory-efficient kernel, gives each head of a sample to a single multiprocessor in its backward pass.
    """
    if not (speeds.has_mask and operation.kind is Kind.ATTENTION):
        return 1.0
    if not (operation.is_deterministic and operation.name.endswith("backward")):
        return 2.0
    waves = setup.batch_size * SHAPES[setup.model].heads / setup.tp / speeds.multiprocessors
    return 2.0 * math.ceil(waves) / waves


def _issuing_s(operation: Operation, speeds: Speeds) -> float:
    """Return the seconds of the host's Python, torch calls and launch since the previous operation."""
    launch_s = 0.0 if operation.kind in ON_HOST else speeds.launch_s
    return operation.python_calls * speeds.python_s + operation.host_calls * speeds.call_s + launch_s


def _remote_share(operation: Operation, setup: Setup) -> float:
    """Return the share of an exchange's workers that are on other hosts."""
    ranks = operation.ranks or range(setup.workers)
    # The recorded worker is rank 0, so its host has the ranks below `per_node`.
    return sum(rank >= setup.per_node for rank in ranks) / len(ranks)


def _transfers_s(operation: Operation, setup: Setup, speeds: Speeds) -> tuple[float, float]:
    """Return the seconds that a collective's bytes take on NVLink within the host, and on the network.

    A collective runs in rings, which enter each host by the network cards of all the workers that it has there.
    """
    remote_share = _remote_share(operation, setup)
    if operation.kind is Kind.SHIFT:
        return operation.num_bytes * (
            1 - remote_share
        ) / speeds.nvlink, operation.num_bytes * remote_share / speeds.network
    size = len(operation.ranks) or setup.workers
    cards = round(size * (1 - remote_share))
    received = operation.num_bytes * (1 - 1 / size)
    return (cards > 1) * received / speeds.nvlink, (remote_share > 0) * received / (speeds.network * cards)


def _resource_of(operation: Operation, setup: Setup) -> str:
    """Return the hardware that an operation occupies, on which operations of different streams take turns."""
    resource = RESOURCES.get(operation.kind, "host")
    return NETWORK if resource == LINKS and _remote_share(operation, setup) else resource


def duration_s(operation: Operation, setup: Setup, speeds: Speeds) -> float:
    """Return the seconds that an operation takes when nothing runs beside it."""
    num_bytes = operation.num_bytes
    match operation.kind:
        case Kind.KERNEL | Kind.PRODUCT | Kind.ATTENTION:
            arithmetic_s = operation.flops / _flops_per_s(operation, speeds)
            arithmetic_s *= _slowdown_by_mask(operation, setup, speeds)
            return max(speeds.kernel_s, arithmetic_s, num_bytes / speeds.device_speed)
        case Kind.COLLECTIVE:
            hops = len(operation.ranks) or setup.workers
            return hops * speeds.hop_s + max(_transfers_s(operation, setup, speeds))
        case Kind.SHIFT:
            return speeds.hop_s + max(_transfers_s(operation, setup, speeds))
        case Kind.TO_HOST | Kind.TO_DEVICE:
            return speeds.kernel_s + num_bytes / speeds.pcie
        case Kind.HOST_COPY:
            return num_bytes / speeds.host_reads
        case Kind.AGREEMENT:
            return agreement_s(setup.workers, speeds.agreement_s)
        case Kind.WAIT:
            return WAKE_S
        case Kind.STEP:
            return 0.0


class _Device:
    """Executes what the host has issued; `ends` and `durations` are in seconds, by index of the operation."""

    def __init__(self, operations: Sequence[Operation], setup: Setup, speeds: Speeds) -> None:
        """Set up a simulated GPU with empty streams, and compute how long each recorded operation takes alone."""
        self._operations = operations
        self._setup = setup
        self._speeds = speeds
        self._resources = [_resource_of(operation, setup) for operation in operations]
        self._nvlink_share_in_use = 0.0  # the share of NVLink's bandwidth that the newest exchange between hosts takes
        self._queues = defaultdict[int, deque[tuple[int, float]]](deque)  # by stream: index, and when it was issued
        self._stream_free_s = defaultdict[int, float](float)
        self._resource_free_s = defaultdict[str, float](float)
        self.durations = [duration_s(operation, setup, speeds) for operation in operations]
        self.ends = dict[int, float]()

    def issue(self, index: int, now_s: float) -> None:
        self._queues[self._operations[index].stream].append((index, now_s))

    def run_until_done(self, indices: Sequence[int]) -> float:
        """Execute operations until those at `indices` are done, and return the time at which the last of them ends.

        Other operations may stay queued, as the host may yet issue some that start earlier.
        """
        for index in indices:
            while index not in self.ends:
                starts = [(self._start_s(stream), -stream) for stream, queue in self._queues.items() if queue]
                start_s, negated_stream = min(starts)  # a tie goes to the newer stream, as FSDP2's have priority
                self._execute(-negated_stream, start_s)
        return max((self.ends[index] for index in indices), default=0.0)

    def _start_s(self, stream: int) -> float:
        """Return the earliest start of a stream's next operation; infinite while one that it waits for hasn't run."""
        index, issued_s = self._queues[stream][0]
        operation = self._operations[index]
        events_s = [self.ends.get(earlier, float("inf")) for earlier in operation.after]
        return max(issued_s, self._stream_free_s[stream], self._resource_free_s[self._resources[index]], *events_s)

    def _execute(self, stream: int, start_s: float) -> None:
        """Simulate a GPU stream's next operation from `start_s`, slowed down by communication that overlaps with it."""
        index, _ = self._queues[stream].popleft()
        resource = self._resources[index]
        free_s = self._resource_free_s
        if resource == PROCESSORS:
            self._slow_down(index, 1 + self._speeds.contention, max(free_s[LINKS], free_s[NETWORK]) - start_s)
        elif resource == LINKS:
            self._slow_down(index, 1 / (1 - self._nvlink_share_in_use), free_s[NETWORK] - start_s)
        elif resource == NETWORK:
            on_links_s, _ = _transfers_s(self._operations[index], self._setup, self._speeds)
            self._nvlink_share_in_use = min(FAIR_SHARE, on_links_s and on_links_s / self.durations[index])
        end_s = start_s + self.durations[index]
        self.ends[index] = end_s
        self._stream_free_s[stream] = end_s
        free_s[resource] = end_s

    def _slow_down(self, index: int, factor: float, for_s: float) -> None:
        """Lengthen an operation that runs `factor` times slower during its first `for_s` seconds."""
        slowed_s = min(factor * self.durations[index], max(0.0, for_s))
        self.durations[index] += slowed_s * (factor - 1) / factor


def play(operations: Sequence[Operation], setup: Setup, speeds: Speeds) -> Played:
    """Play a trace back at these speeds, and return the times and counts of its last complete step.

    That step lies between the last two marks of `Kind.STEP`. Earlier steps are played too, as their copies and
    exchanges may still be under way.
    """
    device = _Device(operations, setup, speeds)
    host_s = 0.0
    for index, operation in enumerate(operations):
        host_s += _issuing_s(operation, speeds)
        if operation.kind in ON_HOST:
            host_s = max(host_s, device.run_until_done(operation.after)) + device.durations[index]
        else:
            device.issue(index, host_s)
    *_, first, last = (index for index, operation in enumerate(operations) if operation.kind is Kind.STEP)
    device.run_until_done([index for index in range(last + 1) if operations[index].kind not in ON_HOST])
    step = [(operations[index], device.durations[index]) for index in range(first + 1, last)]
    return _summary(step, operations[last], device.ends[last] - device.ends[first], speeds)


def _summary(step: Sequence[tuple[Operation, float]], last_mark: Operation, step_s: float, speeds: Speeds) -> Played:
    """Add up the times and counts of a played step, given as (operation, seconds) pairs.

    `last_mark` ends the step, and carries the host's calls since its last operation.
    """
    issued = [*(operation for operation, _ in step), last_mark]
    counts = Counter(operation.kind for operation, _ in step)
    seconds_by_name = defaultdict[str, float](float)
    for operation, took_s in step:
        seconds_by_name[operation.name] += took_s
    return Played(
        step_s=step_s,
        kernels_s=sum(took_s for operation, took_s in step if RESOURCES.get(operation.kind) == PROCESSORS),
        host_s=sum(_issuing_s(operation, speeds) for operation in issued),
        python_calls=sum(operation.python_calls for operation in issued),
        launches=sum(count for kind, count in counts.items() if kind not in ON_HOST),
        host_waits=counts[Kind.WAIT],
        agreements=counts[Kind.AGREEMENT],
        exchanged_bytes=sum(operation.num_bytes for operation, _ in step if RESOURCES.get(operation.kind) == LINKS),
        seconds_by_name=dict(seconds_by_name),
    )
