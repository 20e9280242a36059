"""Turns a lack of memory into a recovery in which no worker fails, as it often strikes all of them at once."""

import traceback
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Concatenate, NoReturn, Protocol

import torch

from elaswave.base.clock import Deadline
from elaswave.base.device import CPU, is_lack_of_memory
from elaswave.core.member import Member
from elaswave.engines.pipeline.build import Parts
from elaswave.engines.pipeline.replanning.online_planner import OnlinePlanner
from elaswave.errors import DeadlineExceeded, LacksMemory
from elaswave.launch.worker.node_client import NodeClient
from elaswave.run.telling import tell_warning

ASK_AGAIN_S = 1.0  # a request for a view is lost with a primary that fails


class Computing(Protocol):
    member: Member
    planner: OnlinePlanner
    parts: Parts


def surviving_lack_of_memory[Engine: Computing, **Arguments, Result](
    method: Callable[Concatenate[Engine, Arguments], Result],
) -> Callable[Concatenate[Engine, Arguments], Result]:
    """Decorate a method of the engine, so that running out of memory in it starts a recovery."""

    @wraps(method)
    def survive(engine: Engine, /, *arguments: Arguments.args, **options: Arguments.kwargs) -> Result:
        try:
            return method(engine, *arguments, **options)
        except (MemoryError, OSError, RuntimeError) as error:
            interrupt_for_memory(engine, error)

    return survive


def interrupt_for_memory(engine: Computing, error: Exception) -> NoReturn:
    """Make all members recover from a lack of memory: raise PeerLost, or LacksMemory on a job's only worker.

    Other errors are raised as they are, and so is this one while the worker has no trained step to lose.
    """
    member = engine.member
    if not is_lack_of_memory(error) or member.step <= member.checkpoints.origin_step:
        raise error
    traceback.clear_frames(error.__traceback__)  # their tensors would outlast the recovery
    engine.parts.gradients.forget_records()  # a gradient may be summed in part
    engine.planner.budget.note_lack(engine.planner.present_plan, member.index)
    where = member.device if isinstance(error, torch.OutOfMemoryError | torch.AcceleratorError) else CPU
    text = f"rank {member.rank} has run out of memory on {'its host' if where == CPU else where}"
    detail = str(error).partition("\n")[0] or type(error).__name__
    advice = f"Step {member.step} is kept. To need less, {member.engine.saves_memory}"
    tell_warning(member.recorder, f"{text} ({detail}). {advice}")
    if member.size == 1 or not isinstance(member.client, NodeClient):
        raise LacksMemory(text) from error
    member.collective_backend.end()
    deadline = Deadline(member.config.elasticity.collective_timeout_s)
    while not deadline.passed():
        member.communicator.poll()  # another member may have asked already
        member.client.interrupt(text)
        with suppress(DeadlineExceeded):
            member.communicator.wait(lambda: False, ASK_AGAIN_S, lambda: "a view, after memory has run out")
    raise error
