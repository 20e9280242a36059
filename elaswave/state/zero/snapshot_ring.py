"""Decide which members keep copies of which shards, and which copies to restore from (pure).

Members are arranged in a circle in which every failure domain is one arc. A copy of every shard is placed a fixed
number of positions further. So all members hold equally many copies, and a shift longer than the longest arc leaves
every domain. If the shift leads to the owner's own pipeline stage, two owners exchange their holders. If a domain has
more than half of the members, the others keep more copies, so that every shard also exists outside of its domain.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

import numpy as np

LOAD_MAX = 3  # limit for the copies that a member keeps, relative to an equal share
SHARDS_MAX = 8
"""The least limit for the copies that a member keeps, where `LOAD_MAX` would give a lower one: so a worker that is
alone on its machine can keep the state of eight others."""

STEPS_MAX = 64
"""Shifts are tried up to this many positions in either direction, and up to this many lengths of the longest arc."""

FLAW_WEIGHTS = np.array([27, 9, 3, 1])
"""Weights of the flaws from `_flaws`; one flaw outweighs all lesser ones of two owners together."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardOffer:
    """A complete shard of some layout and step (`version`) that a survivor has, as its owner or as a copy.

    A copy isn't exact if its holder has repeated the owner's last step, but rounds differently.
    """

    layout_epoch: int
    num_shards: int
    shard: int
    version: int
    owner: bool
    is_exact: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class RestorePlan:
    """The state to restore, and the workers to restore it from.

    For each shard, `holders` has all workers that have it, owners first, and `servers` the one that serves it.
    """

    layout_epoch: int
    version: int
    holders: tuple[tuple[str, ...], ...]
    servers: tuple[str, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class LostState:
    """The result if no version is complete: it describes the version with the fewest missing shards.

    Its `layout_epoch` and `version` are None if there is no state at all.
    """

    layout_epoch: int | None
    version: int | None
    shards: tuple[int, ...]


def holders(domains: Sequence[str], copies: int, stages: Sequence[int] | None = None) -> tuple[tuple[int, ...], ...]:
    """Choose the members that keep a copy of each member's shard: min(copies, members - 1) others.

    Other failure domains are preferred, then other stages, so that the state of a stage survives the loss of all its
    members; then different domains for the copies of one shard. Among equals the nearest ranks are chosen, as these
    would own most of the shard if its owner were lost. Every member keeps equally many copies, unless a domain has more
    than half of all members.
    """
    return _holders(tuple(domains), copies, None if stages is None else tuple(stages))


@lru_cache(maxsize=8)  # when a spare replaces a worker at once, the next view has the same members in this respect
def _holders(domains: Sequence[str], copies: int, stages: Sequence[int] | None) -> tuple[tuple[int, ...], ...]:
    """Choose the workers that keep each shard's snapshots: shift around a ring of workers, and fix bad placements."""
    size = len(domains)
    domain_of = _codes(domains)
    stage_of = _codes(range(size) if stages is None else stages)
    circle = np.argsort(domain_of, kind="stable")
    circle_domains = domain_of[circle]
    circle_stages = stage_of[circle]
    chosen: list[np.ndarray] = []
    for _ in range(min(copies, size - 1)):
        holder_of = _best_shift(circle_domains, circle_stages, chosen)
        if 2 * copies <= size:  # with more copies, an exchange would find no other holder
            _exchange_holders(circle_domains, circle_stages, chosen, holder_of)
        chosen.append(holder_of)
    holders_by_owner: list[tuple[int, ...]] = [()] * size
    for index, member in enumerate(circle.tolist()):
        holders_by_owner[member] = tuple(int(circle[holder_of[index]]) for holder_of in chosen)
    _move_copies_out_of_domain(holders_by_owner, domain_of, copies)
    return tuple(holders_by_owner)


def most_copies(copies: int) -> int:
    """Return how many copies one member may have to keep, if each shard has `copies` of them."""
    return max(LOAD_MAX * copies, SHARDS_MAX)


def at_risk(domains: Sequence[str], held: Sequence[Sequence[int]]) -> tuple[int, ...]:
    """Return the members whose shard exists only in their own failure domain; `held` is the result of `holders`."""
    return tuple(
        owner for owner, others in enumerate(held) if all(domains[other] == domains[owner] for other in others)
    )


def with_owners(worker_ids: Sequence[str], held: Sequence[Sequence[int]]) -> list[list[str]]:
    """Return for each member's shard the ids of all workers that have it; `held` is the result of `holders`."""
    return [[worker_ids[member] for member in dict.fromkeys((owner, *others))] for owner, others in enumerate(held)]


def _move_copies_out_of_domain(holders_by_owner: list[tuple[int, ...]], domain_of: np.ndarray, copies: int) -> None:
    """Move the last copy of each shard that exists only in its own domain to a member of another domain."""
    owners = at_risk(domain_of.tolist(), holders_by_owner)
    if not copies or not owners:
        return
    crowded_domain = domain_of[owners[0]]  # the one with more than half of the members; no other has shards at risk
    kept = np.bincount([holder for row in holders_by_owner for holder in row])
    for owner in owners:
        with_room = np.flatnonzero((domain_of != crowded_domain) & (kept < most_copies(copies)))
        if not len(with_room):
            return
        holder = int(with_room[kept[with_room].argmin()])
        kept[holder] += 1
        holders_by_owner[owner] = (*holders_by_owner[owner][:-1], holder)


def _codes(names: Sequence[str] | Sequence[int]) -> np.ndarray:
    """Replace each name by an integer, numbering them in the order of their first appearance."""
    codes = {name: code for code, name in enumerate(dict.fromkeys(names))}
    return np.array([codes[name] for name in names])


def _best_shift(domains: np.ndarray, stages: np.ndarray, chosen: Sequence[np.ndarray]) -> np.ndarray:
    """Return each owner's holder of one more copy, under the shift around the circle that has the fewest `_flaws`.

    `domains` and `stages` are by position in the circle; `chosen` has the holders of the earlier copies.
    """
    size = len(domains)
    positions = np.arange(size)

    def cost(shift: int) -> tuple[int, ...]:
        flaws = _flaws(domains, stages, chosen, positions, (positions + shift) % size)
        return (*flaws.sum(axis=1).tolist(), min(shift, size - shift), shift)

    return (positions + min(_shifts(domains), key=cost)) % size


def _shifts(domains: np.ndarray) -> set[int]:
    """Return the shifts around the circle worth trying: short ones, and multiples of the largest domain's size."""
    size = len(domains)
    longest = int(np.bincount(domains).max())
    shifts = set[int]()
    for step in range(1, STEPS_MAX + 1):
        shifts |= {step, size - step, step * longest, step * longest + 1}  # one further is at another stage
    return shifts.intersection(range(1, size))


def _exchange_holders(
    domains: np.ndarray, stages: np.ndarray, chosen: Sequence[np.ndarray], holder_of: np.ndarray
) -> None:
    """Let pairs of shards swap the holders of their snapshots, while that removes a useless or same-stage one."""
    positions = np.arange(len(domains))

    def weights(owners: np.ndarray, held_by: np.ndarray) -> np.ndarray:
        return FLAW_WEIGHTS @ _flaws(domains, stages, chosen, owners, held_by)

    improved = True
    while improved:
        improved = False
        now = weights(positions, holder_of)
        is_useless, _, inside, _ = _flaws(domains, stages, chosen, positions, holder_of)
        for owner in np.flatnonzero(is_useless | inside).tolist():
            gain = now[owner] + now - weights(np.full_like(positions, owner), holder_of)
            gain -= weights(positions, np.full_like(positions, holder_of[owner]))
            other = int(gain.argmax())
            if gain[other] > 0:
                pair = [owner, other]
                swapped = [other, owner]
                holder_of[pair] = holder_of[swapped]
                now[pair] = weights(np.array(pair), holder_of[pair])
                improved = True


def _flaws(
    domains: np.ndarray, stages: np.ndarray, chosen: Sequence[np.ndarray], owners: np.ndarray, holder_of: np.ndarray
) -> np.ndarray:
    """Return what is bad about placing each owner's snapshot at `holder_of`, the worst first, (4, owners) bool.

    In order: the copy is useless, as its owner or another copy is there; it is in its owner's domain; it is in its
    owner's stage; it is in the domain of an earlier copy.
    """
    is_useless = holder_of == owners
    shared = np.zeros(len(owners), bool)
    for other in chosen:
        is_useless = is_useless | (other[owners] == holder_of)
        shared |= domains[other[owners]] == domains[holder_of]
    return np.array([is_useless, domains[holder_of] == domains[owners], stages[holder_of] == stages[owners], shared])


def choose(offers: Mapping[str, Sequence[ShardOffer]]) -> RestorePlan | LostState:
    """Choose the newest step, then the newest layout, of which the survivors have all shards or snapshots.

    `offers` has, by worker id, the shards that each one has. Without a complete step, return a `LostState`.
    """
    # By (version, layout), then by shard: (is a copy, worker id), so that owners sort first.
    by_state: dict[tuple[int, int], dict[int, list[tuple[bool, str]]]] = {}
    num_shards: dict[int, int] = {}
    exact = {replace(offer, owner=False) for row in offers.values() for offer in row if offer.is_exact}
    for worker in sorted(offers):
        for offer in offers[worker]:
            shards = by_state.setdefault((offer.version, offer.layout_epoch), {})
            if not offer.is_exact and (offer.shard in shards or replace(offer, is_exact=True) in exact):
                continue  # all sources of a shard must have the same bits
            shards.setdefault(offer.shard, []).append((not offer.owner, worker))
            if num_shards.setdefault(offer.layout_epoch, offer.num_shards) != offer.num_shards:
                raise ValueError(f"offers disagree on the number of shards of layout {offer.layout_epoch}")
    for version, epoch in sorted(by_state, reverse=True):
        shards = by_state[version, epoch]
        if len(shards) == num_shards[epoch]:
            ordered = [[worker for _, worker in sorted(shards[i])] for i in range(num_shards[epoch])]
            owned = [any(not copy for copy, _ in shards[i]) for i in range(num_shards[epoch])]
            return RestorePlan(
                layout_epoch=epoch,
                version=version,
                holders=tuple(tuple(dict.fromkeys(workers)) for workers in ordered),
                servers=_servers(ordered, owned),
            )
    return _most_complete(by_state, num_shards)


def is_swap(
    offers: Sequence[Sequence[ShardOffer]], held: Sequence[Sequence[int]], layout_epoch: int, version: int
) -> bool:
    """Return whether replacements have only taken the places of failed members, so that a layout can stay.

    That is so if some members have nothing of it, and all others just the shards that they are to keep. `offers` are by
    member; `held` is the result of `holders` for these members.
    """
    to_keep = [{member} for member in range(len(held))]
    for shard, members in enumerate(held):
        for member in members:
            to_keep[member].add(shard)
    in_layout = [[offer for offer in row if offer.layout_epoch == layout_epoch] for row in offers]
    return not all(in_layout) and all(
        {offer.shard for offer in row} == to_keep[member]
        and any(offer.owner and (offer.shard, offer.version) == (member, version) for offer in row)
        for member, row in enumerate(in_layout)
        if row
    )


def _servers(ordered: Sequence[Sequence[str]], owned: Sequence[bool]) -> tuple[str, ...]:
    """Choose the worker that serves each shard in a restore.

    Owners serve their own; the rest is distributed, starting with the shards that fewest workers have. By shard,
    `ordered` lists the workers that have it, its owner first, and `owned` tells whether that owner is among them.
    """
    servers: dict[int, str] = {i: workers[0] for i, workers in enumerate(ordered) if owned[i]}
    load = Counter(servers.values())
    orphans = [i for i in range(len(ordered)) if not owned[i]]
    for i in sorted(orphans, key=lambda shard: (len(ordered[shard]), shard)):
        servers[i] = min(ordered[i], key=lambda worker: (load[worker], worker))
        load[servers[i]] += 1
    return tuple(servers[i] for i in range(len(ordered)))


def _most_complete(
    by_state: Mapping[tuple[int, int], Mapping[int, object]], num_shards: Mapping[int, int]
) -> LostState:
    """Describe the step that lacks the fewest shards, for the error when no step can be restored."""
    if not by_state:
        return LostState(layout_epoch=None, version=None, shards=())
    # A key is (version, layout); on a tie, the newest wins.
    version, epoch = min(by_state, key=lambda key: (num_shards[key[1]] - len(by_state[key]), -key[0], -key[1]))
    missing = set(range(num_shards[epoch])) - set(by_state[version, epoch])
    return LostState(layout_epoch=epoch, version=version, shards=tuple(sorted(missing)))
