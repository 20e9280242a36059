"""Tracks the evaluations in a script's own loops, whose results the script may gather afterwards.

Either each rank has its share of the batches, or every worker gets all batches and sees a world of one process. The
collectives that follow must know which it was, until the next batch of a training begins.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager
from typing import Any

from elaswave.integrations.interface import exchange
from elaswave.integrations.interface.rank_loading import loaded_within
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.world import World
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.launch.worker import arrival, successor
from elaswave.run.run_folder import has_begun


class ScriptEvaluations:
    """Notes where a script's evaluations begin and end.

    Attributes:
        has_shares: whether the ranks have divided an evaluation since the last batch of a training.
    """

    def __init__(self, world: World, role: Role) -> None:
        """Set up the tracking of a script's own evaluation loops, whose results it may gather afterwards."""
        self._world = world
        self._role = role
        self._collectives = world.collectives
        self.has_shares = False

    @contextmanager
    def evaluating(self) -> Generator[None]:
        """Report a world size of 1 in this context, in which this worker evaluates the data of all ranks.

        The script may reduce its results later, which would count each sample several times. So whether it has gathered
        them here is recorded.
        """
        mark = object()
        self._world.open_evaluations.add(mark)
        self.has_shares = self._collectives.has_divided_loop = False
        self._collectives.has_gathered = False
        try:
            yield
        finally:
            if mark in self._world.open_evaluations:
                self._world.open_evaluations.remove(mark)
                self._collectives.has_all_batches = not self._collectives.has_gathered
                self._collectives.follows_imitation = True

    def evaluate(self, batches: Iterable[Any]) -> Generator[Any]:
        """Yield each batch within its own context of `evaluating`.

        One context for all would not do: a script may keep its iterator, and train before the next batch.
        """
        has_gathered = False
        for batch in loaded_within(self._world.alone, batches):
            with self.evaluating():
                self._collectives.has_gathered = has_gathered
                yield batch
                has_gathered = self._collectives.has_gathered

    def begin_early_share(self, *, waits: bool = True) -> int:
        """Note that each rank begins its part of some work before the first training, and return this worker's rank.

        A replacement does that part again, so a standby `waits` here for its rank; else only until the training begins.
        """
        exchange.wait_for_rank(self._role.job, until=lambda: not waits and has_begun(arrival.first_folder()))
        self.begin_batch()
        self._collectives.before.begin_share()
        return 0 if successor.is_successor() else exchange.launched_rank()

    def begin_share(self) -> None:
        """Record that each rank begins to evaluate its own shard of the data, for the collectives that follow."""
        self.begin_batch()
        self.has_shares = True
        if self._world.loop is None and (membership := self._world.interim_membership) is not None:
            self._collectives.after.begin_share(membership)
        elif self._world.loop is None:
            self._collectives.before.begin_share()

    @contextmanager
    def in_share(self) -> Generator[None]:
        """Note that the script loops over its rank's share of an evaluation in this context.

        Collectives there aren't checked for a missing rank: in a smaller job each worker sees all batches, and needs no
        other rank's value.
        """
        self._collectives.is_in_share = True
        try:
            yield
        finally:
            self._collectives.is_in_share = False

    def begin_batch(self) -> None:
        """Reset what was recorded about earlier evaluations, as a training batch begins.

        An iterator over an evaluation's batches may have been left open. This also warns of rank-specific work that a
        failure has lost, and checks the script's subgroups.
        """
        self.has_shares = self._collectives.has_divided_loop = False
        self._collectives.is_in_share = False
        self._world.open_evaluations.clear()
        self._world.forget_other_compiled_rank()
        self._collectives.follows_imitation = False
        self._collectives.has_all_batches = False
        if (loop := self._world.loop) is not None:
            ranks_of(loop).collectives.begin_work()
            if self._world.tasks.are_open and loop.status.is_computing:
                self._world.tasks.review_in(loop)
        if self._world.subgroups.has_script_loop and loop is not None and loop.engine.computes_alone:
            self._world.subgroups.check()
