"""The service of a node: a thread with the sockets and processes that carries out the decisions of `NodeCore`."""

import collections
import contextlib
import os
import secrets
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from elaswave.base import processes, stacks
from elaswave.base.background_writes import background
from elaswave.base.clock import SYSTEM, Clock, Deadline
from elaswave.base.files import write_file
from elaswave.base.host_memory import OomKills
from elaswave.base.limits import raise_open_files_limit
from elaswave.base.log import agent_log
from elaswave.base.topology import View
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.actions import Kill, MarkInterrupted, ToWorker
from elaswave.control.node.core import Action, CloseLink, ClosePeer, NodeCore, ToPeer, ToPrimary, WatchNode
from elaswave.control.node.failover import Dial, Failover
from elaswave.control.node.hangs import SaveStacks
from elaswave.control.node.workers import NodeWorkers
from elaswave.control.primary.actions import Published, RecordEvent, Warn
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import NODES_MAX, Failed, Fate, Join, NodeEntry, Terms, WorkerRecord
from elaswave.control.protocol.tls import Tls
from elaswave.control.service import reactor, tcp
from elaswave.control.service.connections import NodeConnections, WorkerConnections
from elaswave.control.service.witness import file_witness
from elaswave.control.size import why_too_large
from elaswave.errors import DeadlineExceeded, ElasWaveError, LaunchError
from elaswave.run import run_folder as run_folders
from elaswave.run.event_fields import Node, Spare, ViewChange
from elaswave.run.events import Recorder
from elaswave.run.telling import tell_warning

TICKS_PER_HEARTBEAT = 4
STOP_TIMEOUT_S = 5.0
INDEX_MARGIN_S = 5.0
"""Seconds added to the wait for the node's index, so that the search for the primary ends first: its error says more
than a timeout."""
COMMANDS_MAX = 1024


@dataclass(kw_only=True, eq=False, repr=False)  # a representation would tell the secret
class NodeService:
    """The control plane's thread in one agent: supervises the local workers, and runs the primary after a failover."""

    run_id: str
    secret: bytes  # of the job
    # where nodes find each other: a node listens on the first free one on its host; port 0 makes a single-node job
    seeds: Sequence[tuple[str, int]]
    bind: str  # address to listen on when no seed is on this host
    expected_workers: int
    min_nodes: int  # how many the job needs to form
    run_folder: Path | None  # for the witness file; None when there is no storage that all nodes share
    timeouts: Timeouts
    recorder: Recorder  # is called from the service's thread
    may_hold_seed: bool = True  # False leaves the seeds of this host to another node, as long as that is the primary
    wished_index: int = 0  # among the nodes of the job; it gets the lowest free one if that is taken
    min_workers: int = 1  # the job pauses with fewer
    max_nodes: int = NODES_MAX  # the job never has more; this node doesn't join one that already has as many
    folder_of: Callable[[str], Path] | None = None  # the run folder for the job's UTC start time
    former_peers: Sequence[tuple[str, int]] = ()  # `peers` of the service before, if this node was cut off
    tls: Tls | None = None
    clock: Clock = SYSTEM

    def __post_init__(self) -> None:
        """Check the rendezvous endpoints and the job's size, and choose the node's id; `start` opens the sockets."""
        if not self.seeds:
            raise LaunchError("no seed given: set --rdzv-endpoint to at least one host:port")
        self._open_files = raise_open_files_limit()
        if problem := why_too_large(self.min_nodes, self.min_nodes * self.expected_workers, self._open_files):
            raise LaunchError(problem)
        self.node_id = secrets.token_hex(6)
        self.host_id = processes.host_id()
        self.address = ("", 0)  # of this node's listener
        self.oom_kills = OomKills(self.clock)
        self._core: NodeCore | None = None  # None before the start
        self._tick_at = 0.0
        self._commands: collections.deque[Callable[[NodeCore, float], object]] = collections.deque()
        self._state_changed = threading.Condition()
        self.view: View | None = None  # the newest one
        self.coming_ranks: tuple[int, ...] = ()  # its free ranks for which some node is starting a worker
        self.error: ElasWaveError | None = None  # why this node has left the job; LaunchError and others
        self.finished = False
        self._has_left = False
        self._index: int | None = None
        self._stopping = False
        self._stopped = False

    def start(self) -> None:
        """Open this node's listeners, and start the thread that finds the primary and supervises the workers."""
        listener, self.address, seed_index = tcp.open_listener(self.seeds if self.may_hold_seed else (), self.bind)
        core = self._core = self._make_core(seed_index)
        self.recorder.emit(
            Node,
            node_id=self.node_id,
            address=self.address,
            pid=core.entry.pid,
            host=self.host_id,
            started_ticks=core.entry.started_ticks,
            listeners=[os.fstat(listener.fileno()).st_ino],
        )
        self._reactor = reactor.Reactor(after_input=lambda: self._execute_actions(core))
        self._node_connections = NodeConnections(self, core, self._reactor, listener)
        self._worker_connections = WorkerConnections(self, core, self._reactor)
        self._thread = threading.Thread(target=self._run, args=(core,), name="elaswave-node", daemon=True)
        self._thread.start()

    def _make_core(self, seed_index: int | None) -> NodeCore:
        """Build the node's state machine; `seed_index` is that of the seed at which it listens, or None."""
        now = self.clock.monotonic()
        timeouts = self.timeouts
        seeds = tuple(self.seeds)
        return NodeCore(
            now=now,
            entry=NodeEntry(
                node_id=self.node_id,
                host_id=self.host_id,
                pid=os.getpid(),
                started_ticks=processes.started_ticks(os.getpid()),
                address=self.address,
                index=self.wished_index,
            ),
            limits=JobLimits(
                min_nodes=self.min_nodes,
                min_workers=self.min_workers,
                terms=Terms(max_nodes=self.max_nodes),
                open_files=self._open_files,
            ),
            timeouts=timeouts,
            workers=NodeWorkers(
                expected_workers=self.expected_workers,
                timeouts=timeouts,
                is_stopped=processes.is_stopped,
                stacks_of=stacks.read,
            ),
            failover=Failover(
                now=now,
                node_id=self.node_id,
                own_address=self.address,
                seeds=seeds,
                seed_index=seed_index,
                timeouts=timeouts,
                former_peers=tuple(self.former_peers),
            ),
            lineage=secrets.token_hex(6),
            witness=file_witness(self.run_folder, self.node_id),
            reserve_run=self._reserve_run,
        )

    def _reserve_run(self) -> Terms:
        """Choose the start time and the run folder of a job that this node founds; they hold for all its nodes."""
        if self.folder_of is None:
            return Terms(max_nodes=self.max_nodes, started=run_folders.utc_stamp(self.clock.wall()))
        started = run_folders.reserve_start(self.clock.wall(), self.folder_of)
        return Terms(max_nodes=self.max_nodes, started=started, folder=str(self.folder_of(started)))

    def stop(self) -> None:
        """Sign off from the job and end the thread. Fences connected workers. May be called again."""
        if self._core is not None:
            self._stopping = True
            self._reactor.wake()
            self._thread.join(STOP_TIMEOUT_S)

    def _run(self, core: NodeCore) -> None:
        """Run the service's thread: handle events and other threads' commands until it is stopped, then sign off."""
        try:
            while not self._stopping:
                self._wait_for_events(core)
                while self._commands:
                    now = self.clock.monotonic()
                    self._commands.popleft()(core, now)
                    core.advance(now)
                    self._execute_actions(core)
                self._publish_state(
                    view=core.view,
                    coming_ranks=core.coming_ranks,
                    error=core.error,
                    finished=core.finished,
                    _index=core.index,
                    _has_left=core.workers.has_left,
                )
        except BaseException as error:
            self._publish_state(error=LaunchError(f"the node's service failed: {error!r}"))
            raise
        finally:
            core.sign_off(self.clock.monotonic())
            self._execute_actions(core)
            self._worker_connections.close()
            self._node_connections.close()
            self._reactor.close()
            with self._state_changed:
                self._stopped = True
                self._state_changed.notify_all()

    def _wait_for_events(self, core: NodeCore) -> None:
        """Handle the sockets' events, waiting at most until the next tick; then check all timeouts if that is due."""

        def due() -> float:
            deadline = core.next_deadline()
            return self._tick_at if deadline is None else min(deadline, self._tick_at)

        self._reactor.poll(max(0.0, due() - self.clock.monotonic()))
        now = self.clock.monotonic()
        if now >= due():
            self._tick_at = now + self.timeouts.heartbeat_s / TICKS_PER_HEARTBEAT
            self.oom_kills.poll()
            self._worker_connections.close_unidentified(now)
            self._node_connections.tick(now)
            self._execute_actions(core)
            core.tick(now)
            self._execute_actions(core)

    def _publish_state(self, **state: object) -> None:
        """Set these attributes of the service, and wake the waiting threads if one of them has changed."""
        if any(getattr(self, name) is not value for name, value in state.items()):
            with self._state_changed:
                vars(self).update(state)
                self._state_changed.notify_all()

    def _execute_actions(self, core: NodeCore) -> None:
        while core.actions:
            self._execute_action(core.actions.pop(0))

    def _execute_action(self, action: Action) -> None:
        """Perform the I/O for one decision of the node's state machine, such as a send, a kill or an event."""
        match action:
            case ToWorker(worker_id, message):
                self._worker_connections.send(worker_id, message)
            case MarkInterrupted(epochs):
                self._worker_connections.mark_interrupted(epochs)
            case ToPeer(key, message):
                self._node_connections.send_to_peer(key, message)
            case ClosePeer(key):
                self._node_connections.close_peer(key)
            case ToPrimary(message):
                self._node_connections.send_to_primary(message)
            case CloseLink():
                self._node_connections.drop_link()
            case Dial(address):
                self._node_connections.dial(address)
            case WatchNode(entry):
                self._node_connections.watch_node(entry)
            case Kill(pid):
                processes.kill_session(pid)
            case SaveStacks():
                _save_stacks(action)
            case Warn(message):
                tell_warning(self.recorder, message)
            case RecordEvent(kind, fields):
                self.recorder.emit(kind, **fields, **({"node_id": self.node_id} if kind is Spare else {}))
            case Published(view, follows, silent_s):
                members = [(member.rank, member.worker_id, member.pid) for member in view.members]
                self.recorder.emit(
                    ViewChange,
                    node_id=self.node_id,
                    term=view.term,
                    epoch=view.epoch,
                    follows=follows,
                    members=members,
                    reason=view.reason,
                    paused=view.paused,
                    silent_s=silent_s or None,
                )

    @property
    def node_index(self) -> int:
        """The index of this node in the job. Waits until the primary has assigned it, and raises if it never will."""
        timeout_s = self.timeouts.wait_for_workers_s + INDEX_MARGIN_S
        self.wait(lambda: self._index is not None, Deadline(timeout_s), "find the coordinator")
        assert self._index is not None
        return self._index

    def wait_admitted(self, deadline: Deadline) -> bool:
        """Wait until a primary has admitted this node; return False at the deadline, and raise if none ever will."""
        with contextlib.suppress(DeadlineExceeded):
            self.wait(lambda: self._index is not None, deadline, "find the coordinator")
        return self._index is not None

    @property
    def peers(self) -> list[tuple[str, int]]:
        """The addresses of the seeds, and of all nodes that the job had when this node last heard of it."""
        roster = self._core.failover.roster if self._core is not None else None
        entries = roster.nodes if roster is not None else ()
        return [*self.seeds, *(entry.address for entry in entries if entry.pid)]

    @property
    def job_started(self) -> str:
        """UTC start time of the job, the same on all its nodes; waits and raises like `node_index`."""
        _ = self.node_index  # waits until this node is admitted
        assert self._core is not None
        return self._core.started

    def worker_env(self) -> dict[str, str]:
        """Return the environment variables by which a worker finds this node's service."""
        return {
            "ELASWAVE_NODE_SOCKET": self._worker_connections.address,
            "ELASWAVE_RUN_ID": self.run_id,
            "ELASWAVE_NODE_ID": self.node_id,
            "ELASWAVE_BIND": self.bind,
        }

    def wait(self, done: Callable[[], bool], deadline: Deadline, what: str) -> None:
        """Wait until `done()` is true.

        Raises the error with which this node has left the job, or one that says that it could not do `what` in time.
        """
        with self._state_changed:
            while not (done() or self.error is not None or self._stopped or deadline.passed()):  # a deadline may move
                self._state_changed.wait(deadline.left_s())
            if done():
                return
            if self.error is not None:
                raise self.error
        if self._stopped:
            raise LaunchError(f"the node's service stopped before it could {what}")
        raise DeadlineExceeded(f"could not {what} within {deadline.timeout_s:g} s")

    def wait_empty(self, deadline: Deadline) -> View | None:
        """Wait until the job has no members and none are coming, or until the deadline; return the newest view."""
        with self._state_changed:
            self._state_changed.wait_for(
                lambda: self._stopped or self.view is None or not (self.view.members or self.coming_ranks),
                deadline.left_s(),
            )
        return self.view

    def _post_to_thread(self, run: Callable[[NodeCore, float], object]) -> None:
        """Have the service's thread call `run(core, now)`, without waiting; do nothing if that thread doesn't run."""
        if self._core is None or self._stopped:
            return
        if len(self._commands) >= COMMANDS_MAX:
            raise LaunchError(f"the node's service is overloaded: {COMMANDS_MAX} commands are pending")
        self._commands.append(run)
        self._reactor.wake()

    def _call_in_thread[T](self, run: Callable[[NodeCore, float], T]) -> T | None:
        """Call `run(core, now)` in the service's thread and return its result; None when the thread doesn't run."""
        answer: list[T] = []

        def run_and_answer(core: NodeCore, now: float) -> None:
            """Run the call in the service's thread, and wake the caller with its result."""
            result = run(core, now)
            with self._state_changed:
                answer.append(result)
                self._state_changed.notify_all()

        self._post_to_thread(run_and_answer)
        with self._state_changed:
            self._state_changed.wait_for(lambda: bool(answer) or self._stopped, STOP_TIMEOUT_S)
        return answer[0] if answer else None

    def note_launching(self) -> None:
        """Count this node's workers as starting, not as missing, until the first call of `expect`."""
        self._post_to_thread(lambda core, now: setattr(core.workers, "is_launching", True))

    def expect(self, worker_id: str, pid: int) -> None:
        """Expect a started process to connect; it is killed when it takes too long, or is stopped."""
        self._post_to_thread(lambda core, now: core.workers.expect(now, worker_id, pid))

    def renew_wait(self) -> None:
        """Restart the wait for workers, so that a job of this node alone doesn't end for a lack of them."""
        self._post_to_thread(lambda core, now: core.renew_wait(now))

    def forget(self, worker_id: str) -> None:
        """Report that a process has ended; the caller is its parent, and has reaped it."""
        self._post_to_thread(lambda core, now: core.workers.death_sign(now, worker_id, Evidence.LAUNCHER))

    def announce(self, member_id: str, address: Mapping[str, object]) -> None:
        """Join the job as a single member that stands for all of this node's processes.

        The other nodes see its newest `address` in the view; agents use that to tell each other their state.
        """
        member = WorkerRecord(worker_id=member_id, pid=os.getpid(), local_rank=0, join=Join(address=address))
        self._post_to_thread(lambda core, now: core.workers.announce(member))

    def withdraw(self, fate: Fate) -> None:
        """Record the planned end of the member that `announce` has made of this node."""
        self._post_to_thread(lambda core, now: core.workers.withdraw(fate))

    def report_hang(self, saved: SaveStacks, message: str) -> None:
        """Save the stacks and log the warning about a hang of processes that don't join the job."""
        self._call_in_thread(lambda core, now: core.actions.extend([saved, Warn(message)]))

    def give_up_successor(self) -> None:
        """Report that the launcher starts no successor of the main worker."""
        self._post_to_thread(lambda core, now: core.workers.give_up_successor())

    def set_retired(self, local_ranks: frozenset[int]) -> None:
        """Report that the launcher starts no further process for these local ranks, so that nobody waits for one."""
        self._post_to_thread(lambda core, now: core.workers.set_retired(local_ranks))

    def stop_job(self) -> None:
        """Tell all nodes to leave."""
        self._post_to_thread(lambda core, now: core.stop_job(now))

    @property
    def is_told_to_stop(self) -> bool:
        return self._core is not None and self._core.is_told_to_stop

    @property
    def holder_ids(self) -> tuple[str, ...]:
        """The ids of the workers that have the state and train, as far as this node's workers know."""
        return () if self._core is None else self._core.workers.holder_ids

    def has_local_rank(self, worker_id: str) -> bool:
        """Return whether a process is a worker, and not a spare, without waiting for the service's thread."""
        return self._core is not None and self._core.workers.has_local_rank(worker_id)

    def failed(self, failed: Failed) -> None:
        """Report a failed process to the primary, which ends the job if the error is lasting or keeps repeating."""
        self._post_to_thread(lambda core, now: core.workers.failed(failed))

    def waits_for(self) -> str:
        """Return why this node is in no job yet, or what its job lacks to begin.

        Once the node is in a job, the text is empty unless it is the primary.
        """
        return self._call_in_thread(lambda core, now: core.waits_for) or ""

    def is_past_training(self) -> bool:
        """Return whether the training of a local worker has ended, while its script goes on."""
        return bool(self._call_in_thread(lambda core, now: core.workers.is_past_training))

    def why_killed(self, worker_id: str) -> str:
        return self._call_in_thread(lambda core, now: core.workers.why_killed(worker_id)) or ""

    def final_step_after(self, worker_id: str) -> int | None:
        """Return the last step of the training in which a worker has died; None until a worker here has reached it."""
        return self._call_in_thread(lambda core, now: core.workers.final_step_after(worker_id))

    def trained_ranks(self) -> frozenset[int]:
        """Return the local ranks of which some worker has taken part in a step."""
        return self._call_in_thread(lambda core, now: frozenset(core.workers.trained_ranks)) or frozenset()

    def has_finished(self, worker_id: str) -> bool:
        return bool(self._call_in_thread(lambda core, now: core.workers.has_finished(worker_id)))

    def spare_pid_for(self, local_rank: int) -> tuple[int, str] | None:
        """Return (pid, worker id) of the spare that replaces a dead process, activating one if needed. Call it once."""
        return self._call_in_thread(lambda core, now: core.workers.spare_for(now, local_rank))

    def leave(self, deadline: Deadline, *, is_interrupt: bool = False, at_once: bool = False) -> None:
        """Ask every local worker to leave at its next step boundary, and wait; at the deadline, kill the rest.

        With `at_once` they leave without a step boundary: no step is under way, as the job waits for workers.
        """
        self._call_in_thread(lambda core, now: core.workers.leave(now, is_interrupt=is_interrupt, at_once=at_once))
        if at_once and self.view is None:
            return  # none of them is a member, so no view will confirm it
        with contextlib.suppress(ElasWaveError):
            self.wait(lambda: self._has_left, deadline, "leave")
            return
        self._post_to_thread(lambda core, now: core.workers.kill_remaining())


def _save_stacks(saved: SaveStacks) -> None:
    """Write the stacks of a hang to the run folder, in the background, as storage may stall."""
    if (folder := run_folders.current_run_folder()) is None:
        return
    path = folder / saved.path

    def write() -> None:
        """Write the stack traces to their file; an error is only a warning."""
        try:
            path.parent.mkdir(exist_ok=True)
            write_file(path, saved.text)
        except OSError as error:
            agent_log.warning("cannot write %s: %s", path, error)

    background.write(path, write)
