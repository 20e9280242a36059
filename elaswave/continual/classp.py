"""CLASSP: an optimizer against catastrophic forgetting, which needs no task boundaries and no old samples.

Training on a new task overwrites the weights that earlier tasks rely on. CLASSP keeps one sum A of past gradients for
each weight w. A weight with a large sum has mattered, so it takes small steps. A weight with a small gradient g is not
updated, so it stays free for later tasks. The rule is algorithm 1 of https://arxiv.org/abs/2405.09637, whose sum,
unlike that of equation 1, includes the current gradient:

    if g^2 > threshold:
        A += |g|^p
        w -= lr * g / (eps + A)^(1/p)

The code published with the paper computes something else: thresholds below 1 have no effect there, and p only changes
the root. Useful thresholds are therefore small here (1e-8 to 1e-5 for losses averaged over a batch).

In this example, the first weight's second step is half as long as its first, and the other weight never moves:

    >>> import torch
    >>> from elaswave.continual.classp import CLASSP
    >>> weights = torch.zeros(2)
    >>> optimizer = CLASSP([weights], lr=0.1, threshold=1e-6)
    >>> for _ in range(2):
    ...     weights.grad = torch.tensor([1.0, 1e-4])
    ...     optimizer.step()
    ...     print(weights)
    tensor([-0.1000,  0.0000])
    tensor([-0.1500,  0.0000])

The rule is elementwise, and the sums are ordinary optimizer state. So a job shards, snapshots and restores them as it
does Adam's moments.

Read next: `CLASSP.update` has the rule, and the base class `ByParameter` has the loop over the parameters.
`examples/tasks.py` is a complete script, and `ewc.py` has the method for tasks with known boundaries.
"""

from collections.abc import Iterable
from typing import Any

from torch import Tensor

from elaswave.continual.ewc import ByParameter, Options, State


class CLASSP(ByParameter):
    """Continual Learning through Adjustment Suppression and Sparsity Promotion; use one optimizer for all tasks.

    A weight moves less the more it has been updated, which suppresses adjustments. It moves only if its squared
    gradient exceeds `threshold`, which promotes sparsity; the default of 0 turns that off.

    The state of a parameter is "step", a number, and "grad_sum", the sum A.

    Example:
        from elaswave.continual.classp import CLASSP

        job.keep(model, CLASSP(model.parameters(), lr=0.1, threshold=1e-6))
    """

    state_names = ("grad_sum",)

    def __init__(
        self,
        params: Iterable[Tensor] | Iterable[dict[str, Any]],
        lr: float = 0.1,
        *,
        threshold: float = 0.0,  # elements whose squared gradient isn't larger are skipped
        eps: float = 1e-5,
        power: float = 1.0,  # p; with 2 and threshold 0 this is AdaGrad
        apply_decay: bool = True,  # False: gradient descent, while the sums still grow
        first_task_steps: int = 0,  # number of first steps without decay, whatever `apply_decay` says
        later_threshold: float | None = None,  # the threshold after these steps; None: no change
        weight_decay: float = 0.0,  # times the weight, added to the gradient before all else, as AdaGrad does
    ) -> None:
        """Store the options of the update rule as the defaults of all parameter groups."""
        defaults = {"lr": lr, "threshold": threshold, "eps": eps, "power": power, "apply_decay": apply_decay}
        defaults |= {"first_task_steps": first_task_steps, "later_threshold": later_threshold}
        super().__init__(params, {**defaults, "weight_decay": weight_decay})

    def update(self, weight: Tensor, gradient: Tensor, state: State, group: Options, step: int) -> None:
        """Update one parameter with its gradients above the threshold, each damped by its element's sum of gradients.

        There is no damping in the first task, or without `apply_decay`.
        """
        is_first_task = step <= group["first_task_steps"]
        power = group["power"]
        grad_sum = state["grad_sum"]
        if group["weight_decay"]:
            gradient = gradient.add(weight, alpha=group["weight_decay"])
        later_threshold = group["later_threshold"]
        if threshold := group["threshold"] if is_first_task or later_threshold is None else later_threshold:
            # A mask of 0 and 1; a NaN gradient stays NaN.
            above_threshold = (gradient.square() - threshold).sign().clamp(min=0.0)
            gradient = gradient * above_threshold
        if power == 2:
            grad_sum.addcmul_(gradient, gradient)
        else:
            grad_sum.add_(gradient.abs().pow(power))
        if is_first_task or not group["apply_decay"]:
            weight.add_(gradient, alpha=-group["lr"])
        else:
            weight.addcdiv_(gradient, (grad_sum + group["eps"]).pow(1 / power), value=-group["lr"])
