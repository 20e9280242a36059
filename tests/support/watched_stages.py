"""What pipelines on the stand-in for NCCL import to be measured and disturbed; it acts if WATCHED_STAGES is a folder.

Each worker adds a line to `copies.jsonl` there for every list of operations that it has finished. In a group's
transfers between stages after its first step, member 1 removes the first of these files that exists, once:

    garble  and receives wrong bytes without any error, as from a sender that has been aborted
    die     and dies in place of a send, for which the receiver goes on waiting
"""

import json
import math
import os
import signal
import threading
from collections import Counter
from itertools import chain
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pretend
from support.gloo_for_nccl import Nccl

from elaswave.communicator.torch_group import TorchGroup
from elaswave.engines.pipeline.execution.executor import Executor
from elaswave.state.zero.snapshots import Snapshots

CALM_TRANSFERS = 9  # after a group's first step, so that some gradients have been summed
_running = SimpleNamespace(step=0)
_of_stand_in = Counter[str]()
_of_snapshots = Counter[str]()
_progress = Snapshots.progress
_run, _shift, _end_coalescing = Executor.run, TorchGroup.shift, Nccl._end_coalescing


def _folder() -> Path | None:
    return Path(os.environ["WATCHED_STAGES"]) if "WATCHED_STAGES" in os.environ else None


def _copied() -> Counter[str]:
    """Without what the stand-in takes through the host."""
    counts = pretend.counts()
    copied = Counter(bytes_in=counts.bytes_in, bytes_out=counts.bytes_out)
    copied.subtract(_of_stand_in)
    return copied


def _uncounted_shift(self: TorchGroup, *messages: Any) -> None:
    before = _copied()
    try:
        _shift(self, *messages)
    finally:
        _of_stand_in.update(_copied() - before)


def _counted_progress(self: Snapshots) -> None:
    before = _copied()
    _progress(self)
    _of_snapshots.update(_copied() - before)


def _counted_run(self: Executor, operations: Any) -> None:
    before = _copied()
    _of_snapshots.clear()
    _running.step = self._step
    _run(self, operations)
    if (folder := _folder()) is not None:
        line = {
            "step": self._step,
            "workers": self._group.size,
            "has_peers": any(op.previous_member is not None or op.next_member is not None for op in operations),
            "is_recheck": self._mark_part.__name__ == "_unrecorded_part",
            "bytes": (_copied() - before).total() - _of_snapshots.total(),
            "snapshot_bytes": _of_snapshots.total(),
        }
        with (folder / "copies.jsonl").open("a") as file:
            file.write(json.dumps(line) + "\n")


def _disturbed_batch(self: Any) -> Any:
    if (folder := _folder()) is None:
        return _end_coalescing(self)
    routes = {(way, rank) for way, side in enumerate((self._sends, self._receives)) for rank in _ranks_in(side)}
    if threading.current_thread() is self._maker:
        self.connected, self.transfers = routes, 0
        return _end_coalescing(self)
    assert routes <= self.connected, "NCCL would connect them now, and could not be aborted meanwhile"
    if len(routes) == 1:
        self.transfers += _running.step > vars(self).setdefault("first_step", _running.step)
    order = next((path for path in (folder / "garble", folder / "die") if path.exists()), None)
    is_due = self._rank == 1 and len(routes) == 1 and self.transfers > CALM_TRANSFERS
    if order is None or not is_due or (order.name == "die") != any(self._sends):
        return _end_coalescing(self)
    order.unlink()
    self.transfers = -math.inf
    if order.name == "die":
        os.kill(os.getpid(), signal.SIGKILL)
    target, work = next(chain(*self._receives)), _end_coalescing(self)
    return SimpleNamespace(wait=lambda: (work.wait(), target[-8:].zero_()))


def _ranks_in(tensors_by_rank: list[list[Any]]) -> list[int]:
    return [rank for rank, tensors in enumerate(tensors_by_rank) if tensors]


Snapshots.progress = _counted_progress
Executor.run, TorchGroup.shift, Nccl._end_coalescing = _counted_run, _uncounted_shift, _disturbed_batch
