"""`torch.save(model.state_dict())` in scripts for ZeRO-1 and 2, where every process has all weights.

Here each has only a shard. So a weight is gathered when it is pickled, also by the main worker alone.
"""

from functools import cache, partial
from typing import Any, cast
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elaswave.base.log import worker_log
from elaswave.base.patches import Patch
from elaswave.engines.sharded.torch_fsdp import memory_of
from elaswave.errors import LaunchError
from elaswave.job import Job, loop_of
from elaswave.script.kept import is_sharded
from elaswave.script.loop.main_tasks import JointTask, main_tasks

PICKLED_WEIGHTS = Patch(
    name="pickled-weights",
    replaces=("torch.distributed.tensor:DTensor.__reduce_ex__",),
    reason="`torch.save` would write one worker's shards, where the script expects whole weights.",
    tested="torch for fully_shard",
    switch="Only with ZeRO-1 or 2 in a framework; ask for ZeRO-3 or FSDP.",
)

_tasks = WeakKeyDictionary[Job, dict[nn.Parameter, JointTask]]()


def pickle_whole_weights(model: nn.Module, job: Job) -> None:
    """A model has been sharded in place of ZeRO-1 or 2."""
    PICKLED_WEIGHTS.check()
    cast(Any, DTensor).__reduce_ex__ = _reduce
    tasks = _tasks.setdefault(job, {})
    for weight in filter(is_sharded, model.parameters()):
        tasks[weight] = JointTask("torch.save", partial(_gather, weight))


def _reduce(tensor: DTensor, protocol: int) -> Any:
    for job in [job for job in _tasks if not job.member.has_finished]:
        for weight, task in _tasks[job].items():
            if memory_of(weight) == memory_of(tensor):
                return _whole(job, weight, task).__reduce_ex__(protocol)
        _warn_once()
    return torch.Tensor.__reduce_ex__(tensor, protocol)


def _whole(job: Job, weight: nn.Parameter, task: JointTask) -> torch.Tensor:
    gathered = list[torch.Tensor]()
    main_tasks.do_jointly(task, lambda: gathered.append(_gather(weight).cpu()))
    if gathered:
        return gathered[0]
    if loop_of(job).is_catching_up:  # the file is sandboxed, or is written again when the step is repeated
        return torch.zeros(weight.shape, dtype=weight.dtype)
    raise LaunchError("all workers save weights that only the main one has got: save them under `if is_main_process:`")


def _gather(weight: Any) -> torch.Tensor:
    return weight.detach().full_tensor()


@cache
def _warn_once() -> None:
    worker_log.warning(
        "a pickle gets only this worker's shard of optimizer state, or of copied weights: save the model's "
        "state_dict() as it is, or use the framework's checkpoints"
    )
