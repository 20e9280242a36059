"""The lowest layer of the sharded engine: what all its components share, and what they may ask of it."""

from abc import abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from elaswave.base.device import CPU
from elaswave.core.member import Member
from elaswave.engines.sharded.assignment import RoundAssignment
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.guards import check_same_block
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.engines.sharded.snapshots.split_state import split_state
from elaswave.script.loop.engine import LoopEngine
from elaswave.state import states
from elaswave.state.placeholders import replace_placeholders


@dataclass(slots=True)
class FailureSite:
    """The place at which a failure has interrupted this worker's script.

    Attributes:
        is_within_batches: this worker recovers within its loop over batches, and could go on with them.
        is_restored: the worker could not go on with its batches, and has recovered already when the abandoned step
            ends.
        is_in_unrepeatable_code: a worker has failed during code that can't be repeated.
        needs_all_ranks: the script is in its share of an evaluation, or in a collective after it.
        script_error: the error that has ended the script in a step that a failure had interrupted.
    """

    is_within_batches: bool = False
    is_restored: bool = False
    is_in_unrepeatable_code: bool = False
    needs_all_ranks: bool = False
    script_error: str = ""


class ShardedCore(LoopEngine):
    """The sharded engine without its components.

    Attributes:
        grid: how the workers share the model now; `script_grid`: as the script has sharded it.
        has_begun: the first loop has begun, so there are other workers.
        syncs_within_batch: modules for which `set_requires_gradient_sync` counts, as each batch ends with it true.
        save_together: a function that saves in place of `Job.on_stop` and the job's own checkpoint; all workers call it
            at a stop.
        has_lost_member: a worker has failed, and what the script computes now is invalid.
    """

    computes_alone = False

    def __init__(self, member: Member) -> None:
        self.registered = RegisteredObjects()
        super().__init__(member, self.registered)
        self.grid = Grid()
        self.script_grid = Grid()
        self.has_begun = False
        self.has_lost_member = False
        self.failure_site = FailureSite()
        self.save_together: Callable[[], str] | None = None
        self.syncs_within_batch = set[Any]()
        self.rounds = RoundAssignment(self.loop.workers, lambda: self.loop.status.main_id)

    def broadcast_common_state(self, *, source: int, loads: bool, start: int = 0) -> None:
        """Broadcast the registered objects' state dicts from rank `source`, without sharded tensors. Collective.

        Args:
            loads: this worker loads the states that it receives.
            start: the index of the first registered object to broadcast.
        """
        group = self.loop.workers.group
        common_state, tensors, _ = split_state(self.registered.states(start), self.grid.degrees)
        common_state = states.broadcast(group, common_state if group.rank == source else None, source)
        if loads:
            self.registered.load(replace_placeholders(common_state, lambda number, _: tensors[number]), start)

    def confirm_results(self) -> None:
        """Raise PeerLost if a queued collective may have failed. All workers call this before they use its result.

        In a loop over batches, also check that no other worker still waits to gather or reduce a block of the model.
        """
        if self.rounds.all_batches:
            check_same_block(self.member, self.loop.workers.group, "needs no further block")
        self.member.collective_backend.prove(self.loop.workers.group)

    @property
    def is_on_device(self) -> bool:
        """Whether some unit computes on an accelerator, even if its shards are offloaded."""
        return any(unit.device != CPU for _, unit in self.registered.units)

    @property
    def can_communicate(self) -> bool:
        """Whether the other workers run the same code now, so that they answer this worker's collectives."""
        return (
            self.has_begun
            and not self.has_lost_member
            and not self.loop.is_catching_up
            and not self.member.has_finished
        )

    @property
    @abstractmethod
    def has_incomplete_group(self) -> bool:
        """Whether the job waits for the replacement of a worker in a model-parallel group."""

    @abstractmethod
    def snapshot_again(self, activity: str) -> None:
        """Make the script's current tensors the snapshot of the last step. Collective; raises PeerLost."""


class EngineComponent[Layer: ShardedCore]:
    """A component with shortcuts to the layer of the engine that it is built on, to the loop and to the `Member`."""

    def __init__(self, engine: Layer) -> None:
        self._engine = engine
        self._loop = engine.loop
        self._member = engine.member
