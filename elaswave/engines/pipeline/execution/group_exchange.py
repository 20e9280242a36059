"""Carries the exchanges of a model-parallel group between the workers of a job."""

from functools import cache, partial
from typing import NoReturn

import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import record_event
from elaswave.communicator.spans import Messages
from elaswave.core.member import Member
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.parallel.group import Wait

MODEL_PARALLEL = "model parallel"  # the process group of the workers that compute this worker's layers together


def shift_in_group(member: Member, meters: Meters, sends: Messages, receives: Messages) -> Wait | None:
    """Send and receive within the model-parallel group; on a device, results are valid only after a `confirm`.

    NCCL does so in a stream of its own. The result then holds the tensors, and makes the current stream wait for them.
    """
    group = member.communicator.group(MODEL_PARALLEL)
    backend = member.collective_backend
    device = sends[0][1].device

    def shift() -> None:
        if device == CPU:
            group.shift(sends, receives)
        else:
            backend.order(member.world(), None, device, lambda via: via(group).shift(sends, receives))

    if device == CPU or backend.present(group, device) is group:  # the host waits
        _untimed(meters, shift)
        return None
    stream = _stream_of(device)
    stream.wait_event(record_event(device))
    try:
        with stream:
            shift()
            done = record_event(device)
    except BaseException:  # a part may be queued, which an abort ends
        torch.accelerator.current_stream().wait_stream(stream)
        raise
    return partial(_await_shift, meters, done, shift)


def _await_shift(meters: Meters, done: torch.Event, _holds_tensors: object) -> None:
    _untimed(meters, partial(torch.accelerator.current_stream().wait_event, done))


def _untimed(meters: Meters, wait: Wait) -> None:
    """Wait for other members, which is no part of this worker's own time."""
    began = meters.timer.now()
    wait()
    meters.timer.skip_since(began)


@cache
def _stream_of(device: torch.device) -> torch.Stream:
    """Return the stream for exchanges, which has priority: they need few processors, and others wait for them."""
    return torch.Stream(device, priority=-1)


def interrupt_step(member: Member, error: Exception) -> NoReturn:
    """Make all members repeat the step, as an exchange between devices has failed."""
    member.collective_backend.interrupt(member.world(), error)
