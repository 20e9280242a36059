"""What tiny pipelines on a stand-in for NCCL import to reduce early, as large ones do, and to be killed around that.

They wait for NCCL, too. If EARLY_REDUCTION is a folder, each worker adds a line to `taken` there for every result that
it uses. Once it has used one in its view, member 1 removes the first of these files that exists:

    before  and dies before its first piece, while the others may wait in theirs
    inside  and dies in the middle of its pieces
    after   and dies when it has the result
    error   and gets an error from NCCL in the middle of its pieces
"""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

from elaswave.core.collective_backend import CollectiveBackend
from elaswave.engines.pipeline.phases import early_reduction, exchange
from elaswave.engines.pipeline.phases.early_reduction import EarlyReduction

ORDERS = ("before", "inside", "error", "after")
_seen = SimpleNamespace(member=None, pieces=0, epoch=0)
_choose, _make = CollectiveBackend.choose, exchange.Exchange.early_reduction
_reduce, _result = EarlyReduction._reduce, EarlyReduction.result


def _obey(place: str) -> None:
    member = _seen.member
    if "EARLY_REDUCTION" not in os.environ or member.index != 1 or _seen.epoch != member.entered_epoch:
        return
    paths = [Path(os.environ["EARLY_REDUCTION"], order) for order in ORDERS]
    order = next((path for path in paths if path.exists()), None)
    if order is not None and order.name == place:
        order.unlink()
        if place == "error":
            raise RuntimeError("NCCL error: there was a network error")
        os.kill(os.getpid(), signal.SIGKILL)


def _noting_make(self: exchange.Exchange, scales) -> EarlyReduction:
    early = _make(self, scales)
    _seen.member, _seen.pieces = self._member, len(early._pieces)
    return early


def _disturbed_reduce(self: EarlyReduction, *arguments) -> None:
    if len(self._pieces) == _seen.pieces - 1:
        _obey("before")
    if len(self._pieces) == _seen.pieces // 2:
        _obey("inside")
        _obey("error")
    _reduce(self, *arguments)


def _noted_result(self: EarlyReduction):
    _obey("after")
    member = _seen.member
    _seen.epoch = member.entered_epoch
    if "EARLY_REDUCTION" in os.environ:
        with Path(os.environ["EARLY_REDUCTION"], "taken").open("a") as file:
            file.write(f"{member.step + 1} {member.size}\n")
    return _result(self)


exchange.EARLY_LAYER_MIN = 0
early_reduction.BLOCK = 2500
CollectiveBackend.choose = lambda *arguments, **_: _choose(*arguments, has_groups=True)
exchange.Exchange.early_reduction = _noting_make
EarlyReduction._reduce, EarlyReduction.result = _disturbed_reduce, _noted_result
