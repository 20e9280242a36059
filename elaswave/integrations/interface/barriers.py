"""Implements the barriers of a script and its framework: before a training, in a batch, between steps, and after it.

A barrier waits for all workers that have not failed. It doesn't wait in a batch of a smaller job, or in a batch that is
repeated for a check. A framework's barrier also doesn't wait where the script sees a single process.

In a training dataset or collator, `main_process_first` is a lock: each process runs the block in turn, as the main
process.
"""

from collections.abc import Generator
from contextlib import contextmanager

from elaswave.integrations.interface import exchange, model_parallel
from elaswave.integrations.interface.callers import is_framework, is_of_group, relays_barrier
from elaswave.integrations.interface.collectives import Collectives
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.vantage import Vantage
from elaswave.launch.worker import successor
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.script.assigned import assigned
from elaswave.script.loop.main_worker.main_tasks import main_tasks


class Barriers:
    """Lets the workers wait for each other.

    Attributes:
        count: a number that grows with every barrier.
    """

    def __init__(self, world: Vantage, role: Role, collectives: Collectives) -> None:
        """Set up the replacement for the barriers of a script; `before` runs those that precede the first training."""
        self._world = world
        self._role = role
        self._collectives = collectives
        self._before = collectives.before
        self.count = 0
        self._are_skipped = False  # within `going_first`
        self._is_in_turn = False

    @contextmanager
    def skipped(self) -> Generator[None]:
        """Make barriers no-ops in this context, as in hooks that one worker calls alone to take or load a state."""
        with assigned(self, _are_skipped=True):
            yield

    def barrier(self) -> None:
        """Implement `torch.distributed.barrier`; how it waits depends on where the script is.

        There are cases for a framework's own call, for a rank that this worker simulates, for code outside of a
        training, for a batch, and for code between steps. In a batch of a job that has shrunk it doesn't wait, as the
        workers may have different numbers of batches.
        """
        loop = self._world.loop
        self.count += not self._are_skipped
        caller = successor.find_caller(1, is_of_group)
        if caller is None or is_framework(caller) or self._are_skipped or main_tasks.is_alone:
            self._framework_barrier()
        elif self._world.imitated is not None:
            self._world.imitated.gather("barrier", None)
        elif loop is None:
            if (membership := self._world.interim_membership) is None:
                self._try_to_meet()
            elif membership.has_state:  # this worker has the trained state
                main_tasks.meetings(membership).barrier()
        elif self._meets_real_ranks():
            pass  # that call has waited already
        elif self._world.is_in_real_batch:
            self._role.end_main_tasks()
            self.wait_for_workers()
        elif loop.status.is_computing or (loop.status.is_in_step and loop.script.is_batchwise):
            self._role.claim_main_task()
            self._role.end_main_tasks()
            self.wait_for_workers()
        else:
            loop.files.on_main(self._barrier)  # a barrier that is recorded in the journal, for replays

    def _framework_barrier(self) -> None:
        """Implement a barrier that is called through a framework's function, such as `wait_for_everyone`.

        If the script has called that function, wait for all workers. If the framework itself has, wait only where
        `_try_to_meet` does: the adapter orders that work already, and a new worker may come there alone.
        """
        caller = successor.find_caller(1, relays_barrier)
        if caller is None or not is_framework(caller):
            self.meet()
        elif (
            (loop := self._world.loop) is not None and loop.status.kind.is_of_framework and self._world.imitated is None
        ):
            if not self._are_skipped:
                self._role.end_main_tasks()
        elif not self._are_skipped:
            self._try_to_meet()

    def meet(self) -> None:
        """Run a barrier among all workers, for the script or its framework, except within the context `skipped`."""
        if not (self._are_skipped or self._try_to_meet()):
            self.wait_for_workers()

    def _try_to_meet(self) -> bool:
        """Run a barrier if one is possible at this point of the script, and return whether it has run.

        It is possible before the first training, in a framework's evaluation, and while each rank has its own worker.
        Otherwise the caller must wait for the others, if it needs to. Except in a simulated rank, this also ends the
        section that only the main worker runs.
        """
        if self._world.imitated is not None:
            self._world.imitated.gather("barrier", None)
            return True
        self._role.end_main_tasks()
        is_before = self._world.loop is None and self._world.interim_membership is None
        if is_before and hidden_variables and self._world.place is ScriptRegion.OUTSIDE and not main_tasks.is_alone:
            self._before.barrier(self._role.job)
            return True
        return self._meets_real_ranks()

    @contextmanager
    def going_first(self, is_first: bool, patience_s: float) -> Generator[None]:
        """Implement `main_process_first`: ranks with `is_first` run this context before the others begin it.

        A nested context adds no barrier. After a training, the others wait for up to `patience_s`.
        """
        if self._is_in_turn or self._are_skipped:
            yield
            return
        if not is_first and not self._try_to_meet():
            self.wait_for_workers(patience_s)
        with assigned(self, _is_in_turn=True):
            yield
        if is_first and not self._try_to_meet():
            self.wait_for_workers()

    def meet_in_batch(self) -> bool:
        """Run a barrier within a training batch, if each rank has its own worker; return whether it has run."""
        world = self._world
        loop = world.loop
        if loop is None or world.place is not ScriptRegion.BATCH or world.imitated is not None or main_tasks.is_alone:
            return False
        if loop.ranks.are_several:  # their barriers are recorded, for a replacement
            return False
        return loop.status.is_computing and not loop.is_catching_up and model_parallel.meet_in_batch(loop, world.size)

    def wait_for_workers(self, patience_s: float = 0.0) -> None:
        """Run a barrier among the surviving workers, in or after a training, if they all reach this line.

        After a training, `patience_s` extends the timeout of collectives.
        """
        if self._world.is_in_real_batch:
            self._collectives.gather_in_batch("barrier", None, is_of_script=False)
        else:
            self.meet_in_batch()
        if not self._world.is_with_others:
            return
        if (loop := self._world.loop) is not None:
            exchange.barrier_in_training(loop)
        elif (membership := self._world.interim_membership) is not None and membership.has_state:
            main_tasks.meetings(membership).barrier(patience_s)

    def _meets_real_ranks(self) -> bool:
        """Run a barrier outside of batches, if each rank has its own worker; return whether it has run.

        Such a barrier also waits for a replacement that finishes a failed worker's work.
        """
        loop = self._world.loop
        if (
            loop is None
            or not loop.ranks.are_several
            or self._world.place is not ScriptRegion.OUTSIDE
            or main_tasks.is_alone
        ):
            return False
        self._collectives.exchange_outside("barrier", self._world.rank, None, None)
        return True

    def _barrier(self) -> object:
        """Return what is recorded of a barrier, for a new worker that replays the script.

        This method's name appears in messages about waiting workers.
        """
        return exchange.ALL_HAVE_COME if self._collectives.has_divided_loop else None
