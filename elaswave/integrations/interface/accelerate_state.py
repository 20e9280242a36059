"""Accelerate's `PartialState` and its collectives, answered by the job's `World`. The Trainer reads them, too."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from accelerate.state import AcceleratorState, DistributedType, PartialState
from accelerate.utils import operations
from torch.distributed import distributed_c10d

from elaswave.base.patches import Patch
from elaswave.integrations.interface.world import World, is_script_reading, with_rows_of
from elaswave.launch.worker.import_hooks import replace_everywhere

OPERATIONS = ("gather", "gather_object", "reduce", "broadcast", "broadcast_object_list")
ACCELERATE_WORLD = Patch(
    name="accelerate-world",
    replaces=(
        "accelerate.state:PartialState._prepare_backend",
        "accelerate.state:PartialState.use_distributed",
        "accelerate.state:PartialState.split_between_processes",
        "accelerate.utils.operations:gather",
        "accelerate.utils.operations:gather_object",
        "accelerate.utils.operations:reduce",
        "accelerate.utils.operations:broadcast",
        "accelerate.utils.operations:broadcast_object_list",
    ),
    reason=(
        "Accelerate makes no process group here, so it would report one process, and gather from one. The state's "
        "`num_processes`, `process_index` and `local_process_index` become properties, and so does `distributed_type`, "
        "which tells only the script's own code of several processes. A Trainer's prepared loaders "
        "get a subclass, in whose loops a worker is the only process."
    ),
    tested="accelerate",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)


def install(world: World) -> None:
    """Patch Accelerate's states and collectives, so that `world` answers them."""
    ACCELERATE_WORLD.check()
    state: Any = PartialState
    prepare_backend = state._prepare_backend

    def prepare_no_backend(self: Any, cpu: bool = False, sagemaker_dp: bool = False, backend: Any = None) -> Any:
        """Choose the backend as Accelerate does, but not `MULTI_CPU`, for which it would create a process group."""
        chosen = prepare_backend(self, cpu, sagemaker_dp, backend)
        return (backend, DistributedType.NO) if chosen[1] is DistributedType.MULTI_CPU else chosen

    split = state.split_between_processes

    @contextmanager
    def split_between_processes(self: Any, inputs: Any, apply_padding: bool = False) -> Iterator[Any]:
        """Yield this rank's part of the inputs if ranks are real; else all, so that a failure loses no part."""
        if world.divides_work():
            with split(self, inputs, apply_padding) as part:
                yield part
        else:
            with world.evaluating():
                yield inputs

    def type_under_torchrun(self: Any) -> DistributedType:
        """Return the `distributed_type` that the script would see under torchrun, such as `MULTI_GPU`.

        With a sharded model the stored type stays: there is a process group, but none of the attributes that a script
        expects beside `FSDP`.
        """
        own_type = vars(self)["distributed_type"]
        if own_type is not DistributedType.NO or world.size == 1 or distributed_c10d.is_initialized():
            return own_type
        device_name = "GPU" if self.device.type == "cuda" else self.device.type.upper()
        return DistributedType.__members__.get(f"MULTI_{device_name}", own_type)

    state._prepare_backend = prepare_no_backend
    kinds: tuple[Any, ...] = state, AcceleratorState
    for kind in kinds:
        kind.num_processes = answered_by(lambda: world.size)
        kind.distributed_type = distributed_type_for_script(type_under_torchrun)
        kind.process_index = answered_by(world.claim_rank)
        kind.local_process_index = answered_by(world.claim_local_rank)
    state.use_distributed = property(lambda _: world.size > 1)
    state.split_between_processes = split_between_processes
    served = Operations(world)
    replace_everywhere({id(getattr(operations, name)): served.as_function(name) for name in OPERATIONS})


def answered_by(answer: Callable[[], int]) -> property:
    """Return a property that calls `answer`, and ignores assignments.

    It replaces an attribute that a framework's constructor sets for a single process.
    """
    return property(lambda _: answer(), lambda *_: None)


def distributed_type_for_script(answer: Callable[[Any], DistributedType]) -> property:
    """Return a `distributed_type` property for a state of Accelerate, which gives the script's own code `answer`.

    Libraries get the stored value, as they would use a process group or DeepSpeed.
    """

    def read(state: Any) -> DistributedType:
        if "distributed_type" not in vars(state):  # the state has been reset
            raise AttributeError("distributed_type")
        return answer(state) if is_script_reading("distributed_type") else vars(state)["distributed_type"]

    def write(state: Any, value: DistributedType) -> None:
        vars(state)["distributed_type"] = value

    return property(read, write)


class Operations:
    """Accelerate's collectives, served by a `World`. The methods have the arguments of Accelerate's functions."""

    def __init__(self, world: World) -> None:
        self._world = world

    def as_function(self, name: str) -> Callable[..., Any]:
        """Return the method `name` as a plain function that can replace Accelerate's function of that name."""
        method = getattr(self, name)
        return wraps(getattr(operations, name))(lambda *arguments, **options: method(*arguments, **options))

    def gather(self, tensor: Any) -> Any:
        """Concatenate the tensors of all ranks, for each tensor in a nested structure.

        In an epoch's last step, where batches may differ in size, each part gets as many rows as this rank's.
        """

        def gather_one(part: torch.Tensor) -> torch.Tensor:
            parts = self._world.gather("accelerator.gather", part.detach())
            if self._world.may_have_smaller_batch and part.numel():
                parts = [with_rows_of(part, other) for other in parts]
            return part if len(parts) == 1 else torch.cat([torch.atleast_1d(one.to(part.device)) for one in parts])

        return operations.recursively_apply(gather_one, tensor, error_on_other_type=self._world.size > 1)

    def gather_object(self, object: Any) -> Any:
        parts = self._world.gather("gather_object", object)
        return object if len(parts) == 1 else [item for part in parts for item in part]

    def reduce(self, tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
        kind = reduction if reduction in ("mean", "max") else "sum"

        def reduce_one(part: torch.Tensor) -> torch.Tensor:
            reduced = self._world.reduce("accelerator.reduce", part.detach(), kind)
            return reduced.to(part.dtype) if self._world.size == 1 else reduced

        return operations.recursively_apply(reduce_one, tensor, error_on_other_type=True)

    def broadcast(self, tensor: Any, from_process: int = 0) -> Any:
        def broadcast_one(part: torch.Tensor) -> torch.Tensor:
            part.detach().copy_(self._world.broadcast("broadcast", part.detach(), from_process))
            return part

        return operations.recursively_apply(broadcast_one, tensor, error_on_other_type=True)

    def broadcast_object_list(self, object_list: list[Any], from_process: int = 0) -> list[Any]:
        object_list[:] = self._world.broadcast("broadcast_object_list", object_list, from_process)
        return object_list
