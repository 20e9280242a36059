"""The state of a loop goes to those that join, and to nobody else."""

from contextlib import nullcontext
from types import SimpleNamespace

import torch
from support.ranks import Rank, start

from elaswave.config import Config
from elaswave.script.loop.admission import Admission

WEIGHTS = torch.arange(1 << 19)


def test_a_survivor_and_a_newcomer_that_is_not_ready_receive_next_to_nothing():
    """Ranks 0 and 1 have the state, and 2 joins."""

    def body(me: Rank) -> list:
        world = me.enter()
        received = []
        arrived = me.mesh.on_frame
        me.mesh.on_frame = lambda link, frame, payload: (received.append(frame.size), arrived(link, frame, payload))
        adopted = []
        engine = SimpleNamespace(
            whole_state=nullcontext, state_to_send=lambda: {"agreed": 7, "weights": WEIGHTS}, adopt_state=adopted.append
        )
        admission = Admission.__new__(Admission)
        admission._loop = SimpleNamespace(engine=engine)
        admission._workers = SimpleNamespace(ids=world.members[:2], has_state=me.rank < 2, is_first=me.rank == 0)
        config = Config.model_validate({"training": {"denormals": "keep"}})
        admission._member = SimpleNamespace(world=lambda: world, config=config)
        admission._pass_state([2])
        world.barrier()
        return [sum(received), [torch.equal(state["weights"], WEIGHTS) for state in adopted]]

    with start(4, body) as ranks:
        ranks.view(range(4))
        _, survivor, joining, unready = (ranks.result(rank) for rank in range(4))
    assert joining[0] >= WEIGHTS.nbytes
    assert joining[1] == [True]
    assert max(survivor[0], unready[0]) < 1 << 10
    assert survivor[1] == unready[1] == []
