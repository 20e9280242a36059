"""Tensors between stages stay on the device, travel beside the computation, and are checked before any use.

The member receives what it has sent, from a stand-in that works on a stream of its own as NCCL does.
"""

from collections import deque
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, NoReturn

import pretend
import pytest
import torch

import elaswave as ew
from elaswave.communicator.dynamic import Communicator
from elaswave.engines.pipeline.execution.device_messages import DeviceMessages
from elaswave.engines.pipeline.layers.messages import ActivationMessage, message_tag
from elaswave.engines.pipeline.planner.timetable import Transfer
from elaswave.errors import PeerLost

DEVICE = torch.device("pretend", 0)
OUT, IN = message_tag(0, 0, back=False), message_tag(0, 1, back=False)
TRANSFERS = [
    Transfer(sender=0, receiver=1, micro_batch=0, edge=0, is_gradient=False),
    Transfer(sender=2, receiver=1, micro_batch=1, edge=0, is_gradient=False),
    Transfer(sender=1, receiver=0, micro_batch=0, edge=1, is_gradient=False),
]


class Echo:
    """The group and the process group of member 0.

    Attributes:
        on_wire: sent tensors, which the next receives get.
        launched_on: the streams that have waited for transfers.
    """

    rank = 0
    members = ("this", "another")

    def __init__(self, communicator: Communicator) -> None:
        self.communicator = communicator
        self.on_wire = deque[torch.Tensor]()
        self.launched_on: list[torch.Stream] = []
        self.header_handle = SimpleNamespace(done=True)
        self.errors: list[Exception] = []
        self.delivers = True
        self._stream = torch.Stream(DEVICE)

    def messages(self) -> DeviceMessages:
        group: Any = self
        self._receive_handle = SimpleNamespace(done=False)
        return DeviceMessages(TRANSFERS, group, torch.Stream(DEVICE), shift=self.shift, interrupt=self.interrupt)

    def isend(self, header: torch.Tensor, peer: int, tag: int) -> Any:
        self._header = header
        return self.header_handle

    def irecv(self, header: torch.Tensor, peer: int, tag: int) -> Any:
        header.copy_(self._header)
        return self._receive_handle

    def answer(self) -> None:
        self._receive_handle.done = True

    def shift(self, sends: Any, receives: Any) -> None:
        caller = torch.accelerator.current_stream()
        self.launched_on.append(caller)
        self._stream.wait_stream(caller)
        with self._stream:
            self.on_wire += [tensor.clone() for _, tensor in sends]
            for _, tensor in receives if self.delivers else ():
                tensor.copy_(self.on_wire.popleft())
        caller.wait_stream(self._stream)

    def interrupt(self, error: Exception) -> NoReturn:
        self.errors.append(error)
        raise PeerLost(2)


@pytest.fixture
def echo() -> Iterator[Echo]:
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        yield Echo(job.member.communicator)


def outputs() -> ActivationMessage:
    hidden = torch.arange(30_000.0).view(100, 300).to(DEVICE)
    tokens = torch.arange(7).to(DEVICE)
    tensors = (2 * hidden).t(), tokens[1:], tokens > 2, hidden[0, 3].bfloat16(), tokens[:0]
    return ActivationMessage(tensors, (True, False, False, False, False), ["any", "form"])


def round_trip(echo: Echo, message: ActivationMessage) -> ActivationMessage:
    messages = echo.messages()
    messages.send(message, 1, OUT)
    echo.answer()
    received = messages.receive(IN)
    messages.finish()
    return received


def test_tensors_of_any_kind_arrive_and_only_their_digests_reach_the_host(echo: Echo):
    sent = outputs()
    round_trip(echo, sent)  # makes the tables of digests, which stay
    before = pretend.counts()
    with pretend.no_waits():
        received = round_trip(echo, sent)
    after = pretend.counts()
    assert (after.bytes_in - before.bytes_in, after.bytes_out - before.bytes_out) == (0, 16)
    assert (received.takes_gradient, received.form) == (sent.takes_gradient, sent.form)
    for tensor, original in zip(received.tensors, sent.tensors, strict=True):
        assert tensor.dtype == original.dtype
        assert tensor.storage_offset() == 0
        assert tensor.is_contiguous() is True
        assert torch.equal(tensor.cpu(), original.detach().cpu())
    assert round_trip(echo, ActivationMessage()).tensors == ()


def test_neither_the_host_nor_the_computation_waits_for_a_send(echo: Echo):
    sent = outputs()
    round_trip(echo, sent)
    echo.launched_on.clear()
    messages = echo.messages()
    pretend.hang()
    try:
        messages.send(sent, 1, OUT)
        echo.answer()
        messages.progress()
        assert not messages.has_arrived(IN)
    finally:
        pretend.hang(hangs=False)
    assert len(echo.launched_on) == 2
    assert torch.accelerator.current_stream() not in echo.launched_on
    messages.finish()
    assert messages.has_arrived(IN)


def test_nothing_is_posted_out_of_order_or_before_its_header_has_left(echo: Echo):
    messages = echo.messages()
    echo.answer()
    echo.header_handle.done = False
    messages.send(outputs(), 1, OUT)
    assert not echo.launched_on
    echo.header_handle.done = True
    messages.finish()
    assert len(echo.launched_on) == 2


@pytest.mark.parametrize("arrives", ["nothing", "a part", "an earlier message"])
def test_what_an_aborted_transfer_leaves_is_never_handed_out(echo: Echo, arrives: str):
    if arrives == "an earlier message":
        echo.messages().send(outputs(), 1, OUT)
    messages = echo.messages()
    messages.send(outputs(), 1, OUT)
    echo.delivers = arrives != "nothing"
    if arrives == "a part":
        torch.accelerator.synchronize()
        echo.on_wire[1].copy_(echo.on_wire[1].roll(8))  # the right tokens, in wrong places
        torch.accelerator.synchronize()
    echo.answer()
    with pytest.raises(PeerLost):
        messages.receive(IN)
    assert not messages.has_arrived(IN)
    assert "wrong digest" in str(echo.errors)


def test_an_error_of_the_process_group_or_a_transfer_without_end_interrupts_the_attempt(
    echo: Echo, monkeypatch: pytest.MonkeyPatch
):
    messages = echo.messages()
    messages.send(outputs(), 1, OUT)
    torch.accelerator.synchronize()
    monkeypatch.setattr(echo.communicator, "timeout_s", 0.01)
    with pytest.raises(PeerLost):
        messages.receive(IN)

    def fail(*_: Any) -> None:
        raise RuntimeError("the process group was aborted")

    monkeypatch.setattr(echo, "shift", fail)
    with pytest.raises(PeerLost):
        echo.messages().send(outputs(), 1, OUT)
    assert [str(error) for error in echo.errors] == [
        "waited 0.01 s for a transfer between stages",
        "the process group was aborted",
    ]
