"""A whole simulated job: nodes, workers and the network between them, and what is done to them."""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import replace

from support.simulation.checker import Checker, Violation
from support.simulation.engine import Engine
from support.simulation.network import Network
from support.simulation.node import SimNode
from support.simulation.requests import Sleep
from support.simulation.scenario import IN_STEP, Fault, Kind, Scenario, Window
from support.simulation.state import placed
from support.simulation.worker import SimWorker

from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import Address, Claim
from elaswave.control.size import SUPPORTED_WORKERS

PORT = 7000
STEP_S = 0.4
FORM_S = 10.0
CALM_BOUND_S = 40.0
"""After the last fault is undone, the job ends within this time, or finds that it cannot."""
NODES_MAX = 6
TIMEOUTS = Timeouts(heartbeat_s=0.25, suspicion_s=1.0, grace_s=0.4, wait_for_workers_s=12.0, start_timeout_s=20.0)


class World:
    """Everything that exists in one run.

    Args:
        scenario: what to run.

    Attributes:
        began: some step was committed: the marker in the run folder.
        struck: for each strike so far its window, and the node of each victim.
        recoveries: how often members have resumed, by who of them had passed the barrier and whether the layout stayed.
    """

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.engine = Engine(scenario.seed)
        self.network = Network(
            self.engine, scenario.slow_s, TIMEOUTS.suspicion_s, lossy=scenario.lossy, twice=scenario.twice
        )
        self.checker = Checker()
        times = SUPPORTED_WORKERS / (len(scenario.hosts) * scenario.workers) if scenario.decides_rarely else 1
        self.timeouts = replace(TIMEOUTS, decision_gap_s=times * TIMEOUTS.decision_gap_s)
        self.limits = JobLimits(min_nodes=len(scenario.hosts), min_workers=scenario.min_workers)
        self.seeds: tuple[Address, ...] = tuple((f"h{i}", PORT) for i in range(scenario.seeds))
        self.steps, self.step_s, self.restarts, self.began = scenario.steps, STEP_S, True, False
        self.nodes: list[SimNode] = []
        self.by_node_id: dict[str, SimNode] = {}
        self.workers: dict[str, SimWorker] = {}
        self._by_pid: dict[int, SimWorker] = {}
        self._listening: dict[Address, SimNode] = {}
        self._witnesses: set[tuple[str, str]] = set()  # the storage, and the name
        self._without_storage: set[str] = set()
        self._names: set[str] = set()
        self._pids = 100
        self.struck: list[tuple[Window, list[str]]] = []
        self.recoveries = Counter[tuple[str, bool]]()
        self._strikes = deque(scenario.strikes)
        self._calm_step = 1  # with its commit, the job has got over the last strike

    # -- what nodes and workers need ---------------------------------------------------------------------------

    def new_id(self) -> str:
        """Twelve hexadecimal digits that nobody has."""
        while True:
            name = f"{self.engine.random.getrandbits(48):012x}"
            if name not in self._names:
                self._names.add(name)
                return name

    def new_pid(self) -> int:
        self._pids += 1
        return self._pids

    def witness(self, host: str, name: str) -> bool | None:
        """As `file_witness`."""
        storage = host if host in {f"h{number}" for number in self.scenario.unshared} else "shared"
        lineage, _, number = name.rpartition("-")
        has_formed_there = number == "0" or (storage, f"{lineage}-0") in self._witnesses
        if not self.scenario.shared_storage or host in self._without_storage or not has_formed_there:
            return None
        if (storage, name) in self._witnesses:
            return False
        self._witnesses.add((storage, name))
        return True

    def is_stopped(self, pid: int) -> bool:
        """Whether a worker's process is in state T."""
        worker = self._by_pid.get(pid)
        return worker is not None and worker.paused and not worker.dead

    def listener(self, address: Address) -> SimNode | None:
        """Who answers at an address."""
        node = self._listening.get(address)
        return node if node is not None and not node.dead else None

    def hold_seed(self, node: SimNode, seed: Address) -> bool:
        """A primary listens at a seed of its own host that is free."""
        if seed[0] != node.host or self.listener(seed) is not None:
            return self._listening.get(seed) is node
        self._listening[seed] = node
        return True

    def deliver_claim(self, node: SimNode, seed: Address, claim: Claim) -> None:
        """A message that has a connection of its own: it may come late, and overtake others."""
        target = self.listener(seed)
        if target is not None and target is not node and not target.paused:  # which can't authenticate
            for _ in range(1 + (self.engine.random.random() < 0.1)):
                delay_s = self.network.latency(node.host, seed[0]) * (1 + 50 * (self.engine.random.random() < 0.1))
                target.later(delay_s, target.take_claim, claim)

    def add_worker(self, worker: SimWorker) -> None:
        self.workers[worker.worker_id] = self._by_pid[worker.pid] = worker

    def kill_pid(self, pid: int) -> None:
        """SIGKILL by the node."""
        worker = self._by_pid.get(pid)
        if worker is not None:
            worker.die(0.002, Evidence.EXIT)

    def add_node(self, host: int) -> SimNode:
        """Start an agent on a host; it listens on a seed of its host that is free."""
        scenario, random = self.scenario, self.engine.random
        name = f"h{host}"
        seed = next((seed for seed in self.seeds if seed[0] == name and self.listener(seed) is None), None)
        node = SimNode(
            self,
            name,
            seed or (name, PORT + 1 + len(self.nodes)),
            num_workers=scenario.workers,
            spares=scenario.spares,
            skew_s=random.random() * 1e5 if scenario.skewed else 0.0,
            drift=1 + (random.random() - 0.5) * 0.02 if scenario.skewed else 1.0,
        )
        self.place(node)
        return node

    def place(self, node: SimNode) -> None:
        """Others can find this node from now on."""
        self.nodes.append(node)
        self.by_node_id[node.node_id] = self._listening[node.address] = node

    def stop_node(self, node: SimNode) -> None:
        """An agent that is out of the job, or at its end, says goodbye and ends."""
        if not node.dead:
            node.core.sign_off(node.now())
            node.carry_out()
            self.kill_node(node)

    # -- hurting -----------------------------------------------------------------------------------------------

    def kill_node(self, node: SimNode, within_s: float = 0.2) -> None:
        """SIGKILL of an agent; its workers die with it, and its connections `within_s`."""
        node.dead = True
        self.engine.after(0.002 + within_s * self.engine.random.random(), self.network.died, node)
        for worker in node.workers.values():
            worker.die(0.002 + within_s * self.engine.random.random(), Evidence.EXIT)
        for watcher in node.watchers:
            watcher.later(0.003, watcher.node_gone, node.node_id)

    def reach(self, worker: SimWorker, window: Window) -> None:
        """Called by a worker that is in a window; doesn't return if the next strike kills it there."""
        if not self._strikes or self._strikes[0].window is not window:
            return
        strike = self._strikes[0]
        members = worker.member.entered_view.members
        index = strike.which % len(members)
        if members[index].worker_id != worker.worker_id:
            return
        has_all_snapshots = min(len(members), self.checker.num_committers) > self.scenario.copies  # newcomers have none
        if window in IN_STEP and (self.checker.committed_max < self._calm_step or not has_all_snapshots):
            return
        self._strikes.popleft()
        self._calm_step = self.checker.committed_max + 2  # a recovery may commit the next one
        holders = placed(tuple(member.node_id for member in members), self.scenario.copies)[index]
        chosen = [index, *holders[: strike.with_holders]]
        chosen += self.engine.random.sample(sorted(set(range(len(members))) - set(chosen)), strike.with_others)
        self.struck.append((window, [members[victim].node_id for victim in chosen]))
        for victim in chosen:
            self._kill_worker(self.workers[members[victim].worker_id], strike.which + victim)
        worker.wait(Sleep(0.0))

    def note_recovery(self, have_passed: Sequence[bool], keeps_layout: bool) -> None:
        """Count a recovery; `have_passed`: for each member with state, whether it had passed an open barrier."""
        who = "nobody" if not any(have_passed) else "all" if all(have_passed) else "some"
        self.recoveries[who, keeps_layout] += 1

    def _kill_worker(self, worker: SimWorker, which: int) -> None:
        sign = (Evidence.MUTEX, Evidence.HANGUP)[which % 2]
        worker.die((0.001 if sign is Evidence.MUTEX else 0.15) * (1 + self.engine.random.random()), sign)

    def inflict(self, fault: Fault) -> None:
        """Do one thing, and undo it later."""
        nodes = [node for node in self.nodes if not node.dead]
        workers = [worker for worker in self.workers.values() if not worker.dead]
        if not nodes:
            return
        node, undo = nodes[fault.which % len(nodes)], self.engine.after
        worker = workers[fault.which % len(workers)] if workers else None
        match fault.kind:
            case Kind.KILL_WORKER if worker is not None:
                self._kill_worker(worker, fault.which)
            case Kind.STOP_WORKER if worker is not None:
                worker.pause()
                undo(fault.lasts_s, worker.resume)
            case Kind.KILL_NODE if len(nodes) > 1:
                self.kill_node(node)
                if fault.again:
                    undo(fault.lasts_s, self.add_node, int(node.host[1:]))
            case Kind.STOP_NODE:
                node.pause()
                undo(fault.lasts_s, node.resume)
            case Kind.ADD_NODE if len(nodes) < NODES_MAX:
                self.add_node(fault.which % (1 + len(self.scenario.hosts)))
            case Kind.LEAVE if len(nodes) > 1:
                node.deliver(self._leave, node)
            case Kind.CUT | Kind.CUT_ONE_WAY:
                self._cut(fault)
                undo(fault.lasts_s, self.network.heal)
            case Kind.CUT_FROM_ALL:
                self._cut(fault)
                self._without_storage |= self._side(fault)
                undo(fault.lasts_s, self.network.heal)
                undo(fault.lasts_s, self._without_storage.clear)
            case Kind.FREEZE:
                for frozen in (node for index, node in enumerate(nodes) if fault.which >> index & 1):
                    for process in (frozen, *frozen.workers.values()):
                        process.pause()
                        undo(fault.lasts_s, process.resume)
            case Kind.RESET:
                ends = [end for end in self.network.ends() if isinstance(end.process, SimNode)]
                if ends:
                    self.network.reset(ends[fault.which % len(ends)])
            case _:
                pass

    def _leave(self, node: SimNode) -> None:
        """SIGTERM: a planned leave; the agent ends when its workers have."""
        node.core.workers.leave(node.now())
        node.core.advance(node.now())
        node.carry_out()
        self.engine.after(0.1, self._left, node, self.engine.now + self.timeouts.leave_timeout_s)

    def _left(self, node: SimNode, latest: float) -> None:
        if node.core.workers.has_left or self.engine.now >= latest:
            node.deliver(self.stop_node, node)
        elif not node.dead:
            self.engine.after(0.1, self._left, node, latest)

    def _side(self, fault: Fault) -> set[str]:
        hosts = sorted({node.host for node in self.nodes})
        return {host for index, host in enumerate(hosts) if fault.which >> index & 1}

    def _cut(self, fault: Fault) -> None:
        hosts, side = {node.host for node in self.nodes}, self._side(fault)
        for one in hosts:
            for other in hosts:
                if one in side and other not in side:
                    self.network.cuts.add((one, other))
                    if fault.kind is not Kind.CUT_ONE_WAY:
                        self.network.cuts.add((other, one))

    # -- running -----------------------------------------------------------------------------------------------

    def run(self) -> Checker:
        """The whole scenario; raises Violation."""
        for host in self.scenario.hosts:
            self.add_node(host)
        self.let_pass(FORM_S, lambda: self.checker.committed_max > 0)
        if not self.checker.committed_max:
            raise Violation("the job did not begin")
        for fault in self.scenario.faults:
            self.let_pass(fault.gap_s, self._lost)
            if self._lost():  # every worker that comes finds so, and ends
                break
            self.inflict(fault)
        self.let_pass(max((fault.lasts_s for fault in self.scenario.faults), default=0.0) + 0.01, self._lost)
        self.network.heal()
        for node in self.nodes:
            node.resume()
        self.let_pass(CALM_BOUND_S, self.over)
        self._check_end()
        return self.checker

    def let_pass(self, duration_s: float, stop: Callable[[], bool] = lambda: False) -> None:
        """Let time pass, at most until `stop()`."""
        engine, checker = self.engine, self.checker
        end = engine.now + duration_s
        while engine.now < end:
            if stop():
                return
            engine.run(min(end, engine.now + 0.25))
            checker.now = engine.now
            self._stop_nodes()

    def _stop_nodes(self) -> None:
        """Agents end that are out of the job."""
        for node in self.nodes:
            if not node.dead and node.core.error is not None and not node.workers:
                node.deliver(self.stop_node, node)

    def _lost(self) -> bool:
        """State is gone, and the job with it."""
        return self.checker.unrecoverable is not None

    def over(self) -> bool:
        """Nothing is left to happen."""
        if self._lost():
            return True
        return all(node.dead or node.core.finished for node in self.nodes)

    def _check_end(self) -> None:
        checker = self.checker
        alive = [
            node for node in self.nodes if not node.dead and node.core.error is None and not node.core.workers.has_left
        ]
        if checker.finished and checker.committed_max >= self.steps:
            return
        if checker.unrecoverable is not None:
            if self.scenario.survivable:
                raise Violation(f"state is gone: {checker.unrecoverable}")
            return
        if alive:
            raise Violation(f"the job stands still at step {checker.committed_max} of {self.steps}: {self.describe()}")
        if self.scenario.survivable:
            raise Violation(f"the job has ended: {self.describe()}")

    def describe(self) -> str:
        """Where everybody is."""
        lines = []
        for node in self.nodes:
            core = node.core
            searching = "searching" if core.failover.searching else "follows"
            role = "dead" if node.dead else "primary" if core.coordinator else searching
            epoch = core.view.epoch if core.view else None
            lines.append(f"node {node.node_id} on {node.host}: {role}, view {epoch}, error {core.error}")
            for worker in node.workers.values():
                request = worker._request
                what = getattr(request, "what", request)
                lines.append(
                    f"  worker {worker.worker_id} rank {worker.agent.rank} step {worker.step} epoch "
                    f"{worker.course.entered_epoch} waits for {what}; dead {worker.dead}"
                )
        lines += [
            f"view {e}: {view.reason}, {view.worker_ids()}" for (_, e), (_, view) in sorted(self.checker.views.items())
        ]
        return "\n    ".join(["", *lines])
