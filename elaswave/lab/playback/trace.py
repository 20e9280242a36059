"""The trace of all that a host asks of its device and of other hosts: order, sizes, streams and dependencies.

A trace has no times.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

Frontier = dict[int, int]
"""The operations that something comes after: by stream, the index of the newest one."""
COMPUTE = 0  # the stream in which the script computes
BY_DOCUMENTS = "_flash_attention_forward", "_flash_attention_backward"  # these take the documents' bounds


class Kind(StrEnum):
    KERNEL = "kernel"  # limited by the speed of the device's memory
    PRODUCT = "matrix product"
    ATTENTION = "attention"
    REPEAT = "repeated pass"  # a slice of one
    COLLECTIVE = "collective"  # gathers or reduces `num_bytes`, of which each worker has a part
    SHIFT = "shift"  # sends to single workers
    MESSAGE = "message"  # to or from another stage, whose trace has the other end
    TO_HOST = "copy to the host"
    TO_DEVICE = "copy to the device"
    HOST_DIGEST = "digest on the host"  # in a thread, which a stream stands for
    STEP = "step"  # marks the beginning of one
    WAIT = "host wait"  # for the device
    AGREEMENT = "agreement"  # a round of messages between all hosts
    HOST_COPY = "copy between hosts"  # or within one, or from a device to memory that isn't pinned
    NUMPY = "numpy"  # works on `num_bytes`


ON_HOST = (Kind.WAIT, Kind.AGREEMENT, Kind.HOST_COPY, Kind.NUMPY)


class Recorded(Exception):
    """Raised to end a recorded training, which would otherwise wait for workers that don't exist."""


@dataclass(frozen=True, slots=True)
class Operation:
    """One entry of a trace.

    Attributes:
        after: indices of the operations in other streams that it waits for.
        host_calls: calls of torch since the last entry that launch nothing, such as views.
        python_calls: calls of all Python functions since the last entry.
        num_bytes: bytes read and written, copied, or exchanged.
        ranks: the ranks that take part in a collective, or that send equal parts in a shift; empty for all. For a
            message, the other stage.
        is_deterministic: for attention, whether torch had to choose a kernel that repeats its bits.
        masked_heads: for attention with a mask, the heads of all samples in the call.
        repeat: the pass of which it is a slice.
        pass_number: which of a stage's forward and backward passes it belongs to; 0 for none.
    """

    kind: Kind
    name: str
    stream: int
    after: tuple[int, ...]
    host_calls: int
    python_calls: int
    num_bytes: float = 0.0
    flops: float = 0.0
    ranks: Sequence[int] = ()
    is_deterministic: bool = False
    masked_heads: int = 0
    repeat: Repeat | None = None
    pass_number: int = 0


@dataclass(frozen=True, slots=True, eq=False)
class RecordedPass:
    """The operations of one pass as a trace of their own, between two marks, and the pairs of its attention."""

    operations: Sequence[Operation]
    pairs: int


class Repeat(NamedTuple):
    """A share of a pass that is like a recorded one, but for the `pairs` of its attention by documents."""

    recorded: RecordedPass
    share: float
    pairs: int


@dataclass(slots=True)
class Trace:
    """The operations recorded so far. `stream` is the current stream."""

    operations: list[Operation] = field(default_factory=list)
    stream: int = COMPUTE
    host_calls: int = 0
    python_calls: int = 0
    pass_number: int = 0
    _frontiers: list[Frontier] = field(default_factory=lambda: [{}])

    def new_stream(self) -> int:
        """Add a stream that has nothing to wait for yet, and return its number."""
        self._frontiers.append({})
        return len(self._frontiers) - 1

    def frontier(self, stream: int) -> Frontier:
        """Return the operations that an event would wait for if it were recorded in this stream at this point."""
        return dict(self._frontiers[stream])

    def order_after(self, stream: int, frontier: Frontier) -> None:
        """Make a stream's next operation wait for the operations of `frontier`."""
        known = self._frontiers[stream]
        for other, index in frontier.items():
            known[other] = max(index, known.get(other, index))

    def launch(
        self,
        kind: Kind,
        name: str,
        num_bytes: float = 0.0,
        flops: float = 0.0,
        ranks: Sequence[int] = (),
        *,
        is_deterministic: bool = False,
        masked_heads: int = 0,
        repeat: Repeat | None = None,
    ) -> None:
        """Queue an operation in the present stream."""
        # The operation takes over the stream's pending waits for other streams; later ones need only follow it.
        after = [index for stream, index in self._frontiers[self.stream].items() if stream != self.stream]
        self._frontiers[self.stream] = {self.stream: len(self.operations)}
        self._append(kind, name, after, num_bytes, flops, ranks, is_deterministic, masked_heads, repeat)

    def wait(self, name: str, *frontiers: Frontier) -> None:
        """Record that the host waits for the operations of these frontiers; by default, for the current stream."""
        after = [index for frontier in frontiers or [self._frontiers[self.stream]] for index in frontier.values()]
        self._append(Kind.WAIT, name, after)

    def wait_for_all(self, name: str) -> None:
        self.wait(name, *self._frontiers)

    def block_host(self, kind: Kind, name: str, num_bytes: float = 0.0) -> None:
        """Record an operation that occupies the host itself, such as an agreement or a copy between hosts."""
        self._append(kind, name, [], num_bytes)

    def launch_again(self, indices: range, pending: Frontier) -> None:
        """Append earlier operations once more, after which the present stream has these `pending` operations.

        Where they waited for what the present stream had before them, they wait for what it has now.
        """
        stream, before, offset = self.stream, self.frontier(self.stream), len(self.operations) - indices.start

        def moved(index: int) -> Frontier:
            its_stream = self.operations[index].stream
            return {its_stream: index + offset} if index in indices else before if its_stream == stream else {}

        for old in self.operations[indices.start : indices.stop]:
            self.stream = old.stream
            self.host_calls, self.python_calls = self.host_calls + old.host_calls, self.python_calls + old.python_calls
            if old.kind in ON_HOST:
                self._append(
                    old.kind, old.name, [i for index in old.after for i in moved(index).values()], old.num_bytes
                )
                continue
            for index in old.after:
                self.order_after(old.stream, moved(index))
            options: dict[str, Any] = {"is_deterministic": old.is_deterministic, "masked_heads": old.masked_heads}
            self.launch(old.kind, old.name, old.num_bytes, old.flops, old.ranks, **options)
        self.stream = stream
        for index in pending.values():
            self.order_after(stream, moved(index))

    def _append(self, kind: Kind, name: str, after: list[int], *work: Any) -> None:
        """Append an operation with the calls counted since the last one. `work` has its fields from `num_bytes` on."""
        fields = kind, name, self.stream, (*after,), self.host_calls, self.python_calls, *work
        self.operations.append(Operation(*fields, pass_number=self.pass_number))
        self.host_calls = 0
        self.python_calls = 0
