"""Nodes of the simulation whose workers are only names: a test says what these do, and sees what they are told."""

from dataclasses import replace

from support.simulation.node import SimNode
from support.simulation.scenario import draw
from support.simulation.world import PORT
from support.simulation.world import World as Simulation

from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.primary.membership import JobLimits
from elaswave.control.protocol.messages import NODES_MAX, VERSION, Depart, Fate, Join, Pulse, Turned, WorkerHello
from elaswave.control.protocol.wire import pack, unpack

TIMEOUTS = Timeouts(suspicion_s=1.0, heartbeat_s=0.2, grace_s=0.4)
LOOK_S = 0.005
NOTICE_S = 0.001


class Node(SimNode):
    """Its workers come when a test says so."""

    def start_worker(self, local_rank):
        pass


class Worker:
    """A name that sends heartbeats unless it is hung or dead."""

    def __init__(self, node, local_rank):
        self.node, self.local_rank = node, local_rank
        self.worker_id, self.pid = node.world.new_id(), node.world.new_pid()
        self.hung = self.dead = False
        self.messages, self.pulse = [], Pulse()

    @property
    def paused(self):
        return self.hung

    def saw(self, kind):
        return [message for message in self.messages if isinstance(message, kind)]

    def beat(self):
        if not self.dead:
            if not self.hung:
                self.say(self.pulse)
            self.node.engine.after(self.node.world.timeouts.heartbeat_s / 2, self.beat)

    def say(self, message):
        self.node.deliver(self.node.worker_said, self.worker_id, message)

    def deliver(self, act, *args):
        act(*args)  # who hangs can still be seen to have been told

    def control(self, message):
        self.messages.append(unpack(pack(message)))
        if isinstance(message, Turned) and not self.hung:
            self.die(NOTICE_S, Evidence.EXIT)

    def die(self, notice_s, evidence):
        self.dead = True
        self.node.engine.after(notice_s, self.node.deliver, self.node.worker_sign, self.worker_id, evidence)


class Seen:
    """What nodes have decided, in place of the simulation's checker.

    Attributes:
        views: that were published, each with the node that did so.
        errors: with which nodes have ended, by node.
    """

    def __init__(self):
        self.views, self.errors = [], {}

    def published(self, node, view, follows, unheard):
        self.views.append((node.node_id, view))

    def ended(self, node, error):
        self.errors[node.node_id] = error

    def protocol_error(self, node, error):
        pass


class World:
    """All nodes by their ids, and one clock.

    Args:
        seeds: so many of the first nodes are where others look for the job.
        shared_storage: there is a witness, which the first to ask gets.
    """

    def __init__(self, timeouts=TIMEOUTS, limits=None, seeds=1, shared_storage=True):
        plain = replace(draw(0), seeds=seeds, shared_storage=shared_storage, slow_s=0.0, lossy=0.0, twice=0.0)
        self._all, seen = Simulation(plain), Seen()
        self._all.timeouts, self._all.limits, self._all.checker = timeouts, limits or JobLimits(), seen
        self._all.restarts = False
        self.timeouts, self.workers = timeouts, self._all.workers
        self.cores, self.published, self.ended = {}, seen.views, seen.errors

    # -- building ----------------------------------------------------------------------------------------------

    def node(self, workers=2, host=None, spares=0, *, max_nodes=NODES_MAX, digest="c", late=0):
        """Add a node; its workers join at once, except for the last ones, as many as are `late`."""
        name = f"h{len(self._all.nodes)}"
        shape = {"num_workers": workers, "spares": 0, "skew_s": 0.0, "drift": 1.0}
        node = Node(self._all, name, (name, PORT), host_id=host, max_nodes=max_nodes, **shape)
        self._all.place(node)
        self.cores[node.node_id] = node.core
        for local_rank in range(workers - late):
            self.worker(node.node_id, local_rank, digest=digest)
        for _ in range(spares):
            self.worker(node.node_id, None, spare=True)
        return node.node_id

    def worker(self, node, local_rank, *, spare=False, digest="c", torch="2.13", joins=True):
        """Connect a worker to its node."""
        node = self._all.by_node_id[node]
        worker = Worker(node, local_rank)
        hello = WorkerHello(version=VERSION, worker_id=worker.worker_id, local_rank=local_rank, spare=spare)
        assert node.core.workers.connected(node.now(), hello, worker.pid) is None
        node.workers[worker.worker_id] = worker
        self._all.add_worker(worker)
        worker.beat()
        if joins:
            self.join(worker.worker_id, digest=digest, torch=torch)
        return worker.worker_id

    def join(self, worker_id, *, digest="c", torch="2.13"):
        """A connected worker is ready to train."""
        self.say(worker_id, Join(address={"at": worker_id}, config_digest=digest, versions={"torch": torch}))

    # -- hurting -----------------------------------------------------------------------------------------------

    def kill(self, worker_id, evidence=Evidence.MUTEX):
        worker = self.workers[worker_id]
        if not worker.dead:
            worker.dead = True
            worker.node.deliver(worker.node.worker_sign, worker_id, evidence)

    def hang(self, worker_id):
        self.workers[worker_id].hung = True

    def say(self, worker_id, message):
        self.workers[worker_id].say(message)

    def depart(self, worker_id):
        self.say(worker_id, Depart())

    def finish(self, worker_id):
        self.say(worker_id, Depart(fate=Fate.FINISHED))

    def kill_node(self, name):
        """SIGKILL of the agent; its workers die with it."""
        del self.cores[name]
        self._all.kill_node(self._all.by_node_id[name], within_s=0.0)

    def partition(self, *sides):
        """Nodes of different sides do not hear each other any more."""
        self.heal()
        hosts = [{self._all.by_node_id[name].host for name in side} for side in sides]
        apart = {(a, b) for one in hosts for other in hosts if one is not other for a in one for b in other}
        self._all.network.cuts.update(apart)

    def heal(self):
        self._all.network.heal()

    def sleep(self, name):
        """SIGSTOP of the agent: it does nothing until it wakes."""
        self._all.by_node_id[name].pause()

    def awake(self, name):
        self._all.by_node_id[name].resume()

    # -- looking -----------------------------------------------------------------------------------------------

    @property
    def primaries(self):
        return [name for name, core in self.cores.items() if core.coordinator is not None]

    def view(self, name):
        return self.cores[name].view

    def ids(self, name):
        """Worker ids of a node that are alive."""
        return [w.worker_id for w in self.workers.values() if w.node.node_id == name and not w.dead]

    # -- time --------------------------------------------------------------------------------------------------

    @property
    def now(self):
        return self._all.engine.now

    @now.setter
    def now(self, now):
        self._all.engine.now = now

    def run(self, duration_s):
        """Let time pass."""
        self._all.engine.events = 0
        self._all.engine.run(self.now + duration_s)

    def run_until(self, reached, limit_s=30.0):
        """Let time pass until something holds; returns how long that took, in virtual seconds."""
        start = self.now
        while not reached():
            assert self.now - start < limit_s, f"not reached within {limit_s} virtual seconds"
            self.run(LOOK_S)
        return self.now - start


def formed(nodes=2, workers=2, *, hosts=None, spares=0, max_nodes=NODES_MAX, **options):
    """A world with a formed job, and the ids of its nodes."""
    options.setdefault("limits", JobLimits(min_nodes=nodes))
    world = World(**options)
    names = [world.node(workers, host, spares, max_nodes=max_nodes) for host in hosts or [None] * nodes]
    world.run_until(lambda: all(world.view(name) is not None for name in names))
    return world, names
