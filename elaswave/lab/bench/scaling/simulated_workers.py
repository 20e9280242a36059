"""A job of real node services, each in its own process and connected by TCP, whose workers are simulated.

This prints the figures of each case as JSON:

    python -m elaswave.lab.bench.scaling.simulated_workers RANKS PER_NODE LEASE_S CASE...

Workers report failures as if each were connected to every other one, which is the worst case for the coordinator.
"""

import gc
import json
import mmap
import os
import secrets
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import closing
from enum import IntEnum, StrEnum
from pathlib import Path

from elaswave.base.clock import Deadline
from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.actions import Kill, ToWorker
from elaswave.control.node.core import Action, NodeCore, ToPeer
from elaswave.control.protocol import messages as msg
from elaswave.control.service import tcp
from elaswave.control.service.node import NodeService
from elaswave.errors import BenchError
from elaswave.run.events import Recorder

TIMEOUT_S = 180.0  # of one case
POLL_S = 0.05
SETTLE_S = 3.0  # a case is watched for so long after its view: more than a default lease
BUSY_S = 13.0
COMPLAINS_FROM_S = Timeouts().hang_s / 2
COORDINATORS = 2  # the first nodes
CROWDED_NODES = 128  # with more, all others run only while these are idle, as if those had a host to themselves
FACTS = {f"section.setting_{number}": f"the value of setting {number}" for number in range(40)}
STACK = '  File "/home/user/project/train.py", line 100, in main\n' * 20


class Case(StrEnum):
    START = "start"
    IDLE = "idle"
    BUSY = "busy rank 0"
    WORKER = "dead worker"
    NODE = "dead node"
    COORDINATOR = "dead coordinator"


class Column(IntEnum):
    """The columns of a node's figures, in memory that the node shares with the bench."""

    MEMBERS = 0
    EXPELLED = 1
    HAS_COORDINATED = 2
    CPU_S = 3
    SENT = 4
    # from the bench to the node: the range of ranks that have died last, and since when all wait for rank 0
    DEAD_START = 5
    DEAD_STOP = 6
    WAITS_SINCE = 7


class LeaseOnly(Timeouts):
    """Timeouts in which a longer lease doesn't delay the verdict on a broken connection.

    The longer lease is for nodes that wait for a core.
    """

    @property
    def reconnect_s(self) -> float:
        """The default time to reconnect, which would otherwise grow with this job's longer `suspicion_s`."""
        return Timeouts().reconnect_s


class SharedTable:
    """A table in shared memory, with a row for each node and a column for each `Column`."""

    def __init__(self, nodes: int) -> None:
        self._cells = memoryview(mmap.mmap(-1, 8 * nodes * len(Column))).cast("d")  # float64s, shared with forks

    def row(self, node: int) -> memoryview[float]:
        return self._cells[node * len(Column) : (node + 1) * len(Column)]

    def column(self, column: Column) -> list[float]:
        return list(self._cells[column :: len(Column)])


class SimulatedNode(NodeService):
    """A node service that simulates its workers' messages in the service's own thread."""

    def start_workers(self, number: int, worker_ids: Sequence[str], row: memoryview[float]) -> None:
        """Start the service as node `number`, and join its simulated workers. Its figures go to `row`."""
        self._real_host = self.host_id  # for the workers' addresses: a job refuses loopback between hosts
        self.host_id = secrets.token_hex(6)  # as on a host of its own, where no other node sees its process end
        self._row = row
        self._all_ids = worker_ids
        self._local_ids = worker_ids[number * self.expected_workers : (number + 1) * self.expected_workers]
        self._may_coordinate = number < COORDINATORS
        self._dead = range(0)
        # When the next heartbeat is due, and the seconds of waiting for rank 0 that were reported last.
        self._next_heartbeat_at = self._complained_s = 0.0
        self.start()
        for local_rank in range(self.expected_workers):
            self._post_to_thread(lambda core, now, local_rank=local_rank: self._join(core, now, local_rank))

    def _join(self, core: NodeCore, now: float, local_rank: int) -> None:
        """Feed the node the hello and join messages of one simulated worker, which has no process to inspect."""
        worker_id = self._local_ids[local_rank]
        hello = msg.WorkerHello(version=msg.VERSION, worker_id=worker_id, local_rank=local_rank, spare=False)
        core.workers.is_stopped = lambda pid: False
        core.workers.stacks_of = lambda pid, is_silent: ""
        core.workers.connected(now, hello, os.getpid())
        address = {"host_id": self._real_host, "unix": f"elaswave-{secrets.token_hex(12)}", "tcp": [*self.address]}
        core.workers.on_message(now, worker_id, msg.Join(address=address, versions=FACTS, resumes=True))

    def _wait_for_events(self, core: NodeCore) -> None:
        """Send the simulated workers' heartbeats, wait for events as a real node does, and publish the figures.

        The figures go to this node's row of the memory that it shares with the bench.
        """
        now = self.clock.monotonic()
        if now >= self._next_heartbeat_at:
            self._next_heartbeat_at = now + self.timeouts.heartbeat_s
            self._send_worker_messages(core, now)
            self._tick_at = now
        elif not self._may_coordinate:
            # Hundreds of nodes share a core, so these tick once in a heartbeat.
            self._tick_at = self._next_heartbeat_at + 1e-3
        super()._wait_for_events(core)
        self._row[Column.MEMBERS] = len(core.view.members) if core.view else 0
        if core.coordinator is not None:
            self._row[Column.HAS_COORDINATED] = 1
            self._row[Column.CPU_S] = time.process_time()

    def _send_worker_messages(self, core: NodeCore, now: float) -> None:
        """Send each simulated worker's heartbeat, and its reports of dead peers and of waiting for a busy rank 0."""
        messages: list[msg.Suspect | msg.Await] = []
        dead = range(int(self._row[Column.DEAD_START]), int(self._row[Column.DEAD_STOP]))
        if dead and dead != self._dead:
            self._dead = dead
            for rank in dead:
                core.workers.death_sign(now, self._all_ids[rank], Evidence.EXIT)
                messages.append(msg.Suspect(worker_id=self._all_ids[rank], why="the peer closed the connection"))
        waited_s = (now - self._row[Column.WAITS_SINCE]) // 1
        if self._row[Column.WAITS_SINCE] and self._complained_s < waited_s < BUSY_S:
            stack = "" if self._complained_s else STACK
            self._complained_s = waited_s
            messages.append(msg.Await(worker_id=self._all_ids[0], why="commit", waited_s=waited_s, stack=stack))
        heartbeat = msg.Pulse(points=1, patience_s=self.timeouts.longest_pause_s)
        for worker_id in self._local_ids:
            for message in (heartbeat, *(complaint for complaint in messages if complaint.worker_id != worker_id)):
                core.workers.on_message(now, worker_id, message)

    def _execute_action(self, action: Action) -> None:
        """Carry out a node's action, except kills, and count expelled workers and messages to other nodes."""
        match action:
            case Kill():
                return  # a simulated worker has no process
            case ToWorker(_, msg.Turned()):
                self._row[Column.EXPELLED] += 1
            case ToPeer(_, message) if not isinstance(message, msg.Pulse):
                self._row[Column.SENT] += 1
        super()._execute_action(action)


class SimulatedJob:
    """A job of nodes with simulated workers, each in a forked process.

    It needs five nodes for all cases. As it forks, its process must have no other threads.
    """

    def __init__(self, ranks: int, per_node: int, lease_s: float, folder: Path) -> None:
        """Prepare a job of `ranks` simulated workers, `per_node` on each node, without starting any node.

        `lease_s` is how long a node may be silent before it is suspected, and `folder` is the run folder.
        """
        self._per_node = per_node
        self._nodes = ranks // per_node
        self._timeouts = LeaseOnly(suspicion_s=lease_s)
        self._folder = folder
        self._secret = secrets.token_bytes(32)
        self._worker_ids = [secrets.token_hex(6) for _ in range(self._nodes * per_node)]
        self._members = len(self._worker_ids)
        self._table = SharedTable(self._nodes)
        self._pids = dict[int, int]()  # of the live nodes, by number
        self._exit_pipe = os.pipe()  # nodes end when it closes
        with tcp.listen("127.0.0.1", 0) as listener:
            self._seed = listener.getsockname()

    def close(self) -> None:
        """Kill all node processes, and reap them."""
        for pid in self._pids.values():
            os.kill(pid, signal.SIGKILL)
        for pid in self._pids.values():
            os.waitpid(pid, 0)

    def measure(self, case: Case) -> dict[str, float]:
        """Trigger a case, such as a dead node; return the coordinator's costs, and the time until all nodes agree."""
        before = self._totals()
        began = time.monotonic()
        self._trigger(case)
        self._wait(case, self._has_view)
        view_s = time.monotonic() - began
        time.sleep(BUSY_S - COMPLAINS_FROM_S if case is Case.BUSY else SETTLE_S)
        costs = {name: total - before[name] for name, total in self._totals().items()}
        return costs | {"view_s": 0.0 if case in (Case.IDLE, Case.BUSY) else view_s}

    def _totals(self) -> dict[str, float]:
        """Return the running totals of the nodes' counters, from the memory that they share with the bench."""
        cells = {
            "cpu_s": Column.CPU_S,
            "sent": Column.SENT,
            "expelled": Column.EXPELLED,
            "elected": Column.HAS_COORDINATED,
        }
        return {name: sum(self._table.column(column)) for name, column in cells.items()}

    def _has_view(self) -> bool:
        """Return whether every live node sees the expected number of members, or else some worker was expelled."""
        members = self._table.column(Column.MEMBERS)
        return any(self._table.column(Column.EXPELLED)) or all(members[node] == self._members for node in self._pids)

    def _wait(self, case: Case, is_done: Callable[[], object]) -> None:
        """Poll until `is_done` returns true. Raises BenchError, which names the case, if that takes too long."""
        deadline = Deadline(TIMEOUT_S)
        while not is_done():
            if deadline.passed():
                raise BenchError(f"{case}: {self._nodes} nodes have not agreed within {TIMEOUT_S:g} s")
            time.sleep(POLL_S)

    def _trigger(self, case: Case) -> None:
        """Make a case happen: start the nodes, keep all waiting for rank 0, kill a worker or a node, or do nothing."""
        match case:
            case Case.START:
                self._start()
            case Case.BUSY:
                self._write_to_all(Column.WAITS_SINCE, time.monotonic() - COMPLAINS_FROM_S)
            case Case.WORKER:
                self._report_dead_ranks(COORDINATORS * self._per_node, 1)
            case Case.NODE | Case.COORDINATOR:
                node = self._nodes - 1 if case is Case.NODE else 0
                pid = self._pids.pop(node)
                os.kill(pid, signal.SIGKILL)
                self._report_dead_ranks(node * self._per_node, self._per_node)
                os.waitpid(pid, 0)
            case Case.IDLE:
                pass

    def _report_dead_ranks(self, first_rank: int, count: int) -> None:
        """Tell all nodes that `count` ranks from `first_rank` on have died, for their simulated workers to report."""
        self._members -= count
        self._write_to_all(Column.DEAD_STOP, 0)  # empties the range first, as nodes may read it at any time
        self._write_to_all(Column.DEAD_START, first_rank)
        self._write_to_all(Column.DEAD_STOP, first_rank + count)

    def _write_to_all(self, column: Column, value: float) -> None:
        for node in self._pids:
            self._table.row(node)[column] = value

    def _start(self) -> None:
        """Fork all nodes, waiting for each of those that may coordinate before the next one starts."""
        first_row = self._table.row(0)
        for node in range(self._nodes):
            self._pids[node] = os.fork() or self._run_node(node)  # the child gets 0, and never returns
            if node < COORDINATORS:  # nodes take over in the order in which they have come
                self._wait(
                    Case.START, lambda node=node: first_row[Column.HAS_COORDINATED] and first_row[Column.SENT] >= node
                )

    def _run_node(self, number: int) -> int:
        """Run node `number` in this forked process until the bench ends. Never returns."""
        try:
            os.close(self._exit_pipe[1])
            if number >= COORDINATORS and self._nodes > CROWDED_NODES:
                os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
            node = SimulatedNode(
                run_id="light",
                secret=self._secret,
                seeds=[self._seed],
                bind="127.0.0.1",
                expected_workers=self._per_node,
                min_nodes=self._nodes,
                run_folder=self._folder,
                timeouts=self._timeouts,
                recorder=Recorder(),
            )
            node.start_workers(number, self._worker_ids, self._table.row(number))
            os.read(self._exit_pipe[0], 1)
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(0)


def main(ranks: str, per_node: str, lease_s: str, *cases: str) -> None:
    """Run a job of simulated workers through these cases, such as a dead node, and print a line of JSON for each."""
    gc.freeze()  # as an agent does
    with (
        tempfile.TemporaryDirectory(prefix="elaswave-light-") as folder,
        closing(SimulatedJob(int(ranks), int(per_node), float(lease_s), Path(folder))) as job,
    ):
        for case in map(Case, cases):
            sys.stdout.write(json.dumps({case: job.measure(case)}) + "\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(*sys.argv[1:])
