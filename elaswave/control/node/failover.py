"""A node searches the seeds and the roster for the primary, and decides when to become it. Does no I/O."""

from collections import Counter
from dataclasses import dataclass, field

from elaswave import errors
from elaswave.control.detector import Timeouts
from elaswave.control.protocol import messages as msg
from elaswave.errors import ElasWaveError, Fenced, LaunchError, ProtocolError, RefusedError

RETRY_MIN_S = 0.02
RETRY_MAX_S = 0.25
GRACE_PERIODS_PER_SEED = 3  # each seed waits this many grace periods longer than the one before it
PROBLEMS_SHOWN = 4
DEFERRALS_MAX = 3  # a round ends when so many nodes before this one have answered, or all nodes would dial each other
SILENT_MAX = 5  # an address that this often accepts a connection and sends nothing is no elaswave node, or hangs


class SilentPeer(TimeoutError):
    """The peer has accepted a connection, and sends nothing. Any other timeout says nothing about the peer."""


@dataclass(frozen=True, slots=True)
class Dial:
    address: msg.Address


@dataclass(frozen=True, slots=True)
class Promote:
    """The action of becoming the primary."""


Action = Dial | Promote | ElasWaveError
"""What the search does next; an error ends it: no primary was found, and this node may not become it."""


@dataclass(slots=True)
class Failover:
    """The search for the primary.

    At most one address is dialled at a time. A round dials all candidates: the lost primary, then all nodes before this
    one in the roster; without a roster, all other seeds. A node becomes the primary at the end of a round in which no
    node before it answered.

    A node that was cut off from its job dials all nodes that it knew, and never becomes the primary: the job may go on
    on the other side. It gives up when it reaches all of them, and none knows of a primary.
    """

    now: float
    node_id: str
    own_address: msg.Address  # address of this node's listener
    seeds: tuple[msg.Address, ...]
    seed_index: int | None  # position of `own_address` among the seeds; None when it isn't one of them
    timeouts: Timeouts
    former_peers: tuple[msg.Address, ...] = ()  # the seeds and nodes of a job that this node was cut off from
    roster: msg.Roster | None = None  # the newest one
    gone: set[str] = field(default_factory=set)  # nodes whose processes are known to have ended
    dialling: msg.Address | None = None
    searching: bool = True
    has_found_primary: bool = False
    _searching_since: float = 0.0
    _job_may_run_at: float = 0.0  # end of the last round in which a peer was unreachable, or knew of a primary
    _job_may_run: bool = False  # whether that is so in this round
    _queue: list[msg.Address] = field(default_factory=list)
    _tried: set[msg.Address] = field(default_factory=set)
    _deferrals: int = 0  # how many nodes that take precedence over this one have answered in this round
    _in_round: bool = False
    _rounds: int = 0  # of this search
    _retry_at: float = 0.0
    _retry_s: float = RETRY_MIN_S
    _claimed_address: msg.Address | None = None
    _problems: dict[msg.Address, str] = field(default_factory=dict)
    _silence_counts: Counter[msg.Address] = field(default_factory=Counter)

    def __post_init__(self) -> None:
        self._searching_since = self.now
        self._job_may_run_at = self.now

    def found_primary(self) -> None:
        """End the search, as a primary has admitted this node, or this node has become the primary."""
        self.searching = False
        self.has_found_primary = True
        self._queue = []
        self.dialling = None
        self._claimed_address = None
        self._problems = {}

    def lost_primary(self, now: float) -> None:
        """Begin a new search for the primary, unless one is under way."""
        if not self.searching:
            self.searching = True
            self._searching_since = now
            self._retry_at = now
            self._retry_s = RETRY_MIN_S
            self._in_round = False
            self._rounds = 0

    def resumed(self, now: float, duration_s: float) -> None:
        """Leave the `duration_s` for which this process was suspended out of the time spent searching."""
        self._searching_since = min(now, self._searching_since + duration_s)
        self._job_may_run_at = now

    def claimed(self, now: float, address: msg.Address) -> None:
        """Dial `address` first in the next round, as a node there claims to be the primary."""
        self._claimed_address = address
        self._retry_at = now

    def redirected(self, hint: msg.Address | None) -> None:
        """Record that the dialled node has answered with a redirect, and queue `hint` to be dialled next.

        That node is alive but not the primary; or it is the primary, and can't admit this node yet.
        """
        # A deferral keeps this node from becoming the primary in this round. A new node defers to any known primary.
        follows_hint = hint is not None and not self._roster_entries()
        self._deferrals += follows_hint or self.dialling in self._preceding_addresses()
        if self._deferrals >= DEFERRALS_MAX and self._roster_entries():
            self._queue = []
        self._job_may_run = self._job_may_run or hint is not None
        if self.dialling is not None:
            self._problems.pop(self.dialling, None)
        self.dialling = None
        if hint is not None and hint != self.own_address and hint not in self._tried:
            self._queue.insert(0, hint)

    def failed(self, error: ElasWaveError | OSError) -> ElasWaveError | None:
        """Record that no node of this job answered at the dialled address, and return a fatal error, if any.

        A refusal is always fatal. Another program at that address is fatal for a new node.
        """
        address = self.dialling
        self.dialling = None
        if address is None:
            return None
        self._problems[address] = str(error)
        # An error such as a timeout leaves open whether the job still runs on that host.
        self._job_may_run = self._job_may_run or not isinstance(error, ConnectionError | ElasWaveError)
        if isinstance(error, SilentPeer):
            self._silence_counts[address] += 1
        is_foreign_listener = isinstance(error, ProtocolError) or self._silence_counts[address] >= SILENT_MAX
        if isinstance(error, RefusedError) or (
            is_foreign_listener and not self.has_found_primary and not self.former_peers
        ):
            return foreign_listener_error(address, error)
        return None

    def tick(self, now: float) -> Action | None:
        """Advance the search, and return its next action; None if there is nothing to do yet."""
        if not self.searching or self.dialling is not None:
            return None
        if not self._in_round:
            if now < self._retry_at:
                return None
            self._in_round = True
            self._rounds += 1
            self._deferrals = 0
            self._tried = set()
            self._job_may_run = False
            self._queue = self._targets()
            if self._claimed_address is not None:
                self._queue.insert(0, self._claimed_address)
            self._claimed_address = None
        while self._queue:
            address = self._queue.pop(0)
            if address not in self._tried and address != self.own_address:
                self._tried.add(address)
                self.dialling = address
                return Dial(address)
        return self._end_round(now)

    def _roster_entries(self) -> tuple[msg.NodeEntry, ...]:
        """Return the nodes of the roster, or nothing if this node is not among them."""
        nodes = self.roster.nodes if self.roster is not None else ()
        return nodes if any(entry.node_id == self.node_id for entry in nodes) else ()

    def _targets(self) -> list[msg.Address]:
        """Return the addresses to dial, in order, in one round of the search for the primary.

        A node of the job tries the lost primary, then the nodes that would take over before it; any other node tries
        its former peers, or else the seeds.
        """
        entries = self._roster_entries()
        if not entries:
            return list(self.former_peers or self.seeds)
        lost_primary = [
            entry.address for entry in entries if self._was_primary(entry) and entry.node_id not in self.gone
        ]
        return lost_primary + self._preceding_addresses()

    def _was_primary(self, entry: msg.NodeEntry) -> bool:
        """Return whether this entry is of the last known primary, and that is another node."""
        return self.roster is not None and entry.node_id == self.roster.primary != self.node_id

    def _preceding_addresses(self) -> list[msg.Address]:
        """Return the addresses of the nodes that, if alive, become the primary before this one.

        The lost primary is left out, as its address may be reused.
        """
        entries = self._roster_entries()
        if not entries:
            return list(self.seeds[: self.seed_index])
        own_position = next(i for i, entry in enumerate(entries) if entry.node_id == self.node_id)
        return [
            entry.address
            for entry in entries[:own_position]
            if entry.node_id not in self.gone and not self._was_primary(entry)
        ]

    def _end_round(self, now: float) -> Action | None:
        """End a round of dialling that has found no primary: become the primary, give up, or schedule a retry."""
        self._in_round = False
        waited_s = now - self._searching_since
        if self._may_promote(waited_s):
            return Promote()
        if self._job_may_run:
            self._job_may_run_at = now
        if (error := self._reason_to_give_up(now)) is not None:
            return error
        self._retry_at = now + self._retry_s
        self._retry_s = min(self._retry_s * 2, RETRY_MAX_S)
        return None

    def _reason_to_give_up(self, now: float) -> ElasWaveError | None:
        """Return the error that ends the search for the primary if it has taken too long; None to search on."""
        failover_s = self.timeouts.failover_s
        if self._roster_entries():
            # Many silent nodes make a round long. Whoever has answered in the first one may be the primary by now.
            is_late = now - self._searching_since >= failover_s and self._rounds > 1
            return Fenced(f"no coordinator answered within {failover_s:g} s{self._problem_list}") if is_late else None
        if self.former_peers and now - self._job_may_run_at >= failover_s:
            return LaunchError(
                "the job has ended while this node was cut off: its hosts can be reached again, and none runs it. "
                "`elaswave report` tells whether it has finished; if not, start it again"
            )
        if now - self._searching_since < self._search_timeout_s:
            return None
        return LaunchError(f"{self._problem} after {self._search_timeout_s:g} s{self._problem_list}; {self._remedy}")

    @property
    def _search_timeout_s(self) -> float:
        """How long a node that is in no job searches for a primary before it gives up."""
        return self.timeouts.rejoin_timeout_s if self.former_peers else self.timeouts.wait_for_workers_s

    @property
    def _problem(self) -> str:
        if self.former_peers:
            return "this node is still cut off from its job"
        return f"no coordinator answered at {', '.join(f'{host}:{port}' for host, port in self.seeds)}"

    @property
    def _problem_list(self) -> str:
        problems = [f"{host}:{port}: {text}" for (host, port), text in sorted(self._problems.items())]
        return f" ({'; '.join(problems[:PROBLEMS_SHOWN])})" if problems else ""

    @property
    def _remedy(self) -> str:
        if self.former_peers:
            return "check the network of this host; elasticity.rejoin_timeout_s says how long it keeps trying"
        return "start a node on a host named in --rdzv-endpoint, and open its port in the firewall"

    @property
    def waits_for(self) -> str:
        """A message for the user that says why the search goes on, and what to do about it."""
        return (
            f"{self._problem}{self._problem_list}; trying for {self._search_timeout_s:g} s. "
            f"If this lasts, {self._remedy}"
        )

    def _may_promote(self, waited_s: float) -> bool:
        """Return whether this node may become the primary, after searching for one for `waited_s` in vain.

        It may not if a node with precedence has answered. To found a new job, it must listen at a seed, and wait the
        longer, the later that seed is listed.
        """
        if self._deferrals:
            return False
        if self._roster_entries():
            return True
        if self.seed_index is None or self.former_peers:
            return False
        is_single_node_job = len(self.seeds) == 1 and self.seeds[0][1] == 0  # port 0, which no other node can find
        grace_s = self.timeouts.grace_s * (1 + GRACE_PERIODS_PER_SEED * self.seed_index)
        return is_single_node_job or waited_s >= grace_s


def foreign_listener_error(address: msg.Address, error: Exception) -> ElasWaveError:
    """Return the user's error for an address at which something other than a node of this job listens."""
    where = f"{address[0]}:{address[1]}"
    holder = next(iter(getattr(error, "__notes__", ())), "")  # the process that holds the port, if known
    if isinstance(error, RefusedError):
        return error
    if isinstance(error, errors.TlsError):
        return errors.TlsError(f"{where}: {error}")
    if isinstance(error, errors.AuthenticationError):
        return errors.AuthenticationError(
            f"{where} is in use by {holder or 'another job'}, which does not know this job's secret. To start a "
            "separate job, use another port in --rdzv-endpoint; to join that one, start all nodes with the same "
            "--rdzv-id and the same ELASWAVE_SECRET or ELASWAVE_SECRET_FILE"
        )
    if isinstance(error, SilentPeer):
        return LaunchError(
            f"{where} is in use by {holder or 'a program'}, which accepts connections and does not answer. If that is "
            "a node of this job, it is stopped or hangs; otherwise use another port in --rdzv-endpoint"
        )
    return LaunchError(
        f"{where} is in use by {holder or 'another program'}, which is not a node of this job: {error}; "
        "use another port in --rdzv-endpoint, or stop that program"
    )
