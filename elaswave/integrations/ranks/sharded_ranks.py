"""The ranks of a framework's script with a sharded model keep their variables, as they do with an unsharded one.

No replacement can compute alone there. So the safe point always lies between two steps: a failure undoes the step, the
survivors wait before it, and once all ranks are back, each worker takes the variables of the rank that it is now.
Where the script can't be set back to that point, all workers restart from it.

The variables of the safe point count together with the step's snapshot. A library's plain objects are restored like the
script's own, and a message names one that can't be.
"""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from elaswave.base.device_copies import PendingRead
from elaswave.base.log import worker_log
from elaswave.integrations.ranks.mapping import RankMap
from elaswave.integrations.ranks.missing_rank import Remedy, choose_remedy
from elaswave.integrations.ranks.neighbour_notes import Row
from elaswave.integrations.ranks.rank_snapshots import Meeting, RankSnapshots
from elaswave.launch.worker.arrival import launched_workers
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.ranks import RanksOfShards
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.variables.capture.records import Capture, as_bytes, values_of
from elaswave.script.variables.changes import format_paths
from elaswave.state import states

LACKS = "the new rank {ranks} goes on without the failed worker's own {paths}; see docs/replacements.md"
UNREPEATABLE = "a worker has failed in step {step} of a sharded model, which the script can't repeat, as {why}"
IS_NEEDED = "a collective needs the values of a worker that has failed outside of the steps of a sharded model"


class RankReport(NamedTuple):
    """What a worker tells the others between two steps; `safe_point` has the fields of a `LastSafePoint`."""

    snapshot: Any
    safe_point: list[Any] | None
    has_trained: bool
    awaits_ranks: bool


class LastSafePoint(NamedTuple):
    """A worker's last safe point: its serial, the steps before it, and the rank that the worker was."""

    serial: Sequence[int]
    step: int
    rank: int


class StepBoundary(NamedTuple):
    """The loop and step at which the job has left the variables of its ranks, and the workers that it had then."""

    loop_index: int
    step: int
    worker_ids: tuple[str, ...]


class Interruption(NamedTuple):
    """A step that a failure has hit, and why the script can't repeat it."""

    step: int
    why_unrepeatable: str


class ShardedRanks(RanksOfShards):
    """Keeps each rank's variables with the snapshot of a sharded model's step, and restores them after a failure.

    Attributes:
        had_all: the present or last step has had a worker for each rank.
        feeding_ids: ids of the iterators through which the script's loop gets its batches.
    """

    def __init__(self, loop: LoopCore, ranks: RankMap, snapshots: RankSnapshots) -> None:
        """Prepare to snapshot each rank's Python variables between a sharded model's steps, for use after a failure."""
        self._member = loop.member
        self._engine = loop.engine
        self._script = loop.script
        self._replay = loop.replay
        self._workers = loop.workers
        self._status = loop.status
        self._ranks = ranks
        self._snapshots = snapshots
        self.had_all = False
        self.feeding_ids: Collection[int] = ()
        self._has_ranks = False  # the present or last loop is a framework's, or over a prepared loader
        self._point: LastSafePoint | None = None
        self._boundary: StepBoundary | None = None  # where the job was at `_point`
        self._arriving: StepBoundary | None = None  # where the next safe point lies, provided that its step counts
        self._behind_step: tuple[StepState | None, Capture] | None = None
        self._awaited_after = -1  # the step after which the job waits for missing ranks; -1 if none

    def begin_loop(self, *, has_ranks: bool) -> None:
        self._has_ranks = has_ranks

    @property
    def are_awaited(self) -> bool:
        """Whether ranks are missing, and the job has not yet trained a step without them."""
        return self._awaited_after == self._member.step

    @property
    def size(self) -> int:
        size = self._status.kind.world_size if self._has_ranks else 0
        return size if not self._engine.computes_alone and size > 1 and self._replay.is_recorded else 0

    @property
    def are_complete(self) -> bool:
        return 0 < self.size == len(self._workers.ids)

    @property
    def _here(self) -> StepBoundary:
        return StepBoundary(self._status.index, self._member.step, self._workers.ids)

    @property
    def _has_point_of_last_step(self) -> bool:
        """Whether the ranks' variables that this worker holds were left after the last step, and no earlier one."""
        return self._boundary is not None and self._boundary._replace(worker_ids=self._workers.ids) == self._here

    # -- with the snapshot of a step, so that both count or neither ----------------------------------------------

    def capture_behind_step(self) -> None:
        """Snapshot the script's variables after a step's code, if all ranks are there and it is still in its loop."""
        status = self._status
        # A recomputed step leaves the variables of its first run, which are the safe point already.
        is_safe_point = self.are_complete and not (status.is_behind_loop or status.is_recomputing)
        self._behind_step = (status.present_step, self._snapshots.capture()) if is_safe_point else None

    @property
    def _capture(self) -> Capture | None:
        """The variables that `capture_behind_step` has captured, if they belong to the present step."""
        step, capture = self._behind_step or (None, None)
        return capture if step is self._status.present_step else None

    def pending_reads(self) -> list[PendingRead]:
        return [] if self._capture is None else [*self._capture.pending_reads()]

    def offer(self) -> Row | None:
        """Return this rank's snapshot from `capture_behind_step`, encoded for an all-gather; None if there is none.

        Call this when the pending reads are finished.
        """
        capture = self._capture
        self._behind_step = None
        return None if capture is None else self._snapshots.offer(Meeting.BETWEEN_STEPS, capture)

    def receive(self, rows: Sequence[Any]) -> None:
        """Receive the neighbours' variable snapshots, if every rank has offered one. Collective; raises PeerLost.

        They aren't committed yet, as a step counts only when all ranks have reached a later collective.
        """
        if None not in rows:
            self._snapshots.receive(rows)
            self._arriving = self._here

    def _commit_or_drop_received(self) -> None:
        """Commit the received snapshots of the ranks' variables if their step was committed, or else drop them.

        Call this only once it is certain that no failure can change that.
        """
        arriving = self._arriving
        self._arriving = None
        if arriving is not None and arriving.step == self._member.step:
            self._snapshots.commit()
            self._note_point(arriving)

    def _note_point(self, boundary: StepBoundary) -> None:
        """Record where the ranks have last left their variables (the safe point), and this worker's rank there."""
        point = self._snapshots.point
        assert point is not None
        self._point = LastSafePoint(point.serial, boundary.step, boundary.worker_ids.index(self._workers.own_id))
        self._boundary = boundary

    # -- between two steps -------------------------------------------------------------------------------------

    def report(self) -> RankReport | None:
        """Return this worker's input to `review` between two steps; None in any other kind of loop.

        It includes the variables only if the neighbours need a new copy: at a loop's start, or after members changed.
        """
        if not self.size:
            return None
        self._commit_or_drop_received()
        is_due = self.are_complete and self._boundary != self._here
        return RankReport(
            snapshot=self._snapshots.offer(Meeting.BETWEEN_STEPS) if is_due else None,
            safe_point=None if self._point is None else [*self._point],
            has_trained=self._member.has_committed_step,
            awaits_ranks=self.are_awaited,
        )

    def review(self, reports: Sequence[Any]) -> None:
        """Decide between two steps whether to wait for failed ranks; once all are back, restore each rank's variables.

        Each rank then sends its neighbours a new snapshot of them. `reports` has each worker's `report`. Collective;
        raises PeerLost.
        """
        self._awaited_after = -1
        if not self.size:
            return
        rows, reported_points, trained, awaited = zip(*reports, strict=True)
        points = [point and LastSafePoint(*point) for point in reported_points]
        newest = max(filter(None, points), default=None)
        if not self.are_complete:
            if len(reports) < self.size and newest is not None:
                self._awaited_after = newest.step
            elif len(reports) < self.size <= launched_workers() and not any(trained):
                self._awaited_after = self._member.step
            return
        if rows.count(None) == len(rows):
            return
        snapshots = self._snapshots
        changed_ranks = [rank for rank, point in enumerate(points) if point is None or point.rank != rank]
        has_awaited_start = newest is None and any(awaited)
        if has_awaited_start:
            snapshots.restore_stored()
        elif newest is not None and changed_ranks:
            self._restore_variables_of(
                changed_ranks, is_witness=self._point is not None and self._point.serial == newest.serial
            )
        if None in rows or has_awaited_start or (newest is not None and changed_ranks):
            rows = self._workers.gather("leaves its variables", snapshots.offer(Meeting.BETWEEN_STEPS))
        snapshots.commit_meeting(rows)
        self._note_point(self._here)

    def _restore_variables_of(self, ranks: Sequence[int], *, is_witness: bool) -> None:
        """Restore the last snapshot of these ranks' script variables on their new workers. Collective.

        What the survivors have changed since is left out, as the failed rank would have changed it, too. `is_witness`:
        this worker has the newest snapshot.
        """
        snapshots = self._snapshots
        own_row = None
        if is_witness and self._point is not None:
            known = snapshots.known_values(self._point.rank, ranks)
            snapshots.note_uncarried(ranks)
            passing = [path for path, record in snapshots.present_values().records.items() if record.is_passing]
            own_row = [known, sorted(snapshots.changed_paths()), sorted(snapshots.differing), passing]
        rows = [*filter(None, states.all_gather(self._workers.group, own_row))]
        stored = {rank: values for known, *_ in rows for rank, values in known.items()}
        outdated = {path for _, changed, *_ in rows for path in changed}
        snapshots.differing.update(path for _, _, differing, _ in rows for path in differing)
        if self._ranks.own in stored:
            values = values_of(as_bytes(stored[self._ranks.own]))
            snapshots.restore(values, {*values.paths} - outdated)
        lacking = snapshots.differing & outdated if len(stored) == len(ranks) else snapshots.differing
        if lacking and self._workers.is_first:
            worker_log.warning(LACKS.format(ranks=", ".join(map(str, ranks)), paths=format_paths(sorted(lacking))))
            self._script.changes.lost.update(lacking.difference(*(passing for *_, passing in rows)))

    # -- checkpoints -------------------------------------------------------------------------------------------

    def collect(self, *, is_past_loop: bool = False) -> None:
        """Give the first worker the variables of all ranks, for a checkpoint. Collective.

        If the script `is_past_loop`, they are those of the last step, as a resumed run repeats the code after it.
        """
        if not self.size:
            return
        self._commit_or_drop_received()
        if self.are_complete and not (is_past_loop and self._has_point_of_last_step):
            self._snapshots.collect_through_group()
        else:
            self._collect_safe_point()

    def collect_before_end(self) -> None:
        """Gather all ranks' last variable snapshots for a checkpoint, as the job ends or restarts in mid-script.

        Collective.
        """
        if self.size:
            self._commit_or_drop_received()
            self._collect_safe_point()
            self.is_script_ahead = bool(self._snapshots.for_checkpoint)

    def _collect_safe_point(self) -> None:
        """Gather the ranks' variables as they were left after the last step, for the next checkpoint. Collective."""
        snapshots = self._snapshots
        point = self._point if self._has_point_of_last_step else None
        known = {} if point is None else snapshots.known_values(point.rank, range(self.size))
        rows = states.all_gather(self._workers.group, known)
        snapshots.for_checkpoint = {rank: values for row in rows for rank, values in row.items()}

    # -- the script can't go on where it is --------------------------------------------------------------------

    def note_interruption(self, step: int, *, was_left: bool) -> bool:
        """Return whether the script can repeat a step whose code has run, but which a failure may roll back.

        If it can't, the reason is recorded in `interruption`.
        """
        if not self.size or self._boundary != self._here._replace(step=step - 1):
            return True
        undo = self._script.undo_of_step
        moved = undo.moved_iterators() if undo else {}
        paths = sorted(path for number, path in moved.items() if number not in self.feeding_ids)
        why = ""
        if self._ranks.why_unshrinkable is not None:
            why = "its loop is no plain `for` over the loader"
        elif was_left:
            why = "it has left its loop"
        elif paths:
            why = f"it has advanced the iterator {format_paths(paths)}"
        self.interruption = Interruption(step, why) if why else None
        return not why

    def review_interruptions(self, reports: Sequence[Any]) -> None:
        """Restart all workers, or end the job, if a failure has undone a step that some script can't repeat.

        Collective, when the survivors have their last snapshot. `reports` has the `interruption` of each.
        """
        for step, why_unrepeatable in filter(None, reports):
            if step > self._member.step:
                self._script.return_to_step()
                why = UNREPEATABLE.format(step=step, why=why_unrepeatable)
                self._remedy_without_wait(why, can_restart=True, can_shrink=False)

    def before_collective(self) -> None:
        """Restart all workers, if possible, before a script's collective outside of steps that lacks a failed rank.

        No other worker can run what the failed one had to do after its loop. Raises PeerLost.
        """
        if not self.size or self._status.is_in_step:
            return
        self._commit_or_drop_received()
        if self._boundary is not None and self._boundary.worker_ids == self._workers.ids:
            return
        can_restart = any(self._workers.gather("lacks the variables of a rank", self._has_point_of_last_step))
        self._remedy_without_wait(IS_NEEDED, can_restart=can_restart, can_shrink=True)

    def begin_step(self) -> None:
        """Record whether the step has a worker for each rank.

        Saves and raises LaunchError if the wait for ranks was in vain, and the script can't go on without them.
        """
        self.had_all = self.are_complete
        if self.are_awaited and (why := self._ranks.why_unshrinkable) is not None:
            self._engine.save_and_end(f"the job lacks a rank, as no replacement has come, and {why}")

    def _remedy_without_wait(self, why: str, *, can_restart: bool, can_shrink: bool) -> None:
        """Restart all workers, or end the job, where no replacement can catch up; return if the job shrinks instead.

        Collective. `why` tells the user what needs the missing rank; see `choose_remedy` for the other arguments.
        """
        member = self._member
        num_coming = member.restart.agree_on_coming(self._workers.group)
        remedy = choose_remedy(
            is_coming=len(member.entered_view.members) + num_coming >= self.size,
            can_wait=False,
            can_restart=can_restart and member.restart.is_possible,
            can_shrink=can_shrink,
        )
        if remedy is Remedy.RESTART:
            needs_all = not can_shrink or self._ranks.why_unshrinkable is not None
            self._engine.save_and_restart(why, num_coming, needs_all=needs_all)
        if remedy is Remedy.END:
            self._engine.save_and_end(f"{why}; and no replacement is coming")
