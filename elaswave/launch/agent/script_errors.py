"""Errors of a script that the job outlives, but that must not end as a success.

A worker that fails is replaced, and the others compute its batches. Nobody repeats what it does after the last step,
such as saving the model. A task of the main worker in which the next one fails, too, is left undone. And a job of which
only one worker can start is not the job that was asked for.
"""

import zlib
from collections import Counter

from elaswave.launch.agent.local_ranks import LocalRanks, Rank
from elaswave.launch.worker.exit_report import ExitReport
from elaswave.run.run_folder import current_run_folder

REPORTS_MAX = 32


class ScriptErrors:
    """The exceptions with which the workers of one node have ended."""

    def __init__(self, ranks: LocalRanks) -> None:
        """Start collecting the workers' exceptions that must fail the job even if the training itself completes."""
        self._ranks = ranks
        self._start_errors: dict[int, str] = {}  # by local rank: its first process's error before any step
        self._errors_after_batches: dict[str, ExitReport] = {}  # by worker id
        self._main_errors: dict[int, ExitReport] = {}  # by local rank: the main worker's last such error
        self._undone_task: ExitReport | None = None  # a main worker's error that its replacement has repeated

    def add(self, rank: Rank, report: ExitReport) -> None:
        """Keep a worker's exception if it may later make the job count as failed, though the others go on.

        That holds for one before a rank's first step, and for one after a step's batches, in code that nobody repeats.
        """
        if not rank.is_replacement and report.step <= 0:
            self._start_errors[rank.local_rank] = report.error
        if report.computed_step >= 0 and not report.lacks_state:
            self._errors_after_batches[rank.process.worker_id] = report
            if len(self._errors_after_batches) > REPORTS_MAX:
                del self._errors_after_batches[next(iter(self._errors_after_batches))]
            if report.is_main:
                self._main_errors[rank.local_rank] = report
                if _has_come_before(report):
                    self._undone_task = report

    def note_given_up(self, rank: Rank, report: ExitReport) -> None:
        """Make the job count as failed if a given-up replacement has the same traceback as the main worker before it.

        The main worker's task after a step, such as a save, is then left undone. The replacement of a script's rank 0
        repeats that task while it catches up, so it fails there without being a member.
        """
        main_error = self._main_errors.get(rank.local_rank)
        if main_error is not None and report.lacks_state and report.is_main and report.trace == main_error.trace:
            self._undone_task = main_error

    def why_job_has_failed(self) -> str:
        """Return why the job counts as failed, once this node's workers have ended; empty if no error says so."""
        for worker_id, report in self._errors_after_batches.items():
            final_step = self._ranks.service.final_step_after(worker_id)
            # No later step has followed the error, so nobody has made up for the failed code, such as a save.
            if final_step is None or final_step == report.computed_step:
                return f"the script has failed after step {report.computed_step}: {report.error}"
        reports = self._errors_after_batches.values()
        main_error_counts = Counter((report.computed_step, report.error) for report in reports if report.is_main)
        for (step, error), times in main_error_counts.items():
            if times > 1:
                return f"{times} main workers in a row have failed after step {step}: {error}"
        if (task := self._undone_task) is not None:
            return f"the main worker and its replacement have failed after step {task.computed_step}: {task.error}"
        return self._why_one_is_left()

    def why_job_cannot_go_on(self) -> str:
        """Return an error if the whole job is down to the only worker that could start; otherwise an empty string.

        Call this after a rank was given up.
        """
        view = self._ranks.service.view
        active = self._ranks.active
        is_alone = len(active) == 1 and view is not None and view.worker_ids() == (active[0].process.worker_id,)
        return self._why_one_is_left() if is_alone else ""

    def _why_one_is_left(self) -> str:
        """Return an error if at most one worker of this node could start; otherwise an empty string."""
        if not self._start_errors:
            return ""
        trained = self._ranks.service.trained_ranks()
        errors = [error for local_rank, error in self._start_errors.items() if local_rank not in trained]
        if not errors or len(errors) < len(self._ranks) - 1:
            return ""
        return f"{len(errors)} of {len(self._ranks)} workers have failed before their first step: {errors[-1]}"


def _has_come_before(report: ExitReport) -> bool:
    """Mark a main worker's error in the run folder, and return whether one on any node has had it after this step."""
    name = f"main-error-after-step-{report.computed_step}-{zlib.crc32(ascii(report.error).encode()):x}"
    try:
        if (folder := current_run_folder()) is not None:
            (folder / name).touch(exist_ok=False)
    except OSError as error:
        return isinstance(error, FileExistsError)
    return False
