"""The one source of world size, rank and collectives, which a script reaches through its process group.

The size is that of the job's start. Real ranks see what they see under torchrun: see `Ranks`. So does a framework's
evaluation in rounds. Where ranks are imitated, the rest depends on where the script is:

- In a batch, the rank is the one that would have computed it, and collectives have all ranks: see `BatchCollectives`.
- In a script's evaluation a worker has all batches, so it is the only process.
- Elsewhere the main worker is rank 0, and collectives are served by the workers that are there.

docs/parity.md#where-a-worker-is-not-one-rank lists where that happens without a failure. In a script's evaluation, the
indices of the batches then count those of all ranks. Right after it, a collective may return only this worker's value,
with a warning.
"""

import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch
from torch.utils.data import get_worker_info

from elaswave.base.log import Notices, log
from elaswave.base.topology import View
from elaswave.core.interim import InterimMembership, interim_membership
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, model_parallel, rank_tasks
from elaswave.integrations.interface.barriers import Barriers
from elaswave.integrations.interface.callers import calling_frame, describe_call
from elaswave.integrations.interface.collectives import Collectives
from elaswave.integrations.interface.places import ImitatedRank, Place
from elaswave.integrations.interface.reductions import reduced
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.subgroups import Subgroups
from elaswave.job import Job, loop_of
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.exit_report import is_worker, this_worker
from elaswave.run.run_folder import has_begun
from elaswave.script.assigned import assigned
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks

COMPILED_RANK = "compiled code has read the rank"
COMPILES_AGAIN = f"{COMPILED_RANK}, so it is compiled again whenever a worker computes a batch of another rank"
WHILE_LOADING = (
    "is called while a batch is loaded, which a worker does alone, so it has only this rank's value",
    "call it where the batch is computed",
)


class _Thread(threading.local):
    is_alone = False


class World:
    """The world size, rank and collectives that a script sees.

    `on_difference` gets an error that says why a result differs from torchrun's, and raises or logs it.

    Attributes:
        resumed_size: the world size of the run that a training continues, if its checkpoint names one.
        has_shares: whether the ranks have divided an evaluation since the last batch of a training.
        has_divided_loop: whether they have divided a loop over a Trainer's loader since then.
        has_script_loop: whether the script has made an Accelerator or a Fabric, whose ranks are real.
        imitated: the rank that this worker acts as at present, if any.
    """

    def __init__(self, role: Role, on_difference: Callable[[NotElastic], None]) -> None:
        self._on_difference = on_difference
        self.tasks = rank_tasks.RankTasks()
        self._role = role
        self.resumed_size = 0
        self.has_shares = False
        self.has_divided_loop = False
        self.has_script_loop = False
        self.subgroups = Subgroups(self, role)
        self._before = exchange.BeforeTraining()
        self._after = exchange.AfterTraining()
        self.collectives = Collectives(self, role, self._before, self._after)
        self.barriers = Barriers(self, role, self._before)
        self.barrier = self.barriers.barrier
        self.wait_for_workers = self.barriers.wait_for_workers
        self.without_barriers = self.barriers.skipped
        self._pid = os.getpid()
        self._thread = _Thread()
        self._evaluations = set[object]()  # a token for each open `evaluating` context
        self._notices = Notices(log)
        self.imitated: ImitatedRank | None = None
        self._compiled_rank: int | None = None

    # -- where the script is -----------------------------------------------------------------------------------

    @contextmanager
    def alone(self, is_alone: bool = True) -> Iterator[None]:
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
    def as_rank(self, imitated: ImitatedRank) -> Iterator[None]:
        """Act as a given rank in this context, also within `alone`, as for its batch of a framework's evaluation."""
        with assigned(self, imitated=imitated), assigned(self._thread, is_alone=False):
            if not imitated.is_loading:
                self._forget_other_compiled_rank()
            yield

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Show a world of one process in this context, where the script has data that ranks would have divided.

        The script may reduce its results later, so whether it has gathered them here is noted.
        """
        mark = object()
        self._evaluations.add(mark)
        self.has_shares = self.has_divided_loop = False
        self.collectives.has_gathered = False
        try:
            yield
        finally:
            if mark in self._evaluations:
                self._evaluations.remove(mark)
                self.collectives.has_all_batches = not self.collectives.has_gathered
                self.collectives.follows_imitation = True

    def evaluate(self, batches: Iterable[Any]) -> Generator[Any, None, None]:
        """Yield each batch within its own context of `evaluating`.

        One context for all would not do: a script may keep its iterator, and train before the next batch.
        """
        has_gathered = False
        for batch in _loaded_within(self.alone, batches):
            with self.evaluating():
                self.collectives.has_gathered = has_gathered
                yield batch
                has_gathered = self.collectives.has_gathered

    def load_as_rank(self, stream: Iterable[Any], rank: int) -> Iterator[Any]:
        """Iterate over a stream whose code sees this rank and the world size, also in a loader's processes."""
        return _loaded_within(partial(self.loading_as, rank), stream)

    def loading_as(self, rank: int) -> AbstractContextManager[None]:
        """Return the context in which a data set and a collator see this rank."""
        return self.as_rank(ImitatedRank(rank, self._gather_while_loading, is_loading=True))

    def _gather_while_loading(self, name: str, value: Any) -> list[Any]:
        """Serve a collective during data loading: repeat this rank's value for all, and report that difference."""
        if name != "barrier":
            self._on_difference(NotElastic("a collective", name, *WHILE_LOADING))
        return [value] * self.job_size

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
    def divides_early_work(self) -> bool:
        """Whether this is a place before the first training at which the workers of all ranks can meet."""
        has_all = arrival.has_one_node() and arrival.launched_workers() == self.job_size
        is_before = self.can_meet_outside and self.interim_membership is None and arrival.first_folder() is not None
        return this_worker.is_unedited and is_before and has_all

    def rank_for_early_work(self, *, waits: bool = True) -> int | None:
        """Return the rank whose part of the work this worker does before the first training; None if undivided.

        A replacement does that part again, so a standby `waits` here for its rank; else only until the training begins.
        """
        if not self.divides_early_work:
            return None
        exchange.wait_for_rank(self._role.job, until=lambda: not waits and has_begun(arrival.first_folder()))
        self.begin_batch()
        self._before.begin_share()
        return 0 if successor.is_successor() else exchange.launched_rank()

    def note_divided_work(self) -> None:
        """Note that each rank does its own part of what follows, so that the next collective needs all of them."""
        self.collectives.knows_rank = True
        self.collectives.follows_imitation = False
        self.collectives.has_all_batches = False

    def note_divided_loop(self) -> None:
        """Note for new workers that the following collectives belong to a loop over each rank's own batches."""
        self.has_divided_loop = True
        if self.loop is None and (membership := self.interim_membership) is not None and membership.has_state:
            exchange.note_divided_loop_after(membership)

    def begin_share(self) -> None:
        """Note that each rank begins its own share of an evaluation."""
        self.begin_batch()
        self.has_shares = True
        if self.loop is None and (membership := self.interim_membership) is not None:
            self._after.begin_share(membership)
        elif self.loop is None:
            self._before.begin_share()

    @contextmanager
    def in_share(self) -> Iterator[None]:
        """Note that the script loops over its rank's share of an evaluation in this context.

        Collectives there aren't checked for a missing rank: in a smaller job each worker sees all batches, and needs no
        other rank's value.
        """
        self.collectives.is_in_share = True
        try:
            yield
        finally:
            self.collectives.is_in_share = False

    def begin_batch(self) -> None:
        """Note that a training batch begins, and forget earlier evaluations.

        An iterator over an evaluation's batches may have been left open.
        """
        self.has_shares = self.has_divided_loop = False
        self.collectives.is_in_share = False
        self._evaluations.clear()
        self._forget_other_compiled_rank()
        self.collectives.follows_imitation = False
        self.collectives.has_all_batches = False
        self.collectives.knows_rank = False
        if (loop := self.loop) is not None:
            loop.collectives.begin_work()
            if self.tasks.are_open and loop.status.is_computing:
                self.tasks.review_in(loop)
        if self.has_script_loop and loop is not None and loop.engine.computes_alone:
            self.subgroups.check()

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
    def are_all_after_training(self) -> bool:
        """Whether the workers of all ranks have ended a training together, and no further one has begun."""
        membership = interim_membership()
        return membership is not None and membership.has_state and len(membership.worker_ids) == self.job_size

    @property
    def can_meet_outside(self) -> bool:
        """Whether this is a place before or after a training at which the script may call a collective."""
        return bool(hidden_variables) and self.loop is None and self.is_with_others

    @property
    def is_with_others(self) -> bool:
        """Whether all workers come to this place: in the main thread, outside of batches, and not acting alone."""
        is_main_thread = threading.current_thread() is threading.main_thread()
        return is_main_thread and not main_tasks.is_alone and self.place is Place.OUTSIDE

    @property
    def is_in_real_batch(self) -> bool:
        """Whether this is a training's batch, and every rank has a worker that comes to the same place."""
        loop = self.loop
        is_real = loop is not None and loop.ranks.are_several and not loop.script.will_put_back
        return is_real and self.place is Place.BATCH and not (main_tasks.is_alone or self.is_loading)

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
    def place(self) -> Place:
        """The kind of place that the script is at, which decides its rank and how its collectives are served.

        That is in code that sees a single process, in a batch, or outside of batches.
        """
        if self.is_shown_alone or self.is_in_child or self.job_size == 1:
            return Place.ALONE
        if self.imitated is not None:
            return Place.BATCH
        loop = self.loop
        if self._evaluations or (loop is not None and loop.status.is_computing and loop.status.open_batch is None):
            return Place.ALONE  # in the second case a batch is being loaded, which must be the same on every worker
        is_in_batch = loop is not None and (loop.status.open_batch is not None or loop.script.will_put_back)
        return Place.BATCH if is_in_batch else Place.OUTSIDE

    @property
    def may_have_smaller_batch(self) -> bool:
        """Whether this is a batch of an epoch's last step, which the stock frameworks would have padded."""
        loop = self.loop
        step = loop.status.present_step if loop is not None and loop.status.is_computing else None
        return step is not None and step.ends_epoch and self.imitated is None

    @property
    def has_other_ranks(self) -> bool:
        """Whether other ranks have values that this worker lacks."""
        place = self.place
        return place is Place.BATCH or (place is Place.OUTSIDE and not self.collectives.has_all_batches)

    # -- size and rank -----------------------------------------------------------------------------------------

    @property
    def job_size(self) -> int:
        return self.resumed_size or arrival.initial_workers()

    @property
    def size(self) -> int:
        return 1 if self.place is Place.ALONE else self.job_size

    def claim_rank(self) -> int:
        """Return the rank for a caller that may save on rank 0.

        If the script asks outside of batches, rank 0 is the main worker, and its successor if it fails. So other
        workers may wait here; see `Role.claim_main_task`.
        """
        if self.place is not Place.OUTSIDE or not successor.is_script_asking():
            return self.rank
        self.collectives.knows_rank = True
        self.collectives.has_all_batches = False
        # The script may store its rank.
        if self.loop is None and self.interim_membership is None:
            exchange.wait_for_rank(self._role.job)
        return self._own_rank(is_main=self._role.claim_main_task())

    @property
    def rank(self) -> int:
        """This worker's rank at the present place in the script, as far as it knows without waiting."""
        place = self.place
        if place is Place.OUTSIDE:
            return self._own_rank(is_main=self._role.is_main())
        if place is Place.BATCH and self.imitated is not None:
            return self.imitated.rank
        loop = self.loop
        is_real = place is Place.BATCH and loop is not None and loop.ranks.are_several
        if loop is not None and is_real and (loop.ranks.whole or loop.assignment.is_own):
            return loop.ranks.own
        if place is Place.ALONE or loop is None:
            return 0
        return model_parallel.rank_for(loop, (loop.status.open_batch or 0) % (self.size // loop.assignment.partners))

    def note_compiled_rank(self) -> None:
        """Note that `torch.compile` makes the present rank a constant, which keeps the job from shrinking."""
        self._compiled_rank = self.rank
        if (loop := self.loop) is not None:
            loop.ranks.steering.finding = loop.ranks.steering.finding or COMPILED_RANK

    def _forget_other_compiled_rank(self) -> None:
        """Drop all compiled code if some has another rank than the present one, as torch has no guard for that."""
        if self._compiled_rank is not None and self._compiled_rank != self.rank:
            self._compiled_rank = None
            self._notices.tell(COMPILES_AGAIN, COMPILES_AGAIN)
            torch.compiler.reset()

    @property
    def imitated_rank(self) -> int:
        """The rank whose batch of a framework's evaluation this worker computes; 0 elsewhere."""
        return 0 if self.imitated is None else self.imitated.rank

    def view_and_ids(self) -> tuple[View, str, str] | None:
        """Return the view, this worker's id and the main worker's id; None before this worker has trained."""
        if (loop := self.loop) is not None and loop.member.view is not None:
            return loop.member.view, loop.workers.own_id, loop.status.main_id
        if (membership := self.interim_membership) is not None and membership.has_state:
            view = membership.client.newest_view
            return view, membership.client.worker_id, next(filter(view.member, membership.successors), "")
        return None

    def _own_rank(self, *, is_main: bool) -> int:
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
    def node_size(self) -> int:
        """The number of ranks on this node, as the script sees it here: at most `size`."""
        return self.size if arrival.has_one_node() else min(self.size, int(hidden_variables["LOCAL_WORLD_SIZE"]))

    def claim_local_rank(self) -> int:
        """Return the local rank. On each node, 0 is the main worker, or else the node's first worker."""
        if self.place is not Place.OUTSIDE:
            return self.rank % self.node_size
        is_main = self._role.claim_main_task() if successor.is_script_asking() else self._role.is_main()
        return 0 if is_main or self.leads_other_node else self._own_rank(is_main=False) % self.node_size or 1

    @property
    def leads_other_node(self) -> bool:
        """Whether this is the first worker of a node that doesn't have the main one."""
        if arrival.has_one_node() or self._role.is_in_extra_batch:
            return False
        if (view_and_ids := self.view_and_ids()) is None:
            is_first = hidden_variables.get("LOCAL_RANK") == "0" and not arrival.is_spare()
            return is_first and hidden_variables.get("GROUP_RANK", "0") != "0"
        view, own_id, main_id = view_and_ids
        node_id = (own := view.member(own_id)) and own.node_id
        worker_ids = [member.worker_id for member in view.members if member.node_id == node_id]
        return worker_ids[:1] == [own_id] and main_id not in worker_ids

    def claim_local_task(self) -> bool:
        """Return whether this worker is to do what follows for its node; see `Role.claim_main_task`."""
        return self._role.claim_main_task() or self.leads_other_node

    def ranks_present(self, name: str) -> list[int]:
        """Return the ranks that have a worker. This is a collective."""
        return sorted(self.collectives.exchange_outside(name, self.rank, None, None) or range(self.size))

    def claim_last_task(self) -> bool:
        """Return whether this worker is to do the last rank's work. The main worker does it if a rank is missing."""
        place = self.place
        if place is Place.ALONE or (place is Place.OUTSIDE and not self.is_complete):
            return self._role.claim_main_task()
        is_last = self.claim_rank() == self.job_size - 1
        if not self.is_with_others:
            return is_last
        loop = self.loop
        warning = rank_tasks.LAST_HAS_FAILED.format(call=describe_call("is_last_process", calling_frame()))
        if loop is None and (membership := self.interim_membership) is not None and membership.has_state:
            last_id = rank_tasks.last_worker(membership.worker_ids, membership.successors[0])
            if rank_tasks.has_failed(last_id, membership.client.newest_view):
                return self._role.claim_main_task()
            self.tasks.note([last_id], warning)
            return last_id == membership.client.worker_id
        if loop is not None and not (loop.ranks.are_several or loop.is_catching_up or loop.status.is_in_step):
            self.tasks.note([rank_tasks.last_worker(loop.workers.ids, loop.status.main_id)], warning, loop.workers.ids)
        return is_last

    @property
    def has_all_ranks(self) -> bool:
        """Whether this is a place outside of batches to which a worker comes for every rank."""
        return self.place is Place.OUTSIDE and self.is_complete

    @property
    def is_complete(self) -> bool:
        """Whether each rank has a worker, or is being replaced."""
        if (loop := self.loop) is not None:
            return loop.ranks.are_several or len(loop.workers.ids) == self.job_size
        membership = self.interim_membership
        return (arrival.launched_workers() if membership is None else len(membership.worker_ids)) == self.job_size

    # -- collectives -------------------------------------------------------------------------------------------

    def gather(self, name: str, value: Any) -> list[Any]:
        """Return the values of all ranks; only this worker's value if it has all the data."""
        return self.collectives.collect(name, value, source=None)

    def reduce(self, name: str, tensor: torch.Tensor, reduction: str) -> torch.Tensor:
        return reduced(name, [part.to(tensor.device) for part in self.gather(name, tensor)], reduction)

    def broadcast(self, name: str, value: Any, source: int) -> Any:
        values = self.collectives.collect(name, value, source=source)
        return values[source % len(values)]  # the list may hold only the source's value

    def offer(self, rank: int, parts: list[Any]) -> exchange.Values:
        """Exchange a list with the present workers, and return the lists by rank.

        Call this only where `can_meet_outside`. A list that can't be sent arrives empty.
        """
        if (membership := self.interim_membership) is not None:
            return exchange.offer_after_training(membership, rank, parts)
        return self._before.offer(parts, self._role.job)

    def expect_collective_in_backward(self) -> None:
        """Stop overlapping this step's gradient reduction with backward passes, which may call a collective."""
        loop = self.loop
        if loop is None or self.imitated is not None or loop.is_catching_up or not loop.engine.computes_alone:
            return
        if loop.status.is_computing and loop.status.open_batch is not None:
            loop.gradients.open().discard_overlapped()

    def check_gathered_gradients(self) -> None:
        """Raise NotElastic if the ranks of a model-parallel group would get different gradients from a gather."""
        if (loop := self.loop) is not None and loop.assignment.partners > 1:
            reason = "has gradients, which excludes tensor and context parallelism"
            raise NotElastic("a collective", "all_gather", reason, "detach its tensor, or train without those")

    def warn(self, text: str) -> None:
        """Warn on the main worker."""
        if self._role.is_main():
            log.warning(text)

    def tell(self, text: str) -> None:
        """Warn once, on the main worker."""
        if self._notices.is_due(text) and self._role.is_main():
            self._notices.tell(text, text)


def _loaded_within(context: Callable[[], AbstractContextManager[None]], batches: Iterable[Any]) -> Iterator[Any]:
    """Yield batches that are loaded within a context; the code that takes them runs outside of it."""
    with context():
        iterator = iter(batches)
    while True:
        with context():
            batch = next(iterator, NO_BATCH)
        if batch is NO_BATCH:
            return
        yield batch
