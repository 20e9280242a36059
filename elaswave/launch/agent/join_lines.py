"""Tells of workers that join a running job: on their own node, and on the node that has shown the progress."""

from collections.abc import Collection
from dataclasses import replace

from elaswave.base.formatting import counted, numbered
from elaswave.base.topology import View, absent_from


def without_stateless(before: View | None, view: View, holder_ids: Collection[str]) -> View:
    """Return a membership (view) without the workers that are new since `before` and lack the training state.

    A new worker is a member from its admission on, but trains only from a later step, or after a replay. `holder_ids`
    are the workers that have the state.
    """
    joined_ids = {*(before or view).worker_ids(), *holder_ids}
    members = tuple(member for member in view.members if member.worker_id in joined_ids)
    return view if len(members) == len(view.members) else replace(view, members=members)


def join_line(before: View | None, view: View, node_id: str) -> str | None:
    """Return the line that a node prints about joining workers when it sees a view, or None.

    `before` is the view that the node saw last. Both have passed `without_stateless`.
    """
    if view.finished or not view.members:
        return None
    if before is None:
        is_member = any(member.node_id == node_id for member in view.members)
        return None if is_member else "this node has found the running job; its workers join when they are ready"
    newcomers = absent_from(view, before)
    survivor = next((member for member in view.members if member not in newcomers), None)
    if not newcomers or survivor is None:
        return None
    size = f"the job has {counted(len(view.members), 'worker')} now"
    if survivor.node_id == node_id:
        return f"{numbered('rank', [member.rank for member in newcomers])} joined; {size}"
    if own_ranks := [member.rank for member in newcomers if member.node_id == node_id]:
        progress = f"the node of rank {view.members[0].rank} shows its progress"
        return f"{numbered('rank', own_ranks)} joined from this node; {size}, and {progress}"
    return None
