"""Tells what the batches of a framework's step change in the script's variables from what the hooks around them do."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from elaswave.base.device_copies import finish_reads
from elaswave.script.variables.changes import add_outermost, outermost, within
from elaswave.script.variables.own_values import Capture
from elaswave.script.variables.resets import Changed, new_changes

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop


class BatchChanges:
    """Captures the script's variables before and between the batches of a pass.

    Attributes:
        paths: the variables that the batches of any rank have ever changed.
        counters: those that each further batch changes again. They are a rank's own, even if all have the same value.
        paths_of_hooks: those that only the hooks between the present pass's batches change.
        before: the capture before the present pass's batches, if one was made.
    """

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._committed = loop.script.own_values.committed
        self.paths = set[str]()
        self.counters = set[str]()
        self.paths_of_hooks = set[str]()
        self.before: Capture | None = None
        self.in_batches: Changed = {}
        self._after_first_batch: Capture | None = None
        self._before_hooks: Capture | None = None  # captured before the first hooks that follow that batch
        self._has_called_hooks = False
        self._has_ended_pass = False

    def begin_pass(self) -> None:
        """Capture the variables before a pass, unless none has changed so far: the device would idle meanwhile."""
        ranks = self._loop.ranks
        is_watched = ranks.takeover.tracks_step and (self._committed.paths or not self._has_ended_pass)
        self.before = ranks.snapshots.capture() if is_watched else None
        self.in_batches = {}
        self.paths_of_hooks = set()
        self._after_first_batch = None
        self._before_hooks = None
        self._has_called_hooks = False

    def before_batch(self) -> None:
        """Capture the variables after this worker's first batch, if a further one follows while a rank is missing.

        A script that sees only one batch of each round counts the same as in a healthy job.
        """
        loop = self._loop
        is_further = loop.assignment.done and self._after_first_batch is None and loop.collectives.row_size <= 1
        if is_further and loop.ranks.takeover.is_under_way:
            self._after_first_batch = loop.ranks.snapshots.capture()

    def before_hooks(self) -> None:
        """End the search for counters before the hooks between two batches, as every worker calls these alike."""
        self._has_called_hooks = True
        if self._after_first_batch is not None and self._before_hooks is None:
            self._before_hooks = self._loop.ranks.snapshots.capture()

    def end_batches(self, after: Capture) -> None:
        """Find what the batches have changed, given a capture taken after them and already copied to the host."""
        self._has_ended_pass = True
        self.in_batches = self._between(self.before, after)
        if self._after_first_batch is not None:
            add_outermost(self.counters, self._between(self._after_first_batch, self._before_hooks or after))

    def _between(self, first: Capture | None, second: Capture) -> Changed:
        return new_changes(second, self._committed, first.on_host() if first else {})

    def report(self) -> list[str]:
        """Return the paths that this pass's batches are the first to change."""
        return outermost(self.in_batches.keys() - within(self.in_batches, self.paths))

    def learn(self, reports: Sequence[Sequence[str]]) -> None:
        """Add the variables in all workers' `report` to those that batches are known to change."""
        add_outermost(self.paths, (path for paths in reports for path in paths))

    def may_be_carried(self) -> bool:
        """Return whether the batches of the ended pass have changed variables that a later batch may read."""
        # Without a capture before the batches, the changes may be those of earlier hooks. The next pass has one.
        changed = {*self.in_batches} if self.before else set[str]()
        passing = {*self.paths_of_hooks, *self._loop.script.inner_functions()} if changed else set[str]()
        return bool(changed.difference(within(changed, passing)))

    def has_changed_in_pass(self) -> bool:
        """Return whether the batches of an interrupted pass have changed the script's variables.

        Hooks between the batches count as a change, as a new worker would call them alone.
        """
        loop = self._loop
        if self._has_called_hooks or not loop.ranks.takeover.tracks_step:
            return self._has_called_hooks
        present = loop.ranks.snapshots.capture()
        with loop.replay.unrecorded():
            finish_reads(present.pending_reads())
        return bool(self._between(self.before, present))
