"""The ranks of a framework's script. While all are there, each worker is one of them, as under torchrun.

Survivors that come to a place where they need a missing rank wait there for its replacement: see `rank_snapshots` and
`replay/rank_catch_up`. If none comes, they imitate the missing ranks, or save and end.

Compiled code that reads `dist.get_rank()` rules out that imitation. In a job that was started with fewer workers than
ranks, such code is compiled again whenever its rank changes.

The survivors go on until they need the failed rank: at a collective, at the end of a step's batches, at an evaluation
of a framework's loop, where rank 0 is to save, or before the next step. `top` and the report show the wait. If
the job has gathered too much since the safe point, it goes on as without a replacement.

In a framework's loop, a replacement can't reach the survivors in two rare steps. They finish such a step as a
job that has shrunk, and say so:

- An optimizer, such as LBFGS, has called its closure before in that step.
- The script has hooks between batches, and has changed the weights since the last step.
"""

import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import torch

from elaswave.base.device import CPU
from elaswave.base.log import worker_log
from elaswave.communicator.spans import Spans
from elaswave.core.ending import exit_status, let_leave
from elaswave.core.waiting import poll_peers, wait_alone
from elaswave.errors import ConfigError, NotElastic, PeerLost
from elaswave.launch.worker.arrival import launched_workers
from elaswave.script.loop.collectives.missing_rank_guard import MissingRankGuard
from elaswave.script.loop.kind import Driver, LoopKind
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import leader
from elaswave.script.loop.ranks.missing_rank import Remedy, choose_remedy
from elaswave.script.loop.ranks.rank_snapshots import RankSnapshots
from elaswave.script.loop.ranks.sharded_ranks import ShardedRanks
from elaswave.script.loop.ranks.step_copies import StepCopies
from elaswave.script.replay.rank_catch_up import RankCatchUp
from elaswave.script.replay.replay import ReplayKind
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

ADMISSION_S = 0.5
DIVIDED = "a collective needs its part of an evaluation"
UNLOGGED = "the results of the last collectives were too large to be kept for a replacement"
FURTHER_PASS = "a replacement can't join an optimizer that has called its closure before in this step"
OTHER_WEIGHTS = "hooks have changed the weights in this step, which a replacement would do once more"
LEFT_OUT = "what only the main worker does after step {step} is left out, as its replacement has failed, too"
IMITATED = (
    "the job goes on without {ranks}, as {why}. Until all ranks are back, sums that the script keeps for each rank "
    "lack their batches{evaluations}; see docs/replacements.md#without-a-replacement"
)


class _RankMissing(BaseException):
    """Ends an evaluation that has lost a rank; no handler of the script may take it for an error."""


class Mode(NamedTuple):
    """Whether the script's ranks are real, with one worker each, or imitated.

    Attributes:
        version: a number that grows with each change; after a failure, the newest mode that a survivor knows holds for
            all.
        main_rank: the rank in the view of the worker that is the script's rank 0; None while ranks are imitated.
    """

    version: int = 0
    main_rank: int | None = None


class Ranks:
    """Maps the script's ranks to workers, and makes the survivors wait for a missing rank or give it up.

    Attributes:
        size: `LoopKind.data_ranks` in an unsharded loop of a framework's script; 0 in any other loop.
        why_unshrinkable: why the script's loop can't compute the batches of other ranks; None if it can.
        has_evaluated: the ranks have each evaluated their share since the last step began.
        advances_iterators: a framework's batches advance an iterator of the script, which no replacement repeats.
        owes_checkpoint: a checkpoint was due while a rank was missing.
        is_waiting: this worker waits for replacements, which it admits where it is.
        lost_changes: what a last checkpoint lacks of the ranks that were given up, as a clause of a message.
        is_pass_void: ranks were given up within the present pass, which begins anew.
    """

    def __init__(self, loop: "Loop") -> None:
        """Set up the mapping of a framework script's ranks to workers, and the recovery of a rank whose worker fails.

        The survivors wait for its replacement, or else emulate the missing rank, or save and end.
        """
        self._loop = loop
        self.snapshots = RankSnapshots(
            loop.member, loop.kept, loop.script, loop.replay, loop.workers, loop.status, self
        )
        self.catch_up = RankCatchUp(loop)
        self.sharded = ShardedRanks(loop.member, loop.engine, loop.script, loop.replay, loop.workers, loop.status, self)
        self.steering = MissingRankGuard(loop.member)
        self.step_copies = StepCopies(loop.member, loop.kept, loop.replay, self)
        self.size = 0
        self.mode = Mode()
        self.why_unshrinkable: ConfigError | None = None
        self.has_evaluated = False
        self.advances_iterators = False
        self.owes_checkpoint = False
        self.is_waiting = False
        self.is_pass_void = False
        self._why_imitated = ""
        self.lost_changes = ""
        self._stands_in = False  # this worker does the main worker's tasks, as the replacement is late
        self._has_left_task = False  # this worker has skipped such a task, counting on the replacement
        self._is_evaluating = False

    # -- who is there ------------------------------------------------------------------------------------------

    @property
    def are_real(self) -> bool:
        """Whether each worker computes the batches of its own rank, and no others; in a replay, whether it did."""
        return self.mode.main_rank is not None

    @property
    def are_several(self) -> bool:
        """Whether the ranks are real, and there is more than one."""
        return self.are_real and self.size > 1

    @property
    def are_awaited_for_start(self) -> bool:
        """Whether this training is before its first step, and will have real ranks once each has a worker."""
        return self.size > 1 and self.mode == Mode() and self._loop.replay.is_recorded

    @property
    def whole(self) -> int:
        """The `size` if a rank's batches of a step stay together, and add up their gradients as floats; otherwise 0.

        That is so in a script's own loop. A framework's loop sums each batch exactly, whoever computes it.
        """
        return 0 if self._loop.status.kind.is_of_framework else self.size

    @property
    def are_own(self) -> bool:
        """Whether each worker computes the batches of its own rank, also of a sharded model, and repeats none."""
        return self.are_real or self.sharded.are_complete

    @property
    def own(self) -> int:
        """The rank that this worker is for the script."""
        return self.rank_of(self._loop.workers.own_id)

    @property
    def turn_after_main(self) -> int:
        """The place of this worker among the present ones, in the order in which they get batches.

        The main worker is first, so it prints losses of the same batches.
        """
        workers = self._loop.workers
        return (workers.ids.index(workers.own_id) - workers.ids.index(self._loop.status.main_id)) % len(workers.ids)

    def rank_of(self, worker_id: str) -> int:
        """Return the rank that a worker is for the script, which may differ from its rank in the view."""
        if self.sharded.size:
            return self._loop.workers.ids.index(worker_id)
        view = self._loop.member.view
        return self._swapped((view and view.rank_of(worker_id)) or 0) if self.size > 1 else 0

    def _swapped(self, rank: int) -> int:
        """Convert a rank of the view to the script's rank, or back.

        The two are the same, except that a survivor that has become the main worker swaps its rank with rank 0.
        """
        main_rank = self.mode.main_rank or 0
        return 0 if rank == main_rank else rank or main_rank

    @property
    def missing(self) -> list[int]:
        """The real ranks that have no worker; empty while ranks are imitated, or this worker lacks the state."""
        workers = self._loop.workers
        if not (self.are_real and workers.has_state) or len(workers.ids) >= self.size:
            return []
        return sorted({*range(self.size)} - {*map(self.rank_of, workers.ids)})

    @property
    def lack_workers(self) -> bool:
        """Whether the job has fewer workers than the script's world size, although it was started with enough."""
        return len(self._loop.workers.ids) < self._loop.status.kind.world_size <= launched_workers()

    @property
    def _are_coming(self) -> bool:
        """Whether every missing rank has a replacement that is being started, or is in the newest view."""
        return {*map(self._swapped, self._loop.member.client.expected_ranks)}.issuperset(self.missing)

    @property
    def awaits_main(self) -> bool:
        """Whether the main worker's tasks are left to its replacement."""
        return 0 in self.missing and self._are_coming and not self._stands_in

    def admissible(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of these workers that are active, or may join.

        With more workers than ranks, a worker would no longer be exactly one rank, which not every script allows.
        """
        with_state = self._loop.workers.ids
        if self.sharded.size and self.why_unshrinkable:
            return sorted(worker_ids, key=lambda worker_id: worker_id not in with_state)[: self.sharded.size]
        needs_ranks = self.why_unshrinkable or self.steering.why_unshrinkable or self._loop.collectives.are_called
        if not (self.are_real and (self.is_waiting or needs_ranks)):
            return [*worker_ids]
        wanted = {*range(self.size)} - {*map(self.rank_of, with_state)}
        return [worker_id for worker_id in worker_ids if worker_id in with_state or self.rank_of(worker_id) in wanted]

    def gather_by_rank(self, activity: str, rank: int, value: Any) -> list[Any]:
        """Gather a value of each rank for a collective of the script, as pairs of rank and value in order of rank.

        Tensors on the model's device travel as its gradients do. An aborted collective of a device leaves arbitrary
        bytes, so neither the value nor the result may come from one that is not confirmed.
        Once a worker has begun to reduce gradients, they pass through the host: NCCL needs the same order on all.
        Raises PeerLost.
        """
        workers = self._loop.workers
        group = workers.group
        device = self._loop.member.device
        groups = self._loop.engine.backend_groups()

        def on_device(own_bytes: torch.Tensor, all_bytes: torch.Tensor, spans: Spans) -> None:
            workers.collective_backend.order(
                group, groups, device, lambda via: via(group).all_gather(own_bytes, all_bytes, spans)
            )
            workers.collective_backend.prove(group)

        workers.collective_backend.confirm(group)
        tensors = list[torch.Tensor]()
        engine = self._loop.engine
        is_reducing = engine.computes_alone and self._loop.gradients.have_begun_overlap
        skeletons, reducing = zip(
            *workers.gather(activity, [states.pack([rank, value], tensors), is_reducing]), strict=True
        )
        uses_backend = device != CPU and engine.is_on_device and not any(reducing)
        pairs = states.gather_packed(group, skeletons, tensors, device, on_device if uses_backend else None)
        return sorted(pairs, key=itemgetter(0))

    # -- real or imitated --------------------------------------------------------------------------------------

    def begin_loop(self, kind: LoopKind) -> None:
        """Set the number of ranks for a new loop of this kind, and start to snapshot each rank's script variables."""
        has_ranks = kind.driver is Driver.PREPARED_LOADER or (kind.is_of_framework and kind.world_size > 1)
        self.size = size = kind.data_ranks if has_ranks and self._loop.engine.computes_alone else 0
        self.sharded.begin_loop(has_ranks=has_ranks)
        if self.sharded.size:
            self._loop.gradients.is_determinism_checked = False
        self._check_synchronized_norms()
        if size > 1 or self.sharded.size:
            self.snapshots.begin_loop()
        if not size:
            self._switch(None)

    def _check_synchronized_norms(self) -> None:
        """Keep a job with SyncBatchNorm from shrinking; raise NotElastic if its survivors wouldn't wait for a rank.

        A worker that computes several ranks would repeat the step twice for each such layer.
        """
        layers = (pair for module in self._loop.kept.modules for pair in module.named_modules())
        name = next((name for name, layer in layers if isinstance(layer, torch.nn.SyncBatchNorm)), None)
        if name is None:
            return
        refusal = NotElastic("model", name, "is a SyncBatchNorm, which needs all workers at once", "use BatchNorm")
        if not self.whole:
            raise refusal
        self.why_unshrinkable = self.why_unshrinkable or refusal

    def choose_mode(self) -> None:
        """Let each worker be exactly one rank (real ranks) if all ranks have a worker; otherwise emulate the ranks.

        Several ranks are real only if the journal for replays is recorded. This is called between two steps, where all
        workers know the same members.
        """
        loop = self._loop
        view = loop.member.view
        if not self.size or view is None:
            return
        ranks = view.ranks_by_worker()
        present = sorted(ranks[worker_id] for worker_id in loop.workers.ids) if self.size > 1 else [0]
        is_complete = len(loop.workers.ids) == self.size and present == [*range(self.size)]
        self._switch(
            ranks[loop.status.main_id] if is_complete and (self.size == 1 or loop.replay.is_recorded) else None
        )

    def _switch(self, main_rank: int | None) -> None:
        """Make the ranks real, with the view's `main_rank` as the script's rank 0; or with None, imitate them."""
        if main_rank != self.mode.main_rank:
            self.adopt_mode(self.mode.version + 1, main_rank)

    def adopt_mode(self, version: int, main_rank: int | None) -> None:
        """Switch between one worker per rank and emulated ranks, if this `Mode` is newer than the present one.

        The batches of a step that is under way must then be computed again.
        """
        if version <= self.mode.version:
            return
        self.mode = Mode(version, main_rank)
        self.is_pass_void = self._loop.status.is_computing
        self._loop.gradients.is_determinism_checked = False
        self.snapshots.forget()

    def state(self) -> list[Any]:
        """Return what a new worker must know about the ranks, for its `load`."""
        loop = self._loop
        flags = loop.collectives.state(), loop.status.num_evaluations, self.has_evaluated, self.owes_checkpoint
        return [*self.mode, *flags, loop.reports.voted_epoch, self.snapshots.for_checkpoint]

    def load(self, state: Sequence[Any]) -> None:
        """On a joining worker, adopt the others' bookkeeping of ranks, collectives and evaluations, from `state()`."""
        version, main_rank, *flags, self._loop.reports.voted_epoch, self.snapshots.for_checkpoint = state
        of_collectives, self._loop.status.num_evaluations, self.has_evaluated, self.owes_checkpoint = flags
        self._loop.collectives.load(of_collectives)
        self.mode = Mode(version, main_rank)

    def follow_journal(self, main_rank: int | None) -> None:
        """Make the ranks real or imitated in a replay, as the journal has recorded; see `Mode` for `main_rank`."""
        self.mode = Mode(0, main_rank)

    def begin_step(self) -> None:
        """Reset the records of the last step, before a new one.

        Saves and raises LaunchError if failed ranks were not replaced, and the script can't go on without them.
        """
        if self._why_imitated and not self.are_real and self.why_unshrinkable is not None:
            self._loop.engine.save_and_end(f"{self._why_imitated}, and {self.why_unshrinkable}")
        if self.mode == Mode():  # the training has begun with imitated ranks
            self.mode = Mode(version=1)
        self.sharded.begin_step()
        size = self.size or self.sharded.size
        has_other_size = size > 1 and len(self._loop.workers.ids) != size
        if has_other_size and not (self.are_real or self._loop.is_catching_up):
            self.steering.note_shared_batches()
        self.has_evaluated = False
        self.snapshots.for_checkpoint = {}

    def begin_evaluation(self) -> None:
        """Record that an evaluation begins, of which each rank does its own part."""
        self.has_evaluated = True
        self.catch_up.before_evaluation()

    def logged_norm(self, call_site: str, computed: Any) -> Any:
        """Log a `computed` norm of the gradients, and return it; a replacement gets the survivors' from that log."""
        if self.catch_up.is_past_safe_point:
            return self.catch_up.take_norm(call_site, computed)
        if self.are_several and not self._loop.replay.is_on:
            self.snapshots.note_norm(call_site, computed)
        return computed

    # -- places that need all ranks ----------------------------------------------------------------------------

    def evaluate(self, work: Callable[[], Any], undo: Callable[[], None]) -> Any:
        """Run a framework's evaluation, snapshot each rank's variables at its end, and return its result.

        If a rank fails in it, the others restore the script's variables, wait for the replacement, and all begin again.
        `undo` restores the framework's own objects before that wait, as the replacement gets their state.
        """
        loop = self._loop
        workers = loop.workers
        num_before = loop.status.num_evaluations
        while True:
            self.wait()
            if not self.are_several:
                return work()
            loop.script.snapshot_before_step()
            result = None
            agreements_before_end = math.inf
            try:
                self._is_evaluating = True
                result = work()
                agreements_before_end = workers.agreements
                workers.run_together(self.snapshots.exchange_after_evaluation)
            except _RankMissing:
                pass  # it counts all the same if another worker has got past its end
            finally:
                self._is_evaluating = False
            counts = workers.agreements > agreements_before_end
            loop.script.end_step(is_offered_again=not counts)
            if counts:
                self.snapshots.commit()
                return result
            undo()
            loop.status.num_evaluations = num_before

    def after_recovery(self) -> None:
        """Leave the present `evaluate`, if the recovery has found a rank missing."""
        if self._is_evaluating and self.missing:
            self._is_evaluating = False
            raise _RankMissing

    @contextmanager
    def unrecorded_wait(self) -> Iterator[None]:
        """Keep a wait for failed ranks out of the journal (replay log); record only whether the job has shrunk."""
        were_real = self.are_several
        with self._loop.replay.unrecorded():
            yield
        if were_real and not self.are_real:
            self._loop.replay.record(ReplayKind.SHRINKING)

    def meet(self, work: Callable[[], Any]) -> Any:
        """Run a collective outside of batches with all ranks, and return its result; None if the job has shrunk.

        It waits for missing ranks, and is repeated after a failure.
        """
        workers = self._loop.workers
        while True:
            self.wait(is_in_collective=True)
            if not self.are_real:
                return None
            try:
                result = work()
            except PeerLost:
                workers.recover()
                continue
            if workers.agree():
                self.snapshots.note_result(result)
                return result

    # -- a rank is missing -------------------------------------------------------------------------------------

    def report(self) -> dict[str, Any]:
        """Return this worker's rank mode, snapshot number and collective results, for the others in a recovery."""
        point = self.snapshots.point
        collectives = self._loop.collectives
        return {
            "ranks": [*self.mode],
            "safe_point": point and point.serial,
            "collectives": collectives.state(),
            "results": len(collectives.log()),
        }

    def recover(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Bring all survivors to the newest variable snapshot, and the longest log of collective results, that any has.

        `reports` has the `report` of each after a failure. Raises PeerLost.
        """
        loop = self._loop
        loop.collectives.recover([report["collectives"] for report in reports])
        if not self.are_several:
            return
        if loop.status.is_computing and loop.status.open_batch is not None:
            loop.gradients.open().discard_overlapped()
        self.snapshots.recover([report["safe_point"] for report in reports])
        newest = max(report["agreements"] for report in reports)
        lengths = [report["results"] if report["agreements"] == newest else 0 for report in reports]
        if min(lengths) < max(lengths):
            group = loop.workers.group
            source = lengths.index(max(lengths))
            own_log = loop.collectives.log() if group.rank == source else None
            loop.collectives.adopt_log(states.broadcast(group, own_log, source, loop.member.device))

    def wait(self, *, is_in_collective: bool = False) -> None:
        """Block until all failed ranks are replaced, or the job decides to go on without them.

        Within a step's batches, survivors may wait at different collectives. Anywhere else all are at the same place.
        """
        if not self.missing:
            return
        loop = self._loop
        obstacle = self._why_unreachable()
        self.is_waiting = True
        try:
            with loop.replay.unrecorded():
                while self.missing:
                    try:
                        self._wait_one_round(obstacle, is_in_collective=is_in_collective)
                    except PeerLost:
                        loop.workers.recover()
        finally:
            self.is_waiting = False
            self._stands_in = False
            self._has_left_task = False
            loop.workers.waiting.end()

    def _why_unreachable(self) -> str:
        """Return why a failed rank's replacement can't catch up to this place in the script; empty if it can."""
        loop = self._loop
        step = loop.status.present_step
        if self.snapshots.results is None:
            return UNLOGGED
        if not (loop.status.kind.is_of_framework and loop.status.is_computing and step is not None):
            return ""
        if step.passes > 1:
            return FURTHER_PASS
        has_hooks = step._round_hooks is not None and step._round_hooks.has_hooks
        return (
            OTHER_WEIGHTS if has_hooks and loop.status.weights_digest not in ("", f"{loop.kept.digest():016x}") else ""
        )

    def wait_for_main(self) -> None:
        """Make the leading survivor wait until rank 0's replacement is a member, or else do rank 0's work itself.

        The script has asked `is_main`. The survivor can't come back to this line, so it must know now who does the
        work.
        """
        loop = self._loop

        def is_answered() -> bool:
            if not (loop.is_main and self.awaits_main):
                return True
            has_come = 0 in map(self._swapped, loop.member.client.newest_view.ranks())
            self._has_left_task |= has_come
            return has_come

        def pause() -> None:
            try:
                self._let_successor_join()
            except PeerLost:
                loop.workers.recover()

        self._stands_in |= not wait_alone(loop.member, is_answered, pause, loop.workers.waiting.limit_s)

    def _let_successor_join(self) -> None:
        """Invite the main worker's successor to join, if this worker leads and one is awaited; then poll briefly."""
        loop = self._loop
        if main_tasks.awaits_successor(loop) and loop.is_main:
            leader.invite(loop.member)
        poll_peers(loop.member)

    def _wait_one_round(self, obstacle: str, *, is_in_collective: bool) -> None:
        """Do one iteration of the wait for failed ranks: give up, change members, admit replacements, or poll.

        `obstacle` is the result of `_why_unreachable`.
        """
        loop = self._loop
        member = loop.member
        ranks = f"rank {', '.join(map(str, self.missing))}"
        review = loop.workers.waiting.review(f"the script needs {ranks}", is_coming=self._are_coming)
        own_reasons = [obstacle, self._why_unshrinkable_here(review.is_stopped, is_in_collective=is_in_collective)]
        obstacle, why_needed = map(max, zip(*loop.workers.gather("waits for ranks", own_reasons), strict=True))
        remedy = choose_remedy(
            is_coming=not review.why_over, can_wait=not obstacle, can_restart=False, can_shrink=not why_needed
        )
        if remedy is not Remedy.WAIT:
            self._give_up(remedy, ranks, review.why_over or obstacle, why_needed, is_stopped=review.is_stopped)
        elif (view := member.views.at_boundary(review.newest_epoch)) is not None:
            loop.workers.recover(view.reason, view)
        elif len(self.admissible(member.world().members)) == self.size:
            loop.boundaries.admission.meet_replacements(ADMISSION_S)
        else:
            self._let_successor_join()

    def _why_unshrinkable_here(self, is_stopped: bool, *, is_in_collective: bool) -> str:
        """Return why the job must end at this place if a rank stays away; empty if it can go on.

        Args:
            is_stopped: the job has been told to stop.
            is_in_collective: the script waits in a collective outside of batches.
        """
        loop = self._loop
        status = loop.status
        # A framework's counters are those of a step's end only between steps, and in a pass.
        if loop.status.kind.is_of_framework and not (status.is_computing or status.is_between_steps):
            return ""
        if is_in_collective and self.has_evaluated:
            return DIVIDED
        if status.is_computing:
            return str(self.why_unshrinkable or self.steering.finding)
        return "" if is_stopped or status.is_ending else self.steering.finding

    def _give_up(self, remedy: Remedy, ranks: str, why: str, why_needed: str, *, is_stopped: bool) -> None:
        """Stop waiting for failed ranks: shrink and let the survivors emulate them, or save and end. Collective.

        Args:
            remedy: which of the two.
            ranks: the missing ranks, as text for messages.
            why: the reason why the wait is over.
            why_needed: the reason why the job can't shrink, if it can't.
            is_stopped: the job has been told to stop.
        """
        loop = self._loop
        lacking = f"the job lacks {ranks}, as {why}"
        is_own_loop = not loop.status.kind.is_of_framework
        self.snapshots.collect_through_group(at_safe_point=True)
        self.lost_changes = self.snapshots.describe_lost_changes()
        if self._has_left_task:
            worker_log.warning(LEFT_OUT.format(step=loop.member.step + loop.status.is_in_step))
        needs_all = remedy is Remedy.END or (is_own_loop and loop.collectives.are_called)
        if is_stopped and loop.status.is_computing and needs_all:
            self._stop()
        if remedy is Remedy.END:
            loop.engine.save_and_end(f"{lacking}, and {why_needed}")
        if not (is_own_loop or loop.status.is_between_steps):  # the step goes on, and a checkpoint would be of its end
            self.snapshots.for_checkpoint = {}
        self._why_imitated = lacking
        if loop.status.is_computing:
            self.steering.note_shared_batches()
        if loop.workers.is_first and not is_stopped and not (loop.status.is_ending or self.why_unshrinkable):
            evaluations = ", and evaluations see all batches" if is_own_loop else ""
            worker_log.warning(IMITATED.format(ranks=ranks, why=why, evaluations=evaluations))
        self._switch(None)

    def _stop(self) -> NoReturn:
        """Exit with the previous step as the last, from within a step whose batches can't be finished."""
        loop = self._loop
        loop.buffers.end_batch(None)
        loop.status.present_step = None
        let_leave(loop.member, loop.workers.ids)
        sys.exit(exit_status(loop.member))
