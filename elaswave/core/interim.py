"""A process stays in its job from one training of its script to the next, and leaves when the script ends."""

import atexit
import os
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from elaswave.base.topology import View
from elaswave.communicator.dynamic import Communicator
from elaswave.core.identity import Offer
from elaswave.core.views import Recovery, WorkerViews
from elaswave.launch.worker import exit_report, successor
from elaswave.launch.worker.node_client import NodeClient
from elaswave.launch.worker.status import this_worker


@dataclass(frozen=True, slots=True)
class InterimMembership:
    """A process's membership in the job between two trainings of its script; if it fails there, it is replaced."""

    training_index: int
    client: NodeClient
    communicator: Communicator
    views: WorkerViews
    offer: Offer  # the digest and settings with which this process has joined, or will
    last_recovery: Recovery | None
    engine_state: Any  # what the engine keeps from one training to the next
    has_state: bool  # it has trained to the end; a new worker has only followed the script
    successors: tuple[str, ...]  # the id of the main worker, then `worker_ids`: they take over in this order
    is_after_pipeline: bool = False
    pid: int = field(default_factory=os.getpid)  # children of the process inherit this

    @property
    def worker_ids(self) -> tuple[str, ...]:
        """The ids of the workers that have ended the training, in the order of their group."""
        return self.successors[1:]  # the first entry repeats the main worker

    def gone(self) -> frozenset[str]:
        """Return the ids of the other workers that have failed or ended since the training."""
        return frozenset(self.worker_ids).difference(self.client.newest_view.worker_ids(), [self.client.worker_id])

    @property
    def is_main(self) -> bool:
        """Whether this is the main worker in the setup of the next training."""
        view = self.client.view
        if successor.has_main_setup():
            return True
        if view is None or view.main or not self.has_state:
            return False
        # The main worker is gone, so the first of its successors that is still a member takes over.
        return next(filter(view.member, self.successors), None) == self.client.worker_id


_membership: InterimMembership | None = None
_end_open_training: Callable[[], None] | None = None
_is_exiting = False


def begin_interim(membership: InterimMembership) -> None:
    """Keep this process a member of the job after a training, until the next training or the script's end.

    A script may train several times, and its processes keep their connections in between.
    """
    global _membership
    membership.client.report_training_ended()
    # The member's own callback would keep the finished training in memory.
    membership.client.on_view = partial(_note_view, membership.views, membership.communicator)
    membership.communicator.watcher = None
    _membership = membership
    this_worker.end_training(has_state=membership.has_state)
    leave_at_exit()


def _note_view(views: WorkerViews, communicator: Communicator, view: View) -> None:
    """Keep a view for the next training, which enters it."""
    if (interrupting_epoch := views.note_received(view)) is not None:
        communicator.interrupt(interrupting_epoch)


def interim_membership() -> InterimMembership | None:
    """Return this process's membership between two trainings; None outside of that time, and in a forked child."""
    return _membership if _membership is not None and _membership.pid == os.getpid() else None


def next_training() -> int:
    """Return the index of the training that the script begins next; ask this outside of a training."""
    return 0 if (membership := interim_membership()) is None else membership.training_index


def end_interim() -> InterimMembership | None:
    """End this process's membership between trainings, and return it; None if there is none."""
    global _membership
    membership = interim_membership()
    if membership is not None:
        _membership = None
    return membership


def leave_at_exit(end_open_training: Callable[[], None] | None = None) -> None:
    """Register the exit handler that leaves the job when the script ends.

    It first calls `end_open_training`, which ends a training that no `with` block ends.
    """
    global _end_open_training
    _end_open_training = end_open_training or _end_open_training
    if not _is_exiting:
        atexit.unregister(_leave_job)
        atexit.register(_leave_job)  # again, to run before the exit handlers of what the training still uses


def _leave_job() -> None:
    """End an open training and leave the job, when the script has ended.

    The job ends with it, as all workers run the same script.
    """
    global _is_exiting
    _is_exiting = True
    try:
        if _end_open_training is not None:
            _end_open_training()
    except BaseException as error:
        exit_report.exit_with(error)  # Python swallows errors that are raised at exit
        raise
    if (membership := end_interim()) is not None:
        if membership.has_state:
            membership.client.finish()
        membership.communicator.close()
        membership.client.close()
