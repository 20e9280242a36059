"""Whole jobs on one machine: real node services as threads, real workers from a fork server, and real signals."""

import os
import secrets
import signal
import threading
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from itertools import count
from multiprocessing import connection
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple, Self

from elaswave.base import linux
from elaswave.base.clock import Deadline
from elaswave.base.processes import kill_session
from elaswave.control.detector import Timeouts
from elaswave.control.protocol.secret import VARIABLE, job_secret
from elaswave.control.service.node import NodeService
from elaswave.errors import BenchError
from elaswave.faults.coordination import FAULTS
from elaswave.lab.bench.harness.forked import FORK, STOP_TIMEOUT_S, Child
from elaswave.launch import bootstrap
from elaswave.launch.agent.fork_server import SCRIPT_MODULES, AdoptedProcess, ForkServer
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.launch_settings import TRAINER_MODULE
from elaswave.launch.mailbox import Mailbox
from elaswave.launch.worker import arrival, semaphores, successor
from elaswave.reports.history import History
from elaswave.reports.runs import read_history
from elaswave.run.event_files import JsonlSink
from elaswave.run.events import Recorder

SECRET = "0123456789abcdef0123456789abcdef"
STACKS = "elaswave.lab.bench.harness.stack_dump"
LOG_BYTES = 6000
WAIT_TIMEOUT_S = 200.0  # for a job of seconds, on a machine that others use, too
STACKS_S = 1.0
LEAVE_TIMEOUT_S = 20.0


class Starter:
    """Starts workers in milliseconds, from a process that has imported torch; one serves any number of jobs.

    `modules`: what else workers need and takes long to import; others make forks slower.
    """

    def __init__(self, *modules: str, **variables: str) -> None:
        """Start the fork server, which imports `modules` ahead. `variables` are added to every worker's environment."""
        worker_variables = {"OMP_NUM_THREADS": "1", bootstrap.PARENT_PID: str(os.getpid()), VARIABLE: SECRET}
        self._environment = {**os.environ, **bootstrap.worker_variables(os.environ), **worker_variables, **variables}
        # Without a config, the trainer's parser would print an error.
        trainer = StartedScript(["-m", TRAINER_MODULE, "--config", os.devnull])
        self._server = self._start_server(trainer, [*SCRIPT_MODULES, STACKS, *modules])

    def _start_server(self, script: StartedScript, modules: Sequence[str]) -> ForkServer:
        return ForkServer(script, modules, self._environment)

    def wait_for_imports(self) -> None:
        self._server.wait_for_imports()

    def start(self, args: Sequence[str], variables: Mapping[str, str], log: Path) -> AdoptedProcess:
        """Run `python ARGS...`, and add what it prints to `log`. Raises BenchError when it can't be forked."""
        with log.open("ab") as output:
            environment = {**self._environment, **variables}
            process = self._server.fork(args, environment, output.fileno(), output.fileno())
        if process is None:
            raise BenchError("no worker was forked; is this machine busy with something else?")
        return process

    def close(self) -> None:
        self._server.stop()


class _WorkerStart(NamedTuple):
    worker_id: str
    mailbox: Mailbox
    successor_variables: dict[str, str]


class LocalJob:
    """One job on this machine, of a first node and perhaps others."""

    def __init__(
        self,
        starter: Starter,
        folder: Path,
        *,
        config: str = "",  # the settings as TOML
        overrides: Sequence[str] = (),  # arguments of a command line that change them
        workers: int = 4,
        guests: int = 0,  # so many of the workers have a node of their own each
        faults: str = "",  # a scenario as TOML; none when empty
        replace: bool = True,  # start dead workers again in `wait`, as a launcher would
        suspicion_s: float = 2.0,
        module: str = TRAINER_MODULE,  # that every worker runs, with the config and its overrides as arguments
        script: Sequence[str] = (),  # and its arguments, which every worker runs instead
        variables: Mapping[str, str] | None = None,  # of the workers
    ) -> None:
        """Write the job's config and fault scenario to `folder`, and create its first node; `start` starts the job."""
        self._starter = starter
        self.folder = folder
        self._replace = replace
        # Whether nodes are told that a dead worker won't be replaced. Not with the built-in trainer, whose benches
        # start replacements themselves.
        self._retires_ranks = bool(script) and not replace
        self._workers = workers
        self._guests = guests
        self._suspicion_s = suspicion_s
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "config.toml").write_text(config)
        configured = ["-m", module, "--config", str(folder / "config.toml"), "--run.progress", "false"]
        configured += ["--checkpoint.save_last", "false", *overrides]
        self._args = script or configured
        self._env = {"ELASWAVE_RUN_FOLDER": str(folder), **(variables or {})}
        if faults:
            (folder / "faults.toml").write_text(faults)
            self._env[FAULTS] = str(folder / "faults.toml")
        os.environ[VARIABLE] = SECRET
        self._num_nodes = 0
        self.service = self._make_node(("127.0.0.1", 0), workers - guests)
        self._nodes: dict[int, NodeService] = {}
        self._unused_local_ranks = count(workers - guests)
        self.running: dict[int, int] = {}  # local rank of each worker that has not ended, by pid; nodes share none
        self.standbys: set[int] = set()  # pids of those that have no local rank yet
        self.statuses: list[int] = []
        self._last_started: dict[int, _WorkerStart] = {}  # by local rank
        self._mailboxes: dict[int, Mailbox] = {}  # of each worker that has not ended, by pid

    def _make_node(self, seed: tuple[str, int], workers: int) -> NodeService:
        """Create a node service, not yet started, for `workers` workers; it finds the job at the address `seed`."""
        self._num_nodes += 1
        times = {"suspicion_s": self._suspicion_s, "grace_s": 0.05, "wait_for_workers_s": 30}
        recorder = Recorder((JsonlSink(self.folder, node_id=f"mini{self._num_nodes}"),))
        timeouts = Timeouts(heartbeat_s=0.1, **times)
        min_nodes = 1 + self._guests
        return _node_service(
            self.folder.name, workers, timeouts, recorder, seed=seed, min_nodes=min_nodes, folder=self.folder
        )

    def start(self) -> None:
        """Start the first node with its workers, and a further node for each worker that has one of its own."""
        self._starter.wait_for_imports()  # first, as the node's timeouts leave no time for imports
        self.service.start()
        for local_rank in range(self._workers - self._guests):
            self._nodes[local_rank] = self.service
            self.spawn(local_rank)
        for _ in range(self._guests):
            self.add_node()

    def add_node(self) -> int:
        """Start another node with one worker, and return that worker's pid."""
        local_rank = next(self._unused_local_ranks)
        self._nodes[local_rank] = self._make_node(self.service.address, 1)
        self._nodes[local_rank].start()
        return self.spawn(local_rank)

    def add_standby(self) -> None:
        self.standbys.add(self.spawn(next(self._unused_local_ranks), **{arrival.SPARE: "1"}))

    def standby_for(self, local_rank: int) -> int | None:
        """Give an ended worker's local rank to the standby that replaces it, and return its pid; None if none does.

        Only the first node has standbys.
        """
        activated = self.service.spare_pid_for(local_rank) if self._nodes[local_rank] is self.service else None
        if activated is None or (pid := activated[0]) not in self.running:
            return None
        self.standbys.remove(pid)
        self._last_started[local_rank] = self._last_started[self.running[pid]]
        self.running[pid] = local_rank
        return pid

    def spawn(self, local_rank: int, **env: str) -> int:
        """Start a worker with this local rank and these extra environment variables, and return its pid."""
        node = self._nodes.get(local_rank, self.service)
        size = max(self._workers, local_rank + 1)
        rank_variables = {"LOCAL_RANK": str(local_rank), "RANK": str(local_rank), "WORLD_SIZE": str(size)}
        predecessor = self._last_started.get(local_rank)
        successor_variables = (
            {}
            if predecessor is None
            else successor.variables_after(predecessor.mailbox, predecessor.successor_variables)
        )
        mailbox = Mailbox()
        worker_id = {bootstrap.WORKER_ID: secrets.token_hex(6)}
        environment = {
            **self._env,
            **node.worker_env(),
            **rank_variables,
            **worker_id,
            **mailbox.variables,
            **successor_variables,
            **env,
        }
        self._last_started[local_rank] = _WorkerStart(environment[bootstrap.WORKER_ID], mailbox, successor_variables)
        pid = self._starter.start(self._args, environment, self.folder / "workers.log").pid
        self._mailboxes[pid] = mailbox
        self.running[pid] = local_rank
        return pid

    @property
    def all_have_joined(self) -> bool:
        """Whether every node with a worker sees all running workers, except standbys, as members of the job."""
        workers = self.running.keys() - self.standbys
        nodes = {self._nodes.get(local_rank, self.service) for local_rank in self.running.values()}
        views = [node.view for node in (self.service, *nodes)]
        return all(view and workers <= {member.pid for member in view.members} for view in views)

    def leave(self, pid: int) -> None:
        """Have a worker's node leave the job. The first node never leaves."""
        node = self._nodes.get(self.running.get(pid, -1), self.service)
        if node is not self.service:
            leave = partial(node.leave, Deadline(LEAVE_TIMEOUT_S))
            threading.Thread(target=leave, name="elaswave-leave", daemon=True).start()

    def ended(self, timeout_s: float) -> tuple[int, int, int] | None:
        """Wait for the next worker to end, and return (pid, local rank, exit code or -signal); None on timeout."""
        pids = {linux.pidfd_open(pid): pid for pid in self.running}
        try:
            ready = connection.wait(pids, timeout_s)
        finally:
            for descriptor in pids:
                os.close(descriptor)
        pid = next((pid for descriptor, pid in pids.items() if descriptor in ready), None)
        if pid is None:
            return None
        kill_session(pid)  # as an agent does
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        semaphores.remove(pid)
        self.statuses.append(status)
        self._mailboxes.pop(pid).close()
        local_rank = self.running.pop(pid)
        if self._retires_ranks and not self.standbys:
            self._report_retired()
        return pid, local_rank, status

    def _report_retired(self) -> None:
        """Tell each node which of its local ranks have no worker left, as a launcher does.

        The survivors then wait for no replacement.
        """
        for node in {*self._nodes.values()}:
            node.set_retired(
                frozenset(rank for rank in self._nodes if self._nodes[rank] is node) - {*self.running.values()}
            )

    def wait(self, timeout_s: float = WAIT_TIMEOUT_S) -> History:
        """Wait until the job is done, replacing killed workers if `replace` is set, and return its history.

        Raises BenchError if the job did not end in time, or a worker ended with an error.
        """
        deadline = Deadline(timeout_s)
        while self.running:
            ended = self.ended(deadline.left_s())
            if ended is None:
                self.show_stacks()
                raise BenchError(f"{self.folder.name}: not done in {timeout_s} s\n{self.log()}")
            _, local_rank, status = ended
            if status < 0 and self._replace and not self.service.finished:
                self.spawn(local_rank)
            elif status > 0:
                raise BenchError(f"{self.folder.name}: a worker ended with {status}\n{self.log()}")
            elif (view := self.service.view) is not None and view.main == self._last_started[local_rank].worker_id:
                self._nodes.get(local_rank, self.service).give_up_successor()
        return read_history(self.folder)

    def show_stacks(self) -> None:
        """Make all running workers print their stacks to the log, to explain a job that hangs."""
        for pid in self.running:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGUSR1)
        if self.running:
            self.ended(STACKS_S)

    def log(self) -> str:
        path = self.folder / "workers.log"
        return path.read_text(errors="replace")[-LOG_BYTES:] if path.exists() else ""

    def stop(self) -> None:
        """Kill all workers that still run, reap them, and stop the node services."""
        for pid in self.running:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        while self.running and self.ended(STOP_TIMEOUT_S) is not None:
            continue
        for node in {*self._nodes.values(), self.service}:
            node.stop()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()


def _node_service(
    run_id: str,
    workers: int,
    timeouts: Timeouts,
    recorder: Recorder,
    *,
    seed: tuple[str, int] = ("127.0.0.1", 0),
    min_nodes: int = 1,
    folder: Path | None = None,
) -> NodeService:
    """Create the control service of one node on loopback, not yet started, which finds its job at `seed`."""
    return NodeService(
        run_id=run_id,
        secret=job_secret(run_id),
        seeds=[seed],
        bind="127.0.0.1",
        expected_workers=workers,
        min_nodes=min_nodes,
        run_folder=folder,
        timeouts=timeouts,
        recorder=recorder,
    )


START_TIMEOUT_S = 30.0


@contextmanager
def local_node(run_id: str, workers: int, timeouts: Timeouts) -> Generator[dict[str, str]]:
    """Run a job's only node in its own process until the block ends; yields the environment for forked workers.

    Call it before this process has started threads. Raises BenchError when the service did not start.
    """
    parent_end, child_end = FORK.Pipe()
    with parent_end, Child(_run_node_service, child_end, run_id, workers, timeouts):
        child_end.close()
        try:
            environment = parent_end.recv() if parent_end.poll(START_TIMEOUT_S) else None
        except EOFError:
            environment = None
        if environment is None:
            raise BenchError("the node's service did not start")
        yield environment


def _run_node_service(pipe: Connection, run_id: str, workers: int, timeouts: Timeouts) -> None:
    """Run the node of `local_node` until this fork is killed, and send its workers' environment through `pipe`."""
    os.environ[VARIABLE] = secret = secrets.token_hex(16)
    service = _node_service(run_id, workers, timeouts, Recorder())
    service.start()
    pipe.send({**service.worker_env(), VARIABLE: secret})
    signal.pause()
