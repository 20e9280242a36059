"""Carries the exchanges of a model-parallel group between the workers of a job."""

from typing import NoReturn

from elaswave.base.device import CPU
from elaswave.communicator.spans import Messages
from elaswave.core.member import Member
from elaswave.engines.pipeline.execution.meters import Meters

MODEL_PARALLEL = "model parallel"  # the process group of the workers that compute this worker's layers together


def shift_in_group(member: Member, meters: Meters, sends: Messages, receives: Messages) -> None:
    """Send and receive within the model-parallel group; on a device, results are valid only after a `confirm`."""
    group = member.communicator.group(MODEL_PARALLEL)
    began = meters.timer.now()
    if (device := sends[0][1].device) == CPU:
        group.shift(sends, receives)
    else:
        member.collective_backend.order(member.world(), None, device, lambda via: via(group).shift(sends, receives))
    meters.timer.skip_since(began)


def interrupt_step(member: Member, error: Exception) -> NoReturn:
    """Make all members repeat the step, as an exchange between devices has failed."""
    member.collective_backend.interrupt(member.world(), error)
