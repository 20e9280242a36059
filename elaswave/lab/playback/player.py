"""Plays a trace back at given speeds (pure).

The host issues operations in order, and runs ahead of the device until it waits. Each operation starts when it has been
issued, its stream and its events have come to it, and its part of the device is free: streams take turns on the
processors, on the links within the host, on the network, and on each direction of the bus. The stages of a pipeline
are played against each other: they meet in messages and agreements.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from itertools import product
from typing import NamedTuple

from elaswave.errors import BenchError
from elaswave.lab.playback.setup import Setup, Speeds
from elaswave.lab.playback.trace import ON_HOST, Kind, Operation
from elaswave.lab.simulator.agreement import agreement_s

PROCESSORS = "processors"
LINKS = "links"
NETWORK = "network"  # in place of the links, for an exchange that leaves the host
BUSES = BUS_TO_HOST, BUS_TO_DEVICE = "bus to the host", "bus to the device"
RESOURCES = {
    Kind.KERNEL: PROCESSORS,
    Kind.PRODUCT: PROCESSORS,
    Kind.ATTENTION: PROCESSORS,
    Kind.COLLECTIVE: LINKS,
    Kind.SHIFT: LINKS,
    Kind.MESSAGE: LINKS,
    Kind.TO_HOST: BUS_TO_HOST,
    Kind.TO_DEVICE: BUS_TO_DEVICE,
    Kind.HOST_DIGEST: "background thread",
    Kind.STEP: "nothing",
}
FAIR_SHARE = 0.5  # of the links, which an exchange over the network takes at most from one within the host
WAKE_S = 2e-5  # until a host that has waited goes on


class Part(StrEnum):
    """What the processors of a pipeline's busiest stage spend a step on. The parts add up to the step."""

    PRODUCTS = "products"
    ATTENTION = "attention"
    SMALL_KERNELS = "small kernels"
    EXCHANGES = "exchanges"  # for which a pass waits, and what they slow its kernels down
    HOST = "host"  # for which a pass waits
    BUBBLE = "bubble"  # between passes, and while only other stages compute theirs
    TAIL = "tail"  # from the last pass of all stages to the first one of the next step


@dataclass(frozen=True, slots=True, kw_only=True)
class Played:
    """The times and counts of the last complete step of a trace.

    Attributes:
        kernels_s: how long the processors are busy in the step; for the rest they wait for exchanges or for the host.
        host_s: how long the host is busy in the step with Python, calls of torch and launches.
        seconds_by_name: what the operations of each name take, whether or not something hides them.
        memory_bytes: the most that the tensors on any stage's device take.
    """

    step_s: float
    kernels_s: float
    host_s: float = 0.0
    python_calls: float = 0.0
    launches: float = 0.0
    host_waits: float = 0.0
    agreements: float = 0.0
    exchanged_bytes: float = 0.0
    seconds_by_name: dict[str, float] = field(default_factory=dict)
    seconds_by_part: dict[str, float] = field(default_factory=dict)
    memory_bytes: float = 0.0


def _flops_per_s(operation: Operation, speeds: Speeds) -> float:
    """Return the assumed FLOP/s of a kernel: that of matrix products, or of the matching attention kernel."""
    if operation.kind is not Kind.ATTENTION:
        return speeds.product_flops
    if operation.name.endswith("backward"):
        return speeds.deterministic_backward_flops if operation.is_deterministic else speeds.attention_backward_flops
    return speeds.deterministic_flops if operation.is_deterministic else speeds.attention_flops


def _slowdown_by_mask(operation: Operation, speeds: Speeds) -> float:
    """Return how many times as long an operation's arithmetic takes because attention has a mask.

    With a mask, kernels compute all pairs of tokens, and not only the causal half. The only deterministic one, torch's
    memory-efficient kernel, gives each head of a sample to a single multiprocessor in its backward pass.
    """
    if not operation.masked_heads:
        return 1.0
    if not (operation.is_deterministic and operation.name.endswith("backward")):
        return 2.0
    waves = operation.masked_heads / speeds.multiprocessors
    return 2.0 * math.ceil(waves) / waves


def _issuing_s(operation: Operation, speeds: Speeds) -> float:
    """Return the seconds of the host's Python, torch calls and launch since the previous operation."""
    launch_s = 0.0 if operation.kind in ON_HOST else speeds.launch_s
    return operation.python_calls * speeds.python_s + operation.host_calls * speeds.call_s + launch_s


def _remote_share(operation: Operation, setup: Setup) -> float:
    """Return the share of an exchange's workers that are on other hosts."""
    ranks = operation.ranks or range(setup.workers)
    return sum(rank // setup.per_node != setup.rank // setup.per_node for rank in ranks) / len(ranks)


def _transfers_s(operation: Operation, setup: Setup, speeds: Speeds) -> tuple[float, float]:
    """Return the seconds that a collective's bytes take on NVLink within the host, and on the network.

    A collective runs in rings, which enter each host by the network cards of all the workers that it has there.
    """
    remote_share = _remote_share(operation, setup)
    if operation.kind in (Kind.SHIFT, Kind.MESSAGE):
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
            arithmetic_s *= _slowdown_by_mask(operation, speeds)
            return max(speeds.kernel_s, arithmetic_s, num_bytes / speeds.device_speed)
        case Kind.COLLECTIVE:
            hops = len(operation.ranks) or setup.workers
            return hops * speeds.hop_s + max(_transfers_s(operation, setup, speeds))
        case Kind.SHIFT | Kind.MESSAGE:
            return speeds.hop_s + max(_transfers_s(operation, setup, speeds))
        case Kind.TO_HOST | Kind.TO_DEVICE:
            return speeds.kernel_s + num_bytes / speeds.pcie
        case Kind.HOST_COPY:
            return num_bytes / speeds.host_reads
        case Kind.HOST_DIGEST:
            return num_bytes / speeds.host_digests
        case Kind.NUMPY:
            return num_bytes / speeds.numpy_speed
        case Kind.AGREEMENT:
            return agreement_s(setup.workers, speeds.agreement_s)
        case Kind.WAIT:
            return WAKE_S
        case Kind.STEP:
            return 0.0


class _Start(NamedTuple):
    """When a stream's next operation can start. Of those that can start at once, the smallest goes first."""

    at_s: float
    waits_since_s: float  # for a bus, which serves copies in the order in which they become ready; otherwise 0
    negated_stream: int  # so the newer stream wins, as FSDP2's have priority


NEVER = _Start(math.inf, 0.0, 0)


class _Worker:
    """A host and its device, which work through one trace; `ends` and `durations` are in seconds, by its indices.

    Attributes:
        agrees_s: the time at which the host has come to an agreement; None unless it waits for the others there.
        next_start: the first operation that the device can execute without another stage.
        messages: by the other stage, the message that is next in its stream.
    """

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
        self._host_s = 0.0
        self._issued = 0
        self.durations = [duration_s(operation, setup, speeds) for operation in operations]
        self.ends = dict[int, float]()
        self.agrees_s: float | None = None
        self.next_start = NEVER
        self.messages = dict[int, _Start]()
        self._go_on()

    def agree(self, now_s: float) -> None:
        """Let the host go through its agreement, to which the last of all hosts has come at `now_s`."""
        self._host_s = now_s + self.durations[self._issued]
        self._issued += 1
        self.agrees_s = None
        self._go_on()

    def _go_on(self) -> None:
        """Let the host run ahead as far as it can, and find what the device can do next."""
        self._run_host()
        self.next_start = NEVER
        self.messages = {}
        for stream, queue in self._queues.items():
            if queue and (operation := self._operations[queue[0][0]]).kind is Kind.MESSAGE:
                self.messages[operation.ranks[0] // self._setup.group_size] = self._start(stream)
            elif queue:
                self.next_start = min(self.next_start, self._start(stream))

    def _run_host(self) -> None:
        """Issue operations up to an agreement, or up to a wait for something that the device has not executed yet."""
        while self._issued < len(self._operations):
            operation = self._operations[self._issued]
            now_s = self._host_s + _issuing_s(operation, self._speeds)
            if operation.kind is Kind.AGREEMENT:
                self.agrees_s = now_s
                return
            if operation.kind not in ON_HOST:
                self._queues[operation.stream].append((self._issued, now_s))
                self._host_s = now_s
            elif (awaited_s := self._end_of(operation.after)) < math.inf:
                self._host_s = max(now_s, awaited_s) + self.durations[self._issued]
            else:
                return
            self._issued += 1

    def _end_of(self, indices: Sequence[int]) -> float:
        """Return when the last of some operations ends; infinite while one of them hasn't run."""
        return max([self.ends.get(index, math.inf) for index in indices]) if indices else 0.0

    def _start(self, stream: int) -> _Start:
        """Return the earliest start of a stream's next operation."""
        index, issued_s = self._queues[stream][0]
        resource = self._resources[index]
        ready_s = max(issued_s, self._stream_free_s[stream], self._end_of(self._operations[index].after))
        return _Start(max(ready_s, self._resource_free_s[resource]), ready_s if resource in BUSES else 0.0, -stream)

    def execute(self, stream: int, start_s: float) -> None:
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
        self._go_on()

    def _slow_down(self, index: int, factor: float, for_s: float) -> None:
        """Lengthen an operation that runs `factor` times slower during its first `for_s` seconds."""
        slowed_s = min(factor * self.durations[index], max(0.0, for_s))
        self.durations[index] += slowed_s * (factor - 1) / factor

    def last_step(self) -> Played:
        """Return the times and counts between the last two marks; raises BenchError unless all has been played."""
        operations = self._operations
        if self._issued < len(operations) or any(self._queues.values()):
            raise BenchError("the recorded stages wait for each other")
        *_, first, last = (index for index, operation in enumerate(operations) if operation.kind is Kind.STEP)
        step = [(operations[index], self.durations[index]) for index in range(first + 1, last + 1)]
        return summary(step, self.ends[last] - self.ends[first], self._speeds)


def play(traces: Sequence[Sequence[Operation]], setup: Setup, speeds: Speeds) -> Played:
    """Play one worker's trace, or those of a pipeline's stages, and return the last complete step of the busiest.

    That step lies between the last two marks of `Kind.STEP`. Earlier steps are played too, as their copies and
    exchanges may still be under way. Raises BenchError if the stages wait for each other.
    """
    workers = [
        _Worker(trace, replace(setup, rank=stage * setup.group_size), speeds) for stage, trace in enumerate(traces)
    ]
    while _advance(workers):
        pass
    return max((worker.last_step() for worker in workers), key=lambda step: step.kernels_s)


def _advance(workers: Sequence[_Worker]) -> bool:
    """Let the earliest thing happen that can, and return whether there was any.

    An agreement needs all hosts. A message starts when both of its ends have come to it.
    """
    agreeing_s = [worker.agrees_s for worker in workers if worker.agrees_s is not None]
    if len(agreeing_s) == len(workers):
        for worker in workers:
            worker.agree(max(agreeing_s))
        return True
    first = min(workers, key=lambda worker: worker.next_start)
    start_s = first.next_start.at_s
    starting = [(first, first.next_start)]
    for stage, worker in enumerate(workers):
        for peer, start in worker.messages.items():
            other_end = workers[peer].messages.get(stage, NEVER)
            if (meet_s := max(start.at_s, other_end.at_s)) < start_s:
                start_s = meet_s
                starting = [(worker, start), (workers[peer], other_end)]
    if start_s == math.inf:
        return False
    for worker, start in starting:
        worker.execute(-start.negated_stream, start_s)
    return True


def summary(step: Sequence[tuple[Operation, float]], step_s: float, speeds: Speeds) -> Played:
    """Add up the times and counts of a played step, given as (operation, seconds) pairs.

    The mark that ends a step counts only for the host's calls since the last operation.
    """
    issued = [operation for operation, _ in step]
    counts = Counter(operation.kind for operation in issued if operation.kind is not Kind.STEP)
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


def one_f_one_b_s(seconds: Sequence[Sequence[float]], micro_batches: int, message_s: float) -> float:
    """Return the time of all passes in 1F1B, given each stage's `seconds` forward and backward."""
    stages = len(seconds)
    # Sorted by the slots that they would have if all took equally long, the passes are in each stage's order, and each
    # comes after the one whose result it needs.
    order = sorted(
        (2 * micro_batch + (2 * stages - 1 - stage if is_backward else stage), stage, is_backward, micro_batch)
        for stage, is_backward, micro_batch in product(range(stages), (False, True), range(micro_batches))
    )
    free_s = [0.0] * stages
    arrivals_s = dict[tuple[int, bool, int], float]()  # by the stage that sends
    for _, stage, is_backward, micro_batch in order:
        arrived_s = arrivals_s.get((stage + 1 if is_backward else stage - 1, is_backward, micro_batch), 0.0)
        free_s[stage] = max(free_s[stage], arrived_s) + seconds[stage][is_backward]
        arrivals_s[stage, is_backward, micro_batch] = free_s[stage] + message_s
    return max(free_s)
