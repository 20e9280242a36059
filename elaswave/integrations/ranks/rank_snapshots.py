"""Twice in a step, each rank leaves what has changed of its script's variables with its neighbours.

The newest such place is the *safe point*: a rank's replacement goes on from there, with these variables, and with the
logged results of the collectives since. A collective itself is none, as it lies in the midst of an expression.

Safe points are the start of a step, the end of its last backward pass, and the end of an evaluation in a
framework's loop. On a GPU, the start of a step is one only if it begins a loop, or if no tensor has to be read for it.
The variables go to `snapshot.copies` neighbours, and ElasWave's checkpoints contain them for every rank.

The results since the safe point may have 256 MB. Beyond that, a job continues after a failure as without a replacement.
"""

import time
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from elaswave.base.clock import Deadline
from elaswave.base.device_copies import PendingRead, finish_reads
from elaswave.base.files import write_file
from elaswave.base.log import worker_log
from elaswave.core.waiting import POLL_S
from elaswave.integrations.ranks.collectives.passes import copy_of
from elaswave.integrations.ranks.mapping import RankMap
from elaswave.integrations.ranks.neighbour_notes import Neighbours, Row, joined, neighbours_in, parts_of, row_for
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.integrations.ranks.schedules import Schedules
from elaswave.integrations.ranks.variable_samples import VariableSamples
from elaswave.script.loop.core import LoopCore
from elaswave.script.variables.capture import value_files
from elaswave.script.variables.capture.records import (
    Capture,
    RankValues,
    as_bytes,
    as_tensor,
    values_of,
    without_secrets,
)
from elaswave.script.variables.changes import format_paths
from elaswave.state import states

RESULTS_BYTES_MAX = 256 << 20
DELETED_PATHS_MAX = 1 << 16  # that are remembered as differing, as a script may fill an emptied list again
RESULT_BYTES = 64  # what a small value counts as
LOST_CHANGES = ", and may lack what a rank has changed of {paths} behind that step's backward"
COMPARED_IN_PART = (
    "nothing is lost if the script only reads or extends these variables: {paths}. They are too large to be compared "
    "whole in every step, so rank {rank} may lack other recent changes; see docs/replacements.md#a-ranks-own-variables"
)


class Meeting(StrEnum):
    """The places in a step at which the ranks leave their variables with their neighbours."""

    BETWEEN_STEPS = "between steps"
    REDUCTION = "reduction"  # of a step's gradients, within the script's last backward call
    EVALUATION = "evaluation"  # the end of one in a framework's loop


class SafePoint(NamedTuple):
    """A meeting at which all ranks have left their variables, so that a replacement can go on from it.

    Attributes:
        serial: the point's number: the same on all ranks, and larger for a later point.
        place: the position in the journal before the meeting's event; see `Replay.place`.
    """

    serial: Sequence[int]
    place: Sequence[int]
    meeting: str


class PendingSnapshot(NamedTuple):
    """What was sent and received at a meeting that not all may have come to.

    Attributes:
        ranks: the ranks of the neighbours that send to this worker.
        rows: the rows that all members have contributed to the meeting; empty until they have come.
        large_notes: the received notes that were too large for a row, by the sender's place in the group.
    """

    point: SafePoint
    capture: Capture
    note: bytes
    ring: Neighbours
    ranks: Sequence[int]
    rows: Sequence[Row] = ()
    large_notes: Mapping[int, bytes] = {}


class RankSnapshots:
    """Holds this rank's and its neighbours' variables at the last safe point, and the collectives' results since.

    Attributes:
        point: the last safe point; None before the first.
        results: the results of the collectives outside of batches since then; None if they were too large to be kept.
        norms: the norms that the framework's clipping has returned since then, each with its call site.
        differing: paths in which this rank and a neighbour have ever differed, except for long deleted ones.
        wants_copies: a rank computes values of its own before the update, so `StepCopies` are made also if large.
        held: the neighbours' variables at the safe point, by rank.
        for_checkpoint: each rank's encoded variables: what the next checkpoint stores, or what the loaded one had.
    """

    schedules: Schedules

    def __init__(self, loop: LoopCore, ranks: RankMap, own_values: OwnValues) -> None:
        """Set up snapshots of each rank's Python variables on its neighbours, for a failed rank's replacement.

        The replacement goes on from the newest snapshot (the safe point), with the logged results of later collectives.
        """
        self._member = loop.member
        self._kept = loop.kept
        self._script = loop.script
        self._replay = loop.replay
        self._workers = loop.workers
        self._status = loop.status
        self._ranks = ranks
        self._own = loop.script.large_values.of_rank = own_values
        self.point: SafePoint | None = None
        self.results: list[Any] | None = []
        self._results_bytes = 0
        self.norms: list[tuple[str, Any]] = []
        self.differing = set[str]()
        self._deleted_paths = OrderedDict[str, None]()  # among the differing ones, the oldest first
        self.for_checkpoint: dict[int, torch.Tensor] = {}
        self.wants_copies = False
        self.held: dict[int, RankValues] = {}
        self._pending: PendingSnapshot | None = None
        self._members: list[int] = []  # the membership epoch and the number of workers, with which serials begin
        self._count = 0  # meetings with these members; the last part of a serial
        self._num_kept = -1  # the number of kept objects when `schedules` was made
        self._ring = Neighbours()
        self._sender_ranks: Sequence[int] = ()
        self._rows: Sequence[Row] = ()  # of the safe point
        self._before_update: Capture | None = None
        self._samples = VariableSamples()
        self._has_given_values = False  # to a replacement, since the last meeting

    def begin_loop(self) -> None:
        """Start to track the script's variables for a loop, and look for schedulers again if more objects are kept."""
        self._own.begin()
        if len(self._kept.objects) != self._num_kept:
            self._num_kept = len(self._kept.objects)
            self.schedules = Schedules(self._kept, self._script)

    def forget(self) -> None:
        """Forget the safe point when the ranks' mode changes, as when the job goes on without some ranks."""
        self.point = None
        self._pending = None
        self._members = []

    # -- at a meeting ------------------------------------------------------------------------------------------

    def capture(self, *, is_limited: bool = True) -> Capture:
        """Return what has changed of this rank's variables since the last commit, unseen by the journal.

        With `is_limited` the scan saves time; otherwise it compares everything.
        """
        with self._replay.unrecorded():
            return self._own.capture(is_limited=is_limited)

    def offer(self, meeting: Meeting, capture: Capture | None = None, *, may_read: bool = True) -> Row:
        """Encode this rank's changed script variables for an all-gather, so that its neighbours get a backup of them.

        `meeting` is the place in the step, and `capture` has the changes if they were captured before. All ranks then
        call `receive` or `commit_meeting` with the gathered results (rows). The result is False if this rank would have
        to wait for a device, and `may_read` is false.
        """
        if self._has_given_values:  # what this rank's scans have missed, the failed rank's may have missed, too
            self._has_given_values = False
            with self._replay.unrecorded():
                self._script.changes.lost.update(self._own.missed_changes())
        reads: Sequence[PendingRead] = ()
        if capture is None:
            capture = self.capture()
            reads = capture.pending_reads()
        has_base = self._note_members()
        self._count += 1
        self._pending = None
        if reads and not may_read:
            return False
        if reads:
            with self._replay.unrecorded():
                finish_reads(reads, self._member.communicator.read)
        base = b"" if has_base else self._own.committed.encode()
        note = joined(self._samples.encode(), joined(base, capture.encode()))
        point = SafePoint([*self._members, self._count], [*self._replay.place], meeting)
        self._pending = PendingSnapshot(point, capture, note, self._ring, self._sender_ranks)
        return row_for(note, len(self._workers.ids))

    def receive(self, rows: Sequence[Row]) -> None:
        """Receive the neighbours' variable snapshots, if every rank has offered one in the all-gathered `rows`.

        `commit` follows once all ranks are known to have them. Collective; raises PeerLost.
        """
        pending = self._pending
        if not all(rows):
            self._pending = None
            return
        assert pending is not None
        large_notes = pending.ring.exchange_large_notes(self._workers.group, pending.note, rows)
        self._pending = pending._replace(rows=rows, large_notes=large_notes)

    def exchange_after_evaluation(self) -> None:
        """Leave this rank's variables with its neighbours, for a later `commit`. Collective; raises PeerLost."""
        self.receive(self._workers.gather("leaves its variables", self.offer(Meeting.EVALUATION)))

    def _note_members(self) -> bool:
        """Choose new neighbours if the members have changed, and return whether they have this rank's committed values.

        After a recovery they may lack some.
        """
        workers = self._workers
        members = [self._member.entered_epoch, len(workers.ids)]
        if members != self._members:
            self._members = members
            self._count = 0
            self._samples = VariableSamples()  # so that all count the same visits
            self._ring = neighbours_in(self._workers, self._member.config.snapshot.copies)
            self._sender_ranks = [self._ranks.rank_of(workers.ids[peer]) for peer in self._ring.senders]
        return self.point is not None and self.point.serial[:-1] == members

    def commit_meeting(self, rows: Sequence[Row]) -> bool:
        """Receive and commit the variables that the ranks have offered in `rows`; return False if some rank could not.

        On success this place is the safe point, from which a replacement goes on. Collective; raises PeerLost.
        """
        self.receive(rows)
        if not all(rows):
            return False
        if not all(type(row) is str for row in rows):
            self._workers.group.barrier()  # `recover` can pass on only the notes in rows
        self.commit()
        return True

    def commit(self) -> None:
        """Commit the last exchanged snapshots of script variables as the safe point, from which a replacement resumes.

        This updates the copies of the neighbours' variables, learns in which paths they differ from this rank's, and
        clears the logged results. Call it once all ranks have come there and have left their values.
        """
        pending = self._pending
        self._pending = None
        if pending is None or not pending.rows:
            return
        self.point = pending.point
        self._rows = pending.rows
        self._own.commit(pending.capture)
        self.held = {rank: self.held.get(rank) or RankValues() for rank in pending.ranks}
        notes = pending.ring.notes_in(pending.rows, pending.large_notes)
        changed = {*pending.capture.changes}
        for held, note in zip(self.held.values(), notes, strict=True):
            samples, changes = parts_of(note)
            paths = set[str]().union(*map(held.apply, filter(None, parts_of(changes))))
            changed |= paths
            self.differing |= self._own.committed.differing(held, {*pending.capture.changes, *paths} - self.differing)
            if samples:
                self.differing |= self._samples.differing(samples)
        self._samples.clear()
        self._forget_deleted(changed & self.differing)
        self._before_update = None
        self.results = []
        self._results_bytes = 0
        self.norms = []
        self.schedules.note()

    def _forget_deleted(self, changed: Iterable[str]) -> None:
        """Note which of these differing paths no rank has any more, and forget the oldest such beyond a bound.

        The sets would otherwise grow in every step of a script that keys a small dict by the step.
        """
        ranks = self._own.committed, *self.held.values()
        for path in changed:
            self._deleted_paths.pop(path, None)
            if not any(path in values.records for values in ranks):
                self._deleted_paths[path] = None
        while len(self._deleted_paths) > DELETED_PATHS_MAX:
            oldest, _ = self._deleted_paths.popitem(last=False)
            self.differing.discard(oldest)

    def note_result(self, result: Any) -> None:
        """Log a collective's result for a replacement. The whole log is dropped beyond `RESULTS_BYTES_MAX`."""
        self._results_bytes += RESULT_BYTES + sum(getattr(leaf, "nbytes", RESULT_BYTES) for leaf in tree_leaves(result))
        if self._results_bytes > RESULTS_BYTES_MAX:
            self.results = None
        if self.results is not None:
            self.results.append(copy_of(result))

    def note_norm(self, call_site: str, norm: Any) -> None:
        """Log the gradient norm that a clipping call has returned, so that a replacement gets the same one there."""
        self.norms.append((call_site, copy_of(norm)))

    def note_update(self) -> None:
        """Snapshot the script's variables before the first optimizer step since the last committed snapshot.

        The gradients and the old weights are about to be gone, so this keeps what the script has made of them.
        """
        if self._before_update is None:
            self._before_update = self.capture()
            self.wants_copies |= not self.differing.isdisjoint(self._before_update.paths)
            self.sample_at("the update")

    def sample_at(self, place: str) -> None:
        """Hash the script's variables at a place after the backward pass, if a sample is due.

        They show which variables differ between the ranks for only a part of the step. Every rank must come to this
        place.
        """
        if self._samples.visit(place):
            capture = self.capture()
            self._samples.add(place, self.present_values(capture), capture.paths)

    # -- after a failure ---------------------------------------------------------------------------------------

    def recover(self, serials: Sequence[Any]) -> None:
        """Bring all survivors to the newest snapshot of the ranks' variables after a failure. Collective.

        `serials` has the number of each survivor's snapshot. A survivor that was interrupted in an exchange of
        snapshots commits it now, if another one has completed it.
        """
        newest = max(serials, key=lambda serial: serial or [])
        if serials.count(newest) == len(serials):
            return
        group = self._workers.group
        source = serials.index(newest)
        rows = states.broadcast(group, [*self._rows] if group.rank == source else None, source)
        pending = self._pending
        if pending is not None and pending.point.serial == newest:
            self._pending = pending._replace(rows=rows)
            self.commit()

    def _encoded(self) -> dict[int, bytes]:
        """Return the encoded variables of this rank and its neighbours at the safe point, by rank."""
        held = {rank: values.encode() for rank, values in self.held.items()}
        return held | {self._ranks.own: self._own.committed.encode()}

    @property
    def _is_beyond_step(self) -> bool:
        """Whether a run that resumes here leaves out the lines since the safe point, such as the start of an epoch."""
        is_within_step = self.point is not None and self.point.meeting != Meeting.BETWEEN_STEPS
        return self._status.is_between_steps or (is_within_step and self._status.present_step is None)

    def encoded_after_step(self) -> dict[int, bytes]:
        """Return the encoded variables of this rank and its neighbours as they are after the step, by rank.

        A missing rank has not come here, so it gets this rank's changes of what they have always had alike. Those are
        the variables that have never differed between the ranks.
        """
        present = self.present_values()
        shared_changes = {path: present.records[path] for path in self.changed_paths() - self.differing}
        held = {rank: values_of(values.encode()) for rank, values in self.held.items()}
        for values in held.values():
            values.records |= shared_changes
        return {rank: values.encode() for rank, values in (held | {self._ranks.own: present}).items()}

    def describe_lost_changes(self) -> str:
        """Return a clause for a message that names the variables whose latest changes a failed rank took with it.

        A checkpoint that is written without that rank lacks them. The clause is empty if there are none.
        """
        is_behind_backward = self.point is not None and self.point.meeting == Meeting.REDUCTION
        paths = self.changed_paths() if is_behind_backward or self._is_beyond_step else set[str]()
        if self._is_beyond_step:
            paths &= self.differing
        return LOST_CHANGES.format(paths=format_paths(sorted(paths))) if paths else ""

    def present_values(self, capture: Capture | None = None) -> RankValues:
        """Return this rank's committed variables with the changes of a capture applied, by default of a new one.

        This may wait for a device.
        """
        capture = capture or self.capture()
        with self._replay.unrecorded():
            finish_reads(capture.pending_reads(), self._member.communicator.read)
            return values_of(self._own.committed.encode(), capture.encode())

    def known_values(self, own_rank: int, wanted: Collection[int]) -> dict[int, torch.Tensor]:
        """Return the variables of the `wanted` ranks at the safe point, as far as this worker has them.

        This worker was `own_rank` there.
        """
        known = self.held | {own_rank: self._own.committed}
        return {rank: as_tensor(values.encode()) for rank, values in known.items() if rank in wanted}

    def note_uncarried(self, ranks: Collection[int]) -> None:
        """Count those large values of failed ranks as lost that are their own, and were not yet in a file."""
        self._has_given_values = True
        left_out = (path for rank in ranks if rank in self.held for path in self.held[rank].left_out)
        self._script.changes.lost.update(filter(self._own.is_carried, left_out))

    def changed_paths(self) -> set[str]:
        """Return the paths of the variables that have other values than at the safe point."""
        capture = self.capture()
        return self.present_values(capture).differing(self._own.committed, capture.paths)

    def paths_unlike(self, values: RankValues, paths: Collection[str]) -> set[str]:
        """Return those of the paths whose present value on this rank differs from that in `values`."""
        return self.present_values().differing(values, paths)

    def for_replacements(self, ranks: Sequence[int]) -> dict[str, Any]:
        """Gather what the replacements of these failed ranks need besides the weights; see `RankCatchUp`. Collective.

        That is their last snapshots of script variables, which variables differ between ranks, and the results of
        collectives, gradient norms and scheduler states recorded with or since those snapshots.
        """
        self.note_uncarried(ranks)
        present_capture = self.capture()
        capture = self._before_update or present_capture
        own_row = {
            "held": {rank: as_tensor(self.held[rank].encode()) for rank in ranks if rank in self.held},
            "differing": sorted(self.differing),
            "before_update": as_tensor(self.present_values(capture).encode()) if self._workers.group.rank < 2 else None,
        }
        rows = states.all_gather(self._workers.group, own_row)
        self.differing.update(path for row in rows for path in row["differing"])
        first, *second = (values_of(as_bytes(row["before_update"])) for row in rows[:2])
        # One survivor can't show that a value is the same on all ranks, unless it has changed and agreed before.
        shared = (
            {*capture.paths} - first.differing(second[0]) if second else {*capture.paths} & {*self._own.committed.paths}
        )
        return {
            "values": {rank: values for row in rows for rank, values in row["held"].items()},
            "of_survivor": as_tensor(self._own.committed.encode()),
            "differing": sorted(self.differing),
            "changed": sorted({*present_capture.paths, *self._own.committed.paths}),
            "before_update": rows[0]["before_update"],
            "shared": sorted(shared - self.differing),
            "is_shared_proven": bool(second),
            "lasting": self._own.suspects(),
            "at_wait": as_tensor(self.present_values(present_capture).encode()),
            "results": self.results,
            "norms": self.norms,
            "schedules": self.schedules.noted(),
        }

    def adopt(self, point: SafePoint | None, package: Mapping[str, Any]) -> None:
        """Adopt the survivors' snapshot position and their logged collective results, in a rank's replacement."""
        self.point = point
        self.results = [*package["results"]]
        self.norms = [*package["norms"]]
        self.differing = {*package["differing"]}
        self.schedules.adopt(package["schedules"])

    def share_again(self) -> None:
        """Exchange all committed variables with the neighbours, after replacements have joined. Collective.

        A further failure may come before the next meeting.
        """
        self._members = []  # forces a new choice of neighbours
        self._note_members()
        self._members = []  # and another one at the next meeting
        group = self._workers.group
        notes = group.exchange_notes(self._own.committed.encode(), self._ring.receivers, self._ring.senders)
        self.held = {rank: values_of(note) for rank, note in zip(self._sender_ranks, notes, strict=True)}

    # -- checkpoints -------------------------------------------------------------------------------------------

    def collect_through_group(self, *, at_safe_point: bool = False, earlier: Mapping[int, bytes] = {}) -> None:
        """Gather all ranks' script variables on the first worker for a checkpoint. Collective.

        They are the present ones, or with `at_safe_point` the last snapshots, which also cover failed ranks. `earlier`
        has those of `encoded_after_step`, if this worker has taken them before.
        """
        workers = self._workers
        missing = sorted({*range(self._ranks.size)} - {*map(self._ranks.rank_of, workers.ids)})
        known = earlier or (self.encoded_after_step() if at_safe_point and self._is_beyond_step else self._encoded())
        own_data = (
            known[self._ranks.own] if at_safe_point else self.present_values(self.capture(is_limited=False)).encode()
        )
        of_ranks = {rank: known[rank] for rank in missing if rank in known} | {self._ranks.own: own_data}
        self.for_checkpoint = {}
        if at_safe_point and workers.is_first and missing:
            self._warn_of_partial_comparison(missing, self._own.compared_in_part())
        group = workers.group
        gathered = {rank: as_tensor(data) for rank, data in of_ranks.items()}
        for child in group.position.children:  # along the tree, so that the first worker needs no link to all others
            gathered |= states.send_to(group, {}, child, [group.rank])
        if group.position.parent is None:
            self.for_checkpoint = gathered
        else:
            states.send_to(group, gathered, group.rank, [group.position.parent])

    def collect_through_files(self, folder: Path, patience_s: float) -> None:
        """Gather all ranks' last snapshots of script variables through files, as an error ends the job.

        Each worker calls this at its own time, and the one that saves waits for up to `patience_s`. If it lacks a rank
        even then, `for_checkpoint` is empty.
        """
        ranks = self._ranks
        known = self.encoded_after_step() if self._is_beyond_step else self._encoded()
        paths = {rank: folder / str(rank) for rank in range(ranks.size)}
        folder.mkdir(exist_ok=True)
        for rank in known.keys() & {ranks.own, *ranks.missing}:
            write_file(paths[rank], as_bytes(without_secrets(as_tensor(known[rank]))))
        deadline = Deadline(patience_s)
        while not (deadline.passed() or all(map(Path.exists, paths.values()))):
            time.sleep(POLL_S)
        known |= {rank: path.read_bytes() for rank, path in paths.items() if path.exists()}
        self.for_checkpoint = {rank: as_tensor(data) for rank, data in known.items() if len(known) == ranks.size}

    def restore_stored(self) -> None:
        """Go on with this rank's values of the checkpoint that the run resumes from."""
        if (stored := self.for_checkpoint.get(self._ranks.own)) is not None:
            values = values_of(as_bytes(stored))
            self._restore(values)
            self._warn_of_partial_comparison([self._ranks.own], self._overlooked_arrays(values))

    def restore(self, values: RankValues, paths: Collection[str] | None = None) -> None:
        """Set the script's variables to these values, or only those in `paths`.

        Without `paths`, the values are this rank's last snapshot, and a warning names any that may lack a change.
        """
        self._restore(values, paths)
        if paths is None:
            doubtful = [*self._own.compared_in_part(), *self._overlooked_arrays(values)]
            self._warn_of_partial_comparison([self._ranks.own], doubtful)

    def _overlooked_arrays(self, values: RankValues) -> list[str]:
        """Return the paths of large arrays whose changes the values may lack.

        Another rank has changed them, perhaps through `.data`, and the values say nothing of them.
        """
        changed = self._script.changes.changed_elsewhere - {*values.paths, *values.left_out}
        return [path for path in self._own.arrays_compared_in_part() if path in changed]

    def _warn_of_partial_comparison(self, ranks: Sequence[int], paths: Sequence[str]) -> None:
        """Warn that these ranks may lack a recent change in variables that are too large to be compared whole."""
        if paths:
            worker_log.warning(COMPARED_IN_PART.format(rank=", ".join(map(str, ranks)), paths=format_paths(paths)))

    def _restore(self, values: RankValues, paths: Collection[str] | None = None) -> None:
        with self._replay.unrecorded():
            self._script.changes.lost.update(self._own.restore(values, self._member.device, paths))

    def stored_files(self) -> dict[str, torch.Tensor]:
        """Return the files with the large values that `for_checkpoint` names."""
        of_ranks = (values_of(as_bytes(stored)) for stored in self.for_checkpoint.values())
        return value_files.files_of(record for values in of_ranks for record in values.records.values())

    def stored_paths(self) -> set[str]:
        """Return the paths of the variables that `for_checkpoint` has of any rank."""
        return {path for stored in self.for_checkpoint.values() for path in values_of(as_bytes(stored)).paths}
