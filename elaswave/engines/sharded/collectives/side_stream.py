"""Runs the asynchronous collectives of a batch in a stream of their own, beside the kernels that follow them."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import cache
from typing import Any

import torch
import torch.distributed as dist
from torch.futures import Future

from elaswave.base.device import CPU
from elaswave.base.device_copies import record_event
from elaswave.communicator.process_group import completed_work


@cache
def _stream_of(device: torch.device) -> torch.Stream:
    """Return the device's high-priority stream for asynchronous collectives."""
    return torch.Stream(device, priority=-1)


class QueuedWork(dist.Work):
    """Keeps the tensors of an operation until the stream that has made them waits for it.

    `record_stream` would keep them for as long as the host runs ahead of the device, which may be a whole batch.
    """

    def __init__(
        self, tensors: Any, result: list[torch.Tensor], calling_stream: torch.Stream, done: torch.Event
    ) -> None:
        """Hold the `tensors` of a collective in the side stream until the event `done` has been waited for."""
        super().__init__()
        self._tensors = tensors
        self._result = result
        self._calling_stream = calling_stream
        self._done = done

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        """Make the current stream, and the one that began the operation, wait for it; the host doesn't wait."""
        current_stream = torch.accelerator.current_stream()
        current_stream.wait_event(self._done)
        if current_stream != self._calling_stream:
            self._calling_stream.wait_event(self._done)
        self._tensors = None
        return True

    def is_completed(self) -> bool:
        return self._done.query()

    def result(self) -> list[torch.Tensor]:
        self.wait()
        return self._result

    def get_future(self) -> Future[list[torch.Tensor]]:
        return completed_work(self.result()).get_future()

    def __del__(self) -> None:
        """If nobody has waited, make the original stream wait, so that it can't reuse the tensors' memory too soon."""
        if self._tensors is not None:
            with suppress(RuntimeError):  # raised if the device has failed
                self._calling_stream.wait_event(self._done)


def run_in_side_stream(
    device: torch.device, operation: Callable[[], dist.Work], tensors: Any, ready: torch.Event | None = None
) -> dist.Work:
    """Run an operation in the device's side stream, and return its work.

    `tensors`: all that the operation uses. They are `ready` at that event, by default when the current stream has come
    to here.
    """
    calling_stream = torch.accelerator.current_stream()
    stream = _stream_of(device)
    if calling_stream == stream:  # as part of another operation
        return operation()
    stream.wait_event(ready or record_event(device))
    with stream:
        result = operation().result()
        return QueuedWork(tensors, result, calling_stream, record_event(device))


class PostedMessages(dist.Work):
    """Sends and receives that a batch has begun, which travel together when the script first waits for one.

    Single messages would wait for each other in a ring. The host runs ahead of a device, where the messages still
    overlap with what was queued in between.
    """

    def __init__(self, shift: Callable[[Sequence[Any], Sequence[Any]], dist.Work]) -> None:
        """Begin an empty batch of point-to-point messages; `shift` later runs them all, as `batch_isend_irecv` does."""
        super().__init__()
        self._shift = shift
        self._sends = list[tuple[int, torch.Tensor]]()
        self._receives = list[tuple[int, torch.Tensor]]()
        self._device = CPU
        self._ready: torch.Event | None = None
        self.work: dist.Work | None = None

    def add(self, rank: int, tensor: torch.Tensor, *, is_sent: bool) -> None:
        """Add a send to `rank`, or a receive from it, to the messages that `launch` starts together."""
        if not (is_sent or tensor.is_contiguous()):
            raise ValueError("Tensors for P2P must be non-overlapping and dense")
        (self._sends if is_sent else self._receives).append((rank, tensor.detach().contiguous()))
        self._device = tensor.device
        self._ready = None if tensor.is_cpu else record_event(tensor.device)

    def launch(self) -> dist.Work:
        """Start all posted messages unless that was done, on a device in its side stream, and return their work."""
        if self.work is None:
            messages = self._sends, self._receives
            self._sends = []
            self._receives = []
            if self._ready is None:
                self.work = self._shift(*messages)
            else:
                self.work = run_in_side_stream(self._device, lambda: self._shift(*messages), messages, self._ready)
        return self.work

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return self.launch().wait()

    def is_completed(self) -> bool:
        return self.launch().is_completed()
