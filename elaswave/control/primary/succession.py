"""Decides whether a successor of the main worker is coming, and on which node (pure).

A script that asks `is_main` before its first batch opens its logs in one process only. No other worker can replace that
process: its successor must run the script from the first line, as the main worker. The view says whether one is on its
way, so that all wait for the same one, and nobody waits for one that isn't.
"""

from collections.abc import Collection, Mapping, Sequence

from elaswave.base.topology import Successor, View, ViewMember
from elaswave.control.protocol.messages import Report

Succession = tuple[str, Successor | None]  # see `View.main` and `View.successor`


def succession_after(
    old: View | None, members: Sequence[ViewMember], reports: Mapping[str, Report], usable_nodes: Collection[str]
) -> Succession:
    """Return the main worker of a view with these members, and its successor if the main worker has ended.

    The result is `("", None)` if there is no main worker, and no successor comes.

    Args:
        old: the view before.
        members: the members of the new view.
        reports: the last report of each node, by its id.
        usable_nodes: the nodes that are alive, and are not leaving.
    """
    reported_mains = [
        worker_id for worker_id in (old and old.main, *(report.main for report in reports.values())) if worker_id
    ]
    member_ids = {member.worker_id for member in members}
    if (main := next(filter(member_ids.__contains__, reported_mains), None)) is not None:
        return main, None
    if old is None or not members:
        return "", None
    main = old.main or next((worker_id for worker_id in reported_mains if old.member(worker_id) is not None), "")
    if not main or any(report.no_successor_for == main for report in reports.values()):
        return "", None
    ended_main = old.member(main)
    successor = old.successor if ended_main is None else Successor(node_id=ended_main.node_id, replaces=main)
    if successor is None or successor.node_id not in usable_nodes:
        successor = _in_place_of_another(members, usable_nodes)
    return ("", None) if successor is None else (main, successor)


def _in_place_of_another(members: Sequence[ViewMember], usable_nodes: Collection[str]) -> Successor | None:
    """Return a successor that takes the last member's device, for when the main worker's node is gone.

    The result is None with fewer than two members on usable nodes, as the first one must keep the state.
    """
    staying = [member for member in members if member.node_id in usable_nodes]
    return Successor(node_id=staying[-1].node_id, replaces=staying[-1].worker_id) if len(staying) > 1 else None
