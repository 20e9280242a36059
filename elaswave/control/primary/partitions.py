"""Decides whether the reachable members may go on without the others, so that only one side of a partition does."""

from collections.abc import Callable, Collection, Mapping
from enum import IntEnum

from elaswave.base.topology import View
from elaswave.control.primary.membership import PLANNED_ENDS, Changes, MembershipState, Status, changes_in


class Quorum(IntEnum):
    """Whether the reachable members may continue without the unreachable ones."""

    GO = 0
    WITNESS = 1  # exactly half are reachable: only if this side takes the witness file
    STOP = 2


def quorum(changes: Changes) -> Quorum:
    """Return whether the reachable members may continue, which takes more than half of the members.

    Known deaths don't count, unreachable members do.

    While members of older views may not know the newest view, more than half of them must be reachable, too: otherwise
    newcomers could outvote older members that are about to continue on the other side.
    """
    return max(_majority(changes.statuses), _majority(changes.electors))  # the stricter of the two


def _majority(statuses: Mapping[str, Status]) -> Quorum:
    """Return whether the reachable workers outnumber the unreachable ones (GO), tie with them (WITNESS), or not."""
    alive = sum(status is Status.ALIVE for status in statuses.values())
    unknown = sum(status is Status.UNKNOWN for status in statuses.values())
    if alive > unknown or unknown == 0:
        return Quorum.GO
    return Quorum.WITNESS if alive == unknown else Quorum.STOP


def electorate_after(state: MembershipState, view: View) -> frozenset[str]:
    """Return the earlier live members that also count for the quorum until enough of them have seen `view`.

    This *electorate* keeps newcomers from outvoting them in a network partition. It is empty if they are exactly the
    members of `view`.
    """
    if state.view is None:
        return frozenset()
    statuses = changes_in(state).statuses
    before = state.electorate or frozenset(state.view.worker_ids())
    ended = (Status.LOST, *PLANNED_ENDS)
    remaining = frozenset(worker_id for worker_id in before if statuses.get(worker_id) not in ended)
    return frozenset() if remaining == set(view.worker_ids()) else remaining


def is_seen_by_majority(electorate: frozenset[str], seen: Collection[str]) -> bool:
    """Return whether more than half of the electorate, the members of earlier views, have `seen` the newest view.

    Every majority of them then knows that view, so they need no longer count for the quorum.
    """
    return 2 * len(electorate & set(seen)) > len(electorate)


def is_eligible_minority(changes: Changes) -> bool:
    """Return whether this side of a network partition has no quorum, but may continue if it takes the witness file.

    That is safe only if this side has a member of every view that the other side may be in. The other side then can't
    commit a step without that member, and can't drop it without taking the same file.
    """
    is_needed_by_others = Status.ALIVE in (changes.electors or changes.statuses).values()
    return changes.witness_decides and is_needed_by_others and quorum(changes) is Quorum.STOP


def decide_partition(changes: Changes, take_witness: Callable[[], bool | None]) -> tuple[str, bool]:
    """Decide whether this side of a network partition may continue. Only one side may, which prevents split brain.

    A majority takes the witness, too, where there is one: the other side may count the members of an older view.
    Where the witness decides, in a job that resumes by itself and whose nodes share its storage, a minority may
    continue, too, as the others may have vanished. So there no side continues without the witness, however large.

    Returns why this side may not, empty if it may, and whether it has taken the witness. `take_witness` returns True:
    taken now, False: the other side has it, None: there is no witness.
    """
    alive = changes.count(Status.ALIVE)
    unknown = changes.count(Status.UNKNOWN)
    if not unknown and not (changes.witness_decides and changes.may_diverge):
        return "", False
    verdict = quorum(changes) if unknown else Quorum.GO
    if verdict is Quorum.STOP and not is_eligible_minority(changes):
        why = f"it reaches {alive} workers, and {unknown} unreachable ones may continue without it"
        if alive > unknown:
            why = "too few members of the previous view are reachable, and the others may not know the newest view and "
            why += "continue without this side"
        if not changes.witness_decides:
            why += (
                ". A minority continues with checkpoints and checkpoint.resume=auto, if all nodes share the run folder"
            )
        return f"this side has no quorum: {why}", False
    took_witness = take_witness()
    if took_witness is False:
        return "the unreachable workers have taken the witness file and continue without this side", False
    if took_witness is None and changes.witness_decides:
        return "the witness file can't be created in the folder of runs, and unreachable workers may have it", False
    if took_witness is None and verdict is Quorum.WITNESS:
        why = f"only half of the workers ({alive}) are reachable and there is no witness file to decide"
        return f"{why}; put the run folder on storage that all nodes share, or use an odd number of nodes", False
    return "", took_witness is True
