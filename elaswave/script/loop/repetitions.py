"""Spares an unedited script of the Trainer or Lightning the repeated batches that torchrun doesn't have."""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import torch

from elaswave.base.device import CPU
from elaswave.launch.worker.exit_report import this_worker
from elaswave.state.numerics.sums import Sums

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

RETAINED_MAX = 1 << 28  # elements of the gradients of a rank's batches in a step, which it keeps until the scales fit
RESCALED = (
    "the loop's body runs again for step {step}, as the gradients are too large or too small for the scales of their "
    "exact sums. What it counts is undone, but what it prints appears twice; see docs/limits.md"
)
CHECKS_DETERMINISM = (
    "{cause}, so a few batches are computed twice, to check that another worker could take them over. What they count "
    "is undone, but what they print appears twice; see docs/parity.md#batches-that-are-computed-twice"
)


class Repetitions:
    """Decides whether a framework's step computes each batch only once. All workers find the same."""

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._checking_ids: Sequence[str] = ()  # the workers that have agreed on a determinism check
        self.last_paths_of_hooks = set[str]()  # variables that only hooks changed, in the last recorded step
        self.owes_determinism_check = False  # it was deferred, so even a lone survivor makes it
        self._have_iterators_moved: Callable[[], bool] = bool  # `bool()` is False: no iterator is watched

    @property
    def are_avoided(self) -> bool:
        """Whether each rank has a worker, none of these is new, and the user has not asked for rechecks.

        A sharded job on devices keeps its checks: it runs ahead of its snapshots only if its kernels repeat their bits.
        """
        loop = self._loop
        if not loop.engine.computes_alone and loop.member.device != CPU:
            return False
        if not (this_worker.is_unedited and loop.ranks.takeover.is_on):
            return False
        referee = loop.rechecks.referee
        is_checked = (referee.is_asked_for and referee.share > 0) or referee.docket.newcomers_in(loop.member.step + 1)
        return len(loop.workers.ids) == loop.kind.world_size and not is_checked

    @property
    def defers_determinism_check(self) -> bool:
        """Whether the determinism check waits until a batch has to be repeated or taken over."""
        return self.are_avoided and self._checking_ids != self._loop.workers.ids

    def begin_pass(self, step: int) -> None:
        """Note whether the determinism check is deferred. If it was due, watch the script's iterators in its place."""
        loop = self._loop
        is_deferred = self.defers_determinism_check
        self.owes_determinism_check = (
            self.owes_determinism_check or is_deferred
        ) and not loop.gradients.is_determinism_checked
        # The check is due in steps 1, 2, 4, 8 and so on. In others, `bool` serves as a function that returns False.
        self._have_iterators_moved = loop.script.watch_iterators() if is_deferred and step.bit_count() == 1 else bool
        if this_worker.is_unedited and loop.ranks.takeover.is_on and loop.must_check_determinism:
            self._tell_of_check()

    def _tell_of_check(self) -> None:
        """Tell once that a healthy job repeats batches, although the user has not asked for that."""
        loop = self._loop
        if self.are_avoided:
            cause = "the script's batches change its variables"
        elif not loop.engine.computes_alone and loop.member.device != CPU:
            cause = "the model is sharded on accelerators"
        else:
            return
        loop.hints.tell_any_script("determinism check", CHECKS_DETERMINISM.format(cause=cause))

    def report(self) -> bool:
        """Return whether this worker's batches have changed variables or advanced an iterator; see `learn`."""
        return self._loop.ranks.batch_changes.may_be_carried() or self._have_iterators_moved()

    def ask_for_determinism_check(self) -> None:
        """Stop deferring the determinism check. All workers call this."""
        self._checking_ids = self._loop.workers.ids

    def learn(self, have_changed_variables: Sequence[bool]) -> None:
        """Stop deferring the determinism check if some worker's batches change variables, which the next may read.

        Survivors can't take over such batches, and the script can fall back only in its first steps.
        """
        self._checking_ids = self._loop.workers.ids if any(have_changed_variables) else ()


class RetainedGradients:
    """The gradients of this worker's batches, kept so that other scales need no further computation."""

    def __init__(self) -> None:
        self._batches = list[tuple[float, list[torch.Tensor | None]]]()

    def add(self, sums: Sums, weight: float) -> None:
        """Hold on to the present gradients, which enter the sums with this weight."""
        self._batches.append((weight, [parameter.grad for parameter in sums.parameters]))

    def sum_again(self, sums: Sums, num_batches: int) -> None:
        """Begin the sums of a step with so many batches anew, and add the kept gradients."""
        sums.begin(num_batches)
        for number, (weight, gradients) in enumerate(self._batches, 1):
            sums.prepare_batch()
            for parameter, gradient in zip(sums.parameters, gradients, strict=True):
                parameter.grad = gradient
            sums.accumulate(weight, is_last=number == len(self._batches), may_overwrite=False)
