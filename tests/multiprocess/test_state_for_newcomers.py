"""The state of a loop goes to those that join, and to nobody else."""

from contextlib import nullcontext
from types import SimpleNamespace

import torch
from support.ranks import Rank, start

from elaswave.config import Config
from elaswave.script.loop.membership.admission import Admission
from elaswave.state import states

WEIGHTS = torch.arange(1 << 19)


def test_a_survivor_and_a_newcomer_that_is_not_ready_receive_next_to_nothing():
    """Ranks 0 and 1 have the state, and 2 joins."""

    def body(me: Rank) -> list:
        received = []
        arrived = me.communicator.on_frame
        me.communicator.on_frame = lambda link, frame, data: (received.append(frame.size), arrived(link, frame, data))
        world = me.enter()  # frames may arrive while this waits for the view
        adopted = []
        state = {"agreed": 7, "weights": WEIGHTS}
        engine = SimpleNamespace(
            whole_state=nullcontext, state_to_send=lambda: state, outdated_state=dict, adopt_state=adopted.append
        )
        admission = Admission.__new__(Admission)
        admission._loop = SimpleNamespace(engine=engine)
        admission._workers = SimpleNamespace(
            ids=world.members[:2], bytes_received=0, has_state=me.rank < 2, is_first=me.rank == 0
        )
        config = Config.model_validate({"training": {"denormals": "keep"}})
        admission._member = SimpleNamespace(world=lambda: world, config=config, set_config=lambda _: None)
        admission.pass_state([2])
        world.barrier()
        return [sum(received), [torch.equal(state["weights"], WEIGHTS) for state in adopted]]

    with start(4, body) as ranks:
        ranks.view(range(4))
        _, survivor, joining, unready = (ranks.result(rank) for rank in range(4))
    assert joining[0] >= WEIGHTS.nbytes
    assert joining[1] == [True]
    assert max(survivor[0], unready[0]) < 1 << 10
    assert survivor[1] == unready[1] == []


def test_a_state_arrives_in_the_memory_of_the_outdated_one_unless_that_is_shared():
    names = ["first", "second", "tied", "tied too", "view", "other shape", "other type", "new"]
    sent = {name: WEIGHTS + number for number, name in enumerate(names)}

    def body(me: Rank) -> list:
        tied, longer = torch.zeros_like(WEIGHTS), torch.zeros(2 * len(WEIGHTS), dtype=WEIGHTS.dtype)
        own = {"second": torch.zeros_like(WEIGHTS), "first": torch.zeros_like(WEIGHTS), "tied": tied, "tied too": tied}
        own |= {"view": longer[: len(WEIGHTS)], "other shape": longer.clone(), "other type": WEIGHTS.double()}
        state = states.send_to(me.enter(), [own if me.rank else sent], 0, [1])[0]
        assert all(torch.equal(state[name], sent[name]) for name in names)
        assert not longer.any()
        return [name for name in names if name in own and state[name].data_ptr() == own[name].data_ptr()]

    with start(2, body) as ranks:
        ranks.view(range(2))
        assert ranks.result(1) == ["first", "second"]
