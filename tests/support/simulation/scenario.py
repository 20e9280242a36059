"""A scenario: the shape of a job and what is done to it, drawn from a seed, and made smaller when it fails."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from enum import StrEnum
from random import Random


class Kind(StrEnum):
    """What can be done to a job."""

    KILL_WORKER = "kill worker"
    STOP_WORKER = "stop worker"
    KILL_NODE = "kill node"
    STOP_NODE = "stop node"
    ADD_NODE = "add node"
    LEAVE = "leave"
    CUT = "cut"
    CUT_ONE_WAY = "cut one way"
    RESET = "reset"
    FREEZE = "freeze nodes"
    CUT_FROM_ALL = "cut, also from the storage"


class Window(StrEnum):
    """Where a worker is when it dies; in a round, it has told only some members."""

    VOTE = "in the vote"
    SENDING = "while it sends its update"
    BARRIER = "in the barrier"
    BEFORE_UPDATE = "behind the barrier"
    IN_UPDATE = "while it overwrites its shard"
    AFTER_UPDATE = "after its update"
    COMMIT = "in the commit"
    IN_SNAPSHOT = "while it overwrites a snapshot"
    ASKING = "while a recovery asks who has passed the barrier"
    ROLLED = "when a recovery has applied or dropped the updates"
    MIGRATING = "while a recovery moves the shards"
    RESUMING = "in the last round of a recovery"


IN_RECOVERY = (Window.ASKING, Window.ROLLED, Window.MIGRATING, Window.RESUMING)
IN_STEP = tuple(window for window in Window if window not in IN_RECOVERY)
SURVIVABLE = (Kind.KILL_WORKER, Kind.STOP_WORKER, Kind.RESET, Kind.KILL_WORKER, Kind.ADD_NODE)
VANISHING = (Kind.FREEZE, Kind.CUT_FROM_ALL)
WILD = (
    *(kind for kind in Kind if kind not in VANISHING),
    Kind.KILL_WORKER,
    Kind.KILL_NODE,
    Kind.CUT,
    Kind.STOP_NODE,
    Kind.ADD_NODE,
)
GAPS_S = (0.0, 0.003, 0.02, 0.1, 0.4, 1.0, 2.5)
LASTS_S = (0.05, 0.3, 0.8, 1.6, 3.0, 6.0)
LONG_S = (7.0, 9.0, 10.5, 12.0, 20.0)  # around the time after which a minority takes the witness
CALM_S = 6.0


@dataclass(frozen=True, slots=True)
class Fault:
    """Something is done to a job.

    Attributes:
        gap_s: since the fault before.
        which: picks the victim: an index for processes, a set as bits: of hosts for cuts, of nodes that freeze.
        lasts_s: until it is undone; a node that was killed comes back after it, when `again`.
    """

    kind: Kind
    gap_s: float
    which: int
    lasts_s: float
    again: bool = False

    def __str__(self) -> str:
        more = f", back after {self.lasts_s:g} s" if self.again else f" for {self.lasts_s:g} s"
        return f"{self.gap_s:g} s later {self.kind} {self.which}{more}"


@dataclass(frozen=True, slots=True)
class Strike:
    """A member dies in a window, and with it the first `with_holders` holders of its snapshots and `with_others` more.

    One in a step waits until the job has got over the strike before; one in a recovery follows it at once.

    Attributes:
        which: picks the victims.
    """

    window: Window
    which: int
    with_holders: int = 0
    with_others: int = 0

    def __str__(self) -> str:
        return f"member {self.which} dies {self.window}, with {self.with_holders} holders and {self.with_others} others"


@dataclass(frozen=True, slots=True)
class Scenario:
    """A job and its fate.

    Attributes:
        survivable: every fault is one that a job must survive, with time to recover in between.
        hosts: of each node, by number.
        skewed: clocks differ, and do not run at the same pace.
        lossy: share of packets between hosts that are lost.
        twice: share of messages between nodes that arrive twice.
        resumes: the job goes back to a checkpoint by itself.
        unshared: hosts that have storage of their own, though the others share theirs.
        decides_rarely: the primary pauses between decisions as that of the largest job does.
        strikes: deaths that are aimed at windows, in order.
    """

    seed: int
    survivable: bool
    hosts: tuple[int, ...]
    workers: int
    spares: int
    seeds: int
    shared_storage: bool
    min_workers: int
    copies: int
    steps: int
    skewed: bool
    slow_s: float
    faults: tuple[Fault, ...]
    lossy: float = 0.0
    twice: float = 0.0
    resumes: bool = False
    unshared: tuple[int, ...] = ()
    decides_rarely: bool = False
    strikes: tuple[Strike, ...] = ()

    def __str__(self) -> str:
        shape = (
            f"seed {self.seed}: nodes on hosts {list(self.hosts)} x {self.workers} workers + {self.spares} spares, "
            f"{self.seeds} seeds, {'a' if self.shared_storage else 'no'} witness, at least {self.min_workers} workers, "
            f"{self.copies} copies, {self.steps} steps, {'skewed clocks, ' if self.skewed else ''}"
            f"latency up to {self.slow_s:g} s, {self.lossy:.0%} lost, {self.twice:.0%} twice, "
            f"{'resumes' if self.resumes else 'does not resume'}, own storage on {list(self.unshared)}"
            f"{', decides rarely' * self.decides_rarely}"
        )
        return "\n  ".join([shape, *map(str, self.faults), *map(str, self.strikes)])


def draw(seed: int) -> Scenario:
    """The scenario of a seed."""
    random = Random(seed)
    survivable = seed % 3 == 0
    nodes = random.choice((3, 3, 4, 5)) if survivable else random.choice((2, 3, 3, 4, 5))
    apart = random.random() < 0.6
    hosts = tuple(range(nodes)) if apart else (0, *(random.randrange(nodes) for _ in range(nodes - 1)))
    workers = random.choice((1, 1, 2, 2, 3) if nodes < 4 else (1, 1, 1, 2))
    seeds = random.choice((1, 2))
    kinds = SURVIVABLE if survivable else WILD
    scenario = Scenario(
        seed=seed,
        survivable=survivable,
        hosts=hosts,
        workers=workers,
        spares=random.choice((0, 0, 1)),
        seeds=seeds,
        shared_storage=random.random() < 0.6,
        copies=random.choice((1, 2)),
        min_workers=1 if survivable else random.choice((1, 1, 1, 2)),
        steps=random.choice((4, 8, 16)),
        skewed=random.random() < 0.5,
        slow_s=random.choice((0.0, 0.001, 0.02)),
        faults=tuple(
            Fault(
                kind=random.choice(kinds),
                gap_s=CALM_S + random.random() if survivable else random.choice(GAPS_S) * (0.5 + random.random()),
                which=random.randrange(1, 64),
                lasts_s=random.choice(LASTS_S) * (0.8 + 0.4 * random.random()),
                again=random.random() < 0.6,
            )
            for _ in range(random.randint(1, 3) if survivable else random.randint(1, 6))
        ),
        lossy=random.choice((0.0, 0.0, 0.01, 0.04)),
        twice=random.choice((0.0, 0.0, 0.05)),
        decides_rarely=seed % 5 == 4,
    )
    return _resuming(scenario, random) if seed % 6 == 5 else scenario


def draw_aimed(seed: int) -> Scenario:
    """The scenario of a seed in which, a few times, `copies` members die between two commits, in chosen windows."""
    random = Random(seed)
    nodes, workers = random.choice(((2, 2), (2, 2), (2, 3), (3, 2), (4, 1)))
    copies = random.choice((1, 2, 2, 2, 3))
    strikes = []
    for number in range(3):
        later = random.randrange(copies)
        with_holders = random.randint(0, copies - 1 - later)
        window = IN_STEP[(3 * seed + number) % len(IN_STEP)]
        strikes.append(Strike(window, random.randrange(60), with_holders, copies - 1 - later - with_holders))
        strikes += [Strike(random.choice(IN_RECOVERY), random.randrange(60)) for _ in range(later)]
    return Scenario(
        seed=seed,
        survivable=True,
        hosts=tuple(range(nodes)),
        workers=workers,
        spares=random.choice((0, 1)),
        seeds=1,
        shared_storage=True,
        min_workers=1,
        copies=copies,
        steps=10,
        skewed=False,
        slow_s=random.choice((0.0, 0.001, 0.02)),
        faults=(),
        strikes=tuple(strikes),
    )


def _resuming(scenario: Scenario, random: Random) -> Scenario:
    """The same job resumes by itself, and some of its nodes vanish for long."""
    faults = list(scenario.faults)
    for _ in range(random.choice((1, 1, 2))):
        vanishing = Fault(
            kind=random.choice((*VANISHING, *VANISHING, Kind.CUT, Kind.CUT_ONE_WAY)),
            gap_s=random.choice(GAPS_S) * (0.5 + random.random()),
            which=random.randrange(1, 64),
            lasts_s=random.choice(LONG_S) * (0.9 + 0.2 * random.random()),
        )
        faults.insert(random.randint(0, len(faults)), vanishing)
    unshared = (random.randrange(len(scenario.hosts) + 1),) if random.random() < 0.25 else ()
    return replace(scenario, resumes=True, shared_storage=True, unshared=unshared, faults=tuple(faults), steps=24)


def _smaller(scenario: Scenario) -> Iterator[Scenario]:
    """Simpler scenarios that may fail as well, the simplest first."""
    for index in range(len(scenario.faults)):
        yield replace(scenario, faults=scenario.faults[:index] + scenario.faults[index + 1 :])
    if scenario.strikes:
        yield replace(scenario, strikes=scenario.strikes[:-1])
    if len(scenario.hosts) > 2:
        yield replace(scenario, hosts=scenario.hosts[:-1])
    if scenario.workers > 1:
        yield replace(scenario, workers=scenario.workers - 1)
    if scenario.spares:
        yield replace(scenario, spares=0)
    if scenario.skewed:
        yield replace(scenario, skewed=False)
    if scenario.slow_s:
        yield replace(scenario, slow_s=0.0)
    if scenario.lossy:
        yield replace(scenario, lossy=0.0)
    if scenario.twice:
        yield replace(scenario, twice=0.0)
    if scenario.steps > 3:
        yield replace(scenario, steps=scenario.steps // 2)
    if scenario.seeds > 1:
        yield replace(scenario, seeds=1)


def shrink(scenario: Scenario, fails: Callable[[Scenario], bool], tries_max: int = 200) -> Scenario:
    """The smallest scenario found that fails: fewer faults, nodes and workers, a shorter run."""
    tries = 0
    while True:
        for candidate in _smaller(scenario):
            tries += 1
            if tries > tries_max:
                return scenario
            if fails(candidate):
                scenario = candidate
                break
        else:
            return scenario
