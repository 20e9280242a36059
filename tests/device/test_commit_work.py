"""What the host does to split a state and to digest it doesn't grow with the number of tensors."""

import sys
from collections import Counter
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils._python_dispatch import TorchDispatchMode

import elaswave as ew
from elaswave.base.kernels import in_torch
from elaswave.engines.sharded.grid import Degrees, Grid
from elaswave.engines.sharded.snapshots.flat_shards import local_shard_bytes
from elaswave.engines.sharded.snapshots.snapshot import Snapshot
from elaswave.engines.sharded.snapshots.split_state import split_state
from elaswave.job import loop_of
from elaswave.script.kept import KeptObjects

DEVICE = torch.device("pretend", 0)


class Calls(TorchDispatchMode):
    """Of torch, also those that only make views; a kernel of Triton counts as one."""

    def __init__(self) -> None:
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.counts[str(function)] += 1
        return function(*args, **(kwargs or {}))

    def weigh(self, *arguments):
        before = self.counts.copy()
        sums = in_torch.PLAIN.weigh(*arguments)
        self.counts = before + Counter(weigh=1)
        return sums


def calls_of(work, monkeypatch: pytest.MonkeyPatch) -> Counter:
    work()  # makes tables, which stay
    with monkeypatch.context() as patch, Calls() as calls:
        patch.setattr(in_torch, "_kernels", lambda _: SimpleNamespace(weigh=calls.weigh))
        work()
    return calls.counts


def layers(count: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(8, 8) for _ in range(count))).to(DEVICE)


def test_whole_weights_take_one_launch_for_each_dtype(monkeypatch: pytest.MonkeyPatch):
    counts = []
    for count in (2, 30):
        kept = KeptObjects()
        kept.add(nn.Sequential(layers(count), layers(count).bfloat16()))
        counts.append(calls_of(kept.start_digest, monkeypatch))
    assert counts == [{"weigh": 2}] * 2


@pytest.mark.parametrize("count", [2, 30])
def test_shards_take_one_launch_for_the_weights_and_one_for_the_state(count: int, monkeypatch: pytest.MonkeyPatch):
    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job:
        model = fully_shard(layers(count))
        job.keep(model)
        kept = loop_of(job).kept

        def digest_both():
            state = split_state(kept.states(), Degrees())
            empty = {"step": 0, "layout_epoch": 0, "own_shard_id": 0, "common_state": None, "shards": {}, "frozen": {}}
            snapshot = Snapshot(grid=Grid(), tensor_infos=state.tensor_infos, **empty)
            snapshot.start_digest(0, local_shard_bytes(state.tensors))
            kept.start_digest()

        counts = calls_of(digest_both, monkeypatch)
    dist.destroy_process_group()
    assert counts == {"weigh": 2}


def python_calls_of(work) -> Counter:
    work()  # fills caches
    events = []
    sys.setprofile(lambda frame, event, _: event.endswith("call") and events.append(frame.f_code.co_qualname))
    try:
        work()
    finally:
        sys.setprofile(None)
    return Counter(events)


def test_a_state_is_split_with_as_many_calls_whatever_its_number_of_tensors():
    def calls_for(count: int) -> Counter:
        model = fully_shard(layers(count))
        optimizer = torch.optim.AdamW(model.parameters())
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        state = [model.state_dict(keep_vars=True), optimizer.state_dict()]
        assert len(split_state(state, Degrees()).tensors) == 6 * count
        return python_calls_of(lambda: split_state(state, Degrees()))

    with ew.join(ew.load_config(None, ["--run.progress=false"])):
        few, many = calls_for(2), calls_for(30)
    dist.destroy_process_group()
    assert {*(many - few)} <= {"Shard.__hash__"}, "only torch's hash of a placement, for the cache of layouts"
