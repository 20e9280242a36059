"""Gives a replacement its rank's variables under the Trainer and Lightning, whose survivors take over its batches.

`RankSnapshots` keeps the variables, as for Accelerate, with a safe point at each reduction. But a replacement doesn't
run the script from there: the survivors have counted its batches since. So it takes only the variables that are a
rank's own, with the resets that the survivors have made, and a sum over the ranks has each batch once.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

from elaswave.base.device_copies import finish_reads
from elaswave.base.log import worker_log
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.neighbour_notes import Row
from elaswave.script.loop.rank_snapshots import COMPARED_IN_PART, NOT_SET, Meeting, as_bytes, as_tensor
from elaswave.script.variables.changes import add_outermost, format_paths, outermost, within
from elaswave.script.variables.own_values import Capture, values_of
from elaswave.script.variables.resets import Changed, MissingRank, Resets, new_changes, resets_among
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

INHERITS = (
    "rank {rank} goes on with the failed worker's own {paths} of step {step}; others have counted its batches since"
)
LACKS = (
    "rank {rank} is new, and lacks the latest changes of its own {paths}. A sum over the ranks is wrong until the "
    "script resets them; see docs/ranks.md"
)


class Point(NamedTuple):
    """The step of the last safe point, and the rank of each worker that has come there."""

    step: int = -1
    ranks: Mapping[str, int] = {}


@dataclass(slots=True)
class SincePoint:
    """What has happened in the passes since the last safe point.

    Attributes:
        changes: this worker's changes of its variables up to the end of the last pass.
        resets: what the script has changed outside of batches, in order.
        worker_ids: the workers that have computed batches, so that the copies of their variables are outdated.
        open_step: the step of the last pass, until it is certain whether that step counts.
    """

    changes: Changed = field(default_factory=dict)
    resets: list[Resets] = field(default_factory=list)
    worker_ids: set[str] = field(default_factory=set)
    open_step: int | None = None


class Takeover:
    """Holds the variables of the ranks whose batches others compute, until their replacements have joined.

    Attributes:
        awaits_ranks: a missing rank has variables of its own, and the job has not given up waiting for it.
    """

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._own = loop.script.own_values
        self.awaits_ranks = False
        self._point = Point()
        self._since = SincePoint()
        self._after_batches: Capture | None = None
        self._missing = dict[int, MissingRank]()  # by rank
        self._of_all_ranks = set[str]()  # paths that all change, each in its own way or once for each batch
        self._of_some_ranks = set[str]()  # paths that only some change in their batches
        self._is_new = True  # this worker has not been given the variables of its rank
        self._stored: tuple[int, Any] = -1, None  # the step of the last `collect`, and what it has gathered

    @property
    def is_on(self) -> bool:
        """Whether a framework runs the loop, with several ranks and a journal."""
        loop = self._loop
        return loop.kind.driver is Driver.FRAMEWORK and loop.kind.world_size > 1 and loop.replay.is_recorded

    @property
    def tracks_step(self) -> bool:
        """Whether the present step's changes count. A recomputed step leaves those of its first run."""
        return self.is_on and not self._loop.status.is_recomputing

    @property
    def is_under_way(self) -> bool:
        """Whether this worker may be counting the batches of another rank."""
        return self.tracks_step and (bool(self._missing) or self._has_other_members)

    @property
    def _has_other_members(self) -> bool:
        """Whether the active workers have changed since the last safe point."""
        return self._point.ranks.keys() != {*self._loop.workers.ids}

    @property
    def is_batch_counted_already(self) -> bool:
        """Whether a worker of a sharded model repeats its last batch, while others compute that of a missing rank."""
        assignment = self._loop.assignment
        return not assignment.is_own and assignment.current in assignment.done and self.is_on

    # -- in a step ---------------------------------------------------------------------------------------------

    def offer(self, capture: Capture) -> Row:
        """Return this rank's row for the safe point of a reduction; False if the members have changed."""
        ranks = self._loop.ranks
        self._after_batches = capture
        ranks.batch_changes.end_batches(capture)
        return ranks.snapshots.has_same_members and ranks.snapshots.offer(Meeting.REDUCTION, capture)

    def end_pass(self, step: int) -> None:
        """Record a pass on which all workers have agreed. A sharded model's step may still be undone."""
        loop = self._loop
        changes = loop.ranks.batch_changes
        after = self._after_batches
        assert after is not None
        if changes.before is not None:
            self._note_resets(changes.before)
        if 1 < loop.collectives.row_size != len(loop.workers.ids):  # the script has seen only one batch of each round
            self._since.resets.append(dict.fromkeys(changes.in_batches))
        loop.ranks.snapshots.name_too_large({*after.left_out} - {*(changes.before.left_out if changes.before else ())})
        self._since.changes = after.on_host()
        self._since.worker_ids.update(loop.workers.ids)
        self._since.open_step = step
        if loop.engine.computes_alone:
            self._close_step(step)

    def _note_resets(self, capture: Capture) -> None:
        """Record what the script has changed between the last pass and a capture."""
        committed = self._own.committed
        self._since.resets.append(resets_among(new_changes(capture, committed, self._since.changes), committed))
        self._since.changes = capture.on_host()

    def _close_step(self, last_step: int) -> None:
        """Make the last reduction the safe point if its step is `last_step`, or else forget that undone step."""
        open_step = self._since.open_step
        self._since.open_step = None
        if open_step not in (None, last_step):
            self._since = SincePoint()
        elif open_step is not None and self._loop.ranks.snapshots.commit_variables():
            self._follow_resets()
            self._point = self._point._replace(step=last_step)
            self._since = SincePoint()

    def _follow_resets(self) -> None:
        """Apply the script's resets since the safe point, such as zeroed sums, to the variables of missing ranks."""
        for missing in self._missing.values():
            for resets in self._since.resets:
                missing.follow(resets)

    # -- between two steps -------------------------------------------------------------------------------------

    def report(self) -> bool:
        """Close the last step, and return whether `sync_variables` is due, as the neighbours lack this worker's."""
        if not self.tracks_step:
            return False
        self._close_step(self._loop.member.step)
        return not self._loop.ranks.snapshots.has_same_members or bool(self._since.worker_ids)

    def sync_variables(self) -> None:
        """Give new workers the variables of their ranks, and make this place a safe point. Collective.

        It may raise PeerLost, and can be repeated then.
        """
        loop = self._loop
        workers = loop.workers
        ranks = {worker_id: loop.ranks.rank_of(worker_id) for worker_id in workers.ids}
        self._note_failures()
        may_wait = self._agree_on_missing()
        if self._is_new:
            self._inherit(self._missing.get(loop.ranks.own))
            self._is_new = False
        loop.ranks.snapshots.renew()
        self._point = Point(loop.member.step, ranks)
        self._since = SincePoint()
        self._missing = {rank: self._missing[rank] for rank in sorted(self._missing.keys() - ranks.values())}
        self.awaits_ranks = may_wait and any(map(self._own_paths_of, self._missing.values()))

    def _note_failures(self) -> None:
        """Add the neighbours that have failed to the missing ranks, and repeat the script's resets for all these."""
        if self._is_new:
            return
        loop = self._loop
        present = loop.ranks.snapshots.capture(is_limited=False)
        with loop.replay.unrecorded():
            finish_reads(present.pending_reads(), loop.member.mesh.read)
        self._note_resets(present)
        for worker_id in self._point.ranks.keys() - loop.workers.ids:
            rank = self._point.ranks[worker_id]
            if (values := loop.ranks.snapshots.held.get(rank)) is not None:
                outdated = {*values.paths} if worker_id in self._since.worker_ids else set[str]()
                self._missing[rank] = MissingRank(values_of(values.encode()), self._point.step, outdated)
        self._follow_resets()

    def _agree_on_missing(self) -> bool:
        """Give all workers the newest copy of each missing rank's variables, and the paths that are a rank's own.

        Returns false if the job has given up waiting, and has had the same members since. Collective.
        """
        ranks = self._loop.ranks
        workers = self._loop.workers
        differing = ranks.snapshots.differing
        own_row = [
            [[rank, missing.step] for rank, missing in self._missing.items()],
            outermost({*self._of_all_ranks, *ranks.batch_changes.counters, *ranks.snapshots.differing_on_all}),
            outermost({*self._of_some_ranks, *within(differing, ranks.batch_changes.paths)}),
            self.awaits_ranks or self._has_other_members,
        ]
        known, of_all, of_some, may_wait = zip(*workers.gather("leaves its variables", own_row), strict=True)
        add_outermost(self._of_all_ranks, (path for paths in of_all for path in paths))
        add_outermost(self._of_some_ranks, (path for paths in of_some for path in paths))
        for rank, source in sources_of(known).items():
            packed = _packed(rank, self._missing[rank]) if workers.group.rank == source else None
            self._missing[rank] = _unpacked(states.broadcast(workers.group, packed, source))
        return any(may_wait)

    @property
    def _of_single_ranks(self) -> set[str]:
        """The paths that only some ranks change, without those that the main worker's successor gets anyway."""
        paths = self._of_some_ranks.difference(self._loop.script.main_values.paths)
        return paths.difference(within(paths, self._of_all_ranks))

    def _own_paths_of(self, missing: MissingRank) -> list[str]:
        """Return the paths of a missing rank's variables whose values are specific to that rank."""
        return within(missing.values.paths, self._of_all_ranks | self._of_single_ranks)

    def _inherit(self, missing: MissingRank | None) -> None:
        """Give this new worker a missing rank's own variables, and warn of those that it lacks."""
        loop = self._loop
        rank = loop.ranks.own
        changed_here = self._of_all_ranks and self._of_all_ranks & loop.ranks.snapshots.changed_paths()
        lacking = changed_here.difference(missing.values.paths if missing else ())
        if missing is not None and (paths := self._own_paths_of(missing)):
            with loop.replay.unrecorded():
                lacking.update(self._own.restore(missing.values, loop.member.device, paths))
            lacking.update(missing.outdated.intersection(paths))
            if self._since.worker_ids:  # it has computed batches already, and those are overwritten
                lacking.update(paths)
            if missing.step < loop.member.step:
                lacking.update(self._of_single_ranks.intersection(paths))
                if whole := outermost({*paths}.difference(within(paths, lacking))):
                    worker_log.warning(INHERITS.format(rank=rank, paths=format_paths(whole), step=missing.step))
        if lacking:
            worker_log.warning(LACKS.format(rank=rank, paths=format_paths(outermost(lacking))))
        if missing is not None and (uncopied := sorted({*missing.values.uncopied} - lacking)):
            worker_log.warning(NOT_SET.format(rank=rank, paths=format_paths(uncopied)))
        if overlooked := loop.script.overlooked_library_objects():
            worker_log.warning(COMPARED_IN_PART.format(rank=rank, paths=format_paths(overlooked)))

    # -- checkpoints -------------------------------------------------------------------------------------------

    def collect(self) -> None:
        """Give the first worker the own variables of all ranks, for a checkpoint. Collective."""
        if not self.tracks_step:
            return
        workers = self._loop.workers
        step = self._loop.member.step
        self._close_step(step)
        self.sync_variables()
        if not (self._of_all_ranks or self._of_some_ranks):
            return
        own_part = _packed(self._loop.ranks.own, MissingRank(self._own.committed, step))
        parts = [own_part, *(_packed(*pair) for pair in self._missing.items())]
        senders = range(1, workers.group.size) if workers.is_first else [workers.group.rank]
        parts += [states.send_to(workers.group, own_part, peer, [0]) for peer in senders]
        self._stored = step, [sorted(self._of_all_ranks), sorted(self._of_single_ranks), parts]

    def stored(self) -> Any:
        """Return what `collect` has gathered for a checkpoint; None unless that was after the last step."""
        step, stored = self._stored
        return stored if step == self._loop.member.step else None

    def load(self, stored: Any) -> None:
        """Load a checkpoint's variables as those of missing ranks, which the workers of the resumed run replace."""
        if stored and self.is_on:
            of_all_ranks, of_some_ranks, parts = stored
            self._of_all_ranks.update(of_all_ranks)
            self._of_some_ranks.update(of_some_ranks)
            # A job that has shrunk may have had any ranks, but a resumed one counts from 0.
            self._missing = dict(enumerate(map(_unpacked, sorted(parts, key=lambda part: part[0]))))


def sources_of(known: Sequence[Sequence[Sequence[int]]]) -> dict[int, int]:
    """Return for each missing rank the first member with the newest copy, given their pairs of rank and step."""
    copies = sorted((step, -peer, rank) for peer, pairs in enumerate(known) for rank, step in pairs)
    return {rank: -negative_peer for _, negative_peer, rank in copies}  # the last entry of a rank wins


def _packed(rank: int, missing: MissingRank) -> list[Any]:
    """Return a rank's variables as checkpoints store them. The fourth entry is not read."""
    return [rank, as_tensor(missing.values.encode()), missing.step, missing.step, sorted(missing.outdated)]


def _unpacked(packed: Sequence[Any]) -> MissingRank:
    _, data, step, _, outdated = packed
    return MissingRank(values_of(as_bytes(data)), step, {*outdated})
