"""The ranks of the Trainer and of Lightning keep their variables, although survivors take over their batches at once.

At each reduction, a worker leaves with its neighbours what has changed before its batches, and in them. A replacement
goes on with the failed worker's values, and the survivors have counted the batches since. So a sum over the ranks has
each batch once.
"""

from collections import deque
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from elaswave.base.device import PendingRead, finish_reads
from elaswave.base.log import worker_log
from elaswave.script.loop.neighbour_notes import Neighbours, Row, joined, neighbours_in, parts_of, row_for
from elaswave.script.loop.rank_snapshots import COMPARED_IN_PART, NOT_SET, as_bytes, as_tensor
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.history import (
    UNDONE_MAX,
    Changed,
    FailedRank,
    RankHistory,
    Resets,
    add_outermost,
    new_changes,
    resets_among,
    within,
)
from elaswave.script.variables.own_values import Capture, RankValues, message_of, values_of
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


class Neighbour(NamedTuple):
    """A worker whose variables this one holds, with their recent history.

    `origin` is the id of the worker that has had these variables first; it passes to each replacement.
    """

    worker_id: str
    origin: str
    rank: int
    history: RankHistory


class Offer(NamedTuple):
    """A worker's changes of its variables, as offered in a reduction that may yet fail.

    `notes` has those of its neighbours; it is None unless all workers have left theirs.
    """

    captures: Sequence[Capture]
    before_batches: Changed
    in_batches: Changed
    note: bytes
    notes: Sequence[bytes] | None = None


class Knowledge(NamedTuple):
    """What a worker tells when the members have changed. `known`: by origin, up to which step it has the variables."""

    origin: str | None
    known: Mapping[str, int]
    of_all_ranks: Sequence[str]
    of_some_ranks: Sequence[str]
    calls_collectives: bool


class FrameworkRanks:
    """Copies each rank's own variables to its neighbours under the Trainer or Lightning, for its replacement."""

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._own = loop.script.own_values
        self._origin: str | None = None  # until a new worker knows whose variables it gets
        self._members: Sequence[str] = ()  # as long as the neighbours have all committed values
        self._ring = Neighbours()
        self._neighbours = list[Neighbour]()
        self._failed = dict[str, FailedRank]()  # by origin
        self._of_all_ranks = set[str]()  # paths that all change, each in its own way or once for each batch
        self._of_some_ranks = set[str]()  # paths that only some change in their batches
        self._resets = deque[tuple[int, Resets]]()  # after each of the last steps
        self._committed_step = -1
        self._before_batches: Capture | None = None
        self._after_first_batch: Capture | None = None
        self._before_hooks: Capture | None = None  # the first ones since that batch
        self.paths_of_hooks = set[str]()  # that only the hooks between the present pass's batches change
        self._has_called_hooks = False  # in the present pass
        self._after_batches: Capture | None = None
        self._offer: Offer | None = None
        self._calls_collectives = False  # outside of batches, in the midst of an epoch
        self._is_needed_in_epoch = False  # as all have agreed
        self._is_needed_at_epoch_end = False
        self._stored: tuple[int, Any] = -1, None

    @property
    def is_on(self) -> bool:
        """Whether the ranks' variables are copied: a framework runs the loop, with several ranks and a journal."""
        loop = self._loop
        is_of_framework = loop.inspector.follows_framework and not (loop.ranks.size or loop.ranks.sharded.size)
        return is_of_framework and loop.corrections.workers > 1 and loop.replay.is_recorded

    @property
    def must_settle(self) -> bool:
        """Whether `settle` is due, as the members have changed or the neighbours lack some committed values."""
        return self._counts_batches and self._members != tuple(self._loop.workers.ids)

    @property
    def _counts_batches(self) -> bool:
        """Whether the changes that the present step's batches make to variables are tracked.

        They aren't in a recomputed step: behind it, all variables are those of its first run, in which the failed rank
        took part.
        """
        return self.is_on and not self._loop.status.is_recomputing

    @property
    def are_summed_in_epoch(self) -> bool:
        """Whether the script may sum its ranks' own variables in any step, and not only at an epoch's end."""
        return self._calls_collectives and bool(self._of_all_ranks or self._of_some_ranks)

    # -- in a step ---------------------------------------------------------------------------------------------

    def begin_pass(self) -> None:
        """Capture the script's variables before the batches of a pass.

        That is left out for a script that has changed nothing so far, as the device would idle meanwhile.
        """
        is_watched = self._counts_batches and (self._own.committed.paths or self._committed_step < 0)
        self._before_batches = self._capture() if is_watched else None
        self._after_first_batch = None
        self._before_hooks = None
        self._has_called_hooks = False
        self.paths_of_hooks = set()
        self._offer = None

    def before_batch(self) -> None:
        """Capture the variables after this worker's first batch, if a further one follows while a rank is missing.

        What a further batch changes again is a count, and so a rank's own, even if all ranks have the same value.
        A script that sees only one batch of each round counts the same as in a healthy job.
        """
        loop = self._loop
        is_further = loop.assignment.done and self._after_first_batch is None and loop.collectives.row_size <= 1
        if is_further and self._counts_batches and (self._failed or self.must_settle):
            self._after_first_batch = self._capture()

    def before_hooks(self) -> None:
        """End the search for counts before the hooks between two batches, as every worker calls these alike."""
        self._has_called_hooks = True
        if self._after_first_batch is not None and self._before_hooks is None:
            self._before_hooks = self._capture()

    @property
    def is_batch_counted_already(self) -> bool:
        """Whether the current batch repeats one that this worker has already counted.

        A worker of a sharded model repeats its last one, while others compute that of a missing rank.
        """
        assignment = self._loop.assignment
        return not assignment.is_own and assignment.current in assignment.done and self.is_on

    def has_counted_in_pass(self) -> bool:
        """Return whether the batches of an interrupted pass have changed the script's variables.

        A sharded engine then abandons the step, as these changes may come from invalid values. Hooks between the
        batches count as a change, as a new worker would call them alone.
        """
        if self._has_called_hooks:
            return True
        if not self._counts_batches:
            return False
        present = self._capture()
        with self._loop.replay.unrecorded():
            finish_reads(present.pending_reads())
        _, in_batches = self._changes_up_to(present)
        return bool(in_batches)

    def _changes_up_to(self, capture: Capture) -> tuple[Changed, Changed]:
        """Return the variables' changes since the last commit: those before this pass's batches, and those in them."""
        committed = self._own.committed
        before_batches = new_changes(self._before_batches, committed, {}) if self._before_batches else {}
        return before_batches, new_changes(capture, committed, before_batches)

    def pending_reads(self) -> list[PendingRead]:
        """Capture the variables after the batches, and return what must be read from the device for that."""
        self._after_batches = self._capture() if self._counts_batches else None
        return self._after_batches.pending_reads() if self._after_batches else []

    def report(self) -> Row | None:
        """Return this worker's changed variables as a row for the step's exchange, so that its neighbours get them.

        Returns None if it leaves none with them. Call this when the pending reads are finished. All workers then call
        `learn` with the rows.
        """
        self._offer = None
        if (after := self._after_batches) is None:
            return None
        before = self._before_batches
        before_batches, in_batches = self._changes_up_to(after)
        note = joined(
            *(message_of(changes, after.left_out) if changes else b"" for changes in (before_batches, in_batches))
        )
        self._offer = Offer([before, after] if before else [after], before_batches, in_batches, note)
        return None if self.must_settle else row_for(note, len(self._members))

    def have_batches_changed_variables(self) -> bool:
        """Return whether the batches of the reported pass have changed variables that a later batch may read."""
        # Without a capture before the batches, the changes may be those of earlier hooks. The next pass has one.
        changed = {*self._offer.in_batches} if self._offer and self._before_batches else set[str]()
        passing = {*self.paths_of_hooks, *self._loop.script.inner_functions()} if changed else set[str]()
        return bool(changed.difference(within(changed, passing)))

    def learn(self, rows: Sequence[Any]) -> None:
        """Receive the neighbours' changes, if every worker has reported a row. Collective; raises PeerLost."""
        if self._offer is not None and None not in rows:
            large_notes = self._ring.exchange_large_notes(self._loop.workers.group, self._offer.note, rows)
            self._offer = self._offer._replace(notes=self._ring.notes_in(rows, large_notes))

    def commit(self, step: int) -> None:
        """Commit this worker's and its neighbours' changes in a step, and learn which variables are a rank's own.

        By then all workers have the gradients of the step, and each other's notes.
        """
        offer = self._offer
        self._offer = None
        if offer is None:
            return
        loop = self._loop
        *before, after = offer.captures
        if (first := self._after_first_batch) is not None:
            committed = self._own.committed
            later = self._before_hooks or after
            add_outermost(self._of_all_ranks, new_changes(later, committed, new_changes(first, committed, {})))
        parts = [parts_of(note) for note in offer.notes or ()]

        for capture in before:
            self._own.commit(capture)
        self._note_resets(step - 1, resets_among(offer.before_batches, self._own.committed))
        for neighbour, (message, _) in zip(self._neighbours, parts, strict=False):
            changed = neighbour.history.add(step, message)
            add_outermost(self._of_all_ranks, self._differing(neighbour, changed & offer.before_batches.keys()))

        self._own.commit(after)
        self._committed_step = step
        for neighbour, (_, message) in zip(self._neighbours, parts, strict=False):
            changed = neighbour.history.add(step, message)
            add_outermost(self._of_all_ranks, self._differing(neighbour, changed & offer.in_batches.keys()))
            of_one = self._differing(neighbour, changed ^ offer.in_batches.keys())
            add_outermost(self._of_some_ranks, of_one.difference(within(of_one, self._of_all_ranks)))

        if offer.notes is None:
            self._members = ()
            for neighbour in self._neighbours:
                neighbour.history.is_outdated |= neighbour.worker_id in loop.workers.ids
        if 1 < loop.collectives.row_size != len(loop.workers.ids):  # the script has seen only one batch of each round
            self._note_resets(step, dict.fromkeys(offer.in_batches))
        loop.ranks.snapshots.name_too_large({*after.left_out}.difference(*(capture.left_out for capture in before)))

    def note_collective(self) -> None:
        """Record that the script calls a collective outside of batches, if that is in the midst of an epoch.

        Such a script may sum its ranks' variables in any step; see `are_summed_in_epoch`.
        """
        step = self._loop.present_step
        self._calls_collectives |= step is not None and not step.ends_epoch

    def _capture(self, *, is_limited: bool = True) -> Capture:
        return self._loop.ranks.snapshots.capture(is_limited=is_limited)

    def _differing(self, neighbour: Neighbour, paths: set[str]) -> set[str]:
        """Return those of the paths at which a neighbour has another value, unless they are known to differ by rank."""
        return self._own.committed.differing(neighbour.history.newest, paths - self._of_all_ranks)

    def _note_resets(self, step: int, resets: Resets) -> None:
        """Record which variables the script has emptied or otherwise changed outside of batches, after a step.

        Records that no failure can undo any more are applied to the variables of the failed ranks.
        """
        while self._resets and self._resets[0][0] < step - UNDONE_MAX - 1:
            settled = self._resets.popleft()
            for failed in self._failed.values():
                failed.follow(*settled)
        if resets:
            self._resets.append((step, resets))

    # -- the members have changed ------------------------------------------------------------------------------

    @property
    def are_needed(self) -> bool:
        """Whether the script may sum the variables of a missing rank in the next step."""
        loop = self._loop
        return self._is_needed_in_epoch or (
            self._is_needed_at_epoch_end and loop.epochs.ends_epoch(loop.member.step + 1)
        )

    def give_up(self) -> None:
        """Stop needing the variables of the missing ranks, as the job goes on without them."""
        self._is_needed_in_epoch = False
        self._is_needed_at_epoch_end = False

    def settle(self) -> None:
        """Give new workers the variables of failed ones, and send every worker's variables to its neighbours.

        Collective, between two steps; raises PeerLost.
        """
        workers = self._loop.workers
        self._members = ()
        self._follow_script()
        known = {origin: failed.step for origin, failed in self._failed.items()}
        own_row = [
            self._origin,
            known,
            sorted(self._of_all_ranks),
            sorted(self._of_some_ranks),
            self._calls_collectives,
        ]
        rows = [Knowledge(*row) for row in workers.gather("leaves its variables", own_row)]
        add_outermost(self._of_all_ranks, (path for row in rows for path in row.of_all_ranks))
        add_outermost(self._of_some_ranks, (path for row in rows for path in row.of_some_ranks))
        self._calls_collectives = any(row.calls_collectives for row in rows)
        self._failed = {origin: self._failed_rank(origin, source) for origin, source in sources_of(rows).items()}

        newcomers = {peer: self._rank_of(workers.ids[peer]) for peer, row in enumerate(rows) if row.origin is None}
        heirs = heirs_of({origin: failed.rank for origin, failed in self._failed.items()}, newcomers)
        origins = [row.origin or heirs.get(peer, workers.ids[peer]) for peer, row in enumerate(rows)]
        if self._origin is None:
            self._inherit(self._failed.get(origins[workers.group.rank]))
            self._origin = origins[workers.group.rank]
        self._share(origins)
        self._failed = {origin: failed for origin, failed in self._failed.items() if origin not in origins}
        self._is_needed_at_epoch_end = any(self._own_paths_in(failed.values) for failed in self._failed.values())
        self._is_needed_in_epoch = self._is_needed_at_epoch_end and self._calls_collectives

    def _follow_script(self) -> None:
        """Bring this worker's copies of failed ranks' variables up to the present step.

        Neighbours that have failed are added to those ranks. What the script has reset since, such as a sum at an
        epoch's end, is reset in the copies, too.
        """
        loop = self._loop
        step = loop.member.step
        changed = self._commit_present_values()
        if self._committed_step <= step and self._origin is not None:  # or the changes are those of an undone step
            self._resets.append((step, resets_among(changed, self._own.committed)))
        for worker_id, origin, rank, history in self._neighbours:
            if worker_id not in loop.workers.ids:
                values, last_step = history.after(step)
                outdated = {*values.paths} if history.is_outdated else set[str]()
                self._failed[origin] = FailedRank(rank, values, last_step, last_step, outdated)
        self._neighbours = [neighbour for neighbour in self._neighbours if neighbour.worker_id in loop.workers.ids]
        for failed in self._failed.values():
            for resets in self._resets:
                if resets[0] <= step:
                    failed.follow(*resets)
        self._resets.clear()
        self._committed_step = min(self._committed_step, step)

    def _commit_present_values(self) -> Changed:
        """Capture all of this worker's variables and commit them; return what has changed since the last commit."""
        capture = self._capture(is_limited=False)
        with self._loop.replay.unrecorded():
            finish_reads(capture.pending_reads(), self._loop.member.mesh.read)
        changed = new_changes(capture, self._own.committed, {})
        self._own.commit(capture)
        return changed

    def _failed_rank(self, origin: str, source: int) -> FailedRank:
        """Return a failed rank's variables, as the member `source` broadcasts them. Collective.

        `origin` is the id of the worker that has had these variables first.
        """
        group = self._loop.workers.group
        return _unpacked(
            states.broadcast(group, _packed(self._failed[origin]) if group.rank == source else None, source)
        )

    def _rank_of(self, worker_id: str) -> int:
        view = self._loop.member.view
        return (view and view.rank_of(worker_id)) or 0

    @property
    def _of_single_ranks(self) -> set[str]:
        """The paths of the variables that only some ranks change.

        Those of the main worker are left out, as its successor has got them already.
        """
        paths = self._of_some_ranks.difference(self._loop.script.main_values.paths)
        return paths.difference(within(paths, self._of_all_ranks))

    def _own_paths_in(self, values: RankValues) -> list[str]:
        """Return the paths in `values` that are a rank's own, as they are known to differ between the ranks."""
        return within(values.paths, self._of_all_ranks | self._of_single_ranks)

    def _inherit(self, failed: FailedRank | None) -> None:
        """Give this new worker a failed rank's own variables, and warn of those that it lacks."""
        loop = self._loop
        rank = self._rank_of(loop.workers.own_id)
        changed_here = self._of_all_ranks.intersection(
            self._own.committed.paths
        )  # by its replay, or to another's value
        lacking = changed_here.difference(failed.values.paths if failed else ())
        if failed is not None and (paths := self._own_paths_in(failed.values)):
            with loop.replay.unrecorded():
                lacking.update(self._own.restore(failed.values, loop.member.device, paths))
            self._commit_present_values()
            lacking.update(failed.outdated.intersection(paths))
            if self._committed_step >= 0:  # it has computed batches already, and those are overwritten
                lacking.update(paths)
            if failed.step < loop.member.step:
                lacking.update(self._of_single_ranks.intersection(paths))
                if whole := _outermost({*paths}.difference(within(paths, lacking))):
                    worker_log.warning(INHERITS.format(rank=rank, paths=format_paths(whole), step=failed.step))
        if lacking:
            worker_log.warning(LACKS.format(rank=rank, paths=format_paths(_outermost(lacking))))
        if failed is not None and (uncopied := sorted({*failed.values.uncopied} - lacking)):
            worker_log.warning(NOT_SET.format(rank=rank, paths=format_paths(uncopied)))
        if overlooked := loop.script.overlooked_library_objects():
            worker_log.warning(COMPARED_IN_PART.format(rank=rank, paths=format_paths(overlooked)))

    def _share(self, origins: Sequence[str]) -> None:
        """Exchange all committed variables with the neighbours, which get only changes from here on. Collective.

        `origins` has, for each worker, the id of the worker that has had its variables first.
        """
        loop = self._loop
        workers = loop.workers
        ring = neighbours_in(loop.workers, loop.member.config.snapshot.copies)
        notes = workers.group.exchange_notes(self._own.committed.encode(), ring.receivers, ring.senders)
        self._ring = ring
        self._neighbours = [
            Neighbour(
                workers.ids[peer], origins[peer], self._rank_of(workers.ids[peer]), RankHistory(note, loop.member.step)
            )
            for peer, note in zip(ring.senders, notes, strict=True)
        ]
        self._members = tuple(workers.ids)

    # -- checkpoints -------------------------------------------------------------------------------------------

    def collect(self) -> None:
        """Give the first worker the own variables of all ranks, for a checkpoint. Collective."""
        if not self.is_on:
            return
        self.settle()
        if not (self._of_all_ranks or self._of_some_ranks):
            return
        workers = self._loop.workers
        step = self._loop.member.step
        own_part = _packed(FailedRank(self._rank_of(workers.own_id), self._own.committed, step, step))
        parts = [own_part, *map(_packed, self._failed.values())]
        senders = range(1, workers.group.size) if workers.is_first else [workers.group.rank]
        parts += [states.send_to(workers.group, own_part, peer, [0]) for peer in senders]
        self._stored = step, [sorted(self._of_all_ranks), sorted(self._of_single_ranks), parts]

    def stored(self) -> Any:
        """Return what `collect` has gathered for a checkpoint; None unless that was after the last step."""
        step, stored = self._stored
        return stored if step == self._loop.member.step else None

    def load(self, stored: Any) -> None:
        """Load a checkpoint's variables as those of failed ranks, which the workers of the resumed run replace."""
        if stored and self.is_on:
            of_all_ranks, of_some_ranks, parts = stored
            self._of_all_ranks.update(of_all_ranks)
            self._of_some_ranks.update(of_some_ranks)
            self._failed = {f"stored {number}": _unpacked(part) for number, part in enumerate(parts)}


def sources_of(rows: Sequence[Knowledge]) -> dict[str, int]:
    """Return, for each rank without a worker, the number of the member that has the newest copy of its variables.

    The keys are origins: ids of the workers that have had those variables first.
    """
    present = {row.origin for row in rows}
    known = sorted((step, -peer, origin) for peer, row in enumerate(rows) for origin, step in row.known.items())
    return {origin: -negative_peer for _, negative_peer, origin in known if origin not in present}


def heirs_of(failed_ranks: Mapping[str, int], newcomers: Mapping[int, int]) -> dict[int, str]:
    """Return, for each new member, which failed worker's variables it inherits: its own rank's, or any left over.

    Args:
        failed_ranks: the failed ranks by origin, the id of the worker that has had their variables first.
        newcomers: the ranks of the new members, by their numbers in the group.
    """
    by_rank = {rank: origin for origin, rank in failed_ranks.items()}
    heirs = {peer: by_rank[rank] for peer, rank in newcomers.items() if rank in by_rank}
    left = (origin for origin in failed_ranks if origin not in {*heirs.values()})
    return heirs | dict(zip([peer for peer in newcomers if peer not in heirs], left, strict=False))


def _outermost(paths: Collection[str]) -> list[str]:
    outermost = set[str]()
    add_outermost(outermost, paths)
    return sorted(outermost)


def _packed(failed: FailedRank) -> list[Any]:
    return [failed.rank, as_tensor(failed.values.encode()), failed.step, failed.followed_step, sorted(failed.outdated)]


def _unpacked(packed: Sequence[Any]) -> FailedRank:
    rank, data, step, followed_step, outdated = packed
    return FailedRank(rank, values_of(as_bytes(data)), step, followed_step, {*outdated})
