"""Raises errors where a script would use an invalid sharded tensor, or mix the shards of different blocks.

A sharded tensor that outlives a step must be given to `job.keep`. A `state_dict()` stays valid without that.
"""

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
from elaswave.engines.sharded.fsdp.held_tensors import (
    all_dtensors,
    is_watched,
    make_alias_of,
    storage_key_of,
    watch_use,
)
from elaswave.engines.sharded.fsdp.units import name_of_module
from elaswave.errors import LaunchError, NotElastic, with_remedy
from elaswave.state.placeholders import is_sharded

if TYPE_CHECKING:
    from elaswave.engines.sharded.registered_objects import RegisteredObjects

Aliases = list[tuple[torch.Tensor, int | None]]
ACTIVITY_MAX = 300  # characters of a peer's text in an error
NOT_REGISTERED = (
    "is sharded and used in more than one step, but not kept, so its shard is lost when a worker fails",
    "put it in a dict, and give that to job.keep, as in job.keep(model, optimizer, averages)",
)


class BatchGradients:
    """Keeps the script from using the `.grad` that FSDP2 sets in backward.

    It is not the batch's gradient, which has gone into the sums by then.
    """

    def __init__(self) -> None:
        self._expects_gradient: dict[nn.Parameter, bool] = {}  # parameters about to get a gradient: whether to guard it
        # the placeholder that is each one's `.grad`
        self._guarded_gradients: dict[nn.Parameter, torch.Tensor | None] = {}

    def expect(self, parameters: Iterable[nn.Parameter], *, is_step_valid: bool) -> None:
        """Record that FSDP2 is about to set `.grad` of these parameters, so that the hook `watch` accepts it.

        Unless `is_step_valid`, as after a failure, the script may use the gradients freely.
        """
        for parameter in parameters:
            self._remove(parameter)
            parameter.grad = None
            self._expects_gradient[parameter] = is_step_valid

    def watch(self, parameter: nn.Parameter) -> None:
        """Replace a parameter's new gradient by a placeholder that raises when it is used, if the step counts.

        This hook is called whenever a parameter has got a gradient. Raises NotElastic if none was expected.
        """
        if parameter not in self._expects_gradient:
            reason = "gets a gradient outside of its module's forward, as from a penalty on model.parameters()"
            remedy = "compute that in forward, where the parameter is whole, or use the optimizer's weight_decay"
            raise NotElastic("a sharded parameter", f"of shape {tuple(parameter.shape)}", reason, remedy)
        if self._expects_gradient.pop(parameter):
            shard = local_shard_of(cast(torch.Tensor, parameter.grad))  # the placeholder needs only its shape
            parameter.grad = dtensor_like(shard.new_empty(()).expand_as(shard), parameter)
            self._guarded_gradients[parameter] = parameter.grad
            watch_use(parameter.grad, partial(_refuse_gradient, parameter))

    def end_batch(self) -> None:
        for parameter in [*self._guarded_gradients]:
            self._remove(parameter)
        self.forget()

    def forget(self) -> None:
        self._expects_gradient.clear()
        self._guarded_gradients.clear()

    def _remove(self, parameter: nn.Parameter) -> None:
        """Remove a parameter's placeholder gradient; raise NotElastic if the script has replaced it."""
        if parameter in self._guarded_gradients:
            if self._guarded_gradients.pop(parameter) is not parameter.grad:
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


class UnregisteredTensors:
    """The script's DTensors that aren't registered with `job.keep`, so that a failure loses their shards.

    Most are left over in variables, and never used again. So they are not refused, but watched.
    """

    def __init__(self, registered: RegisteredObjects, is_in_step: Callable[[], bool]) -> None:
        self._registered = registered
        self._is_in_step = is_in_step
        self._notices = Notices(log)

    def find(self, state: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the sharded tensors that share no memory with the `state`, the registered objects or their gradients.

        This searches all objects of the process.
        """
        gradients = [parameter.grad for parameter in self._parameters() if parameter.grad is not None]
        unregistered = _without_aliases_of(all_dtensors(), [*state, *self._parameters(), *gradients])
        if unregistered:
            attributes = tree_leaves([getattr(stateful, "__dict__", None) for stateful in self._registered.objects])
            unregistered = _without_aliases_of(unregistered, attributes)
        return [*filter(self._registered.is_sharded, unregistered)]

    def watch(self, state: Sequence[torch.Tensor], *, raises: bool) -> None:
        """Guard the DTensors that no snapshot covers, so that their use in a later step raises an error.

        Without `raises` their use only warns, so that no training is thrown away.
        """
        for tensor in self.find(state):
            if not is_watched(tensor):
                watch_use(tensor, partial(self._on_use, tuple(tensor.shape), raises=raises))

    def _on_use(self, shape: tuple[int, ...], *, raises: bool) -> None:
        """Raise NotElastic, or warn once, as a step has used a DTensor that isn't registered with `job.keep`."""
        if self._is_in_step() and raises:
            _refuse_unregistered(shape)
        if self._is_in_step() and self._registered.rank == 0:
            self._notices.tell("not kept", f"a tensor of shape {shape} {with_remedy(*NOT_REGISTERED)}")

    def aliases(self, state: Sequence[torch.Tensor]) -> Aliases:
        """Return all sharded tensors, each with the number of the parameter or `state` tensor that it aliases, if any.

        Call this before resharding, and `renew` after it.
        """
        index_by_storage = dict[object, int]()
        for index, tensor in enumerate([*self._parameters(), *state]):
            index_by_storage.setdefault(storage_key_of(tensor), index)
        tensors = filter(self._registered.is_sharded, all_dtensors())
        return [(tensor, index_by_storage.get(storage_key_of(tensor))) for tensor in tensors]

    def renew(self, aliases: Aliases, state: Sequence[torch.Tensor], *, shards_move: bool) -> None:
        """Point the aliases of registered tensors, as in a `state_dict()`, to the resharded tensors.

        If `shards_move`, all other sharded tensors are invalid, and raise when they are used.
        """
        renewed = [*self._parameters(), *state]
        for tensor, index in aliases:
            if index is not None:
                make_alias_of(tensor, renewed[index])
            elif shards_move:
                watch_use(tensor, partial(_refuse_unregistered, tuple(tensor.shape)))

    def _parameters(self) -> list[torch.Tensor]:
        return [fsdp_param.sharded_param for _, unit in self._registered.units for fsdp_param in unit.fsdp_params]


def _without_aliases_of(tensors: Iterable[torch.Tensor], known: Iterable[Any]) -> list[torch.Tensor]:
    """Return the sharded tensors that share their memory with none of the `known` values."""
    storage_keys = {*map(storage_key_of, filter(is_sharded, known))}
    return [tensor for tensor in tensors if storage_key_of(tensor) not in storage_keys]


def _refuse_unregistered(shape: tuple[int, ...]) -> NoReturn:
    raise NotElastic("job.keep", f"a tensor of shape {shape}", *NOT_REGISTERED)


def check_same_block(member: Member, group: Group, activity: str) -> None:
    """Raise LaunchError if the previous rank's next collective is for another module, as that would mix their shards.

    If any workers differ, two adjacent ranks do, and no collective completes without them. So this takes one message,
    whatever the size of the job.
    """
    peer_activity = group.pass_along(activity.encode()).decode(errors="replace")
    if peer_activity != activity:
        view = member.view
        neighbour = view and view.rank_of(group.members[group.rank - 1])
        raise LaunchError(
            f"rank {member.rank} {activity}, but rank {neighbour} {peer_activity[:ACTIVITY_MAX]}: with a sharded "
            "model all workers must call the same blocks in the same order. Shard blocks that only some batches use "
            "together with the module around them, or train without sharding"
        )
