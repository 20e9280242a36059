"""Makes up the history of a job with a random mix of faults: its events, and the truth that reports must tell."""

from dataclasses import dataclass, field
from random import Random

from support.events import CONFIG, NO_PIDS, PHASES_S, START_T

NODES = 4
WORKERS = 2 * NODES
HEALTHY_S = 1.0
TOKENS = 2048
MICRO_BATCHES = 8
FIRST_FAULT = 8
HARMLESS = ("slow", "slow", "hog", "hold", "short stop", "short cut", "reset", "clock", "flip", "dead spare")
FATAL = (
    "kill",
    "kill two",
    "kill again",
    "error",
    "stop",
    "crash",
    "hang",
    "long hold",
    "agent",
    "power",
    "cut",
    "term",
)


@dataclass
class Worker:
    rank: int
    worker_id: str
    pid: int
    node_id: str
    first_step: int  # until then it catches up


@dataclass
class TrueStep:
    step: int
    t: float  # of its last commit
    workers: frozenset[str]
    slowed: frozenset[tuple[int, str]]
    spares: int


@dataclass
class TrueFailure:
    step: int
    ranks: tuple[int, ...]
    cause: str
    mttr_s: float


@dataclass
class MixedFaults:
    """A job of four nodes with two workers and a spare each. Node 0 keeps a worker, and writes the views."""

    seed: int
    num_steps: int = 80
    fault_rate: float = 0.35
    shares_cores: bool = False  # fewer workers are no slower
    events: list[dict] = field(default_factory=list)
    steps: list[TrueStep] = field(default_factory=list)
    failures: list[TrueFailure] = field(default_factory=list)
    joins: list[tuple[int, int]] = field(default_factory=list)  # rank, and first step
    lost_s: float = 0.0
    drawn: set[str] = field(default_factory=set)  # kinds of failures

    def __post_init__(self):
        self.random = Random(self.seed)
        self.now = START_T
        self.step = self.epoch = self.processes = 0
        self.members = {}
        self.spares = {}  # by node id
        self.slow = {}  # factor and last step, by worker id
        self.hogs = {}  # victim and last step, by rank
        self.returns = {}  # the step before which a rank gets a new worker
        self.victims = []
        self.node_ids = [f"node{node}" for node in range(NODES)]
        self.config = CONFIG | {"training": CONFIG["training"] | {"steps": self.num_steps}}
        self.emit("run", config=self.config, name="mixed", workers=WORKERS)
        self.admit(range(WORKERS), first_step=1)
        for _ in range(self.num_steps):
            self.train()
        self.events.sort(key=lambda event: event["t"])

    def emit(self, kind, worker=None, **fields):
        writer = {"rank": worker.rank, "worker_id": worker.worker_id, "pid": worker.pid} if worker else {}
        self.now += 1e-6
        self.events.append({"t": self.now, "kind": kind} | writer | fields)

    def fault(self, what, victim=None, phase=None, /, **more):
        target = {"target_rank": victim and victim.rank, "target_pid": victim and victim.pid}
        self.emit("fault", what=what, step=self.step, phase=phase, more=more, **target)

    def heal(self, what, victim=None, **more):
        self.fault("heal", victim)
        self.events[-1]["more"] = {"what": what, **more}

    def new_process(self, rank, node_id, first_step=0):
        self.processes += 1
        return Worker(rank, f"{self.processes:012x}", NO_PIDS + self.processes, node_id, first_step)

    def tell_of_spare(self, what, spare):
        self.emit("spare", what=what, worker_id=spare.worker_id, pid=spare.pid, node_id=spare.node_id)

    def change_view(self, reason, lost=(), newcomers=()):
        self.epoch += 1
        members = [[rank, worker.worker_id, worker.pid] for rank, worker in sorted(self.members.items())]
        view = {"epoch": self.epoch, "term": 0, "follows": self.epoch - 1, "paused": False, "node_id": "node0"}
        self.emit("view", members=members, reason=reason, **view)
        for worker in newcomers:
            self.emit("joined", worker, epoch=self.epoch, step=0, node_id=worker.node_id)
        for name, seconds in PHASES_S.items():
            self.now += seconds
            for worker in self.members.values():
                self.emit("span", worker, name=name, t0=self.now - seconds, t1=self.now, epoch=self.epoch)
        for worker in self.members.values():
            fields = {"lowest_rank": 0, "cause": "lost" if lost else "join", "phases_s": PHASES_S, "memory": 0}
            self.emit("recovery", worker, epoch=self.epoch, step=max(0, self.step - 1), lost=[*lost], **fields)

    def admit(self, ranks, first_step):
        newcomers = [self.new_process(rank, self.node_ids[rank // 2], first_step) for rank in ranks]
        self.members |= {worker.rank: worker for worker in newcomers}
        self.change_view("joined", newcomers=newcomers)
        for node_id in {worker.node_id for worker in newcomers} - self.spares.keys():
            self.spares[node_id] = self.new_process(-1, node_id)
            self.tell_of_spare("ready", self.spares[node_id])

    def train(self):
        self.step += 1
        began_t = self.now
        self.paused = set()
        failures = []
        if ranks := [rank for rank, step in self.returns.items() if step == self.step]:
            self.admit(ranks, first_step=self.step + self.random.choice((0, 1, 3)))
        if self.step >= FIRST_FAULT and self.random.random() < self.fault_rate:
            # Most victims have had an earlier fault, which must not be taken for the cause.
            candidates = [worker for worker in self.training() if worker.rank > 0]
            victim = self.random.choice([worker for worker in candidates if worker in self.victims] or candidates)
            if self.random.random() < 0.7:
                self.harm(self.random.choice(HARMLESS), victim)
            if self.random.random() < 0.45 and len(candidates) > 3:
                what = self.random.choice(FATAL)
                failures.append(self.fail(what, victim))
                if what == "kill again":  # before the interrupted step has ended
                    failures.append(self.fail("kill", self.training()[-1]))
        if failures or ranks:
            self.lost_s += self.now - began_t
        self.commit()
        if failures:  # those of one step are one interruption
            times, lost, causes = zip(*failures, strict=True)
            lost_ranks = tuple(sorted(rank for ranks in lost for rank in ranks))
            self.failures.append(TrueFailure(self.step, lost_ranks, ", ".join(sorted({*causes})), self.now - times[0]))

    def training(self):
        return [worker for _, worker in sorted(self.members.items()) if worker.first_step <= self.step]

    def commit(self):
        workers = self.training()
        slow = {worker.rank: self.slow[worker.worker_id] for worker in workers if worker.worker_id in self.slow}
        factors = {rank: factor for rank, (factor, until) in slow.items() if self.step <= until}
        slowed = {(rank, f"slowed {factor}x") for rank, factor in factors.items()}
        slowed |= {(rank, "beside busy processes") for rank in self.hogs}
        slowed |= {(worker.rank, "paused") for worker in workers if worker.worker_id in self.paused}
        shortage = 1 if self.shares_cores else WORKERS / len(workers)
        seconds = HEALTHY_S * shortage * max([1, *factors.values(), *(1.5 for _ in self.hogs)])
        self.now += seconds / 2
        for rank, (victim, until) in list(self.hogs.items()):
            if until == self.step:
                self.heal("hog", victim, for_s=5.0)
                del self.hogs[rank]
        self.now += seconds / 2
        fields = {"step": self.step, "epoch": self.epoch, "voted": self.epoch, "loss": 1 / self.step, "tokens": TOKENS}
        for index, worker in enumerate(workers):
            share = [*range(index, MICRO_BATCHES, len(workers))]
            self.emit("step_committed", worker, digest=f"{self.step:x}", micro_batches=share, step_s=seconds, **fields)
        self.joins += [(worker.rank, self.step) for worker in workers if 1 < worker.first_step == self.step]
        ids = frozenset(worker.worker_id for worker in workers)
        nodes = {worker.node_id for worker in self.members.values()}
        self.steps.append(TrueStep(self.step, self.now, ids, frozenset(slowed), len(nodes & {*self.spares})))

    def harm(self, what, victim):
        """Inject a fault that costs no worker."""
        self.victims.append(victim)
        until = self.step + self.random.randrange(round(3 / self.fault_rate))
        if what == "slow" and victim.worker_id not in self.slow:
            self.slow[victim.worker_id] = self.random.choice((2, 3)), until
            self.fault("slow", victim, factor=self.slow[victim.worker_id][0], until=until)
        elif what == "hog" and victim.rank not in self.hogs:
            self.hogs[victim.rank] = victim, until
            self.fault("hog", victim, for_s=5.0)
        elif what in ("hold", "short stop"):
            self.fault(what.split()[-1], victim, for_s=0.3)
            self.now += 0.3
            self.paused.add(victim.worker_id)
            if what == "short stop":
                self.heal("stop", victim, for_s=0.3)
        elif what == "short cut":
            self.fault("cut", sides=[[0], [1]])
            self.heal("cut", sides=[[0], [1]])
        elif what == "dead spare" and victim.node_id in self.spares:
            self.tell_of_spare("ended", self.spares.pop(victim.node_id))
        elif what in ("reset", "clock", "flip"):
            self.fault(what, victim, "forward")

    def fail(self, what, victim):
        """Lose one or several workers; return when the failure began, their ranks, and its cause."""
        hits_node = what in ("agent", "power", "cut", "term")
        if hits_node and victim.node_id == "node0":
            what, hits_node = "kill", False
        self.drawn.add(what)
        victims = [worker for worker in self.members.values() if worker.node_id == victim.node_id]
        if not hits_node:
            others = [worker for worker in self.training() if worker.rank not in (0, victim.rank)]
            victims = [victim, others[0]] if what == "kill two" else [victim]
        if what == "term":
            for worker in victims:
                self.fault("term", worker, notice_s=0.2)
        # Nothing records when a host loses power, so that happens when a step has just ended.
        if what == "power":
            fault_t = max(self.steps[-1].t, *(event["t"] for event in self.events if event.get("what") == "cut"), 0)
        else:
            self.now += 0.2
            fault_t = self.now
        cause, reason = self.strike(what, victims)
        ranks = tuple(sorted(worker.rank for worker in victims))
        for rank in ranks:
            del self.members[rank]
        self.returns |= dict.fromkeys(ranks, self.step + self.random.randrange(2, 9))
        if hits_node:  # its spare dies with it, of which no event tells
            self.spares.pop(victim.node_id, None)
            self.node_ids[victim.rank // 2] = f"node{self.epoch + NODES}"
        elif victim.node_id in self.spares:
            self.tell_of_spare("activated", self.spares.pop(victim.node_id))
        self.change_view(f"{reason} rank {victim.rank}", lost=ranks)
        return fault_t, ranks, cause

    def strike(self, what, victims):
        """Write what is recorded of a failure until it is detected; return its cause, and the view's verb."""
        if what in ("cut", "power"):
            if what == "cut":
                self.fault("cut", sides=[[0], [1]])
            self.now += 2.0
            return "cut off", "cut off"
        if what in ("agent", "term"):
            for worker in victims:
                self.fault("kill", worker, victim="agent") if what == "agent" else self.heal("term", worker)
            self.now += 0.05
            return {"agent": "kill", "term": "term"}[what], "lost"
        injected = None if what in ("crash", "hang") else what.removeprefix("long ").split()[0]
        silent_s = {"stop": 1.0, "hang": 6.0, "long hold": 6.0}.get(what, 0.0)
        evidence = "it hangs" if silent_s else "SIGSEGV"
        for worker in victims if injected else ():
            self.fault(injected, worker)
        self.now += silent_s
        for worker in victims:
            dead = {"rank": worker.rank, "worker_id": worker.worker_id, "pid": worker.pid}
            self.emit("death", **dead, evidence=evidence, silent_s=silent_s)
        return injected if injected not in (None, "hold") else evidence, "lost"
