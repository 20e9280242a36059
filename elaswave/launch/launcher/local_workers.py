"""Supervises the worker processes of one node: restarts dead workers, or replaces them by spares.

Everything here runs in the agent's main thread, as the kernel kills a worker when the thread that started it ends.
"""

import inspect
import logging
import os
import secrets
import select
import socket
import subprocess
import tempfile
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from torch.distributed.elastic.multiprocessing.api import ProcessFailure, RunProcsResult, SubprocessContext
from torch.distributed.elastic.multiprocessing.subprocess_handler import SubprocessHandler, get_subprocess_handler

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.processes import kill_session, open_process
from elaswave.base.topology import View
from elaswave.control.protocol.messages import Failed
from elaswave.launch import bootstrap, exit_report
from elaswave.launch.arrival import EVERY_OPERATION, SPARE
from elaswave.launch.bootstrap import EXIT_DIFFERS, EXIT_FENCED, EXIT_ORPHAN, EXIT_REFUSED
from elaswave.launch.exit_report import ERROR_FILE, ExitReport
from elaswave.launch.launch_settings import JOURNAL
from elaswave.launch.launcher import copies, fork_server, started_script
from elaswave.launch.launcher.output import Destination, ErrorPrinter, WaitNotice, WorkerLogs
from elaswave.launch.launcher.started_script import PYTHON, StartedScript
from elaswave.launch.supervise import FAILURES_MAX, Action, Death, History, decide, describe_exit
from elaswave.launch.understudy import ADOPTION_SOCKET

if TYPE_CHECKING:
    from elaswave.control.service.node import NodeService


class WorkerHandler(SubprocessHandler):
    def __init__(self, env: dict[str, str], copy: socket.socket | None = None, **options: Any) -> None:
        """Start a worker; `env` gets its id, and also serves the processes that will take its place.

        `copy`: the connection of an understudy's copy, which is adopted in place of a new process.
        """
        self._copy = copy
        env |= {
            **bootstrap.worker_variables(os.environ),
            JOURNAL: _journal_path(),
            WORKER_ID: env.get(WORKER_ID) or new_worker_id(),
        }
        super().__init__(env=env, **options)

    def _popen(self, args: tuple[str, ...], env: dict[str, str]) -> Any:
        stdout = 1 if self._stdout is None else self._stdout.fileno()
        stderr = 2 if self._stderr is None else self._stderr.fileno()
        if self._copy is not None:
            variables = {name: env[name] for name in (WORKER_ID, ERROR_FILE) if name in env}
            return copies.adopt(self._copy, args, variables, stdout, stderr)
        if (forked := fork_server.fork(args, env, stdout, stderr)) is not None:
            return forked
        count = len(PYTHON)
        if args[:count] == PYTHON and (args[count] == "-m" or not args[count].startswith("-")):
            args = (*args[:count], "-m", started_script.__name__, *args[count:])  # its script begins like a forked one
        return super()._popen(args, env)


WORKER_ID = "ELASWAVE_WORKER_ID"

RETRY_START_S = 1.0
SPARE_WAIT_S = 3.0  # for one that has started with the workers, and is a little behind them

log = logging.getLogger("elaswave.launch")


@cache
def _journal_path() -> str:
    """Where the processes of this node find their journal: a file without a name, which ends with this agent."""
    with tempfile.TemporaryFile() as file:
        return f"/proc/{os.getpid()}/fd/{os.dup(file.fileno())}"


def new_worker_id() -> str:
    return secrets.token_hex(6)


@dataclass(slots=True)
class _Rank:
    worker_id: str
    joined: bool = False
    processes: int = 0  # number of replacements so far
    history: History = field(default_factory=History)
    is_replacement: bool = False
    start_s: float | None = None  # when to start its next process; None while it has one


@dataclass(slots=True)
class _Spare:
    worker_id: str
    handler: SubprocessHandler
    destination: Destination
    is_copy: bool  # of an understudy: it is ready in a moment


class LocalWorkers:
    """The worker processes of a torch process context, each supervised separately.

    `max_restarts` holds for each rank; `reason` is the first error after which one was not restarted. `spare_delay_s`:
    how long the members must have been unchanged before a spare is started, as its imports would slow down a recovery.
    The first spares start with the workers if the script is known to be elastic, so that they find the same files as
    these; otherwise as soon as the workers are members.
    """

    def __init__(
        self,
        context: SubprocessContext,
        service: "NodeService",
        max_restarts: int,
        spares: int,
        spare_delay_s: float,
        notice: WaitNotice,
    ) -> None:
        self._context = context
        self._service = service
        self._max_restarts = max_restarts
        self._now = SYSTEM.monotonic
        self._logs = WorkerLogs(context)
        self._script = StartedScript(next(iter(context.args.values()), ()))
        self._spares_wanted = spares if len(set(context.args.values())) == 1 else 0
        self._spare_delay_s = spare_delay_s
        self._spares: list[_Spare] = []
        self._copies = copies.Copies()
        self._adopts_copies = True
        self._spares_started = 0
        self._spare_history = History()
        self._job_failed = self._failed_at_the_end = False
        self._errors = ErrorPrinter()
        self.reason = ""
        self._notice = notice
        self._epoch, self._settled_s = -1, self._now()
        self._ranks: dict[int, _Rank] = {}
        for local_rank, handler in context.subprocess_handlers.items():
            rank = self._ranks[local_rank] = _Rank(context.envs[local_rank][WORKER_ID])
            service.expect(rank.worker_id, handler.proc.pid)

    def poll(self) -> RunProcsResult | None:
        """Handle dead workers and spares; returns a result once no local rank is running or will be restarted."""
        running = self._context._running_local_ranks
        for local_rank in sorted(running):
            self._check_rank(local_rank)
        if running:
            self._check_spares()
            service = self._service
            line = self._notice.next_line(self._now(), service.view, service.waits_for)
            if line and self.needs_job:
                log.warning("elaswave: %s", line)
            return None
        context = self._context
        context.close()
        failed = self._job_failed or self._failed_at_the_end
        if len(context._failures) < context.nprocs and not failed:  # at least one worker has finished the job
            values = dict.fromkeys(range(context.nprocs))
            return RunProcsResult(return_values=values, stdouts=context.stdouts, stderrs=context.stderrs)
        return RunProcsResult(failures=context._failures, stdouts=context.stdouts, stderrs=context.stderrs)

    @property
    def own_processes(self) -> bool:
        """Whether the script keeps its own processes, and joins no job: see `elaswave/launch/unedited/`."""
        return False

    @property
    def needs_job(self) -> bool:
        """Whether this node's processes depend on the job: they join it, or they need those of other nodes."""
        return True

    def others_go_on(self, view: View) -> bool:
        """Whether the job continues after this node has left it."""
        return bool(view.members)

    @property
    def _is_elastic(self) -> bool:
        """Whether the script will join the job, as far as that is known before it has."""
        return self._script.imports_elaswave

    def ask_to_end(self, number: int, deadline: Deadline) -> None:
        """Pass a signal on to processes that the script keeps, and wait for their end; members leave with the node."""

    def end_all(self) -> None:
        for local_rank in self._context._running_local_ranks:
            end(self._context.subprocess_handlers[local_rank])
        self._end_spares()

    def let_end(self, deadline: Deadline) -> None:
        """After the end of the job: let members exit by themselves, as they may save a last step, and kill the rest."""
        self._end_spares()
        self.end_newcomers()
        for local_rank in self._context._running_local_ranks:
            handler = self._context.subprocess_handlers[local_rank]
            words = exit_report.read(self._context.error_files[local_rank]) if wait_end(handler, deadline) else None
            if words is not None and words.trace:
                self._errors.show(f"local rank {local_rank} (pid {handler.proc.pid})", words)
        self.end_all()

    def end_newcomers(self) -> None:
        view = self._service.view
        for local_rank in self._context._running_local_ranks:
            rank = self._ranks[local_rank]
            if not rank.joined and (view is None or view.rank_of(rank.worker_id) is None):
                end(self._context.subprocess_handlers[local_rank])

    def start_all(self, service: "NodeService") -> None:
        self._service = service
        self._epoch = -1
        for local_rank in self._context._running_local_ranks:
            self._ranks[local_rank].start_s = self._now()

    def stop(self) -> None:
        """Kill the spares and end the tails; torch closes the ranks."""
        fork_server.stop()
        self._end_spares()
        self._copies.close()
        self._logs.stop()
        self._script.close()

    def _end_spares(self) -> None:
        for spare in self._spares:
            end(spare.handler)
        self._spares.clear()
        self._copies.drop()

    def _check_rank(self, local_rank: int) -> None:
        rank = self._ranks[local_rank]
        handler = self._context.subprocess_handlers[local_rank]
        if self._job_failed and not rank.joined:  # it is no member yet
            end(handler)
            self._record_failure(local_rank, handler.proc.pid, handler.proc.returncode, "the job has failed")
            self._context._running_local_ranks.discard(local_rank)
            return
        if rank.start_s is not None:
            waited_s = self._now() - rank.start_s
            if self._finished:
                self._context._running_local_ranks.discard(local_rank)
            elif waited_s >= 0 and not self._adopt_spare(local_rank, rank) and not self._spare_is_near(waited_s):
                self._start(local_rank, rank)
            return
        if not rank.joined and (view := self._service.view) is not None:
            rank.joined = view.rank_of(rank.worker_id) is not None
            if view.finished and rank.is_replacement and not rank.joined and rank.worker_id not in view.departed:
                end(handler)  # it may be far from the line at which it would learn that it comes too late
                self._context._running_local_ranks.discard(local_rank)
                return
        if (exit_code := _ended(handler)) is not None:
            self._handle_exit(local_rank, rank, exit_code)

    def _handle_exit(self, local_rank: int, rank: _Rank, exit_code: int) -> None:
        pid = self._context.subprocess_handlers[local_rank].proc.pid
        self._service.forget(rank.worker_id)
        words = exit_report.read(self._context.error_files[local_rank]) if exit_code else None
        death = Death(
            exit_code=exit_code,
            joined=rank.joined and (words is None or not words.lacks_state),
            finished=self._finished or (exit_code > 0 and self._service.has_finished(rank.worker_id)),
            raised=exit_report.failed_at_the_end(exit_code, words),
        )
        verdict = decide(death, rank.history, self._max_restarts)
        rank.history = verdict.history
        if words is not None and words.trace:
            self._errors.show(f"local rank {local_rank} (pid {pid})", words)
        if verdict.action is Action.DONE:
            self._context._running_local_ranks.discard(local_rank)
            return
        if words is None:
            why = self._service.why_killed(rank.worker_id)
            how = f"was ended: {why}" if why else f"died: {describe_exit(exit_code)}"
            log.warning("elaswave: local rank %d (pid %d) %s", local_rank, pid, how)
        elif exit_code == EXIT_REFUSED and rank.is_replacement and not rank.joined and self._service.error is None:
            log.warning("elaswave: local rank %d (pid %d) is not replaced any more: %s", local_rank, pid, words.error)
        elif exit_code == EXIT_DIFFERS:
            text = "elaswave: local rank %d (pid %d) is not replaced any more, as the new worker %s"
            log.warning(text, local_rank, pid, words.error)
        self._report(rank.worker_id, exit_code, words)
        self._job_failed = self._job_failed or (exit_code == EXIT_REFUSED and rank.joined)
        self._learn_from(words)
        is_hopeless = exit_code in (EXIT_REFUSED, EXIT_DIFFERS) or verdict.history.failures >= FAILURES_MAX
        if not is_hopeless and self._adopt_spare(local_rank, rank):
            return
        if verdict.action is Action.GIVE_UP:
            if words is not None and words.lacks_state and exit_code != EXIT_DIFFERS:
                log.warning("elaswave: local rank %d is not replaced any more: %s", local_rank, verdict.why)
            self._failed_at_the_end = self._failed_at_the_end or death.finished
            self._record_failure(local_rank, pid, exit_code, verdict.why, words)
            self._context._running_local_ranks.discard(local_rank)
            return
        rank.start_s = self._now() + verdict.delay_s
        if verdict.delay_s:
            log.warning("elaswave: local rank %d is crash-looping; restart in %.1f s", local_rank, verdict.delay_s)
        self._check_rank(local_rank)

    def _learn_from(self, words: ExitReport | None) -> None:
        """If a process has failed in its replay, so would its copies: the next begins anew, without shortcuts."""
        if words is not None and (words.is_replaying or words.is_on_host):
            self._adopts_copies = False
            for environment in self._context.envs.values():
                environment[EVERY_OPERATION] = "1"

    def _report(self, worker_id: str, exit_code: int, words: ExitReport | None) -> None:
        is_behind = words is not None and words.lacks_state and exit_code != EXIT_REFUSED
        if is_behind or exit_code in (EXIT_FENCED, EXIT_ORPHAN, EXIT_DIFFERS):
            return
        if words is None:
            error = f"it ended with {describe_exit(exit_code)}; see its messages above" if exit_code > 0 else ""
            words = ExitReport(error=error)
        details = {"worker_id": worker_id, "error": words.error, "step": words.step, "epoch": words.epoch}
        self._service.failed(Failed(**details, lasting=exit_code == EXIT_REFUSED))

    def _record_failure(
        self, local_rank: int, pid: int, exit_code: int, why: str, words: ExitReport | None = None
    ) -> None:
        failure = ProcessFailure(
            local_rank=local_rank, pid=pid, exitcode=exit_code, error_file=self._context.error_files[local_rank]
        )
        last_line = _last_line(self._context.stderrs[local_rank])
        failure.message = f"{describe_exit(exit_code)}: {why}" + (f"\n{last_line}" if last_line else "")
        self._context._failures[local_rank] = failure
        if words is None:
            log.error("elaswave: local rank %d (pid %d) is not restarted: %s", local_rank, pid, failure.message)
        self.reason = self.reason or (words.error if words is not None else failure.message)

    def _start(self, local_rank: int, rank: _Rank) -> None:
        rank.processes += 1
        destination = self._logs.for_restart(local_rank, rank.processes)
        rank.worker_id = new_worker_id()
        env = self._context.envs[local_rank]
        env[WORKER_ID] = rank.worker_id
        env["TORCHELASTIC_RESTART_COUNT"] = str(rank.processes)
        try:
            handler = self._spawn(local_rank, env, destination)
        except OSError as error:
            log.warning("elaswave: cannot start a worker for local rank %d: %s", local_rank, error)
            rank.start_s = self._now() + RETRY_START_S
            return
        self._set_process(local_rank, rank, handler, destination)
        self._service.expect(rank.worker_id, handler.proc.pid)

    def _set_process(self, local_rank: int, rank: _Rank, handler: SubprocessHandler, to: Destination) -> None:
        self._context.subprocess_handlers[local_rank] = handler
        self._logs.switch(local_rank, to)
        rank.joined = False
        rank.is_replacement = True
        rank.start_s = None

    def _spawn(
        self, local_rank: int, env: dict[str, str], to: Destination, copy: socket.socket | None = None
    ) -> SubprocessHandler:
        if env.get("TORCHELASTIC_ERROR_FILE"):
            env["TORCHELASTIC_ERROR_FILE"] = to.error_file
        self._script.tell(env)
        options: dict[str, Any] = {}
        if "numa_options" in inspect.signature(get_subprocess_handler).parameters:  # torch 2.9 and newer
            options["numa_options"] = getattr(self._context, "_numa_options", None)
        return WorkerHandler(
            entrypoint=str(self._context.entrypoint),
            args=self._context.args[local_rank],
            env=env,
            copy=copy,
            stdout=to.stdout,
            stderr=to.stderr,
            local_rank_id=local_rank,
            **options,
        )

    def _adopt_spare(self, local_rank: int, rank: _Rank) -> bool:
        """Make the spare that the service has activated for this rank, or activates now, its process."""
        activated = self._service.spare_pid_for(local_rank) if self._spares else None
        if activated is None:
            return False
        spare = next((spare for spare in self._spares if spare.worker_id == activated[1]), None)
        if spare is None:
            return False
        self._spares.remove(spare)
        self._spare_history = History()
        rank.worker_id = spare.worker_id
        spare.handler.local_rank_id = local_rank
        self._set_process(local_rank, rank, spare.handler, spare.destination)
        log.warning("elaswave: spare (pid %d) took over local rank %d", spare.handler.proc.pid, local_rank)
        return True

    @property
    def _spare_pids(self) -> list[int]:
        return [spare.handler.proc.pid for spare in self._spares]

    def _spare_is_near(self, waited_s: float) -> bool:
        """Whether a lost worker is replaced sooner by a spare that isn't ready yet than by a new process."""
        is_coming = self._adopts_copies and self._can_restart and self._copies.pending(self._spare_pids)
        is_training = self._service.view is not None and not self._service.view.paused
        return bool(is_coming) or any(
            spare.is_copy or (is_training and waited_s < SPARE_WAIT_S) for spare in self._spares
        )

    @property
    def _can_restart(self) -> bool:
        return any(rank.history.restarts < self._max_restarts for rank in self._ranks.values())

    @property
    def _finished(self) -> bool:
        """Whether a worker has committed the last step: lost workers are not replaced any more."""
        view = self._service.view
        return view is not None and view.finished

    def _check_spares(self) -> None:
        for spare in list(self._spares):
            if (exit_code := _ended(spare.handler)) is not None:
                self._handle_end_of_spare(spare, exit_code)
        while (copy := self._copies.take_ready(self._spare_pids)) is not None:
            with copy:
                if self._adopts_copies and self._can_restart and not self._finished:
                    self._start_spare(copy)
        if len(self._spares) < self._spares_wanted and self._is_spare_due():
            self._start_spare()

    def _handle_end_of_spare(self, spare: _Spare, exit_code: int) -> None:
        self._spares.remove(spare)
        self._service.forget(spare.worker_id)
        words = exit_report.read(spare.destination.error_file)
        if words is not None and words.trace and self._spare_history.failures:  # the next one may do better
            self._errors.show(f"a spare (pid {spare.handler.proc.pid})", words)
        self._learn_from(words)
        verdict = decide(Death(exit_code=exit_code, joined=False), self._spare_history, self._max_restarts)
        self._spare_history, self._settled_s = verdict.history, self._now()
        if verdict.action is Action.RESTART:
            return
        self._spares_wanted = 0
        is_unneeded = self._service.view is None or (not exit_code and self._service.has_finished(spare.worker_id))
        if words is not None and words.is_replaying:
            log.warning("elaswave: lost workers probably can't be replaced; a spare has ended: %s", words.error)
        elif not is_unneeded:
            log.warning("elaswave: spares end before they are activated; starting no more")

    def _is_spare_due(self) -> bool:
        view = self._service.view
        is_first = self._spares_started < self._spares_wanted
        if not self._can_restart or (self._adopts_copies and self._copies.pending(self._spare_pids)):
            return False
        if view is None:
            return is_first and self._is_elastic and not self.own_processes
        if view.paused or view.finished or not any(rank.joined for rank in self._ranks.values()):
            return False
        if view.epoch != self._epoch:
            self._epoch, self._settled_s = view.epoch, self._now()
        is_due = is_first or self._now() - self._settled_s >= self._spare_delay_s
        return is_due and not self._service.at_rest()

    def _start_spare(self, copy: socket.socket | None = None) -> None:
        self._spares_started += 1
        destination = self._logs.for_spare(self._spares_started)
        worker_id = new_worker_id()
        last = max(self._context.envs)  # scripts do more on rank 0
        env = {**self._context.envs[last], SPARE: "1", WORKER_ID: worker_id, ADOPTION_SOCKET: self._copies.socket_name}
        try:
            handler = self._spawn(last, env, destination, copy)
        except OSError as error:
            log.warning("elaswave: cannot start a spare: %s", error)
            self._settled_s = self._now()
            return
        self._spares.append(_Spare(worker_id, handler, destination, is_copy=copy is not None))
        self._service.expect(worker_id, handler.proc.pid)


def _ended(handler: SubprocessHandler) -> int | None:
    """The exit code of a process, None while it runs; also kills the processes that it has started."""
    process: subprocess.Popen[bytes] = handler.proc
    if process.returncode is None:
        if os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
            return None
        kill_session(process.pid)  # before it is reaped: until then its pid can't be reused
        process.wait()
        _close_files(handler)
    return process.returncode


def wait_end(handler: SubprocessHandler, deadline: Deadline) -> int | None:
    """Like `_ended`, once the process has ended or the deadline has passed."""
    if handler.proc.returncode is None and (descriptor := open_process(handler.proc.pid)) is not None:
        select.select([descriptor], [], [], deadline.left_s())
        os.close(descriptor)
    return _ended(handler)


def end(handler: SubprocessHandler) -> None:
    if _ended(handler) is None:
        kill_session(handler.proc.pid)
        handler.proc.wait()
        _close_files(handler)


def _close_files(handler: SubprocessHandler) -> None:
    for file in (handler._stdout, handler._stderr):
        if file is not None:
            file.close()


def _last_line(path: str) -> str:
    if path in ("", os.devnull):
        return ""
    try:
        with open(path, "rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(0, file.tell() - 4096))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    return lines[-1] if lines else ""
