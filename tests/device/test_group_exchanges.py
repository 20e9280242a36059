"""A group's exchanges run in a stream of their own; the device finds any race with the products beside them."""

from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pretend
import pytest
import torch

from elaswave.base.degrees import Degrees
from elaswave.engines.pipeline.execution.group_exchange import shift_in_group
from elaswave.engines.pipeline.parallel import dispatch, mixture, overlap
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup


def mirror(sends, receives) -> None:
    for (_, sent), (_, received) in zip(sends, receives, strict=True):
        received.copy_(sent)


def mirrored_group(shift=mirror) -> ModelParallelGroup:
    """One of four ranks, which receives what it sends; on the device as if through NCCL."""
    backend = Mock(order=lambda _all, _groups, _device, work: work(lambda _: SimpleNamespace(shift=shift)))
    member = Mock(collective_backend=backend, **{"communicator.group.return_value.shift": shift})
    group = ModelParallelGroup(Degrees(tensor=4), 1, partial(shift_in_group, member, Mock()))
    group.overlap_elements = 0
    return group


def random(device: str, *shapes: tuple[int, ...]) -> list[torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(shape, generator=generator).to(device).requires_grad_() for shape in shapes]


def with_gradients(output: torch.Tensor, inputs: list[torch.Tensor]) -> list[torch.Tensor]:
    return [output.detach(), *torch.autograd.grad(output.square().sum(), inputs)]


def through_linears(group: ModelParallelGroup, inputs: list[torch.Tensor]) -> list[torch.Tensor]:
    part, gate, up, down = inputs
    whole, first, second = overlap.gather_linears(group, part, [gate, up], 12)
    return with_gradients(overlap.linear_scatter(group, first * second, down) + group.reduce_scatter(whole, 0), inputs)


LINEARS = (3, 8), (16, 8), (16, 8), (8, 16)


def assert_same_bits(results: list[torch.Tensor], expected: list[torch.Tensor]) -> None:
    torch.testing.assert_close([x.cpu() for x in results], expected, rtol=0, atol=0)


def test_linear_modules_have_the_bits_of_the_cpu_and_the_host_never_waits():
    streams = set()

    def noting_stream(sends, receives) -> None:
        streams.add(torch.accelerator.current_stream())
        mirror(sends, receives)

    inputs = random(pretend.NAME, *LINEARS)
    before = pretend.counts()
    results = through_linears(mirrored_group(noting_stream), inputs)
    assert (pretend.counts().waits, pretend.counts().drains) == (before.waits, before.drains)
    assert len(streams - {torch.accelerator.current_stream()}) == len(streams) == 1
    assert_same_bits(results, through_linears(mirrored_group(), random("cpu", *LINEARS)))


@pytest.mark.parametrize("healthy", [1, 4])
def test_memory_can_be_used_again_after_a_failure_in_the_middle(healthy):
    calls = iter(range(healthy))

    def failing(sends, receives) -> None:
        mirror(sends, receives)
        if next(calls, None) is None:
            raise ConnectionError

    inputs = random(pretend.NAME, *LINEARS)
    with pytest.raises(ConnectionError):
        through_linears(mirrored_group(failing), inputs)
    expected = through_linears(mirrored_group(), random("cpu", *LINEARS))
    assert_same_bits(through_linears(mirrored_group(), inputs), expected)


@pytest.mark.parametrize("message_elements", [0, dispatch.MESSAGE_ELEMENTS])
def test_experts_have_the_bits_of_the_cpu_and_the_host_never_drains_the_device(message_elements, monkeypatch):
    monkeypatch.setattr(dispatch, "MESSAGE_ELEMENTS", message_elements)

    def through_experts(device: str) -> tuple[list[torch.Tensor], int]:
        inputs = hidden, weights, up, down = random(device, (32, 8), (32, 2), (8, 16, 8), (8, 8, 16))
        chosen = (7 * torch.arange(64) % 32).view(32, 2).to(device)
        options = {"has_gate": False, "is_transposed": False, "act_fn": torch.relu}
        module = SimpleNamespace(num_experts=8, up_proj=up, down_proj=down, **options)
        group, before = mirrored_group(), pretend.counts()
        output = mixture.through_experts(group, module, None, 32, hidden, chosen, weights)
        results, after = with_gradients(output, inputs), pretend.counts()
        return results, after.waits - before.waits + after.drains - before.drains

    results, waits = through_experts(pretend.NAME)
    assert waits == 0, "it waits only for the event of the counts, with the sorting queued behind that"
    assert_same_bits(results, through_experts("cpu")[0])
