"""`GatheredParameters` and `deepspeed.comm` in a script that has asked its framework for ZeRO."""

import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager, nullcontext
from functools import cache
from typing import Any

import torch
import torch.distributed as dist

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.sharding.added_attributes import refuse_call
from elaswave.integrations.sharding.request import Sharding
from elaswave.job import loop_of
from elaswave.launch.worker.import_hooks import AfterImport
lazy from elaswave.engines.sharded.gathered_parameters import NAME, gathered

ZERO_FUNCTIONS = Patch(
    name="zero-functions",
    replaces=(
        "deepspeed.runtime.zero.partition_parameters:GatheredParameters.{__init__, __enter__, __exit__}",
        "deepspeed.runtime.zero.partition_parameters:Init.__init__",
        "deepspeed.runtime.engine:DeepSpeedEngine.__init__",
        "deepspeed.comm.comm:cdb",
    ),
    reason=(
        "`GatheredParameters` would leave a shard in place of the whole weight, and `deepspeed.comm` would have no "
        "backend. An engine or a `zero.Init` of the script's own is refused."
    ),
    tested="deepspeed",
    switch="Only in a script that asks for ZeRO; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)

_stage = 0


def serve_deepspeed(sharding: Sharding) -> None:
    """Replace DeepSpeed's functions once it is imported, if the script asks for ZeRO; this doesn't import it.

    Call this as soon as a script asks for sharding.
    """
    global _stage
    if sharding.zero is not None:
        _stage = sharding.zero.stage
        _watch_import()


@cache
def _watch_import() -> None:
    AfterImport(["deepspeed"], _replace_functions).begin()


def _replace_functions(name: str) -> None:
    """Patch DeepSpeed, once it is imported as `name`, so that the job serves `GatheredParameters` and `comm`.

    An engine or a `zero.Init` of the script's own is refused.
    """
    ZERO_FUNCTIONS.check()
    deepspeed: Any = sys.modules[name]
    context = deepspeed.zero.GatheredParameters
    context.__init__ = _remember
    context.__enter__ = _enter
    context.__exit__ = lambda self, *error: self.context.__exit__(*error)
    plain_init = deepspeed.zero.Init.__init__

    def init(self: Any, *args: Any, **options: Any) -> None:
        (refuse_call("zero.Init") if options.get("enabled", True) else plain_init)(self, *args, **options)

    deepspeed.zero.Init.__init__ = init
    deepspeed.DeepSpeedEngine.__init__ = refuse_call("initialize")
    deepspeed.comm.comm.cdb = Backend()


def _remember(
    self: Any, params: Any, modifier_rank: int | None = None, fwd_module: Any = None, enabled: bool = True
) -> None:
    """Replace `GatheredParameters.__init__`: keep the parameters to gather, which only ZeRO-3 has."""
    self.enabled = enabled and _stage == 3
    is_single = isinstance(params, torch.Tensor) or not isinstance(params, Iterable)
    given = [] if not self.enabled else [params] if is_single else params
    self.params = [parameter for parameter in given if isinstance(parameter, torch.nn.Parameter)]
    self.src_rank = modifier_rank


def _enter(self: Any) -> None:
    """Replace `GatheredParameters.__enter__`: gather the parameters that `_remember` has kept."""
    self.context = _gathering(self.params, self.src_rank) if self.params else nullcontext()
    self.context.__enter__()


@contextmanager
def _gathering(parameters: list[torch.nn.Parameter], modifier_rank: int | None) -> Generator[None]:
    """Show parameters unsharded in this context; afterwards all workers keep what `modifier_rank` has changed.

    Raises NotElastic for sharded parameters outside of the training, and within it for a modifier other than rank 0.
    """
    job = role.job
    engine: Any = loop_of(job).engine if job is not None and job._has_begun else None
    if engine is None or engine.computes_alone:
        if any(hasattr(parameter, "ds_id") for parameter in parameters):
            reason = "needs the other workers"
            remedy = "use it before the model is prepared, or from the first step on"
            raise NotElastic(NAME, "outside of the training", reason, remedy)
        yield
        if modifier_rank is not None:  # each worker will keep a shard of its own model
            for parameter in parameters:
                parameter.data.copy_(world.collectives.broadcast(NAME, parameter.data, modifier_rank))
        return
    if modifier_rank not in (None, 0):
        raise NotElastic(f"{NAME}.modifier_rank", modifier_rank, "may name a worker that has failed", "use 0")
    with gathered(engine, parameters, main_modifies=modifier_rank == 0):
        yield


class Backend:
    """The backend of `deepspeed.comm`, which gives the same answers as `torch.distributed`."""

    name = "elaswave"
    using_mpi = False

    def is_initialized(self) -> bool:
        return True

    def get_rank(self, group: Any = None) -> int:
        return dist.get_rank(group)

    def get_world_size(self, group: Any = None) -> int:
        return dist.get_world_size(group)

    def get_world_group(self) -> None:
        """Return None, which stands for the default group."""

    def barrier(self, group: Any = None, async_op: bool = False, **_: Any) -> Any:
        return dist.barrier(group, async_op)

    def broadcast(self, tensor: torch.Tensor, src: int, group: Any = None, async_op: bool = False) -> Any:
        return dist.broadcast(tensor, src, group, async_op)

    def all_reduce(self, tensor: torch.Tensor, op: Any, group: Any = None, async_op: bool = False) -> Any:
        return dist.all_reduce(tensor, getattr(dist.ReduceOp, op.name), group, async_op)

    def all_gather(self, tensor_list: Any, tensor: torch.Tensor, group: Any = None, async_op: bool = False) -> Any:
        return dist.all_gather(tensor_list, tensor, group, async_op)

    def destroy_process_group(self, group: Any = None) -> None:
        """Do nothing: the process group ends with the job."""

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return refuse_call(f"comm.{name}")
