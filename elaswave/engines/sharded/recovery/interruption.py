"""Handles a failure at the place where it hits the script: within batches, elsewhere in a step, or outside of steps.

That place decides when the recovery begins, and whether the script can go on afterwards.
"""

from collections.abc import Generator
from contextlib import contextmanager

from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
from elaswave.engines.sharded.recovery.state_loader import StateLoader
from elaswave.engines.sharded.training import ShardedTraining, SnapshotComponent
from elaswave.engines.sharded.unsharded_weights import UnshardedWeights
from elaswave.errors import PeerLost
from elaswave.script.assigned import assigned


class Interruption(SnapshotComponent):
    """The way into the recovery from the place at which a failure has interrupted this worker's script."""

    def __init__(
        self,
        engine: ShardedTraining,
        standby_swap: StandbySwap,
        state_loader: StateLoader,
        unsharded_weights: UnshardedWeights,
    ) -> None:
        super().__init__(engine)
        self._standby_swap = standby_swap
        self._state_loader = state_loader
        self._unsharded_weights = unsharded_weights

    def note_failure(self) -> None:
        """Record that a worker has failed, so that the script can run to the end of its step with invalid values.

        If the script is in code that won't be repeated (no step, batch or gather), the state is saved, and LaunchError
        is raised.
        """
        engine = self._engine
        engine.has_lost_member = True
        if not (engine.abandon_step() or engine.rounds.all_batches or engine.unsharded_tensors.repeats):
            self._engine.failure_site.is_in_unrepeatable_code = True
            self._loop.workers.recover()

    def recover_in_step(self) -> bool:
        """Recover within the loop over a step's batches, and restart that loop; return false if that is impossible.

        The step is then abandoned: it runs to its end with invalid values, and is repeated. That happens in these
        cases:

        - The script has changed its shards since the last step, as in a second pass.
        - The script holds further sharded tensors, which it may have made for this step.
        - Other workers have passed the step's batches.
        - The loop is a framework's, which keeps what it has made of the interrupted batch.
        - The job has model-parallel groups, which may have to wait between two steps.
        """
        engine = self._engine
        loop = self._loop
        if engine.script_grid.mp_size > 1:
            return not engine.abandon_step()
        self._unsharded_weights.adopt_changes()
        state = self._shards.present_state()
        # a new main worker is to join this step
        awaits_new_main_worker = self._member.client.newest_view.successor is not None
        if awaits_new_main_worker or loop.ranks.sharded.size:
            return not engine.abandon_step()
        if self._shards.has_changed(state) or engine.unregistered.find(state.tensors):
            return not engine.abandon_step()
        assert loop.status.present_step is not None
        if loop.status.present_step._pauses:  # a new worker would call those hooks alone
            return not engine.abandon_step()
        loop.buffers.end_batch(None)  # undoes what the interrupted batch has changed
        self._engine.failure_site.is_within_batches = True
        try:
            with self._standby_swap.possible_in(
                loop.status.present_step if self._standby_swap.can_standby_catch_up else None
            ):
                loop.workers.recover(within_step=True)
        finally:
            self._engine.failure_site.is_within_batches = False
        if not loop.status.step_is_abandoned:
            loop.status.present_step._begin_pass_anew(engine.gradients.open())
            loop.checks.rechecks.skip_drawn_checks(loop.status.present_step.number)
        return not loop.status.step_is_abandoned

    def recover_after_step(self) -> None:
        """Restore the last committed state once the code of an abandoned step has run to its end.

        If the recovery took place within that step, the restored snapshot is only loaded again.
        """
        loop = self._loop
        loop.status.present_step = None
        if self._engine.failure_site.is_restored:
            self._state_loader.reload_snapshot()
        else:
            loop.workers.recover()
        loop.status.step_is_abandoned = False
        self._engine.failure_site.is_restored = False

    def has_invalidated_step(self) -> bool:
        """Return whether the script has computed with values that a failure made invalid, and recovery is still due."""
        if (
            self._loop.status.present_step is None
            or self._engine.failure_site.is_restored
            or not self._member.views.is_recovered
        ):
            return False
        try:
            # an aborted gather leaves arbitrary bytes
            self._member.collective_backend.confirm(self._loop.workers.group)
        except PeerLost:
            return True
        return self._engine.has_lost_member or self._loop.status.step_is_abandoned

    @contextmanager
    def needing_ranks(self, size: int) -> Generator[None]:
        """Mark the code in this context as needing the evaluation shares of all `size` ranks.

        After a failure within a step, that step is repeated. Outside of steps, all workers restart from the last step.
        """
        engine = self._engine
        if engine.can_communicate and not self._loop.status.is_in_step and len(self._loop.workers.ids) < size:
            engine.shutdown.restart_for_evaluation()
        with assigned(engine.failure_site, needs_all_ranks=engine.can_communicate):
            yield
