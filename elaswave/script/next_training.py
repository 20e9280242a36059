"""Keeps a script's process in its job after a training, whatever the engine. A config's worker doesn't load this."""

from typing import Any

from elaswave.core.interim import InterimMembership, begin_interim
from elaswave.core.member import Member
from elaswave.launch.worker.node_client import NodeClient


def stay_in_job(
    member: Member, engine_state: Any, successors: tuple[str, ...], *, has_state: bool, is_after_pipeline: bool = False
) -> None:
    """End the member's training, and keep its connections for a further one; see `InterimMembership`."""
    assert isinstance(member.client, NodeClient)
    membership = InterimMembership(
        training_index=member.training_index + 1,
        client=member.client,
        communicator=member.communicator,
        views=member.views,
        offer=member.prepare_offer(),
        last_recovery=member.last_recovery,
        engine_state=engine_state,
        has_state=has_state,
        successors=successors,
        is_after_pipeline=is_after_pipeline,
    )
    begin_interim(membership)
    member.set_finished(True, stays_in_job=True)
