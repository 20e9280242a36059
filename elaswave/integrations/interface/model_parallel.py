"""The ranks of a model-parallel group, which compute one batch together."""

from typing import Any

from elaswave.integrations.interface import exchange
from elaswave.integrations.ranks.collectives.passes import Combine
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.script.loop.loop import Loop
from elaswave.state import states


def index_of(loop: Loop) -> int:
    """Return this worker's rank in torch's device meshes, where the main worker's group is the first."""
    workers = loop.workers
    return workers.ids.index(workers.own_id) if workers.has_state else exchange.launched_rank()


def rank_for(loop: Loop, turn: int) -> int:
    """Return this worker's rank while its group computes the batch with index `turn` in a round."""
    partners = loop.assignment.partners
    return turn if partners == 1 else turn * partners + index_of(loop) % partners


def meet_in_batch(loop: Loop, size: int) -> bool:
    """Wait for all ranks within a batch; see `BatchCollectives.meet`."""
    partners = loop.assignment.partners
    if partners > 1:
        engine: Any = loop.engine
        engine.collectives.launch_posted()
    return ranks_of(loop).collectives.meet(size // partners)


def gather_in_batch(loop: Loop, call: str, value: Any, size: int, combine: Combine | None) -> list[Any] | None:
    """Gather a value from all ranks within a batch; see `BatchCollectives.gather`.

    A model-parallel group is always complete, so it contributes the values of its ranks as one.
    """
    partners = loop.assignment.partners
    if partners == 1:
        return ranks_of(loop).collectives.gather(call, value, size, combine)
    engine: Any = loop.engine
    engine.collectives.launch_posted()
    own_group_values = engine.collectives.communicate(
        lambda: states.all_gather(engine.collectives.group_along("partners"), value, loop.member.device)
    )
    by_group = ranks_of(loop).collectives.gather(call, own_group_values or [value] * partners, size // partners)
    return by_group and [part for group_values in by_group for part in group_values]
