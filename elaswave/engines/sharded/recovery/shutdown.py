"""Saves the last committed step, and ends or restarts a sharded job whose script can't go on after a failure.

Before the first snapshot, the job waits for a failed worker's replacement, for `elasticity.wait_for_workers_s` plus
`elasticity.start_timeout_s`. So does a job without a checkpoint that has gone back to its beginning. If a worker fails
while a resumed job replays or loads its checkpoint, all restart from that checkpoint. In a later training of the same
script, all workers restart, too. The earlier trainings then resume from their checkpoints; without
`checkpoint.every_steps`, they are repeated.
"""

from contextlib import suppress
from typing import NoReturn

from elaswave.core.ending import error_after_saving
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.errors import LaunchError, PeerLost

LACKS_SHARE = "a worker has failed with its share of an evaluation, outside of the steps of a sharded model"


class Shutdown(EngineComponent[ShardedCore]):
    """The ways to end or restart the job without losing a step. All workers take the same one together."""

    def save_before_end(self) -> None:
        """Write the committed snapshot, also if checkpoints are off; all workers call this."""
        with suppress(PeerLost):
            self._loop.ranks.sharded.collect_before_end()
        with suppress(PeerLost):
            self._member.checkpoints.write_last(self._member, self._loop.saver.write_step, self._loop.workers.group)
            self._loop.workers.group.barrier()  # no worker exits before all have written, as its exit ends the others

    def stop_with_error(self, why: str) -> NoReturn:
        """Save a checkpoint as for a requested stop, also the script's own, and raise LaunchError. Collective.

        The script must be between two steps, with complete groups; elsewhere, use `LoopEngine.save_and_end`.
        """
        engine = self._engine
        engine.save()
        if engine.save_together is None:
            self.save_before_end()
        else:
            self._loop.workers.agree()  # no worker exits before all have saved, as its exit ends the others
        raise error_after_saving(self._member, why, advice=engine.stop_advice or "")

    def save_after_unrepeatable_code(self) -> LaunchError:
        """Save the last step after a failure in code that can't be repeated, and return the error. Collective."""
        self.save_before_end()
        return LaunchError(
            "a worker has failed outside of the script's steps, where sharded tensors had changed, or the script "
            "communicated in a way that can't be repeated; do that within a step, as in `if step.ends_epoch:`. "
            f"{self._member.checkpoints.advice()}"
        )

    def save_and_restart(self, why: str, num_coming: int = 0, *, needs_all: bool = False) -> NoReturn:
        """Save the last step, and restart all workers from it.

        The restarted workers wait for `num_coming` replacements; if a model-parallel group is incomplete, for all that
        are expected. With `needs_all` they end unless all come. Raises LaunchError if a restart would lose a step.
        """
        if self._engine.has_incomplete_group:
            num_coming = self._member.restart.num_coming
        self.save_before_end()
        error = LaunchError(f"{why}. {self._member.checkpoints.advice()}")
        if not self._member.restart.finds_last_step:
            raise error
        self._member.restart.go_back(why, error, num_coming=num_coming, needs_all=needs_all)

    def restart_after_error(self, script_error: str) -> NoReturn:
        """Save the last step and restart from it, as no script can go on after an error has left its loop.

        No step is lost.
        """
        self._loop.script.return_to_step()
        self.save_and_restart(f"the script has failed on the invalid values of an interrupted step ({script_error})")

    def restart_for_evaluation(self) -> NoReturn:
        """Save the last step and restart from it, after a worker has failed with its share of an evaluation.

        No survivor can run that share, and a replacement can't compute without the others.
        """
        self.save_and_restart(LACKS_SHARE, self._member.restart.num_coming)

    def restart_from_checkpoint(self, why: str) -> NoReturn:
        """Restart all workers without saving: the job has trained no step, so it has nothing to save."""
        restart = self._member.restart
        restart.go_back(why, LaunchError(f"{why}. {self._member.checkpoints.advice()}"), num_coming=restart.num_coming)
