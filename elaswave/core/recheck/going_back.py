"""Rollback: repeat the steps that a faulty worker may have corrupted, and compare the weights with the old ones.

The script's own state must roll back, too: its counters, schedulers and hooks. A resume does that, as it replays the
journal of its checkpoint. So all workers exit, their agents restart them, and they resume. A file in the run folder
tells them from where, until they have committed a step.

Early in a run no checkpoint may be needed: the script recreates the state of step 0, which its digest verifies.
"""

import base64
import json
import sys
from array import array
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NoReturn

from elaswave.base.clock import Deadline
from elaswave.base.files import write_file
from elaswave.base.topology import View
from elaswave.core.member import Member
from elaswave.core.recheck.messages import tell_user
from elaswave.core.recheck.search import Search
from elaswave.errors import DeadlineExceeded
from elaswave.launch.bootstrap import EXIT_GOES_BACK
from elaswave.run.event_fields import Left, Reviewed, WentBack
from elaswave.run.events import GOES_BACK
from elaswave.run.run_folder import GOING_BACK_FILE
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage

UNKNOWN = 0
START = "start"  # in place of the path of a checkpoint
UNSAVED_STEPS_MAX = 4096  # whose digests are kept in a run without checkpoints


class StepDigests:
    """The digest of the weights after each step, in 8 bytes."""

    def __init__(self, first_step: int = 0, encoded: str = "") -> None:
        self._first_step = first_step
        self._digests = array("Q", base64.b64decode(encoded))

    def as_json(self) -> tuple[int, str]:
        return self._first_step, base64.b64encode(self._digests).decode()

    def get(self, step: int) -> int:
        index = step - self._first_step
        return self._digests[index] if 0 <= index < len(self._digests) else UNKNOWN

    def put(self, step: int, digest: int) -> None:
        if not self._digests:
            self._first_step = step
        index = step - self._first_step
        if index >= 0:
            self._digests.extend([UNKNOWN] * (index + 1 - len(self._digests)))
            self._digests[index] = digest


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """What the exiting workers tell their restarted successors."""

    search: Search
    checkpoint: str  # empty for the script's start
    old_workers: Sequence[str]  # ids of the workers that exit
    num_workers: int  # that are restarted
    expelled_in: int  # the step in which the faulty worker was found
    digests: tuple[int, str]

    def has_all_workers(self, view: View) -> bool:
        return len({*view.worker_ids()} - {*self.old_workers}) >= self.num_workers


class GoingBack:
    """One worker's part in a rollback; its methods are collective over the members that have the state.

    Attributes:
        request: the one for which this process was started, until it has committed a step.
        search: while steps are repeated.
        digests: the old ones stay until the search is over, as it may roll back further.
    """

    def __init__(self, member: Member) -> None:
        self._member = member
        self._path = member.run_folder / GOING_BACK_FILE if member.run_folder and not member.training_index else None
        self.request = self._read_request()
        self.search = self.request.search if self.request else None
        self.digests = StepDigests(*self.request.digests) if self.request else StepDigests()

    # -- while the training runs -------------------------------------------------------------------------------

    def differs(self, step: int, digest: int) -> bool:
        """Whether a repeated step has given other weights than before."""
        return self.digests.get(step) not in (UNKNOWN, digest)

    def record(self, step: int, digest: int) -> None:
        if self._member.checkpoints.are_on or step <= UNSAVED_STEPS_MAX:
            self.digests.put(step, digest)

    def note_start(self, digest: int | None) -> None:
        """Record the digest of the initial state; None if a restart of the script would not reproduce it."""
        if self.search is None and digest is not None:
            self.digests.put(0, digest)
        elif self.search is not None and self.search.origin == 0:
            self.search = replace(self.search, has_other_start=digest != self.digests.get(0))

    def older_checkpoint(self, search: Search, distance: int = 0) -> str:
        """The path of an intact checkpoint for the next rollback, or `START`; empty for none. One worker calls this."""
        checkpoints = self._member.checkpoints
        if self._path is None or checkpoints.folder is None or self._member.client.fileno() is None:
            return ""
        paths = [*folders.list_checkpoints(checkpoints.folder, checkpoints.run)]
        if checkpoints.origin is not None and (checkpoints.origin / folders.MANIFEST_FILE).is_file():
            paths.append(checkpoints.origin)
        by_step = {_step_of(path): str(path) for path in paths if folders.run_of(path) is not None}
        knows_all_steps = self.digests.get(0) != UNKNOWN and (checkpoints.are_on or search.last <= UNSAVED_STEPS_MAX)
        if knows_all_steps and search.is_worth_starting_over(distance, self._member.config.checkpoint.every_steps):
            by_step[0] = START
        while (step := search.next_origin(by_step, distance)) is not None:
            path = by_step.pop(step)
            if path == START or not report_damage(Path(path)):
                return path
        return ""

    def conclude(self, search: Search, first_wrong: int | None, *, speaks: bool) -> None:
        """End the search: no further rollback follows."""
        self.search = None
        if not speaks:
            return
        is_proved = search.proves_origin(first_wrong)
        doubtful_from = None if is_proved else search.joined + 1
        if search.has_other_start:
            doubtful_from = 1
            message = (
                "the script has begun with other weights, seeds or steps than the first time, so no step can be "
                "compared. If it draws them at random, this new run is right; if it reads them from files that the "
                "old steps have written, all steps may be corrupted"
            )
        elif is_proved:
            message = f"{_outcome_of(search, first_wrong)}; all steps are right now"
        else:
            message = (
                f"{_outcome_of(search, first_wrong)}; steps {doubtful_from} to {search.origin} may be corrupted, as "
                "there is no older checkpoint to roll back to. To be sure, repeat the run, and compare both with "
                "`elaswave verify`"
            )
        self._member.recorder.emit(Reviewed, message=message, first_wrong=first_wrong, doubtful_from=doubtful_from)
        tell_user(message)

    # -- the workers that end ----------------------------------------------------------------------------------

    def ask(self, search: Search, checkpoint: str, num_workers: int, expelled_in: int, *, speaks: bool) -> None:
        """Write the request for the next rollback; every worker does, as any may fail."""
        member = self._member
        assert self._path is not None
        origin = 0 if checkpoint == START else _step_of(folders.parse_path(checkpoint))
        self.search = replace(search, origin=origin)
        request = Request(
            search=self.search,
            checkpoint="" if checkpoint == START else checkpoint,
            old_workers=[*member.world().members],
            num_workers=num_workers,
            expelled_in=expelled_in,
            digests=self.digests.as_json(),
        )
        write_file(self._path, json.dumps(asdict(request)))
        if speaks:
            message = f"rolls back: all workers restart, and repeat steps {origin + 1} to {search.last} to verify them"
            member.recorder.emit(WentBack, message=message, step=member.step, to=origin, epoch=member.entered_epoch)
            tell_user(message)

    def leave(self, *, removes_newer: bool) -> NoReturn:
        """Delete newer checkpoints, so that no run resumes from them; they will be written again."""
        if removes_newer and self.search is not None:
            self._member.checkpoints.remove_after(self.search.origin)
        self._end_process()

    def follow_others(self) -> None:
        """In a recovery: exit, if the others have rolled back while this worker was interrupted or had no state."""
        if self._read_request() not in (None, self.request):
            self._end_process()

    def _end_process(self) -> NoReturn:
        member = self._member
        member.client.depart()
        member.has_left = True
        member.recorder.emit(Left, step=member.step, reason=GOES_BACK)
        sys.exit(EXIT_GOES_BACK)

    # -- the workers that are started for them -----------------------------------------------------------------

    def _read_request(self) -> Request | None:
        if self._path is None:
            return None
        try:
            values = json.loads(self._path.read_text())
        except FileNotFoundError:
            return None
        return Request(**values | {"search": Search(**values["search"]), "digests": tuple(values["digests"])})

    def await_others(self) -> None:
        """Wait for all restarted workers, as in a new job: a model may be too large for the first few."""
        if self.request is None:
            return
        member = self._member
        member.has_committed_step = False
        deadline = Deadline(member.config.elasticity.wait_for_workers_s, member.recorder.clock)
        with suppress(DeadlineExceeded):
            while not any(map(self.request.has_all_workers, member.newer_views)):
                member.client.wait_view(member.newest_epoch(), deadline)
        member.views.agreed_next = next(
            filter(self.request.has_all_workers, member.newer_views), member.client.newest_view
        )

    def note_commit(self) -> None:
        if self.request is not None and self._path is not None:
            self.request = None
            self._path.unlink(missing_ok=True)


def _outcome_of(search: Search, first_wrong: int | None) -> str:
    if search.origin == search.last:
        return "the steps before can't be computed again"
    if first_wrong is None:
        return f"steps {search.origin + 1} to {search.last} were right"
    return f"step {first_wrong} was the first corrupted one"


def _step_of(checkpoint: Path) -> int:
    return folders.read_manifest(checkpoint).step  # the one that the run has resumed from may have any name
