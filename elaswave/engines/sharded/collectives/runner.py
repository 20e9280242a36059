"""Runs collectives for a script with a sharded model, and hides a worker's failure from that script."""

from collections.abc import Callable
from typing import Any

import torch

from elaswave.base.device import CPU
from elaswave.communicator.group import Group
from elaswave.communicator.spans import Messages
from elaswave.engines.sharded.collectives.side_stream import PostedMessages
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.guards import check_same_block
from elaswave.errors import ConfigError, PeerLost
from elaswave.script.assigned import assigned
from elaswave.state.numerics.collectives import CollectiveGroup


class Collectives(EngineComponent[ShardedCore]):
    """The communication among the workers of a sharded model, with checks that they all do the same.

    Attributes:
        wants_only_shapes: collectives only need to return the right shapes; see `for_shapes`.
        has_communicated: the script has communicated in this step, outside of the batches.
        is_sending_shard: this worker sends a shard to the single worker that recomputes a batch.
        posted: by axes, the last sends and receives that a batch has begun.
    """

    def __init__(self, engine: ShardedCore) -> None:
        super().__init__(engine)
        self.wants_only_shapes = False
        self.has_communicated = False
        self.is_sending_shard = False
        self.posted = dict[str, PostedMessages]()

    @property
    def has_single_checker(self) -> bool:
        """Whether the current round of batches is a check that only one worker computes."""
        return (
            self._engine.rounds.is_recheck
            and self._loop.status.is_computing
            and self._loop.checks.rechecks.checker is not None
        )

    @property
    def is_alone(self) -> bool:
        """Whether such a check is under way, with this worker as the checker or as a sender of shards."""
        return self.is_sending_shard or (self.has_single_checker and self._loop.status.open_batch is not None)

    def communicate[Result](self, operation: Callable[[], Result]) -> Result | None:
        """Run `operation`, which communicates, and return its result; return None if a worker has failed.

        The failure is recorded instead of raised, as the script must not see it. In a replay, nothing runs.
        """
        engine = self._engine
        # Once a step has communicated outside of its batches, a standby can no longer join that step.
        self.has_communicated |= not self._loop.status.is_computing
        if engine.can_communicate and not self.is_alone:
            try:
                return operation()
            except PeerLost:
                engine.note_loss()
        return None

    def group_along(self, axes: str) -> Group:
        """Return the group of the workers that differ from this one only along these axes of the `Grid`.

        Outside of batches this also notes that the script has communicated, after which no standby can join its
        batches.
        """
        engine = self._engine
        self.has_communicated |= not self._loop.status.is_computing
        spans_all_workers = engine.grid.stride(axes)[0] == engine.grid.size
        return self._loop.workers.group if spans_all_workers else self._member.communicator.group(axes)

    def backend_groups(self) -> list[Group]:
        """Return the groups of workers for which the collective backend, such as NCCL, needs a communicator."""
        return [*map(self.group_along, self._engine.grid.backend_axes)]

    def run_collective(self, device: torch.device, operation: Callable[[CollectiveGroup], object], axes: str) -> bool:
        """Run a collective for the script along some axes of the `Grid`; return whether its result is valid.

        All workers call this, each for its own group.

        In a loop over batches it is only queued in the current stream; the vote after that loop tells if it worked.
        """
        self.check_not_ended("its forward")
        self.communicate(
            lambda: self.run_collective_or_raise(
                device, operation, axes, is_queued=bool(self._engine.rounds.all_batches)
            )
        )
        return self._engine.can_communicate

    def run_collective_or_raise(
        self,
        device: torch.device,
        operation: Callable[[CollectiveGroup], object],
        axes: str,
        *,
        is_queued: bool = False,
    ) -> None:
        """Run a collective among the workers along some axes of the `Grid`; raise PeerLost if one of them fails.

        The engine uses this for its own purposes. With `is_queued`, the collective is only queued in the device's
        current stream.
        """
        run_on_backend = self._member.collective_backend.order if is_queued else self._member.collective_backend.carry
        group = self.group_along(axes)
        run_on_backend(self._loop.workers.group, self.backend_groups(), device, lambda via: operation(via(group)))

    def shift(self, device: torch.device, sends: Messages, receives: Messages) -> None:
        """Queue point-to-point sends and receives between devices; raises PeerLost.

        What is received is valid only once all workers have passed `confirm_results`.
        """
        group = self._loop.workers.group
        if device == CPU:
            group.shift(sends, receives)
            return
        self._member.collective_backend.order(
            group, self.backend_groups(), device, lambda via: via(group).shift(sends, receives)
        )

    def launch_posted(self) -> None:
        """Launch the sends and receives that the batch has posted.

        Call this before waiting for other workers, which may be waiting for these messages.
        """
        while self.posted:
            self.posted.popitem()[1].launch()

    def for_shapes[Result](self, operation: Callable[..., Result]) -> Callable[..., Result]:
        """Wrap a function so that it may communicate before the first loop.

        Its collectives then return the right shapes, but no valid values.
        """

        def run(*arguments: Any, **options: Any) -> Result:
            with assigned(self, wants_only_shapes=True):
                return operation(*arguments, **options)

        return run

    def check_all_do(self, activity: str) -> None:
        """Check that all workers have come to the same collective `activity`; skipped in loops over batches."""
        if not self._engine.rounds.all_batches:
            self.communicate(lambda: self._loop.workers.gather(activity, None))

    def check_lockstep(self, activity: str) -> None:
        """Check, in a loop over batches, that all workers' next collective is for the same FSDP2 module."""
        self.launch_posted()
        if self._engine.rounds.all_batches:
            self.communicate(lambda: check_same_block(self._member, self._loop.workers.group, activity))

    def check_not_ended(self, what: str) -> None:
        """Raise ConfigError if the job has ended, as `what` the script does with its model needs the other workers."""
        if self._member.has_finished and self._engine.grid.size > 1:
            why = "needs the other workers, but the job has ended: do it within `with ew.join() as job:`"
            raise ConfigError("a sharded model", what, why)
