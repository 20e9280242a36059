"""The ranks of a framework's script. While all are there, each worker is one of them, as under torchrun.

Survivors that come to a place where they need a missing rank wait there for its replacement: see `rank_snapshots` and
`catch_up`. If none comes, they imitate the missing ranks, or save and end.

Compiled code that reads `dist.get_rank()` rules out that imitation. In a job that was started with fewer workers than
ranks, such code is compiled again whenever its rank changes.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch

from elaswave.base import omissions
from elaswave.base.log import worker_log
from elaswave.errors import ConfigError
from elaswave.integrations.ranks.carried_gradients import CarriedGradients
from elaswave.integrations.ranks.catch_up import AWAITED_STAGES
from elaswave.integrations.ranks.last_step import LastStep
from elaswave.integrations.ranks.mapping import Mode
from elaswave.integrations.ranks.missing_rank import Remedy, choose_remedy
from elaswave.integrations.ranks.rank_data import rank_data_of
from elaswave.integrations.ranks.rank_loaders import RankBatches
from elaswave.integrations.ranks.rank_snapshots import Meeting
from elaswave.integrations.ranks.replacements import Replacements
from elaswave.integrations.ranks.steps.step import RankStep
from elaswave.integrations.ranks.waiting import WaitingRanks
from elaswave.job import Job
from elaswave.launch.worker.status import this_worker
from elaswave.script.data.batches import Batches
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.kind import Driver, LoopKind
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.membership.admission import MemberProgress
from elaswave.script.variables.capture.records import with_secrets, without_secrets
from elaswave.script.variables.changes import format_paths, without_paths

SHRINKS = (
    "the job goes on without rank {ranks}, as {why}. The other workers compute its batches; see "
    "docs/replacements.md#without-a-replacement"
)
ENDS_WITHOUT = "the training ends without the worker of rank {ranks}, so the rest of the script runs without it, too"
ONLY_ONE_RANK = "the checkpoint has only one rank's {paths}, so every rank goes on with that"
VARIABLES_FOLDER = "variables-{}-{}-{}"  # in the run folder: those of each rank, at the safe point of this number
LACKS_RANKS = "the checkpoint has only one rank's variables"


class BoundaryReport(NamedTuple):
    """What a rank tells the others between two steps. After the exchange, each field has the values of all."""

    variables: Any
    sharded_variables: Any
    has_evaluated: Any
    steering_finding: Any
    advances_iterators: Any


class FrameworkRanks(WaitingRanks):
    """Answers the calls of a loop; `Ranks` describes them. It is the top of the layers `RankMap` and `WaitingRanks`.

    Attributes:
        carried_gradients: what a script leaves in `.grad` from one step to the next.
        last_step: keeps what the checkpoint of a finished training needs.
        first_step_checks: each is called once, before the first step that this worker doesn't replay.
    """

    def __init__(self, loop: Loop) -> None:
        """Add the parts that only the loop's calls need."""
        super().__init__(loop)
        self.carried_gradients = CarriedGradients(loop.member, loop.kept, loop.replay, loop.status)
        self.last_step = LastStep(loop, self.snapshots)
        self.first_step_checks = list[Callable[[], None]]()
        self._has_offered = False  # this rank's variables, at the present boundary
        self._is_safe_point = False  # that boundary is one

    def first_rank_among(self, worker_ids: Sequence[str]) -> list[str]:
        # Before the first training, each worker may have done the work of the rank that it was started as.
        counts = self.are_several or (self.are_awaited_for_start and not self._loop.member.training_index)
        return [worker_id for worker_id in worker_ids if counts and self.rank_of(worker_id) == 0]

    # -- loops and steps ---------------------------------------------------------------------------------------

    def batches_of(self, loader: Any) -> type[Batches]:
        return Batches if rank_data_of(loader) is None else RankBatches

    def begin_loop(self, kind: LoopKind) -> None:
        """Set the number of ranks for a new loop of this kind, and start to snapshot each rank's script variables."""
        self.last_step.begin_loop()
        has_ranks = kind.driver is Driver.PREPARED_LOADER or (kind.is_of_framework and kind.world_size > 1)
        self.size = size = kind.data_ranks if has_ranks and self._loop.engine.computes_alone else 0
        self.sharded.begin_loop(has_ranks=has_ranks)
        if self.sharded.size:
            self._loop.gradients.is_determinism_checked = False
        if size > 1 or self.sharded.size:
            self.snapshots.begin_loop()
        if not size:
            self._switch(None)

    def require_all(self, refusal: ConfigError) -> None:
        if not self.whole:
            raise refusal
        self.why_unshrinkable = self.why_unshrinkable or refusal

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
        while self.first_step_checks and not self._loop.is_catching_up:
            self.first_step_checks.pop()()

    @property
    def row_size(self) -> int:
        """The number of consecutive micro-batches of which only one may change the script's variables.

        A script that gets its batches one by one sees one per gradient accumulation substep, as a rank does under DDP.
        So it counts the same on each worker, also when others have failed. So do the hooks of a framework's loop, in a
        job that was started with all ranks.
        """
        kind = self._loop.status.kind
        # Ranks that are real when a pass begins may be given up in it.
        may_share_ranks = kind.is_of_framework and (self.are_several or self.lack_workers)
        return kind.data_ranks if self._loop.script.is_batchwise or may_share_ranks else self.collectives.row_size

    @property
    def call_collectives(self) -> bool:
        return self.collectives.are_called

    @property
    def may_repeat_batches(self) -> bool:
        """Whether batches may be computed a second time to detect silent data corruption.

        While a framework's script has all ranks, they may only on request. A framework's loop also checks new
        workers, and scripts that import their adapter. They never may if the batches of the script's own loop call
        collectives.
        """
        loop = self._loop
        referee = loop.checks.rechecks.referee
        if self.collectives.are_called and loop.script.is_batchwise:
            return False
        if loop.status.kind.is_of_framework:
            is_wanted = referee.is_asked_for or referee.check_state.newcomers_in(loop.member.step + 1)
            return bool(is_wanted) or not (self.are_own and this_worker.is_unedited)
        return not self.are_own or (
            referee.is_asked_for and loop.member.has_committed_step and not self.why_unshrinkable
        )

    def note_update(self) -> None:
        if self.are_several and not self._loop.status.kind.is_of_framework:
            self.snapshots.note_update()

    # -- between two steps -------------------------------------------------------------------------------------

    def before_meeting(self) -> None:
        self.catch_up.stale.stop()
        self.wait()
        if self._loop.status.is_between_steps:
            self.choose_mode()

    def report_at_boundary(self, *, has_own_values: bool) -> BoundaryReport:
        """Return this rank's changed variables, and what it has found out about the script."""
        loop = self._loop
        self._has_offered = loop.status.is_between_steps and self.are_several
        variables = None
        if self._has_offered:
            is_inside = loop.data.epochs.steps_before < loop.member.step < loop.data.epochs.last_step
            may_read = self.snapshots.point is None or not is_inside
            variables = self.snapshots.offer(Meeting.BETWEEN_STEPS, may_read=may_read)
        return BoundaryReport(
            variables=variables,
            sharded_variables=self.sharded.report() if has_own_values else None,
            has_evaluated=self._has_offered and self.has_evaluated,
            steering_finding=self.steering.finding,
            advances_iterators=self.advances_iterators,
        )

    def learn(self, reports: Sequence[Any]) -> bool:
        """Make this place the safe point if all have left their variables, and adopt what any rank has found."""
        of_all = BoundaryReport._make(zip(*reports, strict=True))
        self._is_safe_point = self._has_offered and self.snapshots.commit_meeting(of_all.variables)
        self.steering.learn(of_all.steering_finding)
        self.advances_iterators = any(of_all.advances_iterators)
        return any(of_all.has_evaluated)

    def review(self, reports: Sequence[Any]) -> None:
        self.sharded.review(BoundaryReport._make(zip(*reports, strict=True)).sharded_variables)

    def before_inspection(self) -> None:
        if self._has_offered and not self._is_safe_point:
            own_row = self.snapshots.offer(Meeting.BETWEEN_STEPS)
            self.snapshots.commit_meeting(self._loop.workers.gather("leaves its variables", own_row))

    def must_wait(self) -> bool:
        """Return whether the job must go on waiting for the replacements of failed ranks. Collective.

        If none comes, the job shrinks, or saves and ends if a collective over all ranks may affect its training.
        """
        loop = self._loop
        if reason := self._why_ranks_are_needed():
            review = loop.workers.waiting.review(reason, is_coming=self._is_replacement_coming)
            why_unshrinkable = self.steering.why_unshrinkable
            remedy = choose_remedy(
                is_coming=not review.why_over, can_wait=True, can_restart=False, can_shrink=not why_unshrinkable
            )
            if remedy is Remedy.WAIT or review.is_stopped:  # the next exchange lets all leave, without a further step
                return True
            ranks = ", ".join(map(str, self._ranks_without_worker()))
            if remedy is Remedy.END:
                loop.workers.waiting.end()
                if self.size:
                    self.snapshots.collect_through_group()
                loop.engine.save_and_end(f"the job lacks rank {ranks}, as {review.why_over}, and {why_unshrinkable}")
            goes_on = self.sharded.are_awaited and self.why_unshrinkable is None
            if goes_on and loop.workers.is_first:
                worker_log.warning(SHRINKS.format(ranks=ranks, why=review.why_over))
        return False

    def _why_ranks_are_needed(self) -> str:
        """Return why the job must wait here for the replacements of failed ranks; empty if it can go on without them.

        An unsharded model with one worker per rank waits in `wait` instead.
        """
        loop = self._loop
        if not self.lack_workers:
            return ""
        if loop.status.is_between_steps and self.sharded.are_awaited:
            return "the script's loop needs all ranks"
        if loop.assignment.partners > 1 or loop.status.is_recomputing or loop.member.step >= loop.data.epochs.last_step:
            return ""
        if loop.engine.is_repeating_step:
            return ""
        if loop.status.is_between_steps and self.are_awaited_for_start:
            return "the training is to begin with all ranks"
        if loop.status.kind.is_of_framework and loop.member.step + 1 == loop.data.epochs.last_step:
            return "the training is to end with all ranks"
        collective_affects_training = (
            loop.status.kind.is_of_framework and loop.replay.is_recorded and self.steering.why_unshrinkable
        )
        return "the script may sum the variables of all ranks next" if collective_affects_training else ""

    @property
    def _is_replacement_coming(self) -> bool:
        client = self._loop.member.client
        return len(client.newest_view.members) > len(self._loop.workers.ids) or bool(client.coming_ranks)

    def _ranks_without_worker(self) -> list[int]:
        """Return the ranks of the script's world that have no worker with the state, for messages."""
        present = {*map(self._loop.member.entered_view.rank_of, self._loop.workers.ids)}
        return [rank for rank in range(self._loop.status.kind.world_size) if rank not in present]

    def keep_last_step(self) -> None:
        self.last_step.keep_variables()

    def end_training(self) -> None:
        loop = self._loop
        if self.lack_workers and loop.workers.is_first and loop.status.kind.driver is not Driver.JOB_STEPS:
            worker_log.warning(ENDS_WITHOUT.format(ranks=", ".join(map(str, self._ranks_without_worker()))))

    # -- a new worker ------------------------------------------------------------------------------------------

    @property
    def catch_up_stage(self) -> int:
        return self.catch_up.stage if self.catch_up.stage in AWAITED_STAGES else 0

    @property
    def is_live(self) -> bool:
        return self.catch_up.is_past_safe_point

    @property
    def large_paths(self) -> set[str]:
        return self.own_values.too_large

    def lines_to_share(self, num_lines: int) -> int:
        point = self.snapshots.point
        return min(num_lines, point.place[0]) if self.size and point is not None else num_lines

    def follow_journal(self, main_rank: int | None = None, had_all_shards: bool | None = None) -> None:
        self.mode = Mode(0, main_rank)
        if had_all_shards is not None:
            self.sharded.had_all = had_all_shards

    def pass_boundary(self) -> None:
        self.catch_up.pass_meeting(Meeting.BETWEEN_STEPS)

    def replay_update(self, optimizer: torch.optim.Optimizer) -> None:
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        self.catch_up.before_update()
        self.step_copies.update(weights)
        self.catch_up.stale.clear(weights)

    def join_here(self) -> bool:
        return self.catch_up.join_here()

    def enter_awaited_step(self) -> bool:
        return self.catch_up.enter_awaited_step()

    def abandon_catch_up(self) -> None:
        self.catch_up.abandon()

    def state(self) -> list[Any]:
        flags = self.has_evaluated, self._loop.checkpointing.is_owed
        return [[*self.mode], self.collectives.state(), *flags, self.snapshots.for_checkpoint]

    def load(self, state: Any) -> None:
        mode, collectives, self.has_evaluated, self._loop.checkpointing.is_owed, self.snapshots.for_checkpoint = state
        self.collectives.load(collectives)
        self.mode = Mode(*mode)

    # -- checkpoints -------------------------------------------------------------------------------------------

    def training_state(self) -> dict[str, Any]:
        carried = self.carried_gradients.state(is_used=self._loop.has_updated_in_step)
        return {"complete": self.steering.last_complete_step, **carried}

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        self.carried_gradients.load(state)
        self.steering.last_complete_step = state.get("complete")

    def keep_values(self) -> None:
        self.last_step.keep_rank_variables()

    def collect(self) -> None:
        """Gather the ranks' present variables, or those from where the script has left its loop."""
        loop = self._loop
        if self.are_several and not self.is_waiting:
            at_exit = self.last_step.rank_variables if loop.replay.has_stored_exit else {}
            self.snapshots.collect_through_group(at_safe_point=bool(at_exit), earlier=at_exit)
        self.sharded.collect(is_past_loop=loop.checkpointing.values_at_end is not None)

    def collect_for_restart(self) -> None:
        if self.are_several:
            self.snapshots.collect_through_group()
        elif self._loop.engine.computes_alone:
            self.snapshots.for_checkpoint = {}  # of a safe point that may lie in the last epoch

    def collect_through_files(self, run_folder: Path, patience_s: float) -> None:
        """Gather the variables of an unsharded model's ranks at the safe point."""
        if self.are_several and (point := self.snapshots.point) is not None:
            with omissions.tolerated(LACKS_RANKS):
                self.snapshots.collect_through_files(run_folder / VARIABLES_FOLDER.format(*point.serial), patience_s)
                self.is_waiting = self.are_collected  # so these are saved, not the present ones

    @property
    def are_collected(self) -> bool:
        return bool(self.snapshots.for_checkpoint)

    def before_last_checkpoint(self) -> str:
        self.is_waiting = bool(self.size) and self.are_collected
        return self.lost_changes

    def save_last_step(self, save: Callable[[], None]) -> None:
        self.last_step.save(save)

    def checkpoint_of(self, state: dict[str, Any], script_state: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        return self.last_step.for_checkpoint(state, script_state)

    def stored_variables(self, values: Any, *, at_safe_point: bool) -> dict[str, Any]:
        """Add the collected variables of each rank. If the script has run on since, `values` loses those paths."""
        snapshots = self.snapshots
        if (at_safe_point or self.is_waiting or self.sharded.is_script_ahead) and values is not None:
            of_ranks = {*snapshots.stored_paths(), *snapshots.capture().paths}
            values = without_paths(values, of_ranks, but_for=self.large_paths)
        by_rank = {rank: without_secrets(encoded) for rank, encoded in snapshots.for_checkpoint.items()}
        return {
            "values": values,
            "ranks": [self.size or self.sharded.size, by_rank],
            "value_files": snapshots.stored_files(),
            "of_first_rank": [] if snapshots.for_checkpoint else sorted(snapshots.differing),
        }

    def restore_variables(self, inherited: Mapping[str, Any]) -> None:
        """Give this rank its stored variables, or keep them until all ranks have come; warn of what is lacking."""
        if inherited:
            self.follow_journal(None)  # the others have still to get the state
        if paths := inherited.get("of_first_rank"):
            self.steering.note_shared_batches()  # so that no collective adds up that rank's sums several times
            if self._loop.is_main:
                worker_log.warning(ONLY_ONE_RANK.format(paths=format_paths(paths)))
        size, of_ranks = inherited.get("ranks") or (0, {})
        if of_ranks and size in (self.size, self.sharded.size):
            of_ranks = {rank: with_secrets(encoded) for rank, encoded in of_ranks.items()}
            self.snapshots.for_checkpoint = self._by_view_rank(of_ranks) if size == self.size else of_ranks
            if size == self.size or self.sharded.are_complete:
                self.snapshots.restore_stored()

    def _by_view_rank(self, of_ranks: Mapping[int, Any]) -> dict[int, Any]:
        """Return per-rank values keyed by the rank in the membership view, in place of the rank that the script sees.

        After a restart, the main worker may have any rank of the view. It will swap ranks with rank 0.
        """
        view = self._loop.member.view
        main_rank = (view and view.rank_of(view.main)) or 0
        return {{0: main_rank, main_rank: 0}.get(rank, rank): values for rank, values in of_ranks.items()}

    def stored_paths(self) -> Collection[str]:
        return self.snapshots.stored_paths()

    def restore_stored(self) -> None:
        if not self.sharded.size:  # there this worker has no rank yet; see `ShardedRanks.review`
            self.snapshots.restore_stored()


def ranks_of(loop: Loop) -> FrameworkRanks:
    """Return the framework's ranks of a loop, which gets them at the first call."""
    if isinstance(loop.ranks, FrameworkRanks):
        return loop.ranks
    ranks = FrameworkRanks(loop)
    loop.adopt_ranks(ranks, partial(RankStep, loop, ranks))
    return ranks


def supply_ranks(job: Job) -> None:
    """Give the loop of a framework's job its ranks, also if that loop is made later. All workers call this."""
    job._supply_ranks = ranks_of
    if isinstance(job.member.engine, LoopEngine):
        ranks_of(job.member.engine.loop)


def last_ranks() -> FrameworkRanks | None:
    """Return the ranks of the last training; None if it had none, or if the script has dropped it."""
    loop = main_tasks.last_loop()
    return loop.ranks if loop is not None and isinstance(loop.ranks, FrameworkRanks) else None


def meet_replacements(loop: Loop, progress: Sequence[MemberProgress]) -> None:
    """Attend a meeting of all members, as the active ones wait for ranks; `Admission` calls this."""
    Replacements(loop, ranks_of(loop)).meet(progress)
