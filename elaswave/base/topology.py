"""Members and views of a job, as frozen values that all other parts use."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from elaswave.base.grouping import grouped


@dataclass(frozen=True, slots=True, kw_only=True)
class ViewMember:
    """A worker that holds a rank."""

    rank: int  # place in the job; a replacement gets the rank of the lost worker
    worker_id: str  # new for every process (12 hex digits)
    node_id: str  # of the agent that started the process
    host_id: str  # machine (`MACHINE_DIGITS` digits) and network namespace: workers with equal ids can share memory
    pid: int
    joined_epoch: int = field(default=0, compare=False)  # of the view that has added it; 0 in the first one
    address: Mapping[str, object] = field(default_factory=dict, compare=False)  # where others reach it


LEASES_FOLDER = "leases_folder"  # key in an address: the job ends by itself if another takes over its checkpoints
MACHINE_DIGITS = 6  # digits of a host id that identify the machine


def machines(members: Sequence[ViewMember]) -> frozenset[str]:
    return frozenset(member.host_id[:MACHINE_DIGITS] for member in members)


def all_on_one_machine(members: Sequence[ViewMember]) -> bool:
    """Return whether several nodes that could run on different machines all run on one.

    The failure of that machine would end the job.
    """
    reachable = all(_is_reachable_from_other_machines(member.address) for member in members)
    return reachable and len({member.node_id for member in members}) > 1 and len(machines(members)) == 1


def _is_reachable_from_other_machines(address: Mapping[str, object]) -> bool:
    match address.get("tcp"):
        case [str(host), *_]:
            return not is_loopback(host)
        case _:
            return False


def failure_domains(members: Sequence[ViewMember]) -> tuple[str, ...]:
    """Return for each member the id of what it fails together with: its machine, or its agent if all share a machine.

    These failure domains decide which workers hold a shard's snapshots.
    """
    has_several_machines = len(machines(members)) > 1
    return tuple([member.host_id[:MACHINE_DIGITS] if has_several_machines else member.node_id for member in members])


@dataclass(frozen=True, slots=True, kw_only=True)
class Successor:
    """A process that is being started to become the main worker."""

    node_id: str
    replaces: str  # id of the worker whose local rank it gets: the main worker, or one that makes room


@dataclass(frozen=True, slots=True, kw_only=True)
class View:
    """An agreed membership."""

    epoch: int  # increases by at least one with every view
    members: tuple[ViewMember, ...]  # in order of rank
    reason: str  # one line that says who joined, left or was lost, and why
    departed: frozenset[str] = frozenset()  # all that have left as planned; former members not here were lost
    paused: bool = False  # there are too few members to run; wait for the next view
    finished: bool = False  # a member has completed the last step; lost workers are not replaced any more
    term: int = 0  # how often the primary has changed
    coming: tuple[int, ...] = ()  # free ranks that a node was going to fill when this view was made, ascending
    relinks: int = 0  # how often live members had to reconnect or were interrupted; all enter such a view at once
    main: str = ""  # id of the worker that has run the script's setup as the main one; empty: any member can be it
    successor: Successor | None = None  # is on its way, as `main` is no member any more
    lineage: str = field(default="", compare=False)  # the random name of the job, which no other one has

    def worker_ids(self) -> tuple[str, ...]:
        return tuple([member.worker_id for member in self.members])

    def ranks(self) -> tuple[int, ...]:
        return tuple([member.rank for member in self.members])

    def oldest(self) -> ViewMember:
        """Return the member that has been one for longest; it stays the oldest until it is gone."""
        return min(self.members, key=attrgetter("joined_epoch", "rank"))

    def ranks_by_worker(self) -> dict[str, int]:
        return {member.worker_id: member.rank for member in self.members}

    def rank_of(self, worker_id: str) -> int | None:
        return next((m.rank for m in self.members if m.worker_id == worker_id), None)

    def member(self, worker_id: str) -> ViewMember | None:
        return next((m for m in self.members if m.worker_id == worker_id), None)


def lost_between(old: View, new: View) -> tuple[ViewMember, ...]:
    """Return the members of `old` that have failed before `new`, without those that left as planned.

    A view (an agreed membership) with such a failure interrupts the step; any other takes effect at the step's end.
    """
    alive = set(new.worker_ids()) | new.departed
    return tuple([member for member in old.members if member.worker_id not in alive])


def absent_from(old: View, new: View) -> tuple[ViewMember, ...]:
    """Return the members of `old` that are not in `new`, whether they have failed or left as planned."""
    alive = set(new.worker_ids())
    return tuple([member for member in old.members if member.worker_id not in alive])


CUT_OFF = "cut off"  # in the reason of a view: members were left out as their node is silent
LOOPBACK_ONLY = "the endpoint names a loopback address, which nodes on other machines can't reach"


def is_loopback(host: str) -> bool:
    """Return whether an address or name means the machine that it is used on."""
    return host in ("localhost", "::1") or host.startswith("127.")


def covered_by_snapshots(leaving: Sequence[str], holders_by_shard: Iterable[Collection[str]]) -> list[str]:
    """Return those of the `leaving` workers that can leave together without taking any shard's last copy with them.

    `holders_by_shard` has the ids of the workers that hold each shard, or a snapshot of it. Workers are considered in
    the order of `leaving`.
    """
    # All holders of a shard share one set, so each removal shows for the others.
    shards_by_worker = grouped((worker, remaining) for remaining in map(set, holders_by_shard) for worker in remaining)
    chosen = []
    for worker in leaving:
        shards = shards_by_worker.get(worker, [])
        if all(len(remaining) > 1 for remaining in shards):
            chosen.append(worker)
            for remaining in shards:
                remaining.remove(worker)
    return chosen
