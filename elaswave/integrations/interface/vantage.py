"""Where a script is, and the world size and rank that it sees there; `world` explains the rules."""

import os
import threading
from collections.abc import Generator
from contextlib import contextmanager

import torch
from torch.utils.data import get_worker_info

from elaswave.base.log import Notices, log
from elaswave.base.topology import View
from elaswave.core.interim import InterimMembership, interim_membership
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, model_parallel
from elaswave.integrations.interface.places import ImitatedRank, ScriptRegion
from elaswave.integrations.interface.role import Role
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import Job, loop_of
from elaswave.launch.worker import arrival
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.status import this_worker
from elaswave.script.assigned import assigned
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks

COMPILED_RANK = "compiled code has read the rank"
COMPILES_AGAIN = f"{COMPILED_RANK}, so it is compiled again whenever a worker computes a batch of another rank"


class _Thread(threading.local):
    is_alone = False


class Vantage:
    """The place that a script is at, and the world size and rank that it sees there.

    Attributes:
        resumed_size: the world size of the run that a training continues, if its checkpoint names one.
        open_evaluations: a token for each open context of `ScriptEvaluations.evaluating`.
        imitated: the rank that this worker acts as at present, if any.
    """

    def __init__(self, role: Role) -> None:
        self._role = role
        self.resumed_size = 0
        self._pid = os.getpid()
        self._thread = _Thread()
        self.open_evaluations = set[object]()
        self._notices = Notices(log)
        self.imitated: ImitatedRank | None = None
        self._compiled_rank: int | None = None

    # -- where the script is -----------------------------------------------------------------------------------

    @contextmanager
    def alone(self, is_alone: bool = True) -> Generator[None]:
        """Show this thread a world of one process in this context.

        This is for code of a framework that would otherwise divide work which the job divides itself. Where that
        code calls the script, `alone(False)` shows all ranks again.
        """
        with assigned(self._thread, is_alone=is_alone):
            yield

    @property
    def is_shown_alone(self) -> bool:
        """Whether this thread is within `alone`."""
        return self._thread.is_alone

    @contextmanager
    def as_rank(self, imitated: ImitatedRank) -> Generator[None]:
        """Act as a given rank in this context, also within `alone`, as for its batch of a framework's evaluation."""
        with assigned(self, imitated=imitated), assigned(self._thread, is_alone=False):
            if not imitated.is_loading:
                self.forget_other_compiled_rank()
            yield

    @property
    def is_loading(self) -> bool:
        """Whether this process loads data, which it does without the other workers."""
        if self.imitated is not None:
            return self.imitated.is_loading
        loop = self.loop
        is_before_batch = loop is not None and loop.status.is_computing and loop.status.open_batch is None
        return is_before_batch or get_worker_info() is not None

    @property
    def is_repeating(self) -> bool:
        """Whether this process runs lines whose results don't count, as a standby and a replay do."""
        loop = self.loop
        return self._role.is_sandboxed or (loop is not None and loop.is_catching_up and not loop.replay.is_live)

    @property
    def is_replacing(self) -> bool:
        """Whether this process does a failed rank's work on its way to the survivors, who may be further on."""
        return (loop := self.loop) is not None and loop.replay.is_live

    @property
    def loop(self) -> Loop | None:
        """The loop of the present training, or None."""
        job = self._role.job
        return loop_of(job) if job is not None and job._has_begun else None

    @property
    def job_in_training(self) -> Job | None:
        """The job from its first loop to the end of its training, or else None.

        The job of a sharded model lasts as long as the script.
        """
        return None if self.loop is None else self._role.job

    @property
    def interim_membership(self) -> InterimMembership | None:
        """This worker's membership in the job after a training, also once it has joined the next; None before."""
        job = self._role.job
        return interim_membership() if job is None else job.member.interim_membership

    @property
    def is_with_others(self) -> bool:
        """Whether all workers come to this place: in the main thread, outside of batches, and not acting alone."""
        is_main_thread = threading.current_thread() is threading.main_thread()
        return is_main_thread and not main_tasks.is_alone and self.place is ScriptRegion.OUTSIDE

    @property
    def is_in_real_batch(self) -> bool:
        """Whether this is a training's batch, and every rank has a worker that comes to the same place."""
        loop = self.loop
        is_real = loop is not None and loop.ranks.are_several and not loop.script.will_put_back
        return is_real and self.place is ScriptRegion.BATCH and not (main_tasks.is_alone or self.is_loading)

    @property
    def has_real_ranks(self) -> bool:
        """Whether every rank comes to this place in a training, in its own worker or in a replacement."""
        loop = self.loop
        return self.is_in_real_batch or (loop is not None and loop.ranks.are_several and self.is_with_others)

    @property
    def is_in_child(self) -> bool:
        """Whether this is a worker's child process, such as a loader's, unless it loads a rank's stream."""
        if self.imitated is not None:
            return False
        return not is_worker() if hidden_variables else os.getpid() != self._pid

    @property
    def place(self) -> ScriptRegion:
        """Where the script is, which decides its rank and how its collectives run.

        `ALONE` is code that sees a world size of 1, `BATCH` is the computation of a batch, and `OUTSIDE` is the rest.
        """
        if self.is_shown_alone or self.is_in_child or self.job_size == 1:
            return ScriptRegion.ALONE
        if self.imitated is not None:
            return ScriptRegion.BATCH
        loop = self.loop
        if self.open_evaluations or (loop is not None and loop.status.is_computing and loop.status.open_batch is None):
            return (
                ScriptRegion.ALONE
            )  # in the second case a batch is being loaded, which must be the same on every worker
        is_in_batch = loop is not None and (loop.status.open_batch is not None or loop.script.will_put_back)
        return ScriptRegion.BATCH if is_in_batch else ScriptRegion.OUTSIDE

    # -- size and rank -----------------------------------------------------------------------------------------

    @property
    def job_size(self) -> int:
        return self.resumed_size or arrival.initial_workers()

    @property
    def size(self) -> int:
        return 1 if self.place is ScriptRegion.ALONE else self.job_size

    @property
    def rank(self) -> int:
        """The rank that the script sees at this line, without communicating.

        Outside of batches the main worker is rank 0. In a batch it is the rank that the batch belongs to, which after a
        failure may not be this worker's own.
        """
        place = self.place
        if place is ScriptRegion.OUTSIDE:
            return self.rank_outside(is_main=self._role.is_main())
        if place is ScriptRegion.BATCH and self.imitated is not None:
            return self.imitated.rank
        loop = self.loop
        is_real = place is ScriptRegion.BATCH and loop is not None and loop.ranks.are_several
        if loop is not None and is_real and (loop.ranks.whole or loop.assignment.is_own):
            return loop.ranks.own
        if place is ScriptRegion.ALONE or loop is None:
            return 0
        return model_parallel.rank_for(loop, (loop.status.open_batch or 0) % (self.size // loop.assignment.partners))

    def note_compiled_rank(self) -> None:
        """Note that `torch.compile` makes the present rank a constant, which keeps the job from shrinking."""
        self._compiled_rank = self.rank
        if (loop := self.loop) is not None:
            ranks_of(loop).steering.finding = ranks_of(loop).steering.finding or COMPILED_RANK

    def require_own_ranks(self, refusal: NotElastic) -> None:
        """Keep the job from shrinking; raise `refusal` if it has shrunk already, or if the script can fall back."""
        loop = self.loop
        if loop is None or self.job_size == 1 or loop.is_catching_up:
            return
        if (this_worker.is_unedited and this_worker.may_fall_back) or not loop.ranks.are_own:
            raise refusal
        ranks_of(loop).steering.finding = str(refusal)

    def forget_other_compiled_rank(self) -> None:
        """Drop all compiled code if some has another rank than the present one, as torch has no guard for that."""
        if self._compiled_rank is not None and self._compiled_rank != self.rank:
            self._compiled_rank = None
            self._notices.tell(COMPILES_AGAIN, COMPILES_AGAIN)
            torch.compiler.reset()

    def view_and_ids(self) -> tuple[View, str, str] | None:
        """Return the membership view, and the ids of this worker and the main one; None before it has trained."""
        if (loop := self.loop) is not None and loop.member.view is not None:
            return loop.member.view, loop.workers.own_id, loop.status.main_id
        if (membership := self.interim_membership) is not None and membership.has_state:
            view = membership.client.newest_view
            return view, membership.client.worker_id, next(filter(view.member, membership.successors), "")
        return None

    def rank_outside(self, *, is_main: bool) -> int:
        """Return this worker's rank outside of batches, where the main worker is rank 0.

        A replacement of rank 0 swaps ranks with the main worker. Each `or 1` keeps other workers from reporting rank 0.
        """
        if is_main:
            return 0
        if (loop := self.loop) is not None and loop.ranks.are_several and (loop.ranks.own or loop.replay.is_live):
            return loop.ranks.own
        if loop is not None and loop.assignment.partners > 1:
            return model_parallel.index_of(loop) or 1
        if (view_and_ids := self.view_and_ids()) is None:
            return exchange.launched_rank() or 1
        view, own_id, main_id = view_and_ids
        return view.rank_of(own_id) or view.rank_of(main_id) or 1

    @property
    def has_all_ranks(self) -> bool:
        """Whether this is a place outside of batches to which a worker comes for every rank."""
        return self.place is ScriptRegion.OUTSIDE and self.is_complete

    @property
    def is_complete(self) -> bool:
        """Whether each rank has a worker, or is being replaced."""
        if (loop := self.loop) is not None:
            return loop.ranks.are_several or len(loop.workers.ids) == self.job_size
        membership = self.interim_membership
        return (arrival.launched_workers() if membership is None else len(membership.worker_ids)) == self.job_size

    def warn(self, text: str) -> None:
        """Warn on the main worker."""
        if self._role.is_main():
            log.warning(text)
