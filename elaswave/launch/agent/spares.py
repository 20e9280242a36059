"""The spares of one node: when they are started, when copies of an understudy are adopted, and who takes a rank."""

import os
import socket
from collections.abc import Callable
from dataclasses import dataclass

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.log import Notices, agent_log
from elaswave.launch.agent.copies import CopyListener
from elaswave.launch.agent.local_ranks import LocalRanks, Rank
from elaswave.launch.agent.memory_guard import MemoryGuard
from elaswave.launch.agent.output import OutputPaths
from elaswave.launch.agent.worker_process import WorkerProcess, kill_together
from elaswave.launch.restarts.policy import Action, RestartHistory, WorkerEnd, decide
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.arrival import SPARE
from elaswave.launch.worker.exit_report import ExitReport
from elaswave.launch.worker.gpu_claim import WAITS_EARLY
from elaswave.launch.worker.understudy import ADOPTION_SOCKET

DELAY_VARIABLE = "ELASWAVE_SPARE_DELAY_S"
DEFAULT_DELAY_S = 3.0
"""How long the members must have been unchanged before a spare is started, as its imports would slow a recovery."""
READY_WITHIN_S = 3.0  # a lost rank waits this long for a spare that has started with the workers, and is a bit behind
ROOM_CHECK_S = 2.0  # between two tries to find room for a spare
WITHOUT_STANDBY = "Failed workers are replaced by new processes, which takes longer"


@dataclass(frozen=True, slots=True)
class _Spare:
    process: WorkerProcess
    destination: OutputPaths
    is_copy: bool  # of an understudy: it is ready in a moment


class Spares:
    """Keeps `wanted_count` spares running, while any rank has restarts left and the memory has room for them."""

    def __init__(self, ranks: LocalRanks, wanted_count: int, max_restarts: int) -> None:
        """Prepare to keep `wanted_count` spares, or none if the ranks have different commands; `poll` starts them."""
        self._ranks = ranks
        self._wanted_count = wanted_count if ranks.have_same_command else 0
        self._max_restarts = max_restarts
        self._delay_s = float(os.environ.get(DELAY_VARIABLE, DEFAULT_DELAY_S))
        self._spares: list[_Spare] = []
        self._copies = CopyListener()
        self._adopts_copies = True  # whether the fork that an activated spare leaves becomes the next spare
        self._wait_early = False  # whether standbys wait for their rank, and so their GPU, at the framework's import
        self._started_count = 0
        self._history = RestartHistory()  # since a spare has last taken a rank
        self._view_epoch = -1
        self._last_change_s = SYSTEM.monotonic()
        self._guard = MemoryGuard(lambda worker_id: ranks.service.has_local_rank(worker_id))
        self._next_room_check = Deadline(0.0)
        self._waits_for_measure = False  # memory was short: start no spare until the workers' size is known
        self._notices = Notices()

    def poll(self, will_script_join: Callable[[], bool]) -> None:
        """Handle spares that have ended, and start or adopt new ones.

        The first ones start with the workers if `will_script_join` the job, so that they find the same files as these;
        otherwise as soon as the workers are members. Where memory is scarce, they wait until the workers have trained.
        """
        self._guard.note_training(self._workers)
        exit_codes = [(spare, spare.process.poll()) for spare in self._spares]
        self._reap_killed_by_guard()  # after the poll, so that no such kill counts as a failure
        for spare, exit_code in exit_codes:
            if spare in self._spares and exit_code is not None:
                self._handle_exit(spare, exit_code)
        while (copy := self._copies.take_ready(self._spare_pids)) is not None:
            with copy:
                if self._adopts_copies and self._has_restarts_left and not self._ranks.is_job_finished:
                    self._start_if_room(copy)
        if len(self._spares) < self._wanted_count and self._is_next_due(will_script_join):
            self._start_if_room()

    def take_over(self, rank: Rank) -> bool:
        """Let a hot spare take over a rank whose process has ended; return False if no spare is ready.

        The node's service chooses the spare, and may have activated it already. Only such a spare gets a rank whose
        process lingers: it knows that process, and keeps off the GPU while that is there.
        """
        service = self._ranks.service
        if rank.lingering and not any(service.has_local_rank(spare.process.worker_id) for spare in self._spares):
            return False
        activated = service.spare_pid_for(rank.local_rank) if self._spares else None
        if activated is None:
            return False
        _, worker_id = activated
        spare = next((spare for spare in self._spares if spare.process.worker_id == worker_id), None)
        if spare is None:
            return False
        self._remove(spare)
        self._history = RestartHistory()
        self._ranks.assign(rank, spare.process, spare.destination)
        agent_log.debug("standby (pid %d) took over local rank %d", spare.process.pid, rank.local_rank)
        return True

    def is_worth_waiting_for(self, waited_s: float) -> bool:
        """Return whether a spare that isn't ready yet would replace a failed worker sooner than a new process."""
        if self._has_restarts_left and self._is_copy_pending():
            return True
        view = self._ranks.service.view
        is_training = view is not None and not view.paused
        return any(spare.is_copy or (is_training and waited_s < READY_WITHIN_S) for spare in self._spares)

    def note_failure(self, report: ExitReport | None) -> None:
        """Change how later spares start after a failure that may come from running in a fork, or without a GPU.

        `report` is the failed process's. A replay is a spare's repetition of the steps that the others have done.

        After an error in a replay, forks of spares are not adopted any more. After an error without a GPU, standbys
        wait for their rank at the framework's import.
        """
        if report is None:
            return
        if report.is_replaying and report.trace:
            self._adopts_copies = False
        if report.lacks_gpu and not self._wait_early:
            self._wait_early = True
            agent_log.warning("standbys now wait at the framework's import, before their data: %s", report.error)
            self.end_doomed()

    def end_doomed(self) -> None:
        """Kill the running spares, when they are known to fail as a worker has just done.

        Each would cost the rank that it takes a restart.
        """
        worker_ids = [spare.process.worker_id for spare in self._spares]
        self.kill_all()
        for worker_id in worker_ids:
            self._ranks.service.forget(worker_id)

    def start_no_more(self) -> None:
        """Stop starting and adopting spares for good; the running ones stay."""
        self._wanted_count = 0
        self._adopts_copies = False

    def forget_view(self) -> None:
        """Forget the last view that was seen, as the node has joined its job anew."""
        self._view_epoch = -1

    def kill_all(self) -> None:
        """Kill this node's spare workers, and drop the forks that were announced as the next spares."""
        kill_together([spare.process for spare in self._spares])
        for spare in self._spares[::-1]:
            self._remove(spare)
        self._copies.drop_all()

    def close(self) -> None:
        self.kill_all()
        self._copies.close()
        self._guard.close()

    def _remove(self, spare: _Spare) -> None:
        self._spares.remove(spare)
        self._guard.release(spare.process)

    @property
    def _workers(self) -> list[WorkerProcess]:
        return [rank.process for rank in self._ranks.active if rank.process.exit_code is None]

    @property
    def _spare_pids(self) -> list[int]:
        return [spare.process.pid for spare in self._spares]

    @property
    def _has_restarts_left(self) -> bool:
        return any(rank.history.restarts < self._max_restarts for rank in self._ranks)

    def _is_copy_pending(self) -> bool:
        """Return whether a spare that has taken a rank will leave a fork of itself to be adopted as the next spare."""
        return self._adopts_copies and bool(self._copies.pending(self._spare_pids))

    def _reap_killed_by_guard(self) -> None:
        """Clean up the spares that the memory guard has killed to make room for the workers; that is no failure."""
        ended = self._guard.take_ended()
        for spare in [spare for spare in self._spares if spare.process in ended]:
            spare.process.kill()
            self._remove(spare)
            self._ranks.service.forget(spare.process.worker_id)
        self._waits_for_measure |= bool(ended)
        if room := next(filter(None, ended.values()), None):
            self._give_up_for_memory(f"the standby was ended to leave the workers their memory, as {room.describe()}")

    def _give_up_for_memory(self, problem: str) -> None:
        self.start_no_more()
        self._ranks.warn(f"{problem}; this node starts no other. {WITHOUT_STANDBY}")

    def _handle_exit(self, spare: _Spare, exit_code: int) -> None:
        """Clean up after a spare that has ended without a rank, and start no more if the restart policy says so."""
        service = self._ranks.service
        self._remove(spare)
        service.forget(spare.process.worker_id)
        if self._ranks.is_out_of_memory(spare.process):
            self._give_up_for_memory(f"the kernel has killed the standby (pid {spare.process.pid}) for lack of memory")
            return
        report = exit_report.read(spare.process.mailbox)
        # The first failure of a spare isn't shown, as the next spare may succeed.
        if report is not None and report.trace and self._history.failures:
            self._ranks.error_printer.show(f"a standby (pid {spare.process.pid})", report)
        self.note_failure(report)
        decision = decide(WorkerEnd(exit_code=exit_code, has_joined=False), self._history, self._max_restarts)
        self._history = decision.history
        self._last_change_s = SYSTEM.monotonic()
        if decision.action is Action.RESTART:
            return
        self._wanted_count = 0
        is_unneeded = service.view is None or (exit_code == 0 and service.has_finished(spare.process.worker_id))
        if report is not None and report.is_replaying:
            agent_log.warning("failed workers probably can't be replaced; a standby has ended: %s", report.error)
        elif not (is_unneeded or (report is not None and report.refused)):  # the workers tell of a refusal
            agent_log.warning("standbys end before they are activated; starting no more")

    def _is_next_due(self, will_script_join: Callable[[], bool]) -> bool:
        """Return whether another spare should be started now.

        The first ones start early; later ones wait until the members have been unchanged for a while.
        """
        if not self._has_restarts_left or self._is_copy_pending() or not self._next_room_check.passed():
            return False
        view = self._ranks.service.view
        is_among_first = self._started_count < self._wanted_count
        if view is None:
            return is_among_first and will_script_join()
        if view.paused or view.finished or not any(rank.has_joined for rank in self._ranks):
            return False
        if view.epoch != self._view_epoch:
            self._view_epoch = view.epoch
            self._last_change_s = SYSTEM.monotonic()
        is_settled = SYSTEM.monotonic() - self._last_change_s >= self._delay_s
        return (is_among_first or is_settled) and not self._ranks.service.is_past_training()

    def _start_if_room(self, copy: socket.socket | None = None) -> None:
        """Start a spare if the node's memory has room for it; with `copy`, adopt the fork at that connection instead.

        Such a fork of an activated spare needs as much room as a new process: it shares its memory with that worker
        only at first.
        """
        is_measured = self._guard.are_workers_measured
        if self._waits_for_measure and not is_measured:
            return
        workers = self._workers
        if not (problem := self._guard.why_no_room(workers)):
            self._start(copy)
        elif not is_measured:
            self._waits_for_measure = True
        else:
            self._next_room_check = Deadline(ROOM_CHECK_S)
            if all(worker.has_trained for worker in workers) and self._notices.claim("no room"):
                outcome = "" if self._spares else f". {WITHOUT_STANDBY}"
                self._ranks.warn(f"no {'further ' * bool(self._spares)}standby fits into memory: {problem}{outcome}")

    def _start(self, copy: socket.socket | None) -> None:
        """Start a spare with the last rank's command, or adopt the former spare's fork that waits at `copy`."""
        self._started_count += 1
        destination = self._ranks.logs.for_spare(self._started_count)
        *_, last_rank = self._ranks  # not rank 0, on which scripts do extra work such as logging
        variables = {SPARE: "1", ADOPTION_SOCKET: self._copies.socket_name}
        if self._wait_early:
            variables[WAITS_EARLY] = "1"
        try:
            process = self._ranks.start_process(last_rank, variables, destination, copy)
        except OSError as error:
            agent_log.warning("cannot start a standby: %s", error)
            self._last_change_s = SYSTEM.monotonic()
            return
        self._spares.append(_Spare(process, destination, is_copy=copy is not None))
        self._guard.add(process)
