"""Makes torch's "meta" device this process's accelerator, whose streams, events and NCCL write to a trace.

`install` changes torch for good, and must come before the product is imported.
"""

import sys
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext
from importlib import import_module
from types import ModuleType, SimpleNamespace
from typing import Any, Self

import torch
import torch.distributed as dist

from elaswave.lab.playback.kernels import DEVICE
from elaswave.lab.playback.trace import COMPUTE, Frontier, Kind, Trace

TRACE = Trace()
MEMORY_BYTES = 141 * 10**9


class Stream:
    """A stand-in for a GPU stream, which writes its dependencies and waits to the trace."""

    device = DEVICE
    stream_id = device_index = device_type = 0  # FSDP2 passes these to an operation that does nothing on GPUs

    def __init__(self, *_: object, number: int | None = None, **__: object) -> None:
        self.number = TRACE.new_stream() if number is None else number
        self._outer = list[int]()  # the streams that were current before each `with` of this one

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Stream) and other.number == self.number

    def __hash__(self) -> int:
        return self.number

    def __enter__(self) -> Self:
        self._outer.append(TRACE.stream)
        TRACE.stream = self.number
        return self

    def __exit__(self, *_: object) -> None:
        TRACE.stream = self._outer.pop()

    def is_capturing(self) -> bool:
        return False

    def wait_stream(self, other: Stream) -> None:
        """Record that this stream's next operation waits for all that is queued in `other` so far."""
        TRACE.order_after(self.number, TRACE.frontier(other.number))

    def wait_event(self, event: Event) -> None:
        TRACE.order_after(self.number, event.frontier)

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def synchronize(self) -> None:
        TRACE.wait("stream", TRACE.frontier(self.number))


def current_stream(*_: object) -> Stream:
    return Stream(number=TRACE.stream)


class Event:
    """A stand-in for a GPU event, which is always complete when queried.

    Within `polling` the host would query until it is, so a query is recorded as a wait.
    """

    device = DEVICE
    is_polled = False

    def __init__(self, *_: object, **__: object) -> None:
        self.frontier: Frontier = {}  # the operations that this event waits for: by stream, the newest one's index

    def record(self, stream: Stream | None = None) -> None:
        """Make this event stand for all operations that are queued in the stream so far."""
        TRACE.host_calls += 1
        self.frontier = TRACE.frontier((stream or current_stream()).number)

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def synchronize(self) -> None:
        TRACE.wait("event", self.frontier)

    def query(self) -> bool:
        """Return True. Within `polling`, record a wait, as a real host would query until the event is complete."""
        if Event.is_polled:
            self.synchronize()
        return True

    def elapsed_time(self, _: Event) -> float:
        """Return a millisecond, as a trace has no times."""
        return 1.0


@contextmanager
def polling() -> Generator[None]:
    """Record every query of an event in this context as a wait of the host."""
    Event.is_polled = True
    try:
        yield
    finally:
        Event.is_polled = False


class Nccl:
    """A stand-in for `ProcessGroupNCCL2`, whose operations run in its own stream, after the current stream's work.

    Attributes:
        ranks: the members' ranks in the job; empty for all ranks.
        peer: the other stage, while a message between stages is launched.
    """

    ranks: Sequence[int] = ()
    peer: int | None = None
    comm_ptr = 0  # there is no communicator that NCCL could be asked about

    class Options:
        def __init__(self) -> None:
            self.config = SimpleNamespace()

    def __init__(self, *_: object, device_id: object = None) -> None:
        self._stream = Stream()
        self._receives = list[tuple[int, int]]()  # rank and bytes
        self._sent_bytes = 0

    def set_timeout(self, timeout: object) -> None:
        """Do nothing, as no operation fails."""

    def get_error(self) -> SimpleNamespace:
        return SimpleNamespace(name="SUCCESS")

    def launch(self, kind: Kind, name: str, num_bytes: int, senders: Sequence[int] = ()) -> Event:
        """Record an exchange, and return its work handle, whose `wait` orders the current stream after the exchange."""
        self._stream.wait_stream(current_stream())
        with self._stream:
            TRACE.launch(kind, name, num_bytes, ranks=senders or self.ranks)
        return self._stream.record_event()

    def all_gather_single(self, whole: torch.Tensor, part: torch.Tensor) -> Event:
        return self.launch(Kind.COLLECTIVE, "allgather_base", whole.nbytes)

    def reduce_scatter_single(self, part: torch.Tensor, whole: torch.Tensor) -> Event:
        return self.launch(Kind.COLLECTIVE, "reduce_scatter_base", whole.nbytes)

    def _start_coalescing(self) -> None:
        self._receives.clear()
        self._sent_bytes = 0

    def recv(self, tensors: Sequence[torch.Tensor], rank: int, tag: int) -> None:
        TRACE.host_calls += 1
        self._receives.append((self.ranks[rank], tensors[0].nbytes))

    def send(self, tensors: Sequence[torch.Tensor], rank: int, tag: int) -> None:
        """Count a send; in a shift it is taken to be as large as the receive, and to run at the same time."""
        TRACE.host_calls += 1
        self._sent_bytes += tensors[0].nbytes

    def _end_coalescing(self) -> Event:
        """Record all receives since `_start_coalescing` as one exchange, and return its work handle."""
        received_bytes = sum(num_bytes for _, num_bytes in self._receives)
        if self.peer is not None:
            return self.launch(Kind.MESSAGE, Kind.MESSAGE, received_bytes + self._sent_bytes, [self.peer])
        return self.launch(Kind.SHIFT, Kind.SHIFT, received_bytes, [rank for rank, _ in self._receives])

    def abort(self) -> None:
        """Do nothing, as no operation is really running."""


def _returning(value: Any) -> Callable[..., Any]:
    return lambda *_, **__: value


def _synchronize(*_: object) -> None:
    TRACE.wait_for_all("device")


def install(per_node: int) -> None:
    """Patch torch for good, so that the "meta" device is its accelerator, with `per_node` devices."""
    common = {
        "is_available": _returning(True),
        "device_count": _returning(per_node),
        "current_stream": current_stream,
        "synchronize": _synchronize,
    }
    module = ModuleType("torch.meta")
    vars(module).update(
        common,
        is_initialized=_returning(True),
        current_device=_returning(0),
        set_device=_returning(None),
        device=_returning(nullcontext()),
        default_stream=_returning(Stream(number=COMPUTE)),
        stream=lambda stream: stream,
        Stream=Stream,
        Event=Event,
    )
    sys.modules[module.__name__] = module
    vars(torch).update(meta=module, Stream=Stream, Event=Event)
    vars(torch.accelerator).update(
        common,
        current_accelerator=_returning(DEVICE),
        current_device_index=_returning(0),
        set_device_index=_returning(None),
        get_memory_info=_returning((MEMORY_BYTES, MEMORY_BYTES)),
        memory_allocated=_returning(0),
        max_memory_allocated=_returning(0),
        memory_reserved=_returning(0),
        memory_stats=_returning({}),
        empty_cache=_returning(None),
    )
    vars(dist).update(ProcessGroupNCCL2=Nccl)  # torch for CPUs has none
    replace(torch.cuda, "set_device", _returning(None))
    replace(torch.Tensor, "record_stream", _returning(None))
    _treat_meta_as_gpu()


def replace(owner: object, name: str, value: object) -> None:
    """Replace an existing attribute. Raises AttributeError if it is missing, as when it has been renamed."""
    getattr(owner, name)
    setattr(owner, name, value)


def _treat_meta_as_gpu() -> None:
    """Patch torch to treat the "meta" device as a GPU: use foreach and fused kernels, and let FSDP2 train on it."""
    for module in ("torch.utils._foreach_utils", "torch.optim.optimizer"):
        for name in ("_get_foreach_kernels_supported_devices", "_get_fused_kernels_supported_devices"):
            replace(import_module(module), name, _returning([DEVICE.type]))
    units = import_module("torch.distributed.fsdp._fully_shard._fsdp_param_group")
    replace(units.FSDPParamGroup, "_validate_no_meta_params", _returning(None))
    replace(
        import_module("torch.distributed.fsdp._fully_shard._fully_shard"), "_get_device_from_mesh", _returning(DEVICE)
    )
    torch.autograd.set_multithreading_enabled(False)
