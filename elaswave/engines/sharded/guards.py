"""Raises errors where a script would use an invalid sharded tensor, or mix the shards of different blocks."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, cast

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from elaswave.base.log import Notices, log
from elaswave.communicator.group import Group
from elaswave.core.member import Member
from elaswave.engines.sharded.fsdp.dtensors import dtensor_like, local_shard_of
from elaswave.engines.sharded.fsdp.held_tensors import all_dtensors, is_watched, memory_of, point_to, watch_use
from elaswave.engines.sharded.fsdp.units import name_of_module
from elaswave.errors import LaunchError, NotElastic, with_remedy
from elaswave.state.sharded_leaves import is_sharded

if TYPE_CHECKING:
    from elaswave.engines.sharded.kept import ShardedKept

Aliases = list[tuple[torch.Tensor, int | None]]
ACTIVITY_MAX = 300  # characters of a peer's text in an error
NOT_KEPT = (
    "is sharded and used in more than one step, but not kept, so its shard is lost when a worker fails",
    "put it in a dict, and give that to job.keep, as in job.keep(model, optimizer, averages)",
)


class BatchGradients:
    """Keeps the script from using the `.grad` that FSDP2 sets in backward.

    It is not the batch's gradient, which has gone into the sums by then.
    """

    def __init__(self) -> None:
        self._expected: dict[nn.Parameter, bool] = {}  # parameters about to get a gradient: whether to guard it
        self._watched: dict[nn.Parameter, torch.Tensor | None] = {}  # the placeholder that is each one's `.grad`

    def expect(self, parameters: Iterable[nn.Parameter], *, counts: bool) -> None:
        """Note that FSDP2 is about to set the gradients of these parameters, so that `watch` accepts them.

        `counts`: the step is valid. Otherwise, as after a failure, the script may use the gradients freely.
        """
        for parameter in parameters:
            self._remove(parameter)
            parameter.grad = None
            self._expected[parameter] = counts

    def watch(self, parameter: nn.Parameter) -> None:
        """Replace a parameter's new gradient by a placeholder that raises when it is used, if the step counts.

        This hook is called whenever a parameter has got a gradient. Raises NotElastic if none was expected.
        """
        if parameter not in self._expected:
            reason = "gets a gradient outside of its module's forward, as from a penalty on model.parameters()"
            remedy = "compute that in forward, where the parameter is whole, or use the optimizer's weight_decay"
            raise NotElastic("a sharded parameter", f"of shape {tuple(parameter.shape)}", reason, remedy)
        if self._expected.pop(parameter):
            shard = local_shard_of(cast(torch.Tensor, parameter.grad))  # the placeholder needs only its shape
            parameter.grad = dtensor_like(shard.new_empty(()).expand_as(shard), parameter)
            self._watched[parameter] = parameter.grad
            watch_use(parameter.grad, partial(_refuse_gradient, parameter))

    def end_batch(self) -> None:
        for parameter in [*self._watched]:
            self._remove(parameter)
        self.forget()

    def forget(self) -> None:
        self._expected.clear()
        self._watched.clear()

    def _remove(self, parameter: nn.Parameter) -> None:
        """Remove a parameter's placeholder gradient; raise NotElastic if the script has replaced it."""
        if parameter in self._watched:
            if self._watched.pop(parameter) is not parameter.grad:
                _refuse_gradient(parameter)
            parameter.grad = None


def _refuse_gradient(parameter: nn.Parameter) -> NoReturn:
    reason = "is read or changed after a backward(), but no worker has the gradient of one batch of a sharded model"
    remedy = "call backward() only in the loop over the step's batches, and clip, log or zero gradients after that loop"
    raise NotElastic(".grad of a sharded parameter", f"of shape {tuple(parameter.shape)}", reason, remedy)


def refuse_global_batch(dims: Any, module: nn.Module, _: Any, output: Any) -> None:
    """Raise NotElastic if a module returns a DTensor of all workers' batches; a forward hook for `dp_mesh_dims`.

    A mean over these batches would depend on the number of workers.
    """
    data_parallel = {*dims.shard_names, *dims.replicate_names}
    for tensor in tree_leaves(output):
        if is_sharded(tensor) and not data_parallel.isdisjoint(tensor.device_mesh.mesh_dim_names or ()):
            reason = "returns a DTensor of the batches of all workers"
            remedy = "return its to_local(), and compute the loss of that"
            raise NotElastic("dp_mesh_dims", name_of_module(module), reason, remedy)


class UnkeptTensors:
    """The script's sharded tensors that are no part of the state, so that no worker has copies of their shards.

    Most are left over in variables, and never used again. So they are not refused, but watched.
    """

    def __init__(self, kept: "ShardedKept", is_in_step: Callable[[], bool]) -> None:
        self._kept = kept
        self._is_in_step = is_in_step
        self._notices = Notices(log)

    def find(self, state: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the sharded tensors that share no memory with the `state`, the kept objects or their gradients.

        This searches all objects of the process.
        """
        gradients = [parameter.grad for parameter in self._parameters() if parameter.grad is not None]
        unkept = _apart_from(all_dtensors(), [*state, *self._parameters(), *gradients])
        if unkept:
            attributes = tree_leaves([getattr(kept, "__dict__", None) for kept in self._kept.objects])
            unkept = _apart_from(unkept, attributes)
        return [*filter(self._kept.is_sharded, unkept)]

    def watch(self, state: Sequence[torch.Tensor], *, refuses: bool) -> None:
        """Watch the unkept tensors after a step, to refuse their use in a later one.

        Without `refuses` their use only warns, so that no training is thrown away.
        """
        for tensor in self.find(state):
            if not is_watched(tensor):
                watch_use(tensor, partial(self._used, tuple(tensor.shape), refuses=refuses))

    def _used(self, shape: tuple[int, ...], *, refuses: bool) -> None:
        """Raise NotElastic (if it `refuses`) or warn once, as a step has used a sharded tensor that isn't kept."""
        if self._is_in_step() and refuses:
            _refuse_unkept(shape)
        if self._is_in_step() and self._kept.rank == 0:
            self._notices.tell("not kept", f"a tensor of shape {shape} {with_remedy(*NOT_KEPT)}")

    def aliases(self, state: Sequence[torch.Tensor]) -> Aliases:
        """Return all sharded tensors, each with the number of the parameter or `state` tensor that it aliases, if any.

        Call this before resharding, and `renew` after it.
        """
        numbers = dict[object, int]()
        for number, tensor in enumerate([*self._parameters(), *state]):
            numbers.setdefault(memory_of(tensor), number)
        tensors = filter(self._kept.is_sharded, all_dtensors())
        return [(tensor, numbers.get(memory_of(tensor))) for tensor in tensors]

    def renew(self, aliases: Aliases, state: Sequence[torch.Tensor], *, shards_move: bool) -> None:
        """Point the aliases of kept tensors, as in a `state_dict()`, to the resharded tensors.

        If `shards_move`, all other sharded tensors are invalid, and raise when they are used.
        """
        renewed = [*self._parameters(), *state]
        for tensor, number in aliases:
            if number is not None:
                point_to(tensor, renewed[number])
            elif shards_move:
                watch_use(tensor, partial(_refuse_unkept, tuple(tensor.shape)))

    def _parameters(self) -> list[torch.Tensor]:
        return [part.sharded_param for _, unit in self._kept.units for part in unit.fsdp_params]


def _apart_from(tensors: Iterable[torch.Tensor], known: Iterable[Any]) -> list[torch.Tensor]:
    """Return the sharded tensors that share their memory with none of the `known` values."""
    memories = {*map(memory_of, filter(is_sharded, known))}
    return [tensor for tensor in tensors if memory_of(tensor) not in memories]


def _refuse_unkept(shape: tuple[int, ...]) -> NoReturn:
    raise NotElastic("job.keep", f"a tensor of shape {shape}", *NOT_KEPT)


def check_same_block(member: Member, group: Group, activity: str) -> None:
    """Raise LaunchError if a neighbour's next collective is for another block, as that would mix their shards.

    If any workers differ, two neighbours do, and no collective completes without them. So this takes one message,
    whatever the size of the job.
    """
    its_activity = group.pass_along(activity.encode()).decode(errors="replace")
    if its_activity != activity:
        view = member.view
        neighbour = view and view.rank_of(group.members[group.rank - 1])
        raise LaunchError(
            f"rank {member.rank} {activity}, but rank {neighbour} {its_activity[:ACTIVITY_MAX]}: with a sharded "
            "model all workers must call the same blocks in the same order. Shard blocks that only some batches use "
            "together with the module around them, or train without sharding"
        )
