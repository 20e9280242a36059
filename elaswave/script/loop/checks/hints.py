"""Lines for the user where a loop runs on, but probably not as its author means it. Each is told once."""

from typing import Any, ClassVar

from elaswave.base.log import Notices
from elaswave.config import Numerics
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.status import LoopStatus
from elaswave.script.variables.losses import Loss, refuse
from elaswave.script.variables.script import Script
from elaswave.state.numerics.scales import coarse_sums_warning
from elaswave.state.placeholders import is_sharded

LOOP_PACKAGES = ("elaswave.engines.loop.", "elaswave.script.")  # their frames lie between a script's and a step's
BUFFERS_OF_FIRST = Loss(
    "the script has set broadcast_buffers=False, but after each step every rank gets rank 0's {}",
    "Leave that option out",
)
ONE_OF_SEVERAL = Loss(
    "forward() changes the buffers {} in every batch, but a step would keep only the change by its first batch",
    'Say how to combine the batches: job.keep(model, buffers={"NAME": "mean"}), or "sum" for a count, or "first"',
)
ONE_OF_ACCUMULATED = ONE_OF_SEVERAL._replace(remedy="Don't accumulate gradients")


class Hints:
    """Warns once per topic, on the main worker, where a loop probably doesn't do what its author means.

    Most hints are only for scripts that call `job.steps` themselves, as the remedies are for these.
    """

    expects_own_buffers: ClassVar[bool] = False  # the script has told DDP not to broadcast its buffers

    def __init__(self, kept: KeptObjects, script: Script, status: LoopStatus) -> None:
        """Set up the one-time warnings about likely mistakes in the user's training loop."""
        self._kept = kept
        self._script = script
        self._status = status
        self.notices = Notices()  # of this worker; also for topics that the main one may not come across
        self.is_for_script = True

    def begin_loop(self) -> None:
        """Find out whether the script calls `job.steps` itself, or an adapter does so for it."""
        modules = (frame.f_globals.get("__name__", "") for frame in self._script.frames())
        caller = next((module for module in modules if not module.startswith((*LOOP_PACKAGES, "elaswave.job"))), "")
        self.is_for_script = not caller.startswith("elaswave.")

    def is_due(self, topic: str) -> bool:
        """Return whether `tell` would warn of this topic, so that a caller can skip a costly check otherwise."""
        return self.is_for_script and self.notices.is_due(topic) and self._status.is_main

    def tell(self, topic: str, text: str) -> None:
        """Warn once of a topic, if the script calls `job.steps` itself."""
        if self.is_for_script:
            self.tell_any_script(topic, text)

    def tell_any_script(self, topic: str, text: str) -> None:
        """Warn once of a topic, also if a framework runs the script's loop."""
        if self._status.is_main:
            self.notices.tell(topic, text)

    def tell_of_coarse_sums(self, numerics: Numerics, num_batches: int) -> None:
        """Warn if a step has so many batches that compact gradient sums keep too few bits."""
        if numerics is Numerics.COMPACT and (text := coarse_sums_warning(num_batches)):
            self.tell_any_script("compact", text)

    def tell_of_idle_workers(self, workers: int, batches: int) -> None:
        if batches < workers:
            text = (
                f"{workers - batches} of {workers} workers have nothing to compute, as a step has {batches} of the "
                f"loader's batches: give job.steps(..., batches_per_step={workers}) or more"
            )
            self.tell("idle", text)

    def refuse_lost_buffers(self, buffers: Buffers, num_batches: int, ranks: int) -> None:
        """Refuse buffers that every forward pass changes, if a step keeps fewer of these changes than DDP would."""
        refs = buffers.changing_without_rule
        name_of = self._kept.name_of_buffer
        may_lose = self._script.may_lose
        if self.expects_own_buffers and ranks > 1:
            refuse(BUFFERS_OF_FIRST, map(name_of, (*refs, *buffers.moved_statistics)), may_lose)
        if num_batches > ranks:
            loss = ONE_OF_SEVERAL if self.is_for_script else ONE_OF_ACCUMULATED
            refuse(loss, map(name_of, refs), may_lose)

    def finds_nonfinite(self, step: int) -> bool:
        """Return whether a weight is NaN or infinite after a step, and warn of that."""
        name = next((name for name, weight in self._kept.named_parameters().items() if not is_finite(weight)), None)
        if name is not None:
            text = f"{name.partition('.')[2]} is nan or infinite after step {step}; all checkpoints stay from now on"
            self.tell_any_script("nan", text)
        return name is not None


def is_finite(tensor: Any) -> bool:
    """Return whether this worker's part of a tensor has no NaN and no infinity."""
    local = tensor.to_local() if is_sharded(tensor) else tensor
    return bool((local.coalesce().values() if local.is_sparse else local).isfinite().all())
