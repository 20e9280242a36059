"""What a loop does before and after each `optimizer.step()` of its script."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from elaswave.errors import ConfigError, NotElastic, NumericsError
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checks.hints import is_finite
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.loop.steps.step_state import StepState
from elaswave.state.placeholders import is_sharded

NOT_FINITE = (
    "step {step} has a gradient that is nan or infinite. Look for a division by 0 or a root of 0, or lower the "
    "learning rate; to skip such steps, call optimizer.step() only if clip_grad_norm_(...).isfinite()"
)


class OptimizerHooks:
    """Hooks on all optimizers of the process, from a training's first loop to its end.

    Attributes:
        has_stepped: an optimizer has done a step; a caller clears it before the code that it wants to check.
        steps_by_closure: optimizers call closures for the gradients, so they may start before the batches are computed.
    """

    def __init__(self, loop: CheckedLoop) -> None:
        """Prepare the hooks that run before and after each `optimizer.step()`; `install` registers them."""
        self._loop = loop
        self.has_stepped = False
        self.steps_by_closure = False
        self._handles = list[RemovableHandle]()
        self._was_noting_numbers = list[bool]()  # a stack of `numbers.is_active`, as optimizer steps may nest

    @property
    def were_installed(self) -> bool:
        return bool(self._handles)

    def install(self) -> None:
        self._handles = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]

    def remove(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _before_step(self, optimizer: torch.optim.Optimizer, _: object, options: dict[str, Any]) -> None:
        """Check before `optimizer.step()` that the optimizer is registered and isn't called within the batches.

        Then prepare the loop and the engine for the update. In a replay of past steps, the update is suppressed.
        """
        loop = self._loop
        loop.kept.check_optimizer(optimizer)
        self.has_stepped = True
        if loop.status.is_computing and not self.steps_by_closure:
            reason = "must come after the loop over the step's batches: within it, a worker has only its own gradients"
            raise NotElastic("optimizer.step()", f"step {loop.member.step + 1}", reason, "move it there")
        if self._is_kept(optimizer):
            main_tasks.before_update()
            if not loop.is_catching_up:
                _check_squares(optimizer, loop.member.step + 1)
                if (step := loop.status.present_step) is not None and not step._is_finite:
                    self._refuse_nonfinite(optimizer, step, options)
        self._was_noting_numbers.append(loop.replay.numbers.is_active)
        loop.replay.numbers.is_active = False  # optimizers ask for the step count of each parameter
        if not loop.replay.is_on:
            loop.checks.unused_gradients.note_update()
            loop.ranks.note_update()
        elif self._is_kept(optimizer):
            self._replay_update(optimizer)
            if self.steps_by_closure and options.get("closure"):
                options["closure"] = partial(self._replay_closure, optimizer, options["closure"])
        loop.engine.before_optimizer(optimizer)

    def _refuse_nonfinite(self, optimizer: torch.optim.Optimizer, step: StepState, options: dict[str, Any]) -> None:
        """Raise NumericsError if an optimizer would apply a gradient that isn't finite, and so spoil the state."""
        has_scaler = hasattr(optimizer, "found_inf") or "grad_scaler" in options  # a fused one skips the step itself
        if this_worker.is_unedited or has_scaler or options.get("closure"):
            return
        gradients = (parameter.grad for group in optimizer.param_groups for parameter in group["params"])
        if not all(is_finite(gradient) for gradient in gradients if gradient is not None):
            self._loop.buffers.adopt(step._earlier_buffers)
            raise NumericsError(NOT_FINITE.format(step=step.number))

    def _replay_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Keep an optimizer from changing weights in a replay; a replacement gets the survivors' updated ones."""
        self._loop.ranks.replay_update(optimizer)
        self._loop.replayed.before_optimizer(optimizer)

    def _replay_closure(self, optimizer: torch.optim.Optimizer, closure: Callable[[], Any]) -> Any:
        """Call an optimizer's closure in a replay, where hooks may read the gradients, and then hide those again.

        A replacement may get the true weights within the closure, or join the job.
        """
        loop = self._loop
        were_hidden = loop.replayed.show_gradients()
        loss = closure()
        if loop.replay.is_on and (were_hidden or loop.ranks.is_live):
            self._replay_update(optimizer)
        return loss

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Record a registered optimizer's step, and pass the new state to the main worker's replacement, if any."""
        loop = self._loop
        if self._was_noting_numbers and self._was_noting_numbers.pop():
            loop.replay.numbers.is_active = True
        loop.replayed.show_gradients()
        if self._is_kept(optimizer):
            loop.status.last_stepped = loop.member.step + 1
            if not loop.status.is_computing:
                loop.running.end()
            loop.replayed.unfinished.note_update()
            as_successor.wait_for_state(loop.replay)
            main_tasks.pass_point("optimizer.step")

    def _is_kept(self, optimizer: torch.optim.Optimizer) -> bool:
        return any(optimizer is kept for kept in self._loop.kept.optimizers)


def _check_squares(optimizer: torch.optim.Optimizer, step: int) -> None:
    """Raise ConfigError if an optimizer that `measures` in this step finds a negative gradient.

    It needs squared gradients. Only a pipeline squares them for it; here the script must have done so.
    """
    measures: Any = getattr(optimizer, "measures", None)
    if not callable(measures) or not measures(step):
        return
    gradients: list[Any] = [parameter.grad for group in optimizer.param_groups for parameter in group["params"]]
    for gradient in (gradient for gradient in gradients if gradient is not None):
        if (gradient.to_local() if is_sharded(gradient) else gradient).lt(0).any():
            why = (
                f"needs squared gradients per sample in step {step}, which only a pipeline gives it: "
                "see docs/continual.md for EWC in other jobs"
            )
            raise ConfigError("optimizer", type(optimizer).__name__, why)
