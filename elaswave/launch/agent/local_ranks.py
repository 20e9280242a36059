"""The ranks of one node and their processes, kept in step with torch's process context and the node's service.

Nothing is decided here: `local_workers` and `restart_coordinator` say which rank gets a new process, and when.
"""

import socket
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, cast

from torch.distributed.elastic.multiprocessing.api import ProcessFailure, RunProcsResult, SubprocessContext

from elaswave.base import outages
from elaswave.base.clock import SYSTEM
from elaswave.base.log import agent_log
from elaswave.base.processes import describe_exit
from elaswave.launch import write_sandbox
from elaswave.launch.agent.output import ErrorPrinter, OutputPaths, WorkerLogs, last_line
from elaswave.launch.agent.program import Program
from elaswave.launch.agent.worker_process import WorkerProcess, kill_together
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.restarts.policy import RestartHistory
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.exit_report import ERROR_FILE, ExitReport
from elaswave.run.telling import tell_warning

if TYPE_CHECKING:
    from elaswave.control.service.node import NodeService

RETRY_START_S = 1.0
SETUPS_WITH_HIDDEN_FILES = 2  # that may fail, before one process finds what the job has written


@dataclass(slots=True, eq=False)
class Rank:
    local_rank: int
    process: WorkerProcess  # the newest one, which may have ended
    environment: dict[str, str]  # torchrun's variables for its processes
    has_joined: bool = False  # its process has been in a view
    job_rank: int | None = None  # its process's global rank in that view
    is_replacement: bool = False  # its process is not its first
    restart_count: int = 0  # spares that have taken it over don't count
    restart_at_s: float | None = None  # when to start its next process; None while it has one
    successor_variables: dict[str, str] = field(default_factory=dict)  # if its process is to be the main worker
    failed_setups: int = 0  # new processes in a row whose script has failed before its first step
    history: RestartHistory = field(default_factory=RestartHistory)
    earlier_processes: list[WorkerProcess] = field(default_factory=list)  # that lingered when a spare took over

    @property
    def lingering(self) -> list[WorkerProcess]:
        """Its processes that have ended, but that the kernel has not removed; they may still have its GPU."""
        return [process for process in (*self.earlier_processes, self.process) if process.child.lingers()]


class LocalRanks:
    """All ranks of this node; iterating gives them in order.

    Attributes:
        service: this node's service; another one after the node has joined its job anew.
        error_printer: shows each error of the script once.
    """

    def __init__(self, context: SubprocessContext, program: Program, service: NodeService) -> None:
        """Take over the worker processes that torchrun has started on this node, and expect each to join the job."""
        self.service = service
        self.error_printer = ErrorPrinter()
        self.logs = WorkerLogs(context)
        self._context = context
        self._program = program
        self._ranks = [
            Rank(local_rank, cast("WorkerProcess", process), context.envs[local_rank])
            for local_rank, process in sorted(context.subprocess_handlers.items())
        ]
        for rank in self._ranks:
            self.expect_to_join(rank.process)

    def __iter__(self) -> Iterator[Rank]:
        return iter(self._ranks)

    def __len__(self) -> int:
        return len(self._ranks)

    @property
    def active(self) -> list[Rank]:
        """The ranks that have a process, or will get one."""
        return [rank for rank in self._ranks if rank.local_rank in self._context._running_local_ranks]

    @property
    def have_same_command(self) -> bool:
        """Whether any process could take any rank: torchrun may put the local rank into the arguments."""
        return len(set(self._context.args.values())) == 1

    @property
    def is_job_finished(self) -> bool:
        """Whether a worker has committed the last step: lost workers are not replaced any more."""
        view = self.service.view
        return view is not None and view.finished

    @property
    def mailboxes(self) -> list[Mailbox]:
        """The mailbox of the newest process of each rank."""
        return [rank.process.mailbox for rank in self._ranks]

    def exit_report(self, rank: Rank) -> ExitReport | None:
        return exit_report.read(rank.process.mailbox)

    def is_out_of_memory(self, process: WorkerProcess) -> bool:
        """Return whether the kernel has killed a process for lack of memory."""
        return self.service.oom_kills.has_killed(process.worker_id, process.exit_code)

    def describe_exit(self, process: WorkerProcess) -> str:
        assert process.exit_code is not None
        return describe_exit(process.exit_code, is_out_of_memory=self.is_out_of_memory(process))

    def warn(self, message: str) -> None:
        """Print a warning on the console, and record it in the run's events."""
        tell_warning(self.service.recorder, message)

    # -- starting ----------------------------------------------------------------------------------------------

    def restart(self, rank: Rank) -> None:
        """Start a new process for a rank; if that fails, or its GPU isn't free, schedule another try."""
        if rank.lingering:
            rank.restart_at_s = SYSTEM.monotonic()
            return
        rank.restart_count += 1
        rank.environment["TORCHELASTIC_RESTART_COUNT"] = str(rank.restart_count)
        destination = self.logs.for_restart(rank.local_rank, rank.restart_count)
        # The job's files are normally hidden from a replacement's setup. After repeated failures, try with them.
        files = {write_sandbox.PRESENT_VARIABLE: "1"} if rank.failed_setups == SETUPS_WITH_HIDDEN_FILES else {}
        try:
            process = self.start_process(rank, rank.successor_variables | files, destination)
        except OSError as error:
            agent_log.warning("cannot start a worker for local rank %d: %s", rank.local_rank, error)
            rank.restart_at_s = SYSTEM.monotonic() + RETRY_START_S
            return
        self.assign(rank, process, destination)

    def start_process(
        self, template: Rank, variables: Mapping[str, str], destination: OutputPaths, copy: socket.socket | None = None
    ) -> WorkerProcess:
        """Start a process with the command and environment of the rank `template`, plus `variables`; raises OSError.

        Its output goes to `destination`. With `copy`, the connection of a former spare's fork, that fork is adopted
        instead.
        """
        environment = {**template.environment, **variables}
        if environment.get(ERROR_FILE):
            environment[ERROR_FILE] = destination.error_file
        process = WorkerProcess(
            self._program,
            environment,
            copy,
            entrypoint=str(self._context.entrypoint),
            args=self._context.args[template.local_rank],
            stdout=destination.stdout,
            stderr=destination.stderr,
            local_rank_id=template.local_rank,
            numa_options=self._context._numa_options,
        )
        self.expect_to_join(process)
        return process

    def assign(self, rank: Rank, process: WorkerProcess, destination: OutputPaths) -> None:
        """Make a running process the process of a rank."""
        process.local_rank_id = rank.local_rank
        self._context.subprocess_handlers[rank.local_rank] = process
        self.logs.switch(rank.local_rank, destination)
        rank.earlier_processes = rank.lingering
        rank.process = process
        rank.has_joined = False
        rank.is_replacement = True
        rank.restart_at_s = None

    def expect_to_join(self, process: WorkerProcess) -> None:
        """Tell the node's service to wait for this process to join, and to end it if that takes too long."""
        self.service.expect(process.worker_id, process.pid)

    def reactivate(self, rank: Rank) -> None:
        """Undo `retire` and forget the rank's failure, so that it gets a process when all ranks start again."""
        self._context._running_local_ranks.add(rank.local_rank)
        self._context._failures.pop(rank.local_rank, None)
        self.report_retired()

    # -- ending ------------------------------------------------------------------------------------------------

    def kill_all(self) -> None:
        kill_together([rank.process for rank in self.active])

    def retire(self, rank: Rank) -> None:
        """Mark a rank as inactive, so that it gets no further process."""
        self._context._running_local_ranks.discard(rank.local_rank)
        self.report_retired()

    def report_retired(self) -> None:
        """Tell the node's service which local ranks get no further process, so that nobody waits for them."""
        local_ranks = frozenset(rank.local_rank for rank in self._ranks)
        self.service.set_retired(local_ranks - self._context._running_local_ranks)

    def give_up(self, rank: Rank, why: str) -> str:
        """Stop restarting a rank whose process has failed, record that failure for torchrun, and return its message."""
        exit_code = rank.process.exit_code
        assert exit_code is not None
        failure_of = partial(ProcessFailure, local_rank=rank.local_rank, pid=rank.process.pid, exitcode=exit_code)
        error_file = self._context.error_files[rank.local_rank]
        failure = outages.attempt(partial(failure_of, error_file=error_file), None) or failure_of(error_file="")
        lines = f"{self.describe_exit(rank.process)}: {why}", last_line(self._context.stderrs[rank.local_rank])
        failure.message = "\n".join(filter(None, lines))
        self._context._failures[rank.local_rank] = failure
        self.retire(rank)
        return failure.message

    def close(self, *, has_job_failed: bool) -> RunProcsResult:
        """Close torch's process context once no rank is active, and return the result for torchrun.

        The result is a failure if `has_job_failed`, or if every rank has failed; one rank that has finished the job is
        enough.
        """
        context = self._context
        context.close()
        if has_job_failed or len(context._failures) == context.nprocs:
            return RunProcsResult(failures=context._failures, stdouts=context.stdouts, stderrs=context.stderrs)
        return_values = dict.fromkeys(range(context.nprocs))
        return RunProcsResult(return_values=return_values, stdouts=context.stdouts, stderrs=context.stderrs)
