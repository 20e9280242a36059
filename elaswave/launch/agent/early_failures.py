"""Decides on a fallback to plain torchrun when a script that never asked to be elastic fails in its first two steps.

Those steps are the job's probation, in which a failure may be elaswave's. A worker that commits the probation's last
step tells its agent. For the agents of other nodes, it also removes a file that marks the probation: that works on a
full disk, too.

A failure is an error, a crash, a hang or any exit status but 0. The second run has new interpreters, the frameworks'
own classes, and none of ElasWave's settings for deterministic kernels. Only `PYTHONHASHSEED`, the check after a restart
and the atomic `torch.save` stay. If the same error comes again, its traceback is shown only once.

The longer probation on GPUs is for errors, crashes and hangs. It also ends when NCCL has failed, at step 100, or at a
checkpoint by `checkpoint.every_steps`.
"""

import signal
from functools import partial
from pathlib import Path

from elaswave.base import outages, patient_reads
from elaswave.base.background_writes import background
from elaswave.base.files import write_result
from elaswave.base.processes import describe_exit
from elaswave.launch.agent.local_ranks import LocalRanks
from elaswave.launch.agent.worker_process import WorkerProcess
from elaswave.launch.bootstrap import EXIT_FENCED, EXIT_ORPHAN
from elaswave.launch.launch_settings import checkpoint_setting
from elaswave.launch.restarts.agent.rounds import EXTERNAL_SIGNALS
from elaswave.launch.worker.arrival import first_folder
from elaswave.launch.worker.exit_report import ExitReport
from elaswave.launch.worker.status import FALLBACK_STEPS_MAX
from elaswave.run.run_folder import PROBATION_FILE, end_probation, has_begun

ERROR_FILE = "first-error.txt"  # in the run folder


def suspicious_failure(exit_code: int, report: ExitReport | None, resume: str) -> ExitReport | None:
    """Return the error of a job's first failed worker if a run without elaswave might succeed and lose nothing.

    Otherwise return None. A fallback to plain torchrun loses nothing only in the job's first steps, and only if it has
    not resumed from a checkpoint. `resume` is the launcher's value of `checkpoint.resume`.
    """
    if report is None:
        was_ended = -exit_code in EXTERNAL_SIGNALS or exit_code in (EXIT_FENCED, EXIT_ORPHAN)
        return None if was_ended or resume else ExitReport(error=describe_exit(exit_code))
    may_resume = bool(resume) if report.has_resumed is None else report.has_resumed
    has_trained = report.step >= FALLBACK_STEPS_MAX and (report.steps_trained > 0 or not report.is_accumulating)
    may_be_nccl_error = report.awaits_nccl and bool(report.trace)  # a late refusal saves the state, and ends the job
    return None if may_resume or (has_trained and not may_be_nccl_error) or report.has_finished else report


class EarlyFailureWatch:
    """Tracks whether a job is still in its first two steps, and keeps its first failure there.

    Create it before the workers have trained.
    """

    def __init__(self, ranks: LocalRanks) -> None:
        """Start watching the job's first steps, in which a failure makes the script run again as under plain torchrun.

        A marker file in the run folder tells the agents of all nodes that the job is still in those steps.
        """
        self._ranks = ranks
        self._folder = first_folder()
        self._has_seen_failure = False
        self._first_failure: ExitReport | None = None
        self._has_file = False
        self._is_over = ranks.service.view is not None  # a guess, which `_create_file` corrects if the storage works
        outages.attempt(self._create_file, None)

    def _create_file(self) -> None:
        """Create the file that tells all agents that the job is in its first two steps, unless the job has begun."""
        self._is_over = self._folder is None or has_begun(self._folder)
        if self._folder is not None and not self._is_over:
            (self._folder / PROBATION_FILE).touch()
            self._has_file = True

    def _end_if_trained(self) -> None:
        """End the probation (the job's first steps) if a worker of this node has reported that it is past them."""
        self._is_over = self._is_over or any(rank.process.has_trained for rank in self._ranks)

    def _is_running(self) -> bool:
        """Return whether the job is in its first steps (probation), where a failure falls back to torchrun."""
        self._end_if_trained()
        if self._is_over or self._folder is None:
            return False
        return not self._has_file or outages.attempt(partial(patient_reads.exists, self._folder / PROBATION_FILE), True)

    def note_exit(self, process: WorkerProcess, exit_code: int, report: ExitReport | None) -> None:
        """Note a worker's exit, and keep its error if it is the job's first and may have been caused by elaswave.

        Later failures may just follow from the first.
        """
        self._end_if_trained()  # now, as the worker's report is lost when its process is replaced
        if exit_code and not self._has_seen_failure:
            self._has_seen_failure = True
            if process.marks.has_become_elastic:
                is_killed = report is None and exit_code == -signal.SIGKILL
                if is_killed and (why := self._ranks.service.why_killed(process.worker_id)):  # for a hang
                    report = ExitReport(error=f"a worker was ended: {why}")
                self._first_failure = suspicious_failure(exit_code, report, checkpoint_setting("resume"))

    def note_end_of_job(self, error: str) -> None:
        """Take the job's error as the first failure if this node has seen none: only other nodes may have failed."""
        if not self._has_seen_failure:
            # The job's error is treated like that of a worker with exit code 1.
            self._first_failure = suspicious_failure(1, ExitReport(error=error), checkpoint_setting("resume"))

    def concerns_workers(self) -> bool:
        """Return whether the job is in its first steps, and elaswave has made this node's script elastic unasked."""
        is_any_elastic = any(rank.process.marks.has_become_elastic for rank in self._ranks)
        return (self._first_failure is not None or is_any_elastic) and self._is_running()

    def fail(self) -> tuple[ExitReport, Path] | None:
        """Return the first error of a job that has failed in its first steps, and the file it is saved to; else None.

        Call this when the job is about to end with an error.
        """
        failure = self._first_failure
        if failure is None or self._folder is None or not self._is_running():
            return None
        self._first_failure = None
        path = self._folder / ERROR_FILE
        text = failure.trace or f"{failure.error}\n"
        background.write(path, partial(write_result, path, text), retries=True)
        return failure, path

    def close(self) -> None:
        outages.attempt(partial(end_probation, self._folder), None)
