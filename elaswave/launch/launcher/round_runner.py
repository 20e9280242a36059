"""The agent's side: when a process of a script that keeps its processes is lost, all of them begin again, on all nodes.

They get a new port for their process group. The script continues from its own snapshot, as it does under torchrun.
`rounds` has the decisions.
"""

import contextlib
import logging
import os
import signal
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from torch.distributed.elastic.multiprocessing.api import RunProcsResult

from elaswave.base.clock import SYSTEM, Deadline
from elaswave.base.topology import View
from elaswave.errors import LaunchError
from elaswave.launch import exit_report
from elaswave.launch.exit_report import ExitReport
from elaswave.launch.launch_settings import ELASTIC, OWN_PROCESSES, RANKS_PENDING, free_port
from elaswave.launch.launcher import rounds
from elaswave.launch.launcher.local_workers import LocalWorkers, end, wait_end
from elaswave.launch.launcher.peers import NoPeers, Peers, announcements_in
from elaswave.launch.launcher.rounds import Announcement, Loss, Nodes, Past, Phase
from elaswave.launch.supervise import Action, describe_exit
from elaswave.launch.unedited import progress
from elaswave.launch.unedited.frameworks import GROUP, mark_of

if TYPE_CHECKING:
    from elaswave.control.service.node import NodeService

STOP_S = 30.0  # as with torchrun: how long a process that handles SIGTERM may take, perhaps to save a snapshot
ERROR_MAX = 300  # characters of an error that other nodes learn
EXIT_TOO_FEW_NODES = os.EX_UNAVAILABLE  # the same command can go on when the machines are back

log = logging.getLogger("elaswave.launch")


class Workers(LocalWorkers):
    """The workers of any script: those that join the job are replaced one by one, all others begin again together."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._peers: NoPeers | Peers = NoPeers()
        self._announce(self._first_announcement())
        self._round_nodes = self._peers.nodes()  # of the round that runs, or ran last
        self._announce(rounds.aligned(self._own, self._round_nodes))
        self._is_running = True  # false between two rounds
        self._has_restarted = self._was_refused = self._has_looked = False
        self._ended: dict[int, int] = {}  # exit codes by local rank
        self._words: ExitReport | None = None  # of the loss that this node has announced
        self._patience = Deadline(0.0)  # with processes that stop
        self._shortage: Deadline | None = None  # while there are too few nodes
        self._news = ""  # what to tell as soon as all have begun again
        self._past = Past()
        self._snapshots = set[str]()  # that the round before has read
        self._began_wall_s = SYSTEM.wall()
        self._began_s = self._renewed_s = self._stopped_s = self._now()

    def _first_announcement(self) -> Announcement:
        return Announcement(host=self._service.address[0], port=free_port(), processes=len(self._ranks))

    def _announce(self, announcement: Announcement) -> None:
        self._own = announcement
        self._peers.announce(announcement)

    # -- which kind of script it is ----------------------------------------------------------------------------

    @property
    def own_processes(self) -> bool:
        service = self._service
        if self._has_peers or self._was_refused:
            return True
        if self._no_worker_has_joined and (self._has_restarted or any(map(self._keeps, self._ranks))):
            return True
        return service.error is not None and any(map(self._refusal, self._ranks))

    @property
    def needs_job(self) -> bool:
        return self._has_peers or not self.own_processes

    @property
    def _has_peers(self) -> bool:
        return isinstance(self._peers, Peers)

    @property
    def _no_worker_has_joined(self) -> bool:
        return self._service.view is None or bool(announcements_in(self._service.view))

    @property
    def _is_elastic(self) -> bool:
        marks = (mark_of(rank.worker_id).with_suffix(ELASTIC) for rank in self._ranks.values())
        return super()._is_elastic or all(mark.exists() for mark in marks)

    def _keeps(self, local_rank: int) -> bool:
        return mark_of(self._ranks[local_rank].worker_id).exists()

    def _refusal(self, local_rank: int) -> str:
        """Why an elastic class, which the script has not asked for, can't do what it wants; empty if it can."""
        rank = self._ranks[local_rank]
        words = exit_report.read(self._context.error_files[local_rank])
        if words is None or not words.refused or not mark_of(rank.worker_id).with_suffix(ELASTIC).exists():
            return ""
        has_joined = rank.joined or words.epoch >= 0  # perhaps too briefly for this agent to see it
        return words.error if has_joined or self._no_worker_has_joined else ""  # otherwise the others go on

    @property
    def _waits_for_ranks(self) -> bool:
        """Whether a process is about to create a process group, for which the nodes have not agreed on ranks yet."""
        if self._has_peers or os.environ.get(RANKS_PENDING) != "1":
            return False
        for rank in self._ranks.values():
            with contextlib.suppress(OSError):
                if not rank.joined and mark_of(rank.worker_id).read_text() == GROUP:
                    return True
        return False

    # -- rounds ------------------------------------------------------------------------------------------------

    def poll(self) -> RunProcsResult | None:
        if self._news and all(map(self._keeps, self._ranks)):
            log.warning("elaswave: %s after %.1f s", self._news, self._now() - self._stopped_s)
            self._news = ""
        self._ended = {}
        if (result := super().poll()) is not None:
            self._peers.finish()  # the others wait for that, also if the job has ended in the midst of this call
            return result
        if self._waits_for_ranks:
            self._meet_peers()
        if self._peers.is_finished:
            self._finish()
        elif self._is_running and (self._ended or self._has_peers):
            self._watch_round()
        if not self._is_running:
            self._prepare_round()
        self._renew_expectations()
        return None

    def _handle_exit(self, local_rank: int, rank: Any, exit_code: int) -> None:
        if not self._is_running or self.own_processes or self._refusal(local_rank):
            self._service.forget(rank.worker_id)
            self._ended[local_rank] = exit_code
        else:
            super()._handle_exit(local_rank, rank, exit_code)

    def _renew_expectations(self) -> None:
        """These processes never join the job, and don't come late."""
        if self._now() - self._renewed_s >= self._service.timeouts.start_timeout_s / 2 and self.own_processes:
            self._renewed_s = self._now()
            for local_rank in self._alive:
                pid = self._context.subprocess_handlers[local_rank].proc.pid
                self._service.expect(self._ranks[local_rank].worker_id, pid)

    @property
    def _alive(self) -> set[int]:
        return self._context._running_local_ranks - self._ended.keys()

    def _meet_peers(self) -> None:
        """End the processes that have begun with provisional ranks, and announce this node to the others."""
        self.end_all()
        if self._service.error is not None and self._was_refused:
            remedy = f"to run it as under torchrun on several nodes, set {OWN_PROCESSES}=1 on each"
            raise LaunchError(f"{self._service.error}; {remedy}")
        self._own = self._first_announcement()
        self._round_nodes = {}
        self._wait_with(self._service)

    def _wait_with(self, service: "NodeService") -> None:
        self._service = service
        self._peers = Peers(service)
        self._is_running = False
        self._announce(self._own)

    def _watch_round(self) -> None:
        nodes = self._peers.nodes()
        if any(self._ended.values()):
            is_killed = any(exit_code < 0 for exit_code in self._ended.values())
            self._has_looked = not (is_killed or self._has_looked)
            if not self._has_looked:  # the kernel may report a killed process later than those that miss it
                self._stop_round(self._first_loss())
        elif rounds.is_over(self._own, nodes):
            self._stop_round(None)
        elif not self._alive:
            self._announce(replace(self._own, phase=Phase.DONE))
            if nodes and rounds.all_done(nodes):
                self._finish()

    def _first_loss(self) -> Loss:
        losses = {local_rank: self._loss_of(local_rank) for local_rank, code in self._ended.items() if code}
        first = min(losses, key=lambda local_rank: losses[local_rank].order)
        self._words = exit_report.read(self._context.error_files[first])
        return losses[first]

    def _loss_of(self, local_rank: int) -> Loss:
        file = self._context.error_files[local_rank]
        words = exit_report.read(file)
        return Loss(
            rank=int(self._context.envs[local_rank]["RANK"]),
            pid=self._context.subprocess_handlers[local_rank].proc.pid,
            exit_code=self._ended[local_rank],
            error="" if words is None else words.error[:ERROR_MAX],
            failed_at=None if words is None else Path(file).stat().st_mtime,
        )

    def _stop_round(self, loss: Loss | None) -> None:
        snapshots = progress.snapshots_read(rank.worker_id for rank in self._ranks.values())
        news = {"loss": loss, "has_progressed": bool(snapshots - self._snapshots), "port": free_port()}
        self._announce(replace(self._own, round=self._own.round + 1, phase=Phase.STOPPING, **news))
        self._snapshots = snapshots
        self._is_running = False
        self._stopped_s = self._now()
        self._patience = Deadline(STOP_S)
        self._signal(signal.SIGTERM)

    def _signal(self, number: int) -> None:
        """Pass a signal on to scripts that have begun, and kill processes that have not, which might miss it."""
        for local_rank in self._alive:
            handler = self._context.subprocess_handlers[local_rank]
            self._ranks[local_rank].start_s = None
            if not self._keeps(local_rank):
                end(handler)
            elif handler.proc.returncode is None:
                os.kill(handler.proc.pid, number)

    def _prepare_round(self) -> None:
        if self._own.phase is Phase.STOPPING and self._alive and not self._patience.passed():
            return
        self.end_all()
        self._announce(rounds.aligned(replace(self._own, phase=Phase.READY), self._peers.nodes()))
        nodes = self._peers.nodes()
        if nodes and self._has_enough(nodes) and rounds.all_ready(self._own, nodes):
            self._begin_round(nodes, self._judge_round(nodes))

    def _has_enough(self, nodes: Nodes) -> bool:
        """Ends the job if there have been too few nodes for too long."""
        if len(nodes) >= self._peers.min_nodes:
            self._shortage = None
            return True
        lack = f"{len(nodes)} of the {self._peers.min_nodes} nodes that --nnodes asks for are left"
        if self._shortage is None:
            self._shortage = Deadline(self._service.timeouts.wait_for_workers_s)
            change = rounds.describe_change(self._round_nodes, nodes)
            log.warning("elaswave: %s: %s; waiting %g s for another", change, lack, self._shortage.timeout_s)
        elif self._shortage.passed():
            remedy = "if the script can go on with fewer processes, say so with --nnodes=MIN:MAX"
            _exit(f"{lack}, and no other has come within elasticity.wait_for_workers_s; {remedy}", EXIT_TOO_FEW_NODES)
        return False

    def _judge_round(self, nodes: Nodes) -> float:
        """Tell why the last round has ended; returns the delay before the next one, or ends the job."""
        if why := next(filter(None, map(self._refusal, self._ranks)), ""):
            log.warning("elaswave: %s. The script begins again as under torchrun", why)
            self._was_refused = True
            self._announce(replace(self._own, round=0))  # the first one of the script as it is
            return 0.0
        where = f" on {len(nodes)} node{'s' * (len(nodes) > 1)}" if self._has_peers else ""
        loss = rounds.cause_of(self._round_nodes, nodes)
        if loss is None:
            if self._round_nodes:
                self._news = f"{rounds.describe_change(self._round_nodes, nodes)}; all processes began again{where}"
            return 0.0
        if loss == self._own.loss:
            self._show_traceback(loss)
        lived_s = self._stopped_s - self._began_s
        has_progressed = any(node.has_progressed for node in nodes.values())
        self._past, verdict = rounds.judge(self._past, loss, lived_s, self._max_restarts, has_progressed=has_progressed)
        if verdict.action is not Action.RESTART:
            self._fail(loss, verdict.why)
        how = f"{'died' if loss.exit_code < 0 else 'ended'}: {describe_exit(loss.exit_code)}"
        self._news = f"rank {loss.rank} (pid {loss.pid}) {how}; all processes began again{where}"
        return verdict.delay_s

    def _show_traceback(self, loss: Loss) -> None:
        if self._words is not None and self._words.trace:
            self._errors.show(f"rank {loss.rank} (pid {loss.pid})", self._words)

    def _begin_round(self, nodes: Nodes, delay_s: float) -> None:
        shared = {progress.ROUND_BEFORE: ""}
        if self._past.error:
            shared |= progress.variables(self._began_wall_s, SYSTEM.wall())
        if self._was_refused or self._has_peers:
            shared[OWN_PROCESSES] = "1"
        if self._has_peers:
            shared[RANKS_PENDING] = "0"
        self._round_nodes = nodes
        self._is_running = self._has_restarted = True
        self._began_wall_s = SYSTEM.wall()
        self._began_s = self._now() + delay_s
        self._ended = {}
        for local_rank, rank in self._ranks.items():
            self._service.forget(rank.worker_id)
            self._context._running_local_ranks.add(local_rank)
            self._context.envs[local_rank] |= shared | self._peers.variables(nodes, local_rank)
            rank.processes = self._own.round - 1  # its start counts one more
            rank.start_s = self._began_s
            self._check_rank(local_rank)

    # -- the end -----------------------------------------------------------------------------------------------

    def _finish(self) -> None:
        self._peers.finish()
        self.end_all()
        self._context._running_local_ranks.clear()

    def _fail(self, loss: Loss, why: str) -> NoReturn:
        """End the job, and this agent with the script's own exit status."""
        error = loss.error or f"{describe_exit(loss.exit_code)}: {why}"
        self._peers.end_job(error)
        if loss == self._own.loss and self._words is not None:
            error = self._words.error  # in full
        _exit(error, 1 if loss.error else loss.exit_code if loss.exit_code > 0 else 128 - loss.exit_code)

    def start_all(self, service: "NodeService") -> None:
        if not self._has_peers:
            super().start_all(service)
            return
        self._own = replace(self._own, port=free_port(), phase=Phase.READY, loss=None, nodes_seen="")
        self._round_nodes = {}
        self._wait_with(service)

    def let_end(self, deadline: Deadline) -> None:
        if not self._has_peers:
            super().let_end(deadline)
            return
        loss = self._own.loss
        if not self._is_running and loss is not None and loss.error == str(self._service.error):
            self._show_traceback(loss)  # another node was the first to judge it
        self.ask_to_end(signal.SIGTERM, deadline)
        self.end_all()

    def ask_to_end(self, number: int, deadline: Deadline) -> None:
        if not self.own_processes:
            return
        self._announce(replace(self._own, phase=Phase.LEAVING))
        if self._is_running:  # otherwise they have got a signal
            self._signal(number)
        for local_rank in self._context._running_local_ranks:
            wait_end(self._context.subprocess_handlers[local_rank], deadline)

    def others_go_on(self, view: View) -> bool:
        if not self._has_peers:
            return super().others_go_on(view)
        return any(node.phase is not Phase.LEAVING for node in announcements_in(view).values())


def _exit(error: str, status: int) -> NoReturn:
    sys.stderr.write(f"elaswave: error: {error}\n")
    raise SystemExit(status)
