"""Follows what a script leaves to its last rank where no replacement would repeat it, as after a training."""

from collections.abc import Sequence
from contextlib import suppress

from elaswave.base.log import worker_log
from elaswave.base.topology import View
from elaswave.core.stay import Stay
from elaswave.errors import DeadlineExceeded
from elaswave.script.loop.main_tasks import main_tasks

MAY_BE_LOST = "the last rank has failed, so what the script does under {call} may be incomplete; run that part again"


def last_worker(worker_ids: Sequence[str], main_id: str) -> str:
    """Return the worker that is the last rank. The main worker is rank 0, and has changed places with the first."""
    return worker_ids[0] if worker_ids[-1] == main_id else worker_ids[-1]


def has_failed(worker_id: str, view: View) -> bool:
    return view.member(worker_id) is None and worker_id not in view.departed


class LastTask:
    """The work that the script has left to the last rank since its last batch."""

    def __init__(self) -> None:
        self._worker_id = ""
        self._call = ""

    def note(self, worker_id: str, call: str) -> None:
        """Note that this worker does what follows the script's question `call`."""
        self._worker_id = self._worker_id or worker_id
        self._call = self._call or call

    @property
    def is_open(self) -> bool:
        return bool(self._worker_id)

    def review(self, view: View, *, tells: bool) -> None:
        """Forget the task, now that all workers have met; the one that `tells` warns if it may be incomplete."""
        if tells and has_failed(self._worker_id, view):
            worker_log.warning(MAY_BE_LOST.format(call=self._call))
        self._worker_id = self._call = ""

    def review_at_exit(self, stay: Stay) -> None:
        """Wait at the script's end until the last rank has come there, too, or has failed."""
        if self.is_open and stay.has_state:
            with suppress(DeadlineExceeded):
                main_tasks.meetings(stay).barrier()
            self.review(stay.client.newest_view, tells=main_tasks.takes_lead(stay))
