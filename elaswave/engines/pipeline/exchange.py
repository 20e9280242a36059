"""The process groups of a pipeline, and the exchange of activations and snapshot gradients between single devices."""

from functools import partial
from typing import TYPE_CHECKING

from elaswave.base.device import CPU
from elaswave.communicator.group import Group
from elaswave.communicator.spans import Messages
from elaswave.communicator.torch_group import TorchGroup
from elaswave.engines.pipeline.execution.device_messages import DeviceMessages
from elaswave.state.zero.optimizer import DeviceOptimizer

if TYPE_CHECKING:
    from elaswave.engines.pipeline.engine import LocalSchedule, PipelineEngine


def groups_for_backend(engine: "PipelineEngine") -> list[Group]:
    """Return the groups of workers that need a process group of NCCL or gloo.

    These are the group of each bucket, and that of all members if tensors travel between single devices.
    """
    groups = [group for *_, group in engine.buckets()]
    return [*groups, engine.member.world()] if _sends_updates(engine) or _sends_activations(engine) else groups


def _sends_updates(engine: "PipelineEngine") -> bool:
    """Return whether shards are updated on a device, from which updates then go to the holders of snapshots."""
    return isinstance(engine.shards.optimizer, DeviceOptimizer) and engine.member.config.snapshot.copies > 0


def _sends_activations(engine: "PipelineEngine") -> bool:
    """Return whether any member sends activations from a device to another stage."""
    return engine.stage.device != CPU and engine.plan.has_transfers


def partners_in(engine: "PipelineEngine", group: Group) -> list[int]:
    """Return the ranks of a group with which this worker exchanges activations, or gradients for snapshots."""
    if group.members != engine.member.world().members:
        return []
    pairs = engine.plan.routes()
    if _sends_updates(engine):
        pairs |= {
            (owner, holder) for owner, holders in enumerate(engine.shards.snapshots.holders) for holder in holders
        }
    return sorted({member for pair in pairs if group.rank in pair for member in pair} - {group.rank})


def choose_transport(engine: "PipelineEngine") -> bool:
    """Switch to NCCL before an attempt if it has formed, and return whether activations must go through the host.

    Collective. After a recovery NCCL only begins to form, so the rest of a step needs no routes that the plan lacks.
    """
    if not _sends_activations(engine):
        return False
    engine.member.collective_backend.prepare(engine.member.world(), groups_for_backend(engine), engine.stage.device)
    return _device_group(engine) is None


def _device_group(engine: "PipelineEngine") -> Group | TorchGroup | None:
    """Return the group of all members if it can send device tensors directly by now; otherwise None."""
    device = engine.stage.device
    group = engine.member.collective_backend.present(engine.member.world(), device)
    return group if group.device == device else None


def device_messages(engine: "PipelineEngine", local_schedule: "LocalSchedule") -> DeviceMessages | None:
    """Return the sender and receiver of activations between devices; None if the built-in transport carries them."""
    if not _sends_activations(engine) or (device_group := _device_group(engine)) is None:
        return None
    world = engine.member.world()
    stream = engine.stage.message_stream
    assert stream is not None
    interrupt = partial(engine.member.collective_backend.interrupt, world)
    return DeviceMessages(local_schedule.transfers, world, stream, shift=device_group.shift, interrupt=interrupt)


class UpdateExchange:
    """Sends a shard's gradient to the holders of its snapshots: by NCCL, or the built-in transport while that forms."""

    def __init__(self, engine: "PipelineEngine") -> None:
        self._engine = engine
        self._backend = engine.member.collective_backend
        self._world = engine.member.world()

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Start these sends and receives of updates between members, over the collective backend in use."""
        world = self._world
        groups = groups_for_backend(self._engine)
        self._backend.order(
            world, groups, self._engine.stage.device, lambda backend_of: backend_of(world).shift(sends, receives)
        )

    def confirm(self) -> None:
        """Wait for the queued transfers, and raise PeerLost if one may have failed."""
        self._backend.confirm(self._world)
