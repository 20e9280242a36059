"""Rollback: repeat the steps that a faulty worker may have corrupted, and compare the weights with the old ones.

All workers restart for that, from an older checkpoint: see `core.restart`.

Early in a run no checkpoint may be needed: the script recreates the state of step 0, which its digest verifies.

That needs an unsharded model. Without an older checkpoint, with `step.once` or fast numerics, and in a script's second
training, the job only names the step from which the run is doubtful. For a rollback, all workers exit with status 71.
An agent whose only worker is faulty exits with status 1.
"""

import base64
from array import array
from dataclasses import asdict, replace
from pathlib import Path
from typing import NoReturn

from elaswave.core.member import Member
from elaswave.core.recheck.search import Search
from elaswave.core.restart import Request
from elaswave.core.wrong_results import note_left_out
from elaswave.run.event_fields import Reviewed, WentBack
from elaswave.run.events import Severity
from elaswave.run.telling import tell
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, read_manifest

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
        """Record the hash of the weights after a step, to compare it when the step is repeated after a rollback."""
        if not self._digests:
            self._first_step = step
        index = step - self._first_step
        if index >= 0:
            self._digests.extend([UNKNOWN] * (index + 1 - len(self._digests)))
            self._digests[index] = digest


class CorruptionRollback:
    """One worker's part in a rollback; its methods are collective over the members that have the state.

    Attributes:
        expelled_in: the step in which a faulty worker was found before this process started; 0 for none.
        search: the search for corrupted steps while steps are repeated; None otherwise.
        digests: the digest of the weights after each step. The old ones stay until the search is over, as it may roll
            back further.
    """

    def __init__(self, member: Member) -> None:
        """Start without a rollback, or resume the search for corrupted steps for which this process was restarted."""
        self._member = member
        request = member.restart.request
        review = request.review if request and not member.training_index else {}
        self.expelled_in: int = review.get("expelled_in", 0)
        self.search = Search(**review["search"]) if review else None
        self.digests = StepDigests(*review.get("digests", ()))

    # -- while the training runs -------------------------------------------------------------------------------

    def differs(self, step: int, digest: int) -> bool:
        """Return whether a repeated step has given other weights than before."""
        return self.digests.get(step) not in (UNKNOWN, digest)

    def record(self, step: int, digest: int) -> None:
        """Keep the digest of the weights after a step, to compare with if a rollback repeats that step."""
        if self._member.checkpoints.are_on or step <= UNSAVED_STEPS_MAX:
            self.digests.put(step, digest)

    def note_start(self, digest: int | None) -> None:
        """Record the digest of the initial state, or, after a rollback to step 0, compare it with the recorded one.

        `search` is set while steps are repeated to look for silent data corruption.

        `digest` is None if a restart of the script would not reproduce that state.
        """
        if self.search is None and digest is not None:
            self.digests.put(0, digest)
        elif self.search is not None and self.search.origin == 0:
            self.search = replace(self.search, has_other_start=digest != self.digests.get(0))

    def older_checkpoint(self, search: Search, distance: int = 0) -> str:
        """Return the path of an intact checkpoint for the next rollback, or `START`; empty if there is none.

        The rollback repeats steps that a faulty worker may have corrupted. `START` stands for the run's beginning.

        `distance` is how many steps it should go back; see `Search.next_origin`. Only one worker calls this.
        """
        checkpoints = self._member.checkpoints
        if not self._member.restart.is_possible or self._member.training_index or checkpoints.folder is None:
            return ""
        paths = [*folders.list_checkpoints(checkpoints.folder, checkpoints.run)]
        if checkpoints.origin is not None and (checkpoints.origin / MANIFEST_FILE).is_file():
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
        """End the search for corrupted steps; the worker that `speaks` tells the user which steps can be trusted.

        `first_wrong` is the first repeated step that gave other weights, if any. No further rollback follows.
        """
        self.search = None
        if not speaks:
            return
        is_proved = search.proves_origin(first_wrong)
        # `search.joined` is the last step without the faulty worker, and `search.origin` the step rolled back to.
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
        tell(
            self._member.recorder,
            Reviewed,
            message=message,
            severity=Severity.INFO if doubtful_from is None else Severity.WARNING,
            first_wrong=first_wrong,
            doubtful_from=doubtful_from,
        )
        if doubtful_from is not None:
            note_left_out(f"the weights may be corrupted from step {doubtful_from} on")

    # -- the workers that end ----------------------------------------------------------------------------------

    def ask(self, search: Search, checkpoint: str, num_workers: int, expelled_in: int, *, speaks: bool) -> None:
        """Write the request that all workers restart from `checkpoint`, to repeat the steps that may be corrupted.

        Args:
            num_workers: how many workers are started again.
            expelled_in: the step in which the last faulty worker was found.
            speaks: this worker tells the user.
        """
        member = self._member
        origin = 0 if checkpoint == START else _step_of(folders.parse_path(checkpoint))
        self.search = replace(search, origin=origin)
        request = Request(
            checkpoint="" if checkpoint == START else checkpoint,
            old_workers=[*member.world().members],
            num_workers=num_workers,
            review={"search": asdict(self.search), "expelled_in": expelled_in, "digests": self.digests.as_json()},
        )
        member.restart.ask(request)
        if speaks:
            message = f"rolls back: all workers restart, and repeat steps {origin + 1} to {search.last} to verify them"
            tell(
                member.recorder,
                WentBack,
                message=message,
                severity=Severity.WARNING,
                step=member.step,
                to=origin,
                epoch=member.entered_epoch,
            )

    def leave(self, *, removes_newer: bool) -> NoReturn:
        """End this process for the rollback's restart.

        With `removes_newer`, first delete newer checkpoints, so that no run resumes from them; they will be written
        again.
        """
        if removes_newer and self.search is not None:
            self._member.checkpoints.remove_after(self.search.origin)
        self._member.restart.end_process()


def _outcome_of(search: Search, first_wrong: int | None) -> str:
    """Return the words that tell the user what the repeated steps of a rollback have shown."""
    if search.origin == search.last:
        return "the steps before can't be computed again"
    if first_wrong is None:
        return f"steps {search.origin + 1} to {search.last} were right"
    return f"step {first_wrong} was the first corrupted one"


def _step_of(checkpoint: Path) -> int:
    return read_manifest(checkpoint).step  # the one that the run has resumed from may have any name
