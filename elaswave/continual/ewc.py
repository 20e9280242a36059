"""Elastic weight consolidation (EWC): a penalty on changing the weights that earlier tasks rely on.

Training on a new task overwrites what a model has learned. When a task ends, EWC stores two numbers for each weight w.
The anchor is the weight's value. The importance is the mean of its squared gradients over the task's samples, which is
the diagonal of the Fisher information. Later tasks add this to their loss (https://arxiv.org/abs/1612.00796):

    strength / 2 * sum of importance * (w - anchor)^2

The paper has one such term for each task. Here they are merged into one term with the same gradient: the importances
add up, and the anchor is the mean of the anchors, weighted by importance. With `online`, the anchor is instead the
weight after the last task (https://arxiv.org/abs/1712.03847 and https://arxiv.org/abs/1805.06370).

In this example, the old task depends on the first weight alone, so only a change of that weight is penalized:

    >>> import torch
    >>> from elaswave.continual.ewc import EWC, mean_squares
    >>> weights = {"w": torch.zeros(2, requires_grad=True)}
    >>> old_losses = [2 * weights["w"][0]]  # one for each sample
    >>> ewc = EWC(strength=10)
    >>> ewc.consolidate(mean_squares(weights, old_losses), weights)
    >>> ewc.penalty({"w": torch.tensor([1.0, 0.0])}), ewc.penalty({"w": torch.tensor([0.0, 1.0])})
    (tensor(20.), tensor(0.))

There are three forms:

- `ElasticWeights` works beside any optimizer of a job, also with a sharded model. Its docstring shows a training loop.
- `ElasticSGD` is SGD with the penalty built in, for pipelines. The ends of its tasks are known beforehand.
- `EWC` works on plain tensors, without a job.

Read next: `fisher.py` measures the importances in a job, `ewc_trainer.py` adds the penalty under the Trainer of
transformers, and `lora.py` has the penalty for LoRA adapters.
"""

from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from elaswave.continual.fisher import Penalty
from elaswave.continual.shards import local, placed_like, unsharded
from elaswave.state.checkpoint import migrate

PenaltyTerm = tuple[Tensor, Tensor]  # importance and anchor


def merge_terms(earlier: PenaltyTerm | None, added: Tensor, weight: Tensor, *, online: bool) -> PenaltyTerm:
    """Merge a weight's earlier EWC penalty with a new one of importance `added`, anchored at the current weight.

    Each is an (importance, anchor) pair. The merged anchor is their weighted mean; with `online`, the current weight.
    """
    earlier_importance, anchor = earlier or (torch.zeros_like(added), weight)
    importance = earlier_importance + added
    if online:
        return importance, weight.clone()
    new_share = torch.where(importance > 0, added / importance, 0.5)  # of the new term
    return importance, anchor + new_share * (weight - anchor)


class ElasticWeights(Penalty):
    """Elastic weight consolidation beside any optimizer. Give it to `job.keep`.

    `measure` ends a task, whenever the script decides so: it adds importances, and anchors the weights where they are.
    `pull` adds the gradient of strength / 2 * sum of importance * (w - anchor)^2 to that of a step.

    Args:
        model: the model whose weights are held; it may be sharded, also later.
        strength: the papers' lambda.
        online: hold weights where the last task left them; otherwise every task pulls to where it has been.
        names: the names of the parameters to hold; by default those that are trained now.

    Attributes:
        importances: each parameter's importances by name, in float32 or better, and sharded like the parameter; empty
            before a measurement.
        anchors: the values to which the weights are pulled, stored like `importances`.

    Example:
        from elaswave.continual.ewc import ElasticWeights

        ewc = ElasticWeights(model, strength=100)
        job.keep(model, optimizer, ewc)
        ewc.measure(job, dataset, lambda batch: loss_fn(model(batch[0]), batch[1]))
        for step in job.steps(loader):
            for x, y in step:
                loss_fn(model(x), y).backward()
            ewc.pull()
            optimizer.step()
        print(ewc.penalty())
    """

    def __init__(
        self, model: nn.Module, strength: float, *, online: bool = False, names: Iterable[str] | None = None
    ) -> None:
        super().__init__(model, strength, names)
        self._online = online

    def load_state_dict(self, state: Mapping[str, Mapping[str, Tensor]]) -> None:
        super().load_state_dict(state)
        self.anchors = self._placed(state["anchors"])

    def add(self, name: str, parameter: nn.Parameter, added: Tensor) -> None:
        """Add newly measured importances to those of a parameter's local shard, and update its anchor.

        The anchor is the value that the penalty pulls the parameter to.

        Weights don't change during a measurement, so the penalty terms of its steps merge into that of the whole task.
        """
        earlier = (local(self.importances[name]), local(self.anchors[name])) if name in self.anchors else None
        importance, anchor = merge_terms(earlier, added, local(parameter).to(added.dtype), online=self._online)
        self.importances[name] = placed_like(importance, parameter)
        self.anchors[name] = placed_like(anchor, parameter)

    def _offsets_from_anchors(self) -> Iterator[tuple[nn.Parameter, Tensor, Tensor]]:
        """Yield each penalized parameter, with its local shard's importance and offset from the anchor."""
        for name, parameter in self.parameters().items() if self.anchors else ():
            yield parameter, local(self.importances[name]), local(parameter) - local(self.anchors[name])

    @torch.no_grad()
    def pull(self) -> None:
        """Add the penalty's gradient to `.grad`: after the loop over a step's batches, and before the optimizer's step.

        It does nothing before the first measurement, and sends nothing.
        """
        for parameter, importance, offset in self._offsets_from_anchors():
            if not parameter.requires_grad:
                continue
            # Not addcmul: fused kernels round by an element's place in its shard.
            penalty_gradient = offset.mul_(importance).mul_(self.strength)
            if parameter.grad is None:
                parameter.grad = placed_like(penalty_gradient.to(parameter.dtype), parameter)
                continue
            if parameter.grad.is_sparse:
                parameter.grad = parameter.grad.to_dense()
            local(parameter.grad).add_(penalty_gradient)

    @torch.no_grad()
    def penalty(self) -> float:
        """Return the penalty's value, for a log. With a sharded model all workers call this together."""
        total = 0.0
        for parameter, importance, offset in self._offsets_from_anchors():
            total += float(unsharded(placed_like(importance * offset.square(), parameter).sum()))
        return total * self.strength / 2


class EWC:
    """Elastic weight consolidation for plain named tensors and given importances, for experiments without a job."""

    def __init__(self, strength: float, *, online: bool = False) -> None:
        """Start without a penalty; `springs` will hold each parameter's (importance, anchor) pair.

        With `online`, weights are pulled to where the last task left them; otherwise every task pulls to its own end.
        """
        self.strength = strength
        self._online = online
        self.springs: dict[str, PenaltyTerm] = {}

    @torch.no_grad()
    def consolidate(self, fisher: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> None:
        """End a task: add its importances `fisher` to the penalty, anchored at the `weights` that the task leaves."""
        for name, added in fisher.items():
            self.springs[name] = merge_terms(self.springs.get(name), added, weights[name].detach(), online=self._online)

    def penalty(self, weights: Mapping[str, Tensor]) -> Tensor:
        """Return the penalty strength / 2 * sum of importance * (w - anchor)^2, as a scalar.

        It omits the constant that arises when the terms of several tasks are merged, which has no gradient.
        """
        penalties = [
            (importance * (weights[name] - anchor).square()).sum()
            for name, (importance, anchor) in self.springs.items()
        ]
        return torch.stack(penalties).sum() * (self.strength / 2) if penalties else torch.zeros(())

    @torch.no_grad()
    def pull(self, parameters: Mapping[str, Tensor]) -> None:
        """Add the penalty's gradient to that of each parameter, after the reduction and before the optimizer's step.

        Before the reduction, the penalty would be counted once for each rank.
        """
        for name, (importance, anchor) in self.springs.items():
            gradient = parameters[name].grad
            assert gradient is not None, "call backward before"
            gradient.addcmul_(importance, parameters[name] - anchor, value=self.strength)


def mean_squares(weights: Mapping[str, Tensor], losses: Iterable[Tensor]) -> dict[str, Tensor]:
    """Return each weight's mean squared gradient over the losses, by name: how much it matters to the model.

    With the losses of single samples that is the Fisher information's diagonal, https://arxiv.org/abs/1612.00796; with
    those of batches, as some libraries have it, gradients cancel before they are squared.
    """
    total = {name: torch.zeros_like(weight) for name, weight in weights.items()}
    count = 0
    for loss in losses:
        count += 1
        for name, gradient in zip(total, torch.autograd.grad(loss, list(weights.values())), strict=True):
            total[name] += gradient.square()
    return {name: squares / count for name, squares in total.items()}


State = dict[str, Tensor]
Options = dict[str, Any]


class ByParameter(torch.optim.Optimizer):
    """An optimizer of elementwise operations, so that parts of a parameter can be updated by themselves.

    A parameter has its state from the beginning: "step", a number, and zeros of its shape for each of `state_names`, in
    float32 or better, as in bfloat16 a growing sum would soon stop growing. Tasks change at fixed steps, the
    `task_ends` of a group: the last steps of all but the final one, ascending, counted from 1.
    """

    state_names: ClassVar[tuple[str, ...]]

    @abstractmethod
    def update(self, weight: Tensor, gradient: Tensor, state: State, group: Options, step: int) -> None:
        """Update one parameter and its state in place, but not its gradient; `step` counts from 1."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add a group as torch does, and create its parameters' state. Raises ValueError for an illegal option."""
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        for name, (is_legal, rule) in _RANGES.items():
            if (value := group.get(name)) is not None and not is_legal(value):
                raise ValueError(f"{type(self).__name__}: {name} = {value}: must be {rule}")
        for parameter in group["params"]:
            state = self.state[parameter]
            state["step"] = torch.zeros((), dtype=torch.float32)
            for name in self.state_names:
                state[name] = torch.zeros_like(_wide(parameter), memory_format=torch.preserve_format)

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        migrate.add_later_options(self)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state in float32 or better, where torch would round it to the parameter's dtype."""
        with torch.optim.preserve_state_dtype_on_load():
            super().load_state_dict(state_dict)
        for parameter, state in self.state.items():
            state |= {name: state[name].to(_wide(parameter), copy=True) for name in self.state_names}

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        """Call `update` for each parameter with a gradient, in float32 or better, and return the closure's loss."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    state = self.state[parameter]
                    weight = _wide(parameter)
                    state["step"] += 1
                    self.update(weight, parameter.grad.to(weight), state, group, int(state["step"]))
                    if weight is not parameter:
                        parameter.copy_(weight)
        return loss


def _wide(parameter: Tensor) -> Tensor:
    """Return a parameter in float32 or better; the parameter itself if it has such a dtype already."""
    return parameter.to(torch.promote_types(parameter.dtype, torch.float32))


_RANGES: Mapping[str, tuple[Callable[[Any], bool], str]] = {
    **dict.fromkeys(
        ("lr", "strength", "weight_decay", "anneal_steps", "threshold", "later_threshold", "first_task_steps"),
        (lambda value: value >= 0, "at least 0"),
    ),
    **dict.fromkeys(("eps", "power", "fisher_steps"), (lambda value: value > 0, "greater than 0")),
    **dict.fromkeys(("beta1", "beta2"), (lambda value: 0 <= value < 1, "from 0 to below 1")),
    "task_ends": (lambda ends: [*ends] == sorted({end for end in ends if end >= 1}), "step numbers from 1, ascending"),
}
"""By name of an option of any optimizer: a test for its legal values, and their description."""


class ElasticSGD(ByParameter):
    """SGD on the loss + strength / 2 * sum of importance * (w - anchor)^2.

    The state of a parameter is "step", a number, and three tensors of its shape: "squares", the sum of squared
    gradients of the current task, and "importance" and "anchor", the penalty that stands for all earlier tasks.

    `per_sample`: use the last `fisher_steps` of a task only to measure: their gradients are means of squared gradients
    per sample (see `measures`), and weights don't change.

    Example:
        from elaswave.continual.ewc import ElasticSGD

        job.keep(model, ElasticSGD(model.parameters(), lr=0.1, strength=10, task_ends=[500]))
    """

    state_names = ("squares", "importance", "anchor")

    def __init__(
        self,
        params: Iterable[Tensor] | Iterable[dict[str, Any]],
        lr: float = 0.1,
        *,
        strength: float = 1.0,
        task_ends: Sequence[int] = (),
        fisher_steps: int = 100,  # importance is the mean over this many last steps of a task, or over all
        online: bool = False,  # the anchor is the weights after the last task, not the mean over all tasks
        per_sample: bool = False,
        weight_decay: float = 0.0,  # times the weight, added to the gradient; doesn't count for the importance
    ) -> None:
        """Store the options of SGD and of its EWC penalty as the defaults of all parameter groups."""
        defaults = {"lr": lr, "strength": strength, "task_ends": tuple(task_ends), "fisher_steps": fisher_steps}
        defaults |= {"online": online, "per_sample": per_sample, "weight_decay": weight_decay}
        super().__init__(params, defaults)

    @property
    def measures(self) -> Callable[[int], bool] | None:
        """A function that tells whether a step, counted from 1, only measures importances; None if no step does.

        The gradients of such a step must be the means of squared gradients per sample.
        """
        options = self.defaults
        if not options["per_sample"]:
            return None
        return lambda step: fisher_steps_so_far(step, options["task_ends"], options["fisher_steps"]) > 0

    def update(self, weight: Tensor, gradient: Tensor, state: State, group: Options, step: int) -> None:
        """Take an SGD step on one parameter with the EWC penalty, and estimate its importance as a task ends.

        A task's last `fisher_steps` steps sum squared gradients, and with `per_sample` leave the weight unchanged. The
        very last one adds their mean to the importance, and moves the anchor.
        """
        num_summed = fisher_steps_so_far(step, group["task_ends"], group["fisher_steps"])
        if num_summed == 1:
            state["squares"].zero_()
        if num_summed and group["per_sample"]:
            state["squares"].add_(gradient)
        else:
            if num_summed:
                state["squares"].addcmul_(gradient, gradient)
            penalty_gradient = (weight - state["anchor"]).mul_(state["importance"])
            total_gradient = gradient.add(penalty_gradient, alpha=group["strength"])
            if group["weight_decay"]:
                total_gradient.add_(weight, alpha=group["weight_decay"])
            weight.add_(total_gradient, alpha=-group["lr"])
        if step not in group["task_ends"]:
            return
        added = state["squares"] / num_summed
        state["importance"].add_(added)
        if group["online"]:
            state["anchor"].copy_(weight)
        else:
            # This task's share of the importance so far.
            new_share = torch.where(state["importance"] > 0, added / state["importance"], 1.0)
            state["anchor"].addcmul_(new_share, weight - state["anchor"])


def fisher_steps_so_far(step: int, task_ends: Sequence[int], fisher_steps: int) -> int:
    """Return how many steps have gone into the current task's importance estimate, up to and including `step`.

    Only the last `fisher_steps` steps before one of the `task_ends` count; for any other step the result is 0. Steps
    count from 1.
    """
    start = max((end for end in task_ends if end < step), default=0)
    end = min((end for end in task_ends if end >= step), default=None)
    if end is None:
        return 0
    return max(0, step - max(start, end - fisher_steps))
