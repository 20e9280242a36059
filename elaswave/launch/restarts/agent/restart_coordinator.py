"""Starts all processes of a script that keeps its processes again, on all nodes, when one of them fails.

They get a new port for their process group. The script continues from its own snapshot, as it does under torchrun.
`rounds` has the decisions. For a script that joins the job, nothing happens here.
"""

import contextlib
import os
import signal
from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.log import agent_log
from elaswave.base.topology import View
from elaswave.errors import ElasWaveError, Fenced, LaunchError
from elaswave.launch.agent.early_failures import EarlyFailureWatch
from elaswave.launch.agent.local_ranks import LocalRanks, Rank
from elaswave.launch.agent.spares import Spares
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.command import short_path
from elaswave.launch.launch_settings import FALLBACK, OWN_PROCESSES, RANKS_PENDING, UNPATCHED, free_port, is_switched_on
from elaswave.launch.restarts.agent import rounds
from elaswave.launch.restarts.agent.peers import NoPeers, Peers, announcements_in
from elaswave.launch.restarts.agent.rounds import Announcement, FailedProcess, Nodes, RoundPhase
from elaswave.launch.restarts.agent.script_steps import ScriptSteps
from elaswave.launch.restarts.agent.standstill import HangWatch
from elaswave.launch.restarts.policy import SAME_ERRORS_MAX, Action, RestartHistory, decide, error_kind_of, shell_status
from elaswave.launch.restarts.worker import progress
from elaswave.launch.worker.arrival import ALL_RESTART
from elaswave.launch.worker.exit_report import ExitReport
from elaswave.run.script_events import ScriptEnd

STOP_S = 30.0  # as with torchrun: how long a process that handles SIGTERM may take, perhaps to save a snapshot
NEXT_FILE_S = 0.5  # a process that has saved a file gets this long to begin the next one of its checkpoint
FREEZE_S = 1.0  # time for all nodes to freeze a script that must not save, before any process misses another
OTHERS_FAIL_S = 10.0  # how long a node without workers waits for the whole job to fail its probation
LIMITS_OF_WAITING = ("wait_for_workers_s", "start_timeout_s")  # a job that lacks nodes names one in its error
ERROR_MAX = 300  # characters of an error that other nodes learn
AGAIN = "The script begins again as under torchrun"
NOT_AGAIN = f"{FALLBACK}=0 forbids to run it as under torchrun"
EXIT_TOO_FEW_NODES = os.EX_UNAVAILABLE  # the same command can go on when the machines are back


class RestartCoordinator:
    """Stops and starts the processes of this node together; the first round runs already.

    `on_fallback` is called when the script is to begin again as under torchrun.
    """

    def __init__(
        self,
        ranks: LocalRanks,
        spares: Spares,
        script: StartedScript,
        max_restarts: int,
        on_fallback: Callable[[], None],
    ) -> None:
        """Begin to watch the first round (one start of all processes), which runs already, without other nodes.

        `on_fallback` is called when a script that can't be elastic is to begin again as under torchrun.
        """
        self._on_fallback = on_fallback
        self._ranks = ranks
        self._spares = spares
        self._max_restarts = max_restarts
        self._history = RestartHistory()
        self._steps = ScriptSteps(ranks, script)
        self._has_restarted = False
        self._has_fallen_back = False  # the script can't be elastic, and now runs as under torchrun
        self.probation = EarlyFailureWatch(ranks)
        self._has_failed_probation = False
        self._is_initial_node = ranks.service.view is None  # a later node can't know how far the job has come
        self._may_create_job = False  # during a fallback, this node may create a job to replace the failed one
        self._may_fall_back = is_switched_on(FALLBACK, os.environ) or bool(os.environ.get(OWN_PROCESSES))
        self._deadlines_renewed_s = SYSTEM.monotonic()

        self._peers: NoPeers | Peers = NoPeers()
        self._announce(self._first_announcement())
        self._round_nodes = self._peers.nodes()  # of the round that runs, or ran last
        self._announce(rounds.caught_up(self._announcement, self._round_nodes))
        self._shortage_deadline: Deadline | None = None  # while there are too few nodes

        self._is_round_running = True
        self._hang_watch = HangWatch(ranks.service, 0)
        self._began_s = SYSTEM.monotonic()
        self._began_wall_s = SYSTEM.wall()
        self._stopped_s = self._began_s
        self._savers: dict[Rank, Deadline] = {}  # processes that get their signal when they have saved
        self._freeze_deadline: Deadline | None = None
        self._restart_cause = ""
        self._has_deferred_error = False  # the last poll saw an error, and waits for a kill that may be its cause
        self._failure_report: ExitReport | None = None  # of the failure that this node has announced
        self._snapshots_read = set[str]()  # the script's checkpoint files that the previous round has read
        self._restart_message = ""  # to show as soon as all have begun again

    def _first_announcement(self) -> Announcement:
        return Announcement(host=self._ranks.service.address[0], port=free_port(), processes=len(self._ranks))

    def _announce(self, announcement: Announcement) -> None:
        self._announcement = announcement
        self._peers.announce(announcement)

    # -- which kind of script it is ----------------------------------------------------------------------------

    @property
    def keeps_processes(self) -> bool:
        """Whether the script joins no job and runs as under torchrun, so that a failure restarts all its processes."""
        if self.has_peers or self._has_fallen_back:
            return True
        if self._no_worker_has_joined and (self._has_restarted or any(map(_runs_unchanged_script, self._ranks))):
            return True
        return self._ranks.service.error is not None and any(map(self._refusal_of, self._ranks))

    @property
    def has_peers(self) -> bool:
        """Whether these processes have a process group with those of other nodes."""
        return isinstance(self._peers, Peers)

    @property
    def needs_job(self) -> bool:
        """Whether this node's processes depend on the job: they join it, or they need those of other nodes."""
        return self.has_peers or not self.keeps_processes

    def ends_round(self, rank: Rank) -> bool:
        """Return whether the exit of this rank's process restarts all processes, so that it isn't replaced alone.

        A round is one start of all processes.
        """
        is_between_rounds = not self._is_round_running
        return is_between_rounds or self.keeps_processes or self._needs_peers(rank) or bool(self._refusal_of(rank))

    @property
    def _no_worker_has_joined(self) -> bool:
        """Whether the job has no view yet, or one whose members are nodes that restart together, and not workers."""
        view = self._ranks.service.view
        return view is None or bool(announcements_in(view))

    @property
    def _has_own_group(self) -> bool:
        return any(rank.process.marks.creates_group for rank in self._ranks)

    def _refusal_of(self, rank: Rank) -> str:
        """Return the error with which elaswave has refused to make a rank's unmodified script elastic.

        Such a script may start again as under plain torchrun. The text is empty if there is no refusal, or if the other
        workers go on without this one.
        """
        report = self._ranks.exit_report(rank)
        if report is None or not report.refused or not rank.process.marks.has_become_elastic:
            return ""
        has_joined = rank.has_joined or report.epoch >= 0  # perhaps too briefly for this agent to see it
        return report.error if has_joined or self._no_worker_has_joined else ""  # otherwise the others go on

    def _needs_peers(self, rank: Rank) -> bool:
        """Return whether a process wants a process group, for which the nodes have not agreed on ranks yet."""
        are_ranks_pending = not self.has_peers and _are_ranks_pending()
        return are_ranks_pending and not rank.has_joined and rank.process.marks.creates_group

    def fall_back_on_probation(self) -> bool:
        """Start the script again as under plain torchrun if the job has failed in its first steps; return whether so.

        These two steps are the probation of a script that has not asked to be elastic: a failure there may be
        elaswave's.
        """
        if not self._prepare_fallback_if_due():
            return False
        self._kill_processes()
        if _are_ranks_pending():
            for rank in self._ranks:
                self._ranks.reactivate(rank)
            self._kill_and_rendezvous()
        else:
            self._begin_round(self._peers.nodes(), delay_s=0.0)
        return True

    @property
    def needs_new_job(self) -> bool:
        """Whether the nodes that fall back have to meet in a new job, as the elastic one has ended."""
        return self._may_create_job and self._has_job_ended

    @property
    def _has_job_ended(self) -> bool:
        error = self._ranks.service.error
        return error is not None and not isinstance(error, Fenced)

    def _can_all_nodes_fall_back(self) -> bool:
        """Return whether all nodes can start the script again as under torchrun; this may wait for the job to end.

        They can't if the others may go on without this node, or if too few nodes are there.
        """
        service = self._ranks.service
        if self.has_peers or not self._is_initial_node or not self.probation.concerns_workers():
            return False
        if service.view is None and service.error is None and service.min_nodes == service.max_nodes:
            return True
        with contextlib.suppress(ElasWaveError):
            service.wait(lambda: False, Deadline(OTHERS_FAIL_S), "see the job end")
        has_lost_nodes = service.view is not None and len(service.peers) - len(service.seeds) < service.min_nodes
        has_waited_in_vain = any(setting in str(service.error) for setting in LIMITS_OF_WAITING)
        if not self._has_job_ended or has_lost_nodes or has_waited_in_vain:
            return False
        self.probation.note_end_of_job(str(service.error))
        return True

    def _prepare_fallback_if_due(self) -> bool:
        """Return whether the job has failed in its first two steps, perhaps because elaswave has made it elastic.

        If so, tell the user, and prepare to run the script again as under torchrun.
        """
        if not self._may_fall_back or self._has_fallen_back:
            return False
        if (_are_ranks_pending() and not self._can_all_nodes_fall_back()) or (failure := self.probation.fail()) is None:
            return False
        report, path = failure
        agent_log.warning("the job has failed in its first steps; see %s. %s", short_path(path), AGAIN)
        self._has_failed_probation = True
        # If the same error comes once more without elaswave, it is the script's own, and ends the job.
        self._history = RestartHistory(error_kind=error_kind_of(report.error), same_errors=SAME_ERRORS_MAX - 1)
        self._fall_back()
        return True

    def _fall_back(self) -> None:
        """Note that the script runs as under torchrun from here on, and count its starts anew."""
        self._has_fallen_back = True
        self._announce(replace(self._announcement, round=0))  # the script sees a restart count of 0
        self._on_fallback()

    # -- a round that runs -------------------------------------------------------------------------------------

    def poll(self) -> None:
        """Watch the running processes, or prepare their next start, for a script whose processes restart together.

        The agent calls this periodically, after it has polled the processes.
        """
        have_begun = (rank.restart_at_s is None and _runs_unchanged_script(rank) for rank in self._ranks)
        if self._restart_message and all(have_begun):
            agent_log.warning("%s after %.1f s", self._restart_message, SYSTEM.monotonic() - self._stopped_s)
            self._restart_message = ""
        if not self._may_fall_back and self._has_own_group:
            self._kill_processes()
            self._end_with(f"the script creates a process group of its own, so it is not elastic. {NOT_AGAIN}", 1)
        if any(map(self._needs_peers, self._ranks)):
            self._kill_and_rendezvous()
        if self._peers.is_finished:
            self._finish()
            return
        if self._is_round_running and self.keeps_processes:
            self._watch_steps()
        if self._steps.why_stopped:
            self._end_before_save()
            return
        if self._is_round_running and (self._exit_codes or self.has_peers):
            self._watch_round()
        if self._is_round_running and self.keeps_processes:
            self._watch_for_hang()
        if not self._is_round_running:
            self._prepare_round()
        self._renew_join_deadlines()

    @property
    def _exit_codes(self) -> dict[Rank, int]:
        """Exit codes of the processes of this round that have ended."""
        started = (rank for rank in self._ranks.active if rank.restart_at_s is None)
        return {rank: rank.process.exit_code for rank in started if rank.process.exit_code is not None}

    @property
    def _living_ranks(self) -> list[Rank]:
        exit_codes = self._exit_codes
        return [rank for rank in self._ranks.active if rank not in exit_codes]

    def _renew_join_deadlines(self) -> None:
        """Keep extending the timeouts for joining the job, for a script that isn't elastic and so never joins.

        The node's service would otherwise end these processes, or the job, for coming late.
        """
        timeouts = self._ranks.service.timeouts
        renew_after_s = min(timeouts.start_timeout_s, timeouts.wait_for_workers_s) / 2
        if SYSTEM.monotonic() - self._deadlines_renewed_s >= renew_after_s and self.keeps_processes:
            self._deadlines_renewed_s = SYSTEM.monotonic()
            for rank in self._living_ranks:
                self._ranks.expect_to_join(rank.process)
            if not self.has_peers:
                self._ranks.service.renew_wait()

    def _watch_steps(self) -> None:
        """Exchange with the other nodes what is known of the running script's steps and checkpoints."""
        self._steps.learn(node.running_record for node in self._peers.nodes().values())
        self._announce(replace(self._announcement, running_record=self._steps.poll()))

    def _keep_newest_record(self, nodes: Nodes) -> None:
        self._steps.learn(node.record for node in nodes.values())

    def _with_record(self, announcement: Announcement, nodes: Nodes) -> Announcement:
        """Return an announcement with the record of the script's checkpoints, or without it if other nodes send it.

        Only a few nodes do, as one message holds the announcements of all.
        """
        is_carrier = rounds.carries_record(self._peers.node_id, self._round_nodes, nodes)
        return replace(announcement, record=self._steps.record if is_carrier else None)

    def _end_before_save(self) -> None:
        """End the job before a restarted script that has not loaded its checkpoint can overwrite that checkpoint.

        The script is frozen, and then killed. It gets no SIGTERM, and no broken connection: it might save then.
        """
        if self._freeze_deadline is None:
            self._freeze_deadline = Deadline(FREEZE_S if self.has_peers else 0.0)
            self._signal_processes(signal.SIGSTOP)
        if self._freeze_deadline.passed():
            self._kill_processes()
            self._peers.end_job(self._steps.why_stopped)
            self._end_with(self._steps.why_stopped, 1)

    def _watch_round(self) -> None:
        """Begin a restart of all processes if one has failed, here or on another node; finish when all nodes are done.

        A round is one start of all processes of a script that isn't elastic.
        """
        nodes = self._peers.nodes()
        failures = {rank: exit_code for rank, exit_code in self._exit_codes.items() if exit_code}
        if failures:
            # The kernel may report a killed process later than those that fail as they miss it: look once more.
            is_cause_known = self._has_deferred_error or any(exit_code < 0 for exit_code in failures.values())
            self._has_deferred_error = not is_cause_known
            if is_cause_known:
                self._stop_round(self._first_failure_among(failures))
        elif rounds.is_ended_elsewhere(self._announcement, nodes):
            self._stop_round(None)
        elif not self._living_ranks:
            self._announce(replace(self._announcement, phase=RoundPhase.DONE))
            if nodes and rounds.all_done(nodes):
                self._finish()

    def _watch_for_hang(self) -> None:
        """Tell the other nodes whether this node's processes are stalled, and restart all if one is found to hang."""
        pids = {int(rank.environment["RANK"]): rank.process.pid for rank in self._living_ranks}
        self._announce(replace(self._announcement, stall=self._hang_watch.stall(pids)))
        hung_node = rounds.node_that_hangs(self._peers.nodes())
        if (failure := self._hang_watch.check(pids, hung_node, self._peers.node_id)) is not None:
            self._failure_report = None
            self._stop_round(failure)

    def _first_failure_among(self, failures: dict[Rank, int]) -> FailedProcess:
        """Return the failure that has probably caused the others, given exit codes by rank, and keep its report."""
        losses = {rank: self._loss_of(rank, exit_code) for rank, exit_code in failures.items()}
        first_rank = min(losses, key=lambda rank: losses[rank].order)
        self._failure_report = self._ranks.exit_report(first_rank)
        return losses[first_rank]

    def _loss_of(self, rank: Rank, exit_code: int) -> FailedProcess:
        """Describe the failure of a rank's process in the form that is announced to the other nodes."""
        loss = FailedProcess(rank=int(rank.environment["RANK"]), pid=rank.process.pid, exit_code=exit_code)
        if (report := self._ranks.exit_report(rank)) is None:
            return replace(loss, is_out_of_memory=self._ranks.is_out_of_memory(rank.process))
        return replace(loss, error=report.error[:ERROR_MAX], failed_at=report.failed_at)

    def _stop_round(self, loss: FailedProcess | None) -> None:
        """Begin a restart of all processes: announce it, and send SIGTERM to those of this node.

        A process that saves gets the signal afterwards. `loss` is the failure on this node; None if the cause lies
        elsewhere.
        """
        snapshots_read = progress.snapshots_read(self._ranks.mailboxes)
        stopping = replace(
            self._announcement,
            round=self._announcement.round + 1,
            phase=RoundPhase.STOPPING,
            port=free_port(),
            loss=loss,
            stall=None,
            running_record=None,
            has_progressed=bool(snapshots_read - self._snapshots_read),
        )
        self._announce(stopping)
        self._snapshots_read = snapshots_read
        self._is_round_running = False
        self._stopped_s = SYSTEM.monotonic()
        self._savers = {rank: Deadline(NEXT_FILE_S) for rank in self._living_ranks if self._steps.is_saving(rank)}
        self._signal_processes(signal.SIGTERM)
        self._steps.tell_stop(ScriptEnd.RESTART, failed_t=self._time_of_failure(loss))

    def _time_of_failure(self, loss: FailedProcess | None) -> float | None:
        """Return the wall time at which a failure has stopped the training, for the run's events.

        Return None if the training has stood still before: a process hung or was stopped, or a node is gone.
        """
        was_ended = any(self._ranks.service.why_killed(rank.process.worker_id) for rank in self._ranks)
        return None if loss is None or loss.is_hung or was_ended else loss.failed_at or SYSTEM.wall()

    def _terminate_after_save(self) -> None:
        """Send SIGTERM to the processes that were saving a checkpoint when a restart began, once they have finished."""
        for rank, deadline in list(self._savers.items()):
            if self._steps.is_saving(rank):
                self._savers[rank] = Deadline(NEXT_FILE_S)
            elif deadline.passed():
                del self._savers[rank]
                rank.process.send_signal(signal.SIGTERM)

    def _signal_processes(self, number: int) -> None:
        """Pass a signal on to scripts that have begun, and kill processes that have not, which might miss it."""
        for rank in self._living_ranks:
            rank.restart_at_s = None
            if rank in self._savers:
                continue
            if _runs_unchanged_script(rank):
                rank.process.send_signal(number)
            else:
                rank.process.kill()

    def _kill_processes(self) -> None:
        """Kill all workers and spares of this node, then read their last steps and clean up their unfinished saves."""
        self._ranks.kill_all()
        self._spares.kill_all()
        self._savers.clear()
        self._steps.collect()

    # -- between two rounds ------------------------------------------------------------------------------------

    def _kill_and_rendezvous(self) -> None:
        """Kill this node's processes, and announce the node, so that all nodes agree on ranks for a process group.

        The processes had begun with provisional ranks.
        """
        self._kill_processes()
        error = self._ranks.service.error
        self._may_create_job = self._has_fallen_back and self._is_initial_node
        if error is not None and self._has_fallen_back and not self.needs_new_job:
            raise LaunchError(f"{error}; to run it as under torchrun on several nodes, set {OWN_PROCESSES}=1 on each")
        self._wait_for_peers(self._first_announcement())

    def rejoin_peers(self) -> None:
        """Tell the other nodes that this one is ready for a restart, after it has rejoined and killed its processes."""
        self._may_create_job = False
        self._wait_for_peers(
            replace(self._announcement, port=free_port(), phase=RoundPhase.READY, loss=None, nodes_seen="", stall=None)
        )

    def _wait_for_peers(self, announcement: Announcement) -> None:
        """Send the other nodes this announcement, without blocking; `poll` starts the processes when all are ready."""
        self._peers = Peers(self._ranks.service)
        self._round_nodes = {}
        self._is_round_running = False
        self._announce(announcement)

    def _prepare_round(self) -> None:
        """Advance a restart of all processes: let the old ones end, and start new ones when all nodes are ready.

        The agent calls this periodically between two rounds; a round is one start of all processes.
        """
        is_stopping = self._announcement.phase is RoundPhase.STOPPING and bool(self._living_ranks)
        if is_stopping and SYSTEM.monotonic() - self._stopped_s < STOP_S:
            self._terminate_after_save()
            self._keep_newest_record(self._peers.nodes())  # now, as a node that is leaving may soon be gone
            return
        self._kill_processes()
        nodes = self._peers.nodes()
        ready = replace(self._announcement, phase=RoundPhase.READY, running_record=None)
        self._announce(rounds.caught_up(self._with_record(ready, nodes), nodes))
        nodes = self._peers.nodes()
        self._keep_newest_record(nodes)
        if self._steps.why_stopped:
            return
        if nodes and self._has_enough_nodes(nodes) and rounds.all_ready(self._announcement, nodes):
            delay_s = self._decide_on_restart(nodes)
            if self._has_failed_probation and _are_ranks_pending() and not self.has_peers:
                self._kill_and_rendezvous()
            else:
                self._begin_round(nodes, delay_s)

    def _has_enough_nodes(self, nodes: Nodes) -> bool:
        """Return whether enough nodes are there to restart; end the job if there have been too few for too long."""
        if len(nodes) >= self._peers.min_nodes:
            self._shortage_deadline = None
            return True
        lack = f"{len(nodes)} of the {self._peers.min_nodes} nodes that --nnodes asks for are left"
        if self._shortage_deadline is None:
            wait_s = self._ranks.service.timeouts.wait_for_workers_s
            self._shortage_deadline = Deadline(wait_s)
            change = rounds.describe_change(self._round_nodes, nodes)
            agent_log.warning("%s: %s; waiting %g s for another", change, lack, wait_s)
        elif self._shortage_deadline.passed():
            remedy = "if the script can continue with fewer processes, say so with --nnodes=MIN:MAX"
            self._end_with(
                f"{lack}, and no other has come within elasticity.wait_for_workers_s; {remedy}", EXIT_TOO_FEW_NODES
            )
        return False

    def _decide_on_restart(self, nodes: Nodes) -> float:
        """Find out why all processes were stopped, and return the seconds to wait before they start again.

        If the restart policy allows no further start, end the job instead. A script that was refused as not elastic is
        switched to run as under torchrun.
        """
        if refusal := next(filter(None, map(self._refusal_of, self._ranks)), ""):
            if not self._may_fall_back:
                _exit(f"{refusal}. {NOT_AGAIN}", 1)
            agent_log.warning("%s. %s", refusal, AGAIN)
            self._fall_back()
            return 0.0
        where = f" on {len(nodes)} node{'s' * (len(nodes) > 1)}" if self.has_peers else ""
        failure = rounds.cause_of(self._round_nodes, nodes)
        if failure is None:
            if self._round_nodes:
                self._restart_cause = rounds.describe_change(self._round_nodes, nodes)
                self._restart_message = f"{self._restart_cause}; all processes began again{where}"
            return 0.0
        if failure == self._announcement.loss:
            self._show_traceback(failure)
        has_progressed = self._steps.has_progressed
        if has_progressed is None:
            has_progressed = any(node.has_progressed for node in nodes.values())
        worker_end = rounds.worker_end_of(
            failure, lived_s=self._stopped_s - self._began_s, has_progressed=has_progressed
        )
        decision = decide(worker_end, self._history, self._max_restarts)
        self._history = decision.history
        if decision.action is not Action.RESTART:
            if self._prepare_fallback_if_due():  # the processes have become elastic, and failed before they joined
                return 0.0
            self._fail(failure, decision.why)
        self._restart_cause = f"rank {failure.rank} (pid {failure.pid}) {failure.description}"
        self._restart_message = f"{self._restart_cause}; all processes began again{where}"
        return decision.delay_s

    def _show_traceback(self, loss: FailedProcess) -> None:
        if self._failure_report is not None and self._failure_report.trace:
            self._ranks.error_printer.show(f"rank {loss.rank} (pid {loss.pid})", self._failure_report)

    def _begin_round(self, nodes: Nodes, delay_s: float) -> None:
        """Start all processes of this node again after `delay_s`, with the ranks and port agreed among `nodes`."""
        variables = self._variables_of_round()
        self._steps.begin(self._restart_cause)
        self._restart_cause = ""
        self._round_nodes = nodes
        self._is_round_running = True
        self._hang_watch = HangWatch(self._ranks.service, self._announcement.round)
        self._has_restarted = True
        self._may_create_job = False
        self._began_wall_s = SYSTEM.wall()
        self._began_s = SYSTEM.monotonic() + delay_s
        for rank in self._ranks:
            self._ranks.service.forget(rank.process.worker_id)
            self._ranks.reactivate(rank)
            rank.successor_variables = {}
            rank.environment |= variables | self._peers.variables(nodes, rank.local_rank)
            rank.restart_count = self._announcement.round - 1  # `LocalRanks.restart` adds 1
            rank.restart_at_s = self._began_s
            if not delay_s:
                self._ranks.restart(rank)

    def _variables_of_round(self) -> dict[str, str]:
        """Return the environment variables that tell the next processes how to run the script after this restart."""
        variables = {progress.ROUND_BEFORE: "", ALL_RESTART: "1" * self._has_own_group}
        if self._history.error_kind:
            variables |= progress.variables(self._began_wall_s, SYSTEM.wall())
        if self._has_fallen_back or self.has_peers:
            variables[OWN_PROCESSES] = "1"
        if self._has_failed_probation:
            variables[UNPATCHED] = "1"
        if self.has_peers:
            variables[RANKS_PENDING] = "0"
        return variables

    # -- the end -----------------------------------------------------------------------------------------------

    def tell_peers_of_finish(self) -> None:
        self._peers.finish()

    def _finish(self) -> None:
        """End the job as a success on this node: tell the other nodes, record the end, and retire all ranks."""
        self._peers.finish()
        self._kill_processes()
        self._steps.tell_stop(ScriptEnd.FINISHED)
        for rank in self._ranks:
            self._ranks.retire(rank)

    def _fail(self, loss: FailedProcess, why: str) -> NoReturn:
        """End the job on all nodes because of a process's failure (`loss`), and exit with the script's own status."""
        error = loss.error or f"{loss.how}: {why}"
        self._peers.end_job(error)
        if loss == self._announcement.loss and self._failure_report is not None:
            error = self._failure_report.error  # in full
        self._end_with(error, 1 if loss.error else shell_status(loss.exit_code))

    def _end_with(self, error: str, status: int) -> NoReturn:
        self._steps.tell_stop(ScriptEnd.FAILED, error=error)
        _exit(error, status)

    def close(self) -> None:
        """Collect the script's last steps and end the probation; call this after all processes have been killed."""
        self._steps.close()
        if self._is_initial_node:
            self.probation.close()

    def let_end(self, deadline: Deadline) -> None:
        """Stop the processes of this node, as another node has ended the job."""
        failure = self._announcement.loss
        if not self._is_round_running and failure is not None and failure.error == str(self._ranks.service.error):
            self._show_traceback(failure)  # another node was the first to judge it
        self.ask_to_end(signal.SIGTERM, deadline)
        self._steps.tell_stop(ScriptEnd.FAILED, error=str(self._ranks.service.error))

    def ask_to_end(self, number: int, deadline: Deadline) -> None:
        """Send the signal `number` to the script's processes, wait until `deadline`, and kill those that are left.

        Does nothing for an elastic script, whose workers leave with the node.
        """
        if not self.keeps_processes:
            return
        self._announce(replace(self._announcement, phase=RoundPhase.LEAVING))
        if self._steps.why_stopped:
            self._kill_processes()
        if self._is_round_running:  # between rounds, the processes have been signalled already
            self._signal_processes(number)
        for rank in self._savers:
            rank.process.send_signal(number)
        for rank in self._ranks.active:
            rank.process.wait(deadline)
        self._kill_processes()
        self._announce(self._with_record(self._announcement, self._peers.nodes()))  # the script may just have saved
        self._steps.tell_stop(ScriptEnd.SIGNAL)

    def others_go_on(self, view: View) -> bool:
        """Return whether the job continues after this node has left it.

        It has no members for a moment while all others are started again, as to go back to a checkpoint.
        """
        if not self.has_peers:
            return bool(view.members or self._ranks.service.coming_ranks)
        return any(node.phase is not RoundPhase.LEAVING for node in announcements_in(view).values())


def _are_ranks_pending() -> bool:
    """Return whether the job may have several nodes, which must agree on the ranks of a process group."""
    return os.environ.get(RANKS_PENDING) == "1"


def _runs_unchanged_script(rank: Rank) -> bool:
    """Return whether the script of a rank's process has begun, and uses nothing elastic so far."""
    return rank.process.marks.keeps_processes


def _exit(error: str, status: int) -> NoReturn:
    agent_log.error(f"error: {error}")
    raise SystemExit(status)
