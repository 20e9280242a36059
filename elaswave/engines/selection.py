"""Selects the engine of a job: the first call of the script that needs one decides."""

import os
import sys
from typing import TYPE_CHECKING, Any, Protocol

import torch
import torch.distributed as dist
from torch.distributed import device_mesh, distributed_c10d

from elaswave.base.internals import FSDP_INTERNALS, PIPELINE_INTERNALS
from elaswave.base.patches import Patch
from elaswave.base.releases import check_torch_for_fsdp
from elaswave.base.user_code import is_user_code
from elaswave.core.engine import Engine
from elaswave.core.member import Member
from elaswave.errors import ConfigError
lazy from elaswave.communicator.process_group import ElasticProcessGroup
lazy from elaswave.engines.loop.engine import ReplicatedEngine
lazy from elaswave.engines.pipeline.engine import PipelineEngine
lazy from elaswave.engines.sharded.engine import ShardedEngine
lazy from elaswave.script.loop.engine import LoopEngine

if TYPE_CHECKING:  # an engine is imported when the script first uses it
    from elaswave.script.loop.loop import Loop

PROCESS_GROUP = Patch(
    name="process-group",
    replaces=(
        "torch.distributed:init_process_group",
        "torch.distributed.distributed_c10d:init_process_group",
        "torch.distributed.device_mesh:init_process_group",
    ),
    reason=(
        "`fully_shard` and device meshes need a default process group whose members can change. Other calls reach "
        "torch's function."
    ),
    tested="torch",
    switch="None; it acts only when a script makes a device mesh or shards a model.",
)

ONE_ENGINE = (
    "trains either layers (pipeline, shard, attempts) or a loop of your own (keep, steps): use one of them. A pipeline "
    "keeps the script's variables without job.keep. In place of job.save and job.on_main inside its loop, write "
    "`if job.is_main:`; a failure there repeats that code"
)


class HasMember(Protocol):
    member: Member


_init_process_group = dist.init_process_group


def provide_group(member: Member) -> None:
    """Arrange that the job's members become torch's default process group if the script shards its model.

    That happens at once if the script knows `fully_shard` by name, or if an earlier training has left its group;
    otherwise as soon as torch would call `init_process_group`. Scripts may still call that function themselves.
    """

    def begin(*arguments: Any, **options: Any) -> None:
        """Stand in for `init_process_group`: select the sharded engine, which makes the group, or call torch's."""
        sharded = sharded_engine()
        if type(member.engine) is Engine:  # no engine is selected yet
            engine_of(member, sharded)
            return
        if type(member.engine) is sharded and not member.has_finished:
            return  # it has made the group already
        # A device mesh calls this without arguments, so the script shards a model too late. One that names a backend
        # wants a group for its own use.
        if not (arguments or member.has_finished):
            raise ConfigError("fully_shard", "the model", "call it before job.keep")
        _init_process_group(*arguments, **options)

    PROCESS_GROUP.check()
    device_mesh.init_process_group = distributed_c10d.init_process_group = begin
    if "torch.distributed.fsdp" in sys.modules and (_has_earlier_group() or _knows_fully_shard()):
        begin()
        dist.init_process_group = begin


def restore_group() -> None:
    """Undo `provide_group`."""
    for module in (dist, device_mesh, distributed_c10d):
        module.init_process_group = _init_process_group


def sharded_engine() -> type[ShardedEngine]:
    """Import and return the class of the engine for sharded models.

    Raises ConfigError with an unsupported release of torch, with which even the import may fail.
    """
    check_torch_for_fsdp(torch.__version__)
    FSDP_INTERNALS.check()
    return ShardedEngine


def _has_earlier_group() -> bool:
    """Return whether an earlier training of this script has left its elastic group as torch's default group."""
    return dist.is_initialized() and isinstance(dist.group.WORLD, ElasticProcessGroup)


def _knows_fully_shard() -> bool:
    """Return whether the main module, or a user's module in its folder or below, has the name `fully_shard`."""
    main = sys.modules["__main__"]
    script = getattr(main, "__file__", None)
    folder = os.path.join(os.path.dirname(os.path.abspath(script)), "") if script else None
    for module in [*sys.modules.values()]:
        variables = getattr(module, "__dict__", {})
        if "fully_shard" in variables:
            path = variables.get("__file__") or ""
            if module is main or (folder and path.startswith(folder) and is_user_code(path)):
                return True
    return False


def loop_of(job: HasMember) -> Loop:
    """Return the script's own training loop, selecting the replicated engine if no engine is selected yet.

    This is for integrations, which need more of the loop than scripts do.
    """
    engine = job.member.engine
    return (engine if isinstance(engine, LoopEngine) else engine_of(job.member, ReplicatedEngine)).loop


def loop_for_kept_models(job: HasMember) -> Loop:
    """Return the script's loop, after switching to the replicated engine if no model in `job.keep` is sharded.

    The sharded engine is selected as soon as a script imports `fully_shard`, which it need not use. Once that engine
    has begun, it stays.
    """
    loop = loop_of(job)
    if loop.engine.computes_alone:  # it is the replicated engine already
        return loop
    if isinstance(loop.engine, ShardedEngine) and not loop.engine.suits_kept_models():
        loop.engine.give_way_to(ReplicatedEngine(job.member))
    return loop_of(job)


def pipeline_of(job: HasMember) -> PipelineEngine:
    """Return the job's pipeline engine, selecting it if no engine is selected yet."""
    PIPELINE_INTERNALS.check()
    return engine_of(job.member, PipelineEngine)


def engine_of[Kind: (ReplicatedEngine, PipelineEngine, ShardedEngine)](member: Member, kind: type[Kind]) -> Kind:
    """Return the job's engine as one of this `kind`; the first call selects the engine.

    Raises:
        ConfigError: it is of another kind.
    """
    if not isinstance(member.engine, kind) and member.engine.gives_way():
        _check_follows(member, kind)
        member.set_engine(kind(member))
    if not isinstance(member.engine, kind):
        raise ConfigError("job", type(member.engine).__name__, ONE_ENGINE)
    return member.engine


def _check_follows(member: Member, kind: type[Engine]) -> None:
    """Raise ConfigError for a later training whose new workers could not get past the earlier one."""
    membership = member.interim_membership
    if membership is not None and membership.is_after_pipeline == issubclass(kind, LoopEngine):
        why = "a launched script trains either pipelines or loops of its own; start this one with a command of its own"
        raise ConfigError("ew.join", f"training {member.training_index + 1}", why)
