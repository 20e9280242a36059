"""Tracks work that a script gives to certain ranks and no replacement would repeat, to warn if one of them fails.

`is_last_process` is true on the last rank; outside of batches, while a rank has no worker, on the main worker. If the
last rank fails after a training, nobody repeats what it was doing under `is_last_process`. The other workers wait for
it at the script's end, and the job ends with status 1 and names the line.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress

from elaswave.base.topology import View
from elaswave.core.interim import InterimMembership
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import DeadlineExceeded
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks

LAST_HAS_FAILED = (
    "the last rank has failed, so what the script does under {call} may be incomplete; run that part again"
)


def last_worker(worker_ids: Sequence[str], main_id: str) -> str:
    """Return the worker that is the last rank. The main worker is rank 0, and has changed places with the first."""
    return worker_ids[0] if worker_ids[-1] == main_id else worker_ids[-1]


def has_failed(worker_id: str, view: View) -> bool:
    return view.member(worker_id) is None and worker_id not in view.departed


class RankTasks:
    """The work that the script has left to certain ranks since its last batch.

    Attributes:
        on_open: a function that is called when the first such task is noted.
    """

    def __init__(self) -> None:
        """Start an empty record of work that only certain ranks do, to warn if one of them fails before it is done."""
        self.on_open: Callable[[], None] = lambda: None
        self._workers_by_warning = dict[str, set[str]]()
        self._witness_ids: Sequence[str] = ()  # the workers that may warn; one that joins later knows of no task
        self._open_in_step = -1  # the step among whose batches a task began; the workers don't meet there

    def note(self, worker_ids: Sequence[str], warning: str, witness_ids: Sequence[str] = ()) -> None:
        """Record that these workers begin rank-specific work; if one fails, one of `witness_ids` warns."""
        self._witness_ids = witness_ids
        if not self.are_open:
            self.on_open()
        self._workers_by_warning.setdefault(warning, set()).update(worker_ids)

    def note_all(self, loop: Loop | None, membership: InterimMembership | None, warning: str) -> None:
        """Record that each worker begins rank-specific work, with the `warning` to log if one of them fails.

        A worker that is only replaying records nothing.
        """
        if loop is not None and not loop.is_catching_up:
            self.note(loop.workers.ids, warning, loop.workers.ids)
            self._open_in_step = loop.member.step if loop.status.is_computing else -1
        elif loop is None and membership is not None and membership.has_state:
            self.note(membership.worker_ids, warning)

    @property
    def are_open(self) -> bool:
        return bool(self._workers_by_warning)

    def review_in(self, loop: Loop) -> None:
        """At the start of a batch, warn of rank-specific work whose worker has failed, unless it began in this step."""
        if loop.member.step != self._open_in_step:
            view = loop.member.client.newest_view
            reporter_id = next(filter(view.member, self._witness_ids or loop.workers.ids), None)
            self._review(view, tells=reporter_id == loop.workers.own_id)

    def review_at_exit(self, membership: InterimMembership) -> None:
        """At the script's end, run a barrier, and warn of rank-specific work whose worker has failed."""
        if self.are_open and membership.has_state:
            with suppress(DeadlineExceeded):
                main_tasks.meetings(membership).barrier()
            self._review(membership.client.newest_view, tells=main_tasks.takes_lead(membership))

    def _review(self, view: View, *, tells: bool) -> None:
        """Forget the recorded rank-specific work. With `tells`, first warn of work whose worker has failed."""
        for warning, worker_ids in self._workers_by_warning.items():
            if tells and any(has_failed(worker_id, view) for worker_id in worker_ids):
                note_left_out(warning)
        self._workers_by_warning = {}
