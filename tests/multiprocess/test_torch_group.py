"""Sums that travel by a process group of torch, which links replace whenever a member is lost."""

import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from support.ranks import Rank, start

from elaswave.base.device import CPU
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_rows
from elaswave.communicator.torch_group import FORMING_MAX
from elaswave.config import Collectives
from elaswave.core.collective_backend import CollectiveBackend, Via
from elaswave.errors import PeerLost
from elaswave.run.events import Recorder

SIZE = 100_003
SPANS = ([[(0, 7), (50, 60_000)], [(7, 50)], [(60_000, SIZE)]], [[(0, 11), (50_000, SIZE)], [(11, 50_000)]])
"""Of three members, and of two."""


def numbers(rank: int) -> torch.Tensor:
    return torch.randint(-(1 << 50), 1 << 50, (SIZE,), generator=torch.Generator().manual_seed(rank))


def add_up(group: Group, mine: torch.Tensor, via: Via) -> torch.Tensor:
    """All sums, of which each member has added up a part."""
    collective_backend, spans = via(group), SPANS[3 - group.size]
    part, whole = torch.empty(sum(b - a for a, b in spans[group.rank]), dtype=torch.int64), torch.empty_like(mine)
    with collective_backend.reducing(mine, [spans]) as reduce_next:
        reduce_next(part)
    collective_backend.all_gather(part, whole, spans)
    return whole


def steps(me: Rank, collective_backend: CollectiveBackend, group: Group, wanted: Collectives) -> int:
    """Add up until that is done by what is wanted; returns how often links have done it."""
    mine, expected = numbers(me.rank), sum(map(numbers, range(group.size)))
    for number in range(2000):
        found = collective_backend.carry(group, [group], CPU, partial(add_up, group, mine))
        assert torch.equal(found, expected)
        assert torch.equal(mine, numbers(me.rank))
        if collective_backend.used is wanted:
            return number
        me.communicator.poll(0.01)
    raise AssertionError("no process group has come to be")


def test_a_process_group_forms_behind_the_steps_and_again_without_a_lost_member():
    def body(me: Rank) -> list[int]:
        group, collective_backend = me.enter(), CollectiveBackend(Collectives.GLOO, me.communicator, Recorder())
        found = [steps(me, collective_backend, group, Collectives.GLOO)]
        me.tell(ready=True)
        if me.rank == 2:
            me.communicator.wait(lambda: False)
        with pytest.raises(PeerLost):
            collective_backend.carry(group, [group], CPU, partial(add_up, group, numbers(me.rank)))
        group = me.enter()
        found += [steps(me, collective_backend, group, wanted) for wanted in (Collectives.LINKS, Collectives.GLOO)]
        collective_backend.close()
        return found

    with start(3, body) as ranks:
        ranks.view(range(3))
        for rank in range(3):
            assert ranks.read(rank) == {"ready": True}
        ranks.kill(2)
        ranks.view(range(2))
        for rank in range(2):
            first, at_once, _ = ranks.result(rank)
            assert first > 0
            assert at_once == 0


def test_links_do_what_a_process_group_fails_to_do():
    """It breaks on one member only, in the middle of an operation of all."""

    def body(me: Rank) -> list[str]:
        messages: list[str] = []

        class Sink:
            def emit(self, event):
                assert event["severity"] == "warning"
                messages.append(event["message"])

        group = me.enter()
        collective_backend = CollectiveBackend(Collectives.GLOO, me.communicator, Recorder((Sink(),)))
        for _ in range(3):
            steps(me, collective_backend, group, Collectives.GLOO)

            def fails(via: Via, group=group) -> torch.Tensor:
                if via(group) is not group:
                    raise RuntimeError("out of order" if me.rank == 0 else "no peer")
                return add_up(group, numbers(me.rank), via)

            found = collective_backend.carry(group, [group], CPU, fails)
            assert torch.equal(found, numbers(0) + numbers(1))
            assert collective_backend.used is Collectives.LINKS
        gather_rows(group, [0])
        assert collective_backend.carry(group, [group], CPU, lambda via: via(group) is group)
        collective_backend.close()
        return messages

    with start(2, body) as ranks:
        ranks.view(range(2))
        told = ranks.result(0)
        assert len(told) == 3
        assert "'gloo' fails: RuntimeError: out of order; RuntimeError: no peer. The job falls back" in told[0]
        assert told[0].endswith("to the built-in transport, and tries again")
        assert "keeps it until a worker joins or leaves" in told[2]
        assert ranks.result(1) == []


def test_groups_that_do_not_end_are_told_and_a_new_one_forms_behind_them():
    """Only the first member has such groups."""

    def body(me: Rank) -> list[str]:
        events = []
        group = me.enter()
        collective_backend = CollectiveBackend(
            Collectives.GLOO, me.communicator, Recorder((SimpleNamespace(emit=events.append),))
        )
        release = threading.Event()
        stuck = threading.Thread(target=release.wait, daemon=True)
        stuck.start()
        if me.rank == 0:
            collective_backend._ending = [SimpleNamespace(thread=stuck)] * FORMING_MAX
        for _ in range(3):
            assert steps(me, collective_backend, group, Collectives.LINKS) == 0
        release.set()
        steps(me, collective_backend, group, Collectives.GLOO)
        collective_backend.close()
        return [event["message"] for event in events]

    with start(2, body) as ranks:
        ranks.view(range(2))
        (message,) = ranks.result(0)
        assert (
            "4 aborted process groups of this worker have not ended. The job falls back to the built-in transport"
            in message
        )
        assert ranks.result(1) == []


def test_an_ordered_operation_that_fails_on_one_member_interrupts_all(monkeypatch: pytest.MonkeyPatch):
    """Nobody asks around it, so the other member learns of the failure by its link."""
    monkeypatch.setattr("elaswave.core.collective_backend.VIEW_S", 0.01)
    monkeypatch.setattr("elaswave.core.collective_backend.FAILURES_MAX", 1)

    def body(me: Rank) -> None:
        group = me.enter()
        collective_backend = CollectiveBackend(Collectives.GLOO, me.communicator, Recorder())
        steps(me, collective_backend, group, Collectives.GLOO)
        rounds = group._sequence
        total = collective_backend.order(group, [group], CPU, partial(add_up, group, numbers(me.rank)))
        collective_backend.confirm(group)
        assert torch.equal(total, numbers(0) + numbers(1))
        assert group._sequence == rounds, "no message over the links"

        received = torch.empty(SIZE, dtype=torch.int64)
        messages = [(1 - me.rank, numbers(me.rank))], [(1 - me.rank, received)]
        collective_backend.order(group, [group], CPU, lambda via: via(group).shift(*messages))
        assert torch.equal(received, numbers(1 - me.rank))

        def fails(via: Via) -> None:
            if me.rank == 0:
                raise RuntimeError("out of order")

        with pytest.raises(PeerLost):  # noqa: PT012
            collective_backend.order(group, [group], CPU, fails)
            collective_backend.confirm(group)
            group.barrier()  # the vote
        me.tell(interrupted=True)
        group = me.enter()
        collective_backend.carry(group, [group], CPU, lambda via: None)
        assert collective_backend._groups is None, "both know of the failure, and stay with the links"
        collective_backend.close()

    with start(2, body) as ranks:
        ranks.view(range(2))
        assert [ranks.read(rank) for rank in range(2)] == [{"interrupted": True}] * 2
        ranks.view(range(2))
        for rank in range(2):
            ranks.result(rank)
