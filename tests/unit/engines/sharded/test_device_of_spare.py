"""`fully_shard` binds a model to the current GPU for good, also one on the meta device that asks for none before."""

import pytest
import torch

import elaswave as ew
from elaswave.base import device
from elaswave.core.member import Member
from elaswave.engines.sharded import startup
from elaswave.engines.sharded.engine import ShardedEngine


class GroupIsMade(Exception):
    """From here on, the script can make a mesh."""


@pytest.mark.parametrize("has_gpus", [True, False])
def test_a_spare_has_the_gpu_of_the_rank_that_it_takes_before_its_script_can_shard(has_gpus, monkeypatch):
    entered = []
    waits = []

    def wait_for_local_rank(until=None):
        """In a job that has begun, a spare without a rank goes on unless it waits for one."""
        waits.append(until is None)
        return (2, True) if until is None else (-1, False)

    def make_group(group):
        raise GroupIsMade

    with ew.join(ew.load_config(None, ["--run.progress=false"])) as job, monkeypatch.context() as patch:
        vars(job.member).pop("device", None)
        patch.setattr(device, "choose", lambda _, rank: torch.device("cuda", rank) if has_gpus else device.CPU)
        patch.setattr(Member, "_enter", lambda _, chosen, replaces: entered.append(chosen))
        patch.setattr(type(job.member.client), "wait_for_local_rank", staticmethod(wait_for_local_rank))
        patch.setattr(startup, "make_group", make_group)
        with pytest.raises(GroupIsMade):
            ShardedEngine(job.member)
        vars(job.member).pop("device", None)
    assert entered == [torch.device("cuda", 2)] * has_gpus
    assert any(waits) is has_gpus, "on CPUs a spare prepares its model while it waits"
