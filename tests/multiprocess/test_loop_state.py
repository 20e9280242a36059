"""Loop state that only two workers hold outlives one loss after the other; and members agree on what is saved."""

from collections.abc import Callable
from types import SimpleNamespace

import torch
from support.ranks import Rank, start
from torch import nn

from elaswave.config import from_mapping
from elaswave.core.checkpoints import Checkpoints
from elaswave.engines.loop.holders import OptimizerStateHolders
from elaswave.run.events import Recorder

SHAPES = ((3, 5), (7,), (4, 4), (1,), (20, 30), (30, 40), (2, 9))


class Trained:
    """An Adam whose state is shared out, if there is a worker to share with."""

    def __init__(self, me: Rank | None = None) -> None:
        random = torch.Generator().manual_seed(0)
        self.weights = [nn.Parameter(torch.randn(shape, generator=random)) for shape in SHAPES]
        self.optimizer, self.steps = torch.optim.Adam(self.weights[:5], lr=0.1), 0
        if me is not None:
            self.workers = SimpleNamespace(has_state=True, domains_of=tuple, run_together=lambda work: work())
            self.workers.collective_backend = SimpleNamespace(
                carry=lambda group, groups, device, work: work(lambda group: group)
            )
            self.enter(me)
            self.holders = OptimizerStateHolders(self.workers, self.optimizer, copies=1)  # type: ignore[arg-type]

    def enter(self, me: Rank) -> None:
        group = me.enter()
        vars(self.workers).update(group=group, ids=group.members, own_id=group.members[group.rank])
        self.workers.is_first = group.rank == 0

    def step(self) -> None:
        self.steps += 1
        random = torch.Generator().manual_seed(self.steps)
        for one in self.weights:
            one.grad = torch.randn(one.shape, generator=random)
        self.optimizer.step()

    def extend(self) -> None:
        self.optimizer.add_param_group({"params": self.weights[5:]})

    def boundary(self, leaving: int = 0) -> None:
        """As between two steps: the last members leave."""
        ids = self.workers.ids
        adopt = self.holders.reassign(ids, ids[: len(ids) - leaving])
        self.workers.group.barrier()
        if adopt is not None:
            adopt()

    def state(self) -> list[list[float]]:
        """All weights, and what Adam knows of them."""
        known = [value for one in self.weights for _, value in sorted(self.optimizer.state.get(one, {}).items())]
        return [value.view(-1).tolist() for value in [*self.weights, *known]]


def trained_alone(*then: Callable[[Trained], None]) -> list[list[float]]:
    alone = Trained()
    for do in then:
        do(alone)
    return alone.state()


def test_an_optimizer_that_rests_outlives_one_loss_after_the_other():
    """Of five workers two are lost, one after the other, then two leave at once; the last has the whole state."""

    def body(me: Rank) -> tuple[int, list[list[float]]] | None:
        mine = Trained(me)
        mine.step()
        mine.step()
        held = len(mine.optimizer.state)
        for gone in (4, 3):
            if me.rank == gone:
                return None
            me.tell(ready=True)
            mine.enter(me)
            mine.boundary()
        mine.boundary(leaving=2)
        if me.rank:
            return None
        me.tell(ready=True)
        mine.enter(me)
        with mine.holders.whole_state_on_first():
            mine.step()
            return held, mine.state()

    with start(5, body) as ranks:
        ranks.view(range(5))
        for gone in (4, 3):
            assert ranks.result(gone) is None
            assert all(ranks.read(rank) == {"ready": True} for rank in range(gone))
            ranks.kill(gone)
            ranks.view(range(gone))
        assert ranks.result(1) is ranks.result(2) is None
        assert ranks.read(0) == {"ready": True}
        ranks.view([0])
        held, state = ranks.result(0)
    assert held < 5
    assert state == trained_alone(*[Trained.step] * 3)


def test_parameters_that_an_optimizer_gets_later_leave_the_state_of_others_where_it_is():
    def body(me: Rank) -> list[list[float]]:
        mine = Trained(me)
        mine.step()
        mine.extend()
        mine.boundary()
        mine.step()
        mine.step()
        with mine.holders.whole_state_on_first():
            return mine.state()

    with start(4, body) as ranks:
        ranks.view(range(4))
        found = [ranks.result(rank) for rank in range(4)]
    expected = trained_alone(Trained.step, Trained.extend, Trained.step, Trained.step)
    assert found[0] == expected
    assert all(one[: len(SHAPES)] == expected[: len(SHAPES)] for one in found)


def test_all_members_agree_on_whether_the_last_step_is_still_to_be_saved():
    """They save together, and the one that writes knows first that a checkpoint is complete."""

    def body(me: Rank) -> list[bool]:
        group, found = me.enter(), []
        config = from_mapping({"checkpoint": {"every_steps": 2, "folder": "unused"}})
        checkpoints = Checkpoints(config, None, Recorder())
        for saved in (2, 4):
            checkpoints.saved_step = saved if me.rank == 0 else 2
            found.append(checkpoints.is_unsaved(4, group))
        return found

    with start(2, body) as ranks:
        ranks.view(range(2))
        assert [ranks.result(rank) for rank in range(2)] == [[True, False]] * 2
