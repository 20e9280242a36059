"""Tensors leave the device in blocks, each while the one before is reduced; what comes back comes behind that, too."""

import os
from collections.abc import Callable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import pretend
import pytest
import torch
from torch import nn

import elaswave as ew
from elaswave.base.device import CPU
from elaswave.communicator import device_group
from elaswave.communicator.device_group import DeviceGroup, HostStaging
from elaswave.communicator.spans import collect, spread
from elaswave.engines.pipeline.phases.exchange import HeldBucket
from elaswave.engines.pipeline.phases.gathering import gather_weights
from elaswave.engines.pipeline.shards.buckets import Buckets
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.errors import PeerLost
from elaswave.state.zero.interleaved_layout import cut
from elaswave.state.zero.parameter_table import ParameterUse, make_parameter_table
from elaswave.state.zero.schema import MASTER

DEVICE = torch.device("pretend", 0)
SIZE, BLOCK = 1000, 64
SPANS = ([(0, 100), (400, 1000)], [(100, 400)])


class Twins:
    """A group whose other member has the same numbers; notes what it is asked for."""

    rank, size, device = 0, 2, CPU

    def __init__(self, told: list[str]) -> None:
        self._told = told

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor, spans: Sequence[Any]) -> None:
        assert x.is_cpu
        assert out.is_cpu
        collect(2 * x, spans[self.rank], out)
        self._told.append("reduced")

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Sequence[Any]) -> None:
        spread(x, spans[self.rank], out)
        collect(torch.full_like(out, -1), spans[1], out[spans[1][0][0] :])
        self._told.append("gathered")

    def shift(self, sends: Sequence[Any], receives: Sequence[Any]) -> None:
        for (_, sent), (_, room) in zip(sends, receives, strict=True):
            room.copy_(sent)


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    monkeypatch.setattr(device_group, "TRANSFER_BLOCK", BLOCK)
    return []


@pytest.fixture
def group(told: list[str]) -> DeviceGroup:
    def await_device(event: torch.Event) -> None:
        event.synchronize()

    staging = HostStaging(DEVICE, SimpleNamespace(await_device=await_device))  # type: ignore[arg-type]
    begin = staging.copies.begin

    def leave(pairs: Any) -> torch.Event:
        told.append("leaves")
        return begin(pairs)

    staging.copies.begin = leave  # type: ignore[method-assign]
    return DeviceGroup(Twins(told), staging)  # type: ignore[arg-type]


def test_tensors_are_shifted_through_the_host_in_rounds(group: DeviceGroup, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(device_group, "SHIFT_BYTES", 100)
    on_host = [torch.arange(SIZE), torch.empty(0), torch.randn(3, 7).bfloat16()]
    sends = [(1, tensor.to(DEVICE)) for tensor in on_host]
    receives = [(1, torch.empty_like(tensor)) for _, tensor in sends]
    group.shift(sends, receives)
    torch.testing.assert_close([tensor.cpu() for _, tensor in receives], on_host, rtol=0, atol=0)


def is_ahead(told: Sequence[str], done: str) -> bool:
    """Whether every block but the first has begun to leave before the one in front of it is done."""
    left = [place for place, what in enumerate(told) if what == "leaves"]
    behind = [place for place, what in enumerate(told) if what == done]
    return len(left) == len(behind) > 2 and all(a < b for a, b in zip(left[1:], behind, strict=False))


def room(group: DeviceGroup) -> int:
    """Bytes of pinned memory."""
    return sum(len(one) for bounce in (group._staging.outgoing, group._staging.incoming) for one in bounce._buffers)


def test_a_block_leaves_while_the_one_before_is_reduced(group: DeviceGroup, told: list[str]):
    x, out = torch.arange(SIZE, device=DEVICE), torch.zeros(700, dtype=torch.int64, device=DEVICE)
    with pretend.no_waits():
        group.reduce_scatter(x, out, SPANS)
    assert is_ahead(told, "reduced")
    assert out.tolist() == [2 * value for start, stop in SPANS[0] for value in range(start, stop)]
    assert room(group) <= 2 * 8 * (2 * BLOCK + BLOCK)


def test_a_block_leaves_while_the_one_before_is_gathered(group: DeviceGroup, told: list[str]):
    x, out = torch.arange(700, device=DEVICE), torch.zeros(SIZE, dtype=torch.int64, device=DEVICE)
    with pretend.no_waits():
        group.all_gather(x, out, SPANS)
    assert is_ahead(told, "gathered")
    assert out.tolist() == [*range(100), *[-1] * 300, *range(100, 700)]
    assert room(group) <= 2 * 8 * (2 * BLOCK + BLOCK)


def test_sums_may_go_to_the_host(group: DeviceGroup):
    out = torch.zeros(700, dtype=torch.int64)
    group.reduce_scatter(torch.arange(SIZE, device=DEVICE), out, SPANS)
    assert out[-1] == 2 * (SIZE - 1)


@pytest.fixture
def hanging() -> Iterator[Callable[[], None]]:
    yield pretend.hang
    pretend.hang(hangs=False)


def test_who_waits_for_a_block_hears_of_a_lost_member(hanging: Callable[[], None]):
    heard = os.eventfd(1)
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        x, out = torch.ones(8, device=job.device), torch.zeros(4, device=job.device)
        job.member.communicator.attach(heard, lambda: job.member.communicator.interrupt(99))
        hanging()
        with pytest.raises(PeerLost):
            DeviceGroup(Twins([]), HostStaging(job.device, job.member.communicator)).reduce_scatter(x, out)  # type: ignore[arg-type]
        pretend.hang(hangs=False)
    os.close(heard)


def test_new_weights_reach_the_device_while_others_are_gathered(told: list[str], monkeypatch: pytest.MonkeyPatch):
    table = make_parameter_table([(ParameterUse("weight", (10, 20)),) for _ in range(4)], list("0123"))
    layout, key = cut(table.unit_sizes(), 2, chunk=1), (0, 1, 2, 3)
    weights = Weights(table, torch.float32)
    weights.set_device(DEVICE)
    weights.hold(Buckets(table, [key]), 0)
    weights.begin_version()
    parameters = {number: [(nn.Parameter(torch.zeros(10, 20, device=DEVICE)), number)] for number in key}
    shown, new = weights.on_device, torch.arange(800.0)
    shown.hold(parameters, weights)
    put = shown.put
    monkeypatch.setattr(shown, "put", lambda unit, *rest: (told.append(f"shows {unit}"), put(unit, *rest)))

    class Everything(Twins):
        def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: Sequence[Any]) -> None:
            assert torch.equal(x, torch.cat([new[start:stop] for start, stop in spans[0]]))
            for start, stop in spans[0] + spans[1]:
                out[start:stop] = new[start:stop]
            told.append("gathered")

    group = Everything(told)
    held = SimpleNamespace(device=DEVICE, weights=weights, bind=lambda: None)
    optimizer = SimpleNamespace(host_slot=lambda: (slot, None), master_on_device=lambda: None)
    shards = SimpleNamespace(layout=layout, index=0, optimizer=optimizer)
    member = SimpleNamespace(collective_backend=SimpleNamespace(is_on=False))
    own = torch.cat([new[start:stop] for start, stop in layout.ranges(0)])
    slot = SimpleNamespace(tensors={MASTER: own})
    gather_weights(member, held, shards, [HeldBucket(0, key, (0, 1), group)], 1)  # type: ignore[arg-type]
    assert [what for what in told if what != "gathered"] == [f"shows {unit}" for unit in key]
    assert told.index("shows 1") < told.index("shows 2") - 1  # others were gathered in between
    assert told[-2:] == ["gathered", "shows 3"]
    assert torch.equal(torch.cat([parameters[unit][0][0].detach().view(-1).cpu() for unit in key]), new)
