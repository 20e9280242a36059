"""ZeRO-1 and 2 skip a step whose gradients aren't finite.

That skips optimizer and scheduler. In bf16, `bf16.check_grad_overflow: false` turns it off.
"""

from functools import wraps
from typing import Any

from torch.nn.utils import get_total_norm

from elaswave.base.patches import Patch
from elaswave.integrations.sharding.request import Sharding
from elaswave.job import Job, loop_of

ZERO_OVERFLOWS = Patch(
    name="zero-overflows",
    reads=("accelerate.optimizer:AcceleratedOptimizer._is_overflow",),
    reason="One gradient that isn't finite would make all weights NaN. A prepared optimizer gets an attribute `step`.",
    tested="accelerate",
    switch="Only with ZeRO-1 or 2; `bf16.check_grad_overflow` turns it off.",
)
SKIPPED = "has gradients that aren't finite, so optimizer and scheduler skip it, as with DeepSpeed; likewise later ones"


def skip_overflows(optimizer: Any, job: Job, sharding: Sharding) -> None:
    """Let Accelerate's wrapper of an optimizer leave out the steps that DeepSpeed would; its schedulers follow it."""
    if sharding.zero is None or not sharding.zero.skips_overflows(in_bf16=bool(sharding.bf16)):
        return
    ZERO_OVERFLOWS.check()
    plain_step = optimizer.step

    @wraps(plain_step)  # keeps the attribute by which a scheduler marks `step`
    def step(closure: Any = None) -> None:
        if optimizer.gradient_state.sync_gradients:
            optimizer._is_overflow = _has_overflow(optimizer, job)
            if optimizer._is_overflow:
                optimizer.zero_grad()
                loop_of(job).checks.hints.tell_any_script("overflow", f"step {job.step + 1} {SKIPPED}")
                return
        plain_step(closure)

    optimizer.step = step


def _has_overflow(optimizer: Any, job: Job) -> bool:
    """Return whether a gradient of the present step is infinite or NaN. With exact sums, the step knows already."""
    step = loop_of(job).status.present_step
    if job.member.is_exact or step is None:
        return step is not None and not step.has_finite_gradients
    gradients = [parameter.grad for group in optimizer.param_groups for parameter in group["params"]]
    return not get_total_norm([gradient for gradient in gradients if gradient is not None]).isfinite()
