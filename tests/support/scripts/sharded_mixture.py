"""A sharded model with a little of everything, for the pretended accelerator. Prints losses and a digest of all bits.

Usage: sharded_mixture.py GRID [settings], where GRID is shards or replicas. The environment has:

    MISHAPS   STEP:PLACE:RANKS ..., where workers kill themselves, once; see `reach` and `meet_mishaps` for others
    MARKS     a folder in which mishaps are noted
    WORKERS   if set, each step waits until the lost ones are replaced, and there are so many
    NODE_SIZE see `pretended_nodes`
    STEPS     how many it trains
"""

import hashlib
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from support.replaced import await_members
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader

import elaswave as ew
from elaswave.base.device_copies import copy_to_device
from elaswave.engines.sharded.optimizers import recheck
from elaswave.engines.sharded.recovery import restoring
from elaswave.engines.sharded.snapshots import store
from elaswave.script.loop.membership.workers import ActiveWorkers

if os.environ.get("GLOO_FOR_NCCL"):
    import support.gloo_for_nccl
if os.environ.get("NODE_SIZE"):
    import support.pretended_nodes  # noqa: F401

GRID = sys.argv[1]
WIDTH = 10
DECAYED_IN, AVERAGED_IN = (5, 11), (6, 7, 12)  # steps in which the script does more


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.narrow = nn.Linear(WIDTH, 7).bfloat16()  # whatever follows its odd number of elements is not aligned
        self.frozen = nn.Linear(7, WIDTH).requires_grad_(False)
        self.block = nn.Sequential(nn.Linear(WIDTH, 14), nn.Tanh(), nn.Linear(14, WIDTH))
        self.tied, self.tied_again = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.seldom, self.never = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        self.head = nn.Linear(WIDTH, 2)  # has fewer rows than there are workers
        self.scale = nn.Parameter(torch.ones(2))  # is not sharded

    def forward(self, x, is_seldom):
        x = self.frozen(self.narrow(x.bfloat16()).float())
        reach("forward")
        x = x + self.block(x)
        if x.requires_grad:
            x.register_hook(lambda _: reach("backward"))
        x = self.tied_again(self.tied(x).tanh())
        return self.head(x + self.seldom(x) if is_seldom else x) * self.scale


class Renewing(torch.optim.Optimizer):
    """Makes new tensors for its state in each step."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                state = self.state[parameter]
                state["count"] = state.get("count", 0) + 1
                state["sum"] = state.get("sum", 0) + parameter.grad
                parameter.sub_(state["sum"] * (self.param_groups[0]["lr"] / state["count"]))
        if self in optimizers and is_due("wrong"):
            self.param_groups[0]["params"][0].add_(1)


def sharded_model():
    model = Model().to(job.device)
    model.tied_again.weight = model.tied.weight
    size = dist.get_world_size()
    mesh = None
    if GRID == "replicas":
        mesh = init_device_mesh(job.device.type, (max(1, size // 2), min(2, size)), mesh_dim_names=("many", "few"))
    fully_shard(model.narrow, mesh=mesh)
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32, output_dtype=torch.float32)
    fully_shard(model.block, mesh=mesh, mp_policy=policy)
    return fully_shard(model, mesh=mesh, ignored_params={model.scale})


def make_optimizers():
    groups = [
        {"params": [*model.block.parameters(), *model.frozen.parameters(), *model.never.parameters()]},
        {"params": [*model.narrow.parameters(), *model.seldom.parameters(), model.scale], "lr": 0.02, "amsgrad": True},
    ]
    momentum = torch.optim.SGD(model.head.parameters(), lr=0.1, momentum=0.9, nesterov=True, weight_decay=0.01)
    return [torch.optim.AdamW(groups, lr=0.01), momentum, Renewing([*model.tied.parameters(), model.tied_again.bias])]


def train():
    for step in job.steps(loader, batches_per_step=5, steps=int(os.environ["STEPS"])):
        if step.number == 3 and not engine.loop.is_catching_up:
            sys.stdout.write(f"state after step 2: {sum(engine.shards.committed().layout.unit_sizes)}\n")
        if step.number in DECAYED_IN:  # no version counter tells of this
            torch._foreach_mul_([parameter.data for parameter in model.head.parameters()], 0.9)
        for x in step:
            step.weigh(1 + int(x[0, 0] > 0))
            loss = model(copy_to_device(x, job.device), is_seldom=step.number % 3 == 1 and x[0, 1] > -1).square().mean()
            loss.backward()
            step.log(loss=loss)
        reach("clip")
        nn.utils.clip_grad_norm_([*model.head.parameters(), *model.tied.parameters()], 0.05)
        for optimizer in optimizers:
            optimizer.step()
            reach("optimizer")
        scheduler.step()
        if step.number in AVERAGED_IN:
            averages["head"].lerp_(model.head.weight.detach(), 0.1)
        losses[step.number] = step["loss"].hex()
        if "WORKERS" in os.environ:
            await_members(job, int(os.environ["WORKERS"]))


def evaluate():
    evaluation = job.share(DataLoader(loader.dataset, 100))
    with torch.no_grad():
        for x in evaluation:
            reach("evaluation")
            evaluation.log(loss=model(copy_to_device(x, job.device), is_seldom=True).square().mean())
    return evaluation["loss"].hex()


def bits():
    digest = hashlib.sha256(repr(losses).encode())
    states = [optimizer.state_dict()["state"] for optimizer in optimizers]
    moments = [value for state in states for number in sorted(state) for value in state[number].values()]
    for value in (*model.parameters(), *moments, *averages.values()):
        whole = value.full_tensor() if isinstance(value, DTensor) else torch.as_tensor(value)
        digest.update(whole.detach().cpu().double().numpy().tobytes())
    return digest.hexdigest()[:16]


# -- mishaps -------------------------------------------------------------------------------------------------------


def present_step():
    return engine.loop.status.present_step.number if engine.loop.status.present_step else job.member.step


def ranks_at(place):
    mishaps = (mishap.split(":") for mishap in os.environ.get("MISHAPS", "").split())
    return "".join(ranks for step, its_place, ranks in mishaps if (int(step), its_place) == (present_step(), place))


def is_due(place):
    if engine.loop.replay.is_on or not engine.has_begun or str(job.rank) not in ranks_at(place):
        return False
    mark = Path(os.environ["MARKS"], f"{present_step()}:{place}:{job.rank}")
    is_first_time = not mark.exists()
    mark.touch()
    return is_first_time


def reach(place):
    if is_due(place):
        os.kill(os.getpid(), signal.SIGKILL)
    if is_due(f"{place}-flip"):
        for snapshot in engine.shards.snapshots.held().values():
            snapshot.shards[snapshot.own_shard_id][5] ^= 1
    if is_due(f"misses-{place}"):
        job.member.communicator.wait(
            lambda: False, what=lambda: "a loss", needs=lambda: engine.loop.workers.group.peers
        )
    for variable in ("FAILS_IN_NCCL", "HANGS_IN_NCCL"):  # see `gloo_for_nccl`
        if is_due(f"{place}-{variable}"):
            Path(os.environ[variable]).touch()


def before(owner, method, place):
    inner = getattr(owner, method)
    setattr(owner, method, lambda *arguments: (reach(place), inner(*arguments))[1])


def meet_mishaps():
    """Before and behind the vote and the commit; a worker that `misses` one waits for a loss in place of its result."""
    exchange = ActiveWorkers.exchange

    def exchange_with_mishaps(workers, activity, *row, **summaries):
        place = {"has computed": "vote", "has ended": "commit"}.get(" ".join(activity.split()[:2]))
        reach(f"before-{place}")
        values = exchange(workers, activity, *row, **summaries)
        reach(f"behind-{place}")
        reach(place)
        return values

    ActiveWorkers.exchange = exchange_with_mishaps
    before(recheck.OptimizerRecheck, "join_step", "gradients")
    before(store.SnapshotStore, "_commit", "copied")
    before(restoring.Restorer, "_fetch", "recovery")


def spoil_buffers():
    """A buffer that is taken loses its content at once, and its worker may die then."""
    empty = store.SnapshotStore.empty

    def spoiled(*arguments):
        shard = empty(*arguments).fill_(255)
        reach("overwriting")
        return shard

    store.SnapshotStore.empty = spoiled


meet_mishaps()
spoil_buffers()
torch.manual_seed(0)
loader = DataLoader(torch.randn(400, WIDTH), 4, shuffle=True)
with ew.join(ew.load_config(None, sys.argv[2:])) as job:
    engine = job.member.engine
    model = sharded_model()
    optimizers = make_optimizers()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 3, 0.5)
    averages, losses = {"head": model.head.weight.detach().clone()}, {}
    job.keep(model, *optimizers, scheduler, averages, losses)
    train()
    result = f"evaluated {evaluate()} bits {bits()}\n"
    if job.is_main:
        sys.stdout.write(result)
