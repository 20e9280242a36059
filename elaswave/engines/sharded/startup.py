"""Prepares a worker and torch before the script shards its model."""

from contextlib import suppress

from elaswave.core.member import Member
from elaswave.engines.sharded import torch_patches
from elaswave.engines.sharded.collectives.process_group import JobGroup
from elaswave.engines.sharded.fsdp.default_group import launcher_variable, make_group
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import PeerLost
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import has_begun, has_fixed_places


def wait_for_rank(member: Member) -> None:
    """Let a standby wait for its rank and its GPU, if it can't build its model without them."""
    # until the job has begun, a spare must build the initial shard of the rank that it takes
    member.client.wait_for_local_rank(until=lambda: has_begun(member.run_folder))
    if has_fixed_places(member.run_folder):  # with context or expert parallelism, the model depends on the rank
        member.wait_for_local_rank()
    if not this_worker.lacks_gpu:  # such a spare's GPU will have index 0
        _ = member.device  # a spare waits for its GPU here: `fully_shard` binds a model to the current one for good


def make_default_group(engine: ShardedTraining) -> None:
    """Make the job's workers torch's default process group."""
    member = engine.member
    loop = engine.loop
    rank, size = (int(launcher_variable(name)) for name in ("RANK", "WORLD_SIZE"))
    if loop.workers.has_state:  # a later training is sharded over the survivors of the last one
        with suppress(PeerLost):
            member.communicator.poll()
        alive = [*filter(member.client.newest_view.member, loop.workers.ids)]
        rank, size = alive.index(loop.workers.own_id), len(alive)
    make_group(JobGroup(engine, rank, size))


def patch_torch(engine: ShardedTraining) -> None:
    """Replace the functions of torch that would depend on the number of workers, or wait for all of them."""
    torch_patches.patch_distribute_tensor()
    torch_patches.patch_random_init()
    torch_patches.patch_copy()
    torch_patches.patch_to_local(engine.script_tensors.note_local)
    torch_patches.replace_reductions(engine.unsharded_tensors)
    torch_patches.replace_gathers(engine.unsharded_tensors)
