"""Decides whether a successor of the main worker is coming, and on which node (pure).

A script that asks `is_main` before its first batch opens its logs in one process only. No other worker can replace that
process: its successor must run the script from the first line, as the main worker. The view says whether one is on its
way, so that all wait for the same one, and nobody waits for one that isn't.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from elaswave.base.topology import Successor, View, ViewMember
from elaswave.control.protocol.messages import Report


class Succession(NamedTuple):
    """What a view says about the main worker; see `View.main` and `View.successor`."""

    main: str
    successor: Successor | None


NO_MAIN = Succession("", None)  # no worker is the main one by its setup, and no successor comes


def succession_after(
    old: View | None, members: Sequence[ViewMember], reports: Mapping[str, Report], usable_nodes: Collection[str]
) -> Succession:
    """Return the main worker of a view with these members, and its successor if the main worker has ended.

    Args:
        old: the view before.
        members: the members of the new view.
        reports: the last report of each node, by its id.
        usable_nodes: the nodes that are alive, and are not leaving.
    """
    # 1. A main worker that is a member needs no successor. The last view's goes first, so the role never moves between
    #    two live workers. Nodes report one that no view has named yet: the first, or a successor that has joined.
    candidates = [old.main if old else "", *(report.main for report in reports.values())]
    member_ids = {member.worker_id for member in members}
    for worker_id in candidates:
        if worker_id and worker_id in member_ids:
            return Succession(worker_id, None)

    # 2. A successor gets the state from the members, so there must be some, and a view that has had its predecessor.
    #    That may have ended before any view has named it; its node still reports it.
    if old is None or not members:
        return NO_MAIN
    former_members = [worker_id for worker_id in candidates if worker_id and old.member(worker_id) is not None]
    ended_id = old.main or next(iter(former_members), "")

    # 3. Nobody must wait for a successor that a node has given up.
    if not ended_id or any(report.no_successor_for == ended_id for report in reports.values()):
        return NO_MAIN

    # 4. The successor takes the device of a main worker that has just ended; later views keep that choice. If that node
    #    is gone or leaves, another worker makes room.
    just_ended = old.member(ended_id)
    successor = old.successor if just_ended is None else Successor(node_id=just_ended.node_id, replaces=ended_id)
    if successor is None or successor.node_id not in usable_nodes:
        successor = _in_place_of_another(members, usable_nodes)
    return NO_MAIN if successor is None else Succession(ended_id, successor)


def _in_place_of_another(members: Sequence[ViewMember], usable_nodes: Collection[str]) -> Successor | None:
    """Return a successor that takes the last member's device, for when the main worker's node is gone.

    The result is None with fewer than two members on usable nodes, as the first one must keep the state.
    """
    staying = [member for member in members if member.node_id in usable_nodes]
    return Successor(node_id=staying[-1].node_id, replaces=staying[-1].worker_id) if len(staying) > 1 else None
