"""Weighs losses under context or expert parallelism, which mixes the gradients of a model-parallel group.

A worker's gradients come from the losses of its whole group, and can't be weighed apart afterwards. So each backward
pass begins with its loss's share of the group's mean weight, and the sums get that mean. With equal weights, the pass
is the script's own.

That needs gradients in proportion to the loss. So the determinism check of a batch begins its first pass
with twice the share, and halves the weight: the bits are the same, unless some function injects a gradient of its own.
An adapter that knows such a function passes the factor on to it. Where kernels don't repeat their bits, that pass
begins with 0 instead: any gradient that it leaves is an injected one.
"""

import statistics
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, cast

import torch

from elaswave.base.patches import Patch
from elaswave.communicator.reports import gather_json
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import EngineComponent, ShardedCore
from elaswave.engines.sharded.fsdp.default_group import in_backward
from elaswave.engines.sharded.fsdp.in_place import reset_forward_backward
from elaswave.engines.sharded.gradients.accumulation import ShardedGradients
from elaswave.engines.sharded.gradients.sharded_sums import WEIGHED_TOO_LATE
from elaswave.errors import ConfigError, NotElastic
from elaswave.state.placeholders import is_sharded

WEIGHTED_BACKWARD = Patch(
    name="weighted-backward",
    replaces=("torch.autograd:backward",),
    reason=(
        "With context or expert parallelism, a backward pass mixes the gradients of several batches, so it begins "
        "with its batch's weight. After a failure its errors are dropped, as it may recompute other shapes."
    ),
    tested="torch",
    switch="Only with a mesh dimension named `cp`, `sp` or `ep`; run the script unedited instead.",
)
UNWEIGHTED = (
    "injects its own gradient, as Megatron's auxiliary losses do, which can't get the weight of its batch",
    "add it to the loss that backward() begins with",
)


class BatchWeights(NamedTuple):
    """The current batch's weight as the script has given it, the group's mean weight, and the factor for its losses."""

    given: float
    mean: float
    factor: float


class LossWeighting(EngineComponent[ShardedCore]):
    """Wraps `torch.autograd.backward`, so that each loss is scaled by its share of the group's mean weight.

    The engine's hooks, such as `after_batch`, call the methods of the same name.

    Attributes:
        tell_factor: a callback that gets the factor of a batch's losses, before each backward pass.
    """

    def __init__(self, engine: ShardedCore, collectives: Collectives, gradients: ShardedGradients) -> None:
        """Begin with torch's own `backward`; `before_loop` wraps it if the job needs that."""
        super().__init__(engine)
        self._collectives = collectives
        self._gradients = gradients
        self._torch_backward: Callable[..., None] | None = None
        self._weights: BatchWeights | None = None
        self.tell_factor: Callable[[float], None] = lambda _: None

    def before_loop(self) -> None:
        """Wrap `torch.autograd.backward` if the job has context or expert parallelism.

        Raises NotElastic if such a job trains a parameter that isn't sharded.
        """
        engine = self._engine
        if not engine.script_grid.exchanges_tokens:
            return
        for parameter in engine.registered.parameters():
            if parameter.requires_grad and not is_sharded(parameter):
                reason = "is trained, but not sharded, which context and expert parallelism need"
                name = engine.registered.names_by_id().get(id(parameter), "a parameter")
                raise NotElastic("fully_shard", name, reason, "wrap the root last")
        if self._torch_backward is None:
            WEIGHTED_BACKWARD.check()
            self._torch_backward = torch.autograd.backward
            torch.autograd.backward = cast(Any, partial(self._backward, self._torch_backward))

    def close(self) -> None:
        if self._torch_backward is not None:
            torch.autograd.backward = cast(Any, self._torch_backward)
            self._torch_backward = None

    def before_batches(self) -> None:
        self._weights = None

    def batch_weight(self) -> float:
        """Return the weight with which the batch's gradients are summed: the mean of its model-parallel group.

        Raises NotElastic if the backward pass has bypassed `torch.autograd.backward`.
        """
        if self._weights is None and self._engine.can_communicate:
            reason = "has begun by another function, which can't weigh it"
            raise NotElastic("context or expert parallelism", "a backward pass", reason, "call loss.backward()")
        return self._weights.mean if self._weights else 1.0

    def after_batch(self) -> None:
        """Forget the batch's weights; raise ConfigError if the script has called `step.weigh` after backward."""
        weights = self._weights
        self._weights = None
        if (
            weights is not None
            and (step := self._loop.status.present_step) is not None
            and step._weight != weights.given
        ):
            raise ConfigError("step.weigh", step._weight, WEIGHED_TOO_LATE)

    def _backward(
        self, backward: Callable[..., None], tensors: Any, grad_tensors: Any = None, *arguments: Any, **options: Any
    ) -> None:
        """Run torch's `backward` on the losses, scaled by the batch's weight relative to its model-parallel group.

        An error in backward is swallowed if a worker has failed, as invalid values may have caused it.
        """
        engine = self._engine
        if self._loop.status.open_batch is None or self._loop.replay.is_on or in_backward():
            backward(tensors, grad_tensors, *arguments, **options)
            return
        factor = self._loss_factor(may_double=grad_tensors is None) if engine.grid.mixes_gradients else 1.0
        self.tell_factor(factor)
        if factor != 1.0:
            if grad_tensors is not None and factor:
                reason = "may have the batch's weight in it already, or not"
                remedy = "give backward() a loss, or weigh all alike"
                raise NotElastic(
                    "context or expert parallelism", "the gradient that backward() is given", reason, remedy
                )
            with torch.enable_grad():
                tensors = tensors * factor if torch.is_tensor(tensors) else [loss * factor for loss in tensors]
        try:
            backward(tensors, grad_tensors, *arguments, **options)
        except Exception:
            # A worker's failure may have caused the error. This finds such a failure, and `can_communicate` becomes
            # false.
            self._collectives.communicate(lambda: engine.member.collective_backend.confirm(self._loop.workers.group))
            if engine.can_communicate:
                raise
            reset_forward_backward(engine.registered.units)

    def _loss_factor(self, *, may_double: bool) -> float:
        """Return the factor for the current batch's losses: its weight, relative to the mean of its group.

        In the first backward pass of a batch, this takes one exchange between the hosts of the group. `may_double`: the
        determinism check may double the factor and halve the sums' weight, to find losses that inject their own
        gradient. Raises NotElastic if such a loss is known, and the weights differ.
        """
        engine = self._engine
        gradients = self._gradients
        step = self._loop.status.present_step
        if self._weights is None and step is not None:
            own_weight = None if engine.rounds.is_padding else step._weight
            self._collectives.launch_posted()
            if group_weights := self._collectives.communicate(
                lambda: gather_json(self._collectives.group_along("partners"), own_weight)
            ):
                mean = statistics.mean(weight for weight in group_weights if weight is not None)
                scale = 2.0 if gradients.is_first_of_two and may_double and not gradients.is_noisy else 1.0
                if len({*group_weights}) > 1 and gradients.are_injected:
                    raise NotElastic("context or expert parallelism", "a loss", *UNWEIGHTED)
                factor = scale * own_weight / mean if own_weight and not gradients.is_probing else 0.0
                self._weights = BatchWeights(step._weight, mean / scale, factor)
        return self._weights.factor if self._weights else 1.0
