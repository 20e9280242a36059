"""Replacements for functions of `torch.distributed`, for a script whose elastic framework has no process group.

All other functions fail for lack of that group, and an unedited script then falls back.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.nn as dist_nn
from torch.distributed import distributed_c10d

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface.world import Place, World, is_script_calling, reduction_of, with_rows_of
from elaswave.launch.worker.import_hooks import modules_that_may_hold
from elaswave.links.process_group import completed_work

DEFAULT_GROUP = Patch(
    name="default-group",
    replaces=(
        "torch.distributed:is_initialized",
        "torch.distributed:get_rank",
        "torch.distributed:get_world_size",
        "torch.distributed:barrier",
        "torch.distributed:destroy_process_group",
        "torch.distributed:all_reduce",
        "torch.distributed:gather",
        "torch.distributed:all_gather",
        "torch.distributed:all_gather_into_tensor",
        "torch.distributed:all_gather_object",
        "torch.distributed:broadcast",
        "torch.distributed:broadcast_object_list",
        "torch.distributed.nn.functional:all_gather",
        "torch.distributed.nn.functional:all_reduce",
    ),
    reads=("sys:_getframe",),
    reason=(
        "Scripts use the process group of their framework, but an elastic framework makes none. These functions are "
        "also replaced in modules that have imported them. torch and the frameworks are told that there is no group. "
        "The call stack tells where a collective was called."
    ),
    tested="torch",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)
FUNCTIONS = [target.partition(":")[2] for target in DEFAULT_GROUP.replaces[1:] if ".nn." not in target]
AFTER_EVALUATION = (
    "would count every sample several times, as each worker has all batches of an evaluation",
    "use the framework's gather, or ask torch.distributed.is_initialized() first",
)


class Distributed:
    """The functions of `torch.distributed`, served by a `World`.

    The methods have the arguments of torch's functions; `group` is always the default group.
    """

    def __init__(self, world: World) -> None:
        self._world = world

    def install(self) -> None:
        """Replace the functions of `torch.distributed`, also in modules that have already imported them."""
        DEFAULT_GROUP.check()
        replacements: dict[Callable[..., Any], Callable[..., Any]] = {dist.is_initialized: self._is_initialized()}
        for name in FUNCTIONS:
            replacements[getattr(dist, name)] = self._served(getattr(dist, name), getattr(self, name))
        for plain, answer in (
            (dist_nn.all_gather, self._all_gather_with_gradients),
            (dist_nn.all_reduce, self._all_reduce_with_gradients),
        ):
            replacements[plain] = self._served(plain, answer, only_in_batches=True)
        _replace(replacements)

    def _is_initialized(self) -> Callable[[], bool]:
        """Return the replacement for `is_initialized`, which also tells a script of ranks that have no group."""

        def is_initialized() -> bool:
            if distributed_c10d.is_initialized():
                return True
            return is_script_calling() and self._world.has_other_ranks

        return is_initialized

    def _served(
        self, plain: Callable[..., Any], answer: Callable[..., Any], *, only_in_batches: bool = False
    ) -> Callable[..., Any]:
        """Return a wrapper that sends each call either to torch's function `plain` or to the method `answer`.

        Calls for other groups and in child processes go to `plain`. So do most calls outside of batches if a sharded
        model has a real process group, and all of them with `only_in_batches`.
        """
        group_index = answer.__code__.co_varnames.index("group") - 1
        has_values = plain.__name__ not in ("barrier", "destroy_process_group")
        combines_values = plain.__name__.startswith(("all_", "gather"))

        @wraps(plain, assigned=("__name__", "__qualname__", "__doc__"))
        def claim(*arguments: Any, **options: Any) -> Any:  # by this name, see `PASSING_ON`
            group = arguments[group_index] if len(arguments) > group_index else options.get("group")
            if (group is not None and group is not dist.group.WORLD) or self._world.is_in_child:
                return plain(*arguments, **options)
            has_group = distributed_c10d.is_initialized()  # a sharded model's, whose size changes with the workers
            is_of_ranks = self._world.has_shares or (self._world.has_sharded_ranks and has_values)
            is_of_ranks |= plain.__name__ == "barrier" and self._world.can_meet_outside  # that group wouldn't wait yet
            has_ranks = self._world.place is Place.BATCH or (is_of_ranks and not only_in_batches)
            if (has_group and not is_script_calling()) or ((has_group or only_in_batches) and not has_ranks):
                if has_group and combines_values and is_script_calling():
                    self._world.review_call_of_workers(f"dist.{plain.__name__}")
                return plain(*arguments, **options)
            return answer(*arguments, **options)

        return claim

    def claim_rank(self, group: None = None) -> int:
        return self._world.claim_rank()

    get_rank = claim_rank

    def get_world_size(self, group: None = None) -> int:
        return self._world.size

    def barrier(self, group: None = None, async_op: bool = False, *_: Any, **__: Any) -> dist.Work | None:
        self._world.barrier()
        return _work(async_op)

    def destroy_process_group(self, group: None = None) -> None:
        """Do nothing, as there is no process group."""

    def all_reduce(
        self, tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM, group: None = None, async_op: bool = False
    ) -> dist.Work | None:
        tensor.detach().copy_(self._world.reduce("dist.all_reduce", tensor.detach(), reduction_of(op)))
        return _work(async_op)

    def gather(
        self,
        tensor: torch.Tensor,
        gather_list: list[torch.Tensor] | None = None,
        dst: int | None = None,
        group: None = None,
        async_op: bool = False,
        **_: Any,
    ) -> dist.Work | None:
        """Gather the tensors of all ranks into `gather_list`, which only the destination passes."""
        _fill(gather_list or (), self._gather("dist.gather", tensor.detach(), len(gather_list or ())))
        return _work(async_op)

    def all_gather(
        self, tensor_list: list[torch.Tensor], tensor: torch.Tensor, group: None = None, async_op: bool = False
    ) -> dist.Work | None:
        _fill(tensor_list, self._gather("dist.all_gather", tensor.detach(), len(tensor_list)))
        return _work(async_op)

    def all_gather_into_tensor(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: None = None, async_op: bool = False
    ) -> dist.Work | None:
        count = output_tensor.numel() // max(1, input_tensor.numel())
        parts = self._gather("dist.all_gather_into_tensor", input_tensor.detach(), count)
        output_tensor.detach().copy_(
            torch.stack([with_rows_of(input_tensor, part) for part in parts]).view(output_tensor.shape)
        )
        return _work(async_op)

    def all_gather_object(self, object_list: list[Any], obj: Any, group: None = None) -> None:
        object_list[:] = self._gather("dist.all_gather_object", obj, len(object_list))

    def broadcast(
        self, tensor: torch.Tensor, src: int = 0, group: None = None, async_op: bool = False, **options: Any
    ) -> dist.Work | None:
        tensor.detach().copy_(self._world.broadcast("dist.broadcast", tensor.detach(), options.get("group_src", src)))
        return _work(async_op)

    def broadcast_object_list(
        self, object_list: list[Any], src: int = 0, group: None = None, *_: Any, **options: Any
    ) -> None:
        object_list[:] = self._world.broadcast("dist.broadcast_object_list", object_list, options.get("group_src", src))

    def _all_gather_with_gradients(self, tensor: torch.Tensor, group: None = None) -> tuple[torch.Tensor, ...]:
        return tuple(with_rows_of(tensor, part) for part in self._world.gather("dist.nn.all_gather", tensor))

    def _all_reduce_with_gradients(
        self, tensor: torch.Tensor, op: Any = dist.ReduceOp.SUM, group: None = None
    ) -> torch.Tensor:
        return self._world.reduce("dist.nn.all_reduce", tensor, reduction_of(op))

    def _gather(self, name: str, value: Any, count: int) -> list[Any]:
        """Gather a value from all ranks; raise NotElastic if there aren't the `count` values that the caller expects.

        That happens where each worker has all batches of an evaluation. A `count` of 0 accepts any number.
        """
        values = self._world.gather(name, value)
        if count and len(values) != count:
            raise NotElastic("a collective", name, *AFTER_EVALUATION)
        return values


def _replace(replacements: Mapping[Callable[..., Any], Callable[..., Any]]) -> None:
    """Replace functions in all modules that have imported them, except in the internal modules of torch."""
    for name, module in modules_that_may_hold([*map(id, replacements)]):
        is_inside_torch = name.startswith("torch.") and module not in (dist, dist_nn, dist_nn.functional)
        for plain, replacement in replacements.items():
            if not is_inside_torch and getattr(module, "__dict__", {}).get(plain.__name__) is plain:
                setattr(module, plain.__name__, replacement)


def _fill(outputs: Sequence[torch.Tensor], parts: Sequence[torch.Tensor]) -> None:
    """Copy the gathered `parts` into the caller's `outputs`, repeating or cutting rows where their numbers differ."""
    for output, part in zip(outputs, parts, strict=False):
        output.detach().copy_(with_rows_of(output, part).reshape(output.shape))


def _work(async_op: bool) -> dist.Work | None:
    return completed_work([]) if async_op else None
