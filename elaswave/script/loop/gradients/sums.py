"""The gradient sums of the objects that a script keeps, and the determinism check of a batch.

That check computes a batch twice, and compares the bits of its gradients.

Each worker checks its first batch in steps 1, 2, 4, 8 and so on, unless it is the only worker. The second computation's
changes to the script's variables are undone, so only `enumerate(step)`, output and files show that batch twice. On a
GPU, the job first warns, and `checks.data_flow` then tells carried state from a kernel's noise.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn

from elaswave.base.device_copies import PendingRead
from elaswave.config import Numerics
from elaswave.errors import NotElastic
from elaswave.script.kept import KeptObjects, clear_gradients
from elaswave.script.loop.checks.data_flow import DataFlow, find_carried_state
from elaswave.script.variables.changes import format_paths
from elaswave.state.numerics.digests import Digests, flat
from elaswave.state.numerics.sums import Sums
from elaswave.state.numerics.sums_by_dtype import make_sums
from elaswave.state.placeholders import is_sharded

RETAINED_MAX = 1 << 28  # elements of the gradients of a rank's batches in a step, which it keeps until the scales fit
NARROWED = "narrowed_sums"  # key in the states and positions of a run whose exact sums did not fit in memory
CARRY_NOTHING = (
    "Carry nothing from one batch to the next: make a counter a buffer; make generators before the training; join two "
    "loaders in one data set; in your own loop, use step.batch_number, and fill a pool from step.collected"
)


class Gradients:
    """Gradient sums over the steps of a job, for the parameters of kept objects.

    Attributes:
        numerics: the numerics of the sums, which may be narrower than the setting.
        is_determinism_checked: a batch that was computed twice has given the same gradients.
        is_first_of_two: the script computes the batch of that determinism check for the first time.
        carried_values: paths of the script's values that this batch has changed again the second time.
    """

    def __init__(self, kept: KeptObjects, numerics: Numerics) -> None:
        """Set up gradient accumulation for the registered models, and the check that gradients are reproducible."""
        self._kept = kept
        self.numerics = numerics
        self._is_narrowed = False
        self.is_noisy = False  # a check has failed on a device, here or on another worker
        self.is_determinism_checked = False
        self.is_first_of_two = False
        self.carried_values: Sequence[str] = ()
        self._sums: Sums | None = None
        self._scales: dict[int, int] = {}
        self._first_digests: Digests | None = None
        self._second_digests: Digests | None = None
        self._batch_digests: Digests | None = None
        self._num_parts = 0
        self._flows: list[DataFlow] = []  # the operations of the check's two computations; recorded only if `is_noisy`

    def narrow(self) -> None:
        """Switch from exact gradient accumulation to the compact kind, which needs less memory, from now on."""
        if self.numerics is Numerics.EXACT:
            self.numerics = Numerics.COMPACT
            self._is_narrowed = True
            self.resume(self.exponents)

    def marks(self) -> dict[str, bool]:
        """Return the entry for a state or a position that says that the sums were narrowed, if they were.

        A new worker or a later run gives it to `adopt_marks`.
        """
        return {NARROWED: True} if self._is_narrowed else {}

    def adopt_marks(self, saved: Mapping[str, Any]) -> None:
        """Switch to compact sums if the run of a saved state or position had done so; see `marks`."""
        if saved.get(NARROWED):
            self.narrow()

    @property
    def exponents(self) -> list[int]:
        """The exponents by which each parameter's gradients are scaled in the next step's sums.

        Frozen parameters are included, as they may be unfrozen.
        """
        self._remember_scales()
        return [self._scales.get(id(parameter), 0) for parameter in self._kept.summed_parameters()]

    def fits(self, exponents: Sequence[int]) -> bool:
        """Return whether saved exponents are as many as this script's parameters.

        Older checkpoints have none for parameters outside of the optimizers.
        """
        return len(exponents) in (len(self._kept.parameters()), len(self._kept.summed_parameters()))

    def resume(self, exponents: Sequence[int]) -> None:
        """Continue with saved exponents of the scales.

        Their number may differ: a script may have frozen other parameters outside of its optimizers since, which come
        last.
        """
        self._sums = None
        self._scales = dict(zip(map(id, self._kept.summed_parameters()), exponents, strict=False))

    def _remember_scales(self) -> None:
        """Copy the scale exponents out of the present sums, so that they outlast a change of the trained parameters."""
        if self._sums is not None:
            self._scales |= zip(map(id, self._sums.parameters), self._sums.exponents, strict=True)

    def open(self) -> Sums:
        """Return the accumulator for the gradients of the parameters that are trained now.

        If those have changed, a new one is made, with the scales that are known.
        """
        wanted = [parameter for parameter in self._kept.summed_parameters() if parameter.requires_grad]
        if self._sums is None or list(map(id, self._sums.parameters)) != list(map(id, wanted)):
            self._remember_scales()
            exponents = [self._scales.get(id(parameter), 0) for parameter in wanted]
            self._sums = self._make_sums(wanted, exponents)
        return self._sums

    @property
    def are_retained(self) -> bool:
        """Whether no batch has to be computed again if the scales don't fit, as the sums keep what they have added."""
        return False

    def sum_again(self) -> bool:
        """Sum the retained gradients again with the present scales.

        Returns False if the batches must be computed again for that. Raises PeerLost.
        """
        return False

    @property
    def have_begun_overlap(self) -> bool:
        """Whether the backward pass has begun to reduce some gradients."""
        return self._sums is not None and self._sums.has_begun_overlap

    def _make_sums(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
        return make_sums(self.numerics, parameters, exponents)

    # -- digests of a batch, to compare with those of another worker ---------------------------------------------

    def begin_batch(self, *, is_compared: bool) -> None:
        """Start a batch. If it `is_compared` with another computation of it, digests of its gradients are taken."""
        self._batch_digests = Digests() if is_compared else None
        self._num_parts = 0

    def add_to_batch_digest(self, gradients: torch.Tensor) -> None:
        """Add gradients to the digest of a compared batch while backward runs, as they are summed and gone at its end.

        They come in the same order in every computation.
        """
        if self._batch_digests is not None:
            self._num_parts += 1
            self._batch_digests.add("", None, {f"part {self._num_parts}": flat(gradients)})

    def end_batch(self, weight: float) -> Digests | None:
        """Return hashes of a batch's gradients if another computation of it is compared with them; otherwise None.

        Their `total` covers the batch's weight, and all its gradients before they are weighted.
        """
        digests = self._batch_digests
        self._batch_digests = None
        if digests is not None:
            assert self._sums is not None
            digests.add("", None, {str(index): gradient for index, gradient in _gradients_of(self._sums.parameters)})
            digests.note("", hash(weight))
        return digests

    def discard(self) -> None:
        """Remove the gradients of a batch that doesn't count."""
        assert self._sums is not None
        clear_gradients(self._sums.parameters)

    # -- the check that a batch repeats its bits -------------------------------------------------------------------

    @property
    def probes_injection(self) -> bool:
        """Whether the check looks for injected gradients instead, which needs no reproducible kernels."""
        return False

    def record_flow(self, place_in_script: Callable[[], str]) -> AbstractContextManager[None] | None:
        """Return a context that records torch's operations, to explain why a batch computed twice gives two results.

        Returns None until such a mismatch has been seen, as hashes are enough until then.
        """
        if not self.is_noisy:
            return None
        earlier = [] if self._first_digests is None else self._flows[-1:]
        self._flows = [*earlier, DataFlow(place_in_script)]
        return self._flows[-1].recording()

    def tolerate_noise(self) -> None:
        """Accept that a batch computed twice gives different gradients, as kernels may be nondeterministic.

        Raises ConfigError only if both were recorded, and state from outside of the batch has made them differ.
        """
        is_recorded = len(self._flows) == 2 and self._second_digests is not None
        entry = find_carried_state(*self._flows) if is_recorded else ""
        self.is_noisy = True
        self.forget_determinism_check()
        if entry:
            reason = (
                "gets other inputs when the same batch is computed twice, so results would depend on which worker "
                f"computes what{self._changes}"
            )
            raise NotElastic("an operation", entry, reason, CARRY_NOTHING)

    def remember_first_computation(self) -> None:
        """Store digests of the gradients after the first computation of a batch, and remove the gradients."""
        assert self._sums is not None
        self._first_digests = _digests(self._sums.parameters)
        self._second_digests = None
        self.discard()

    def compare_computations(self, *, defers: bool = False) -> None:
        """Compare a batch's gradients with those of its first computation, if there was one.

        If it `defers`, or on a device, only the digests are taken, and `refuse_if_nondeterministic` compares them.
        """
        if self._first_digests is None or self._second_digests is not None:
            return
        assert self._sums is not None
        self._second_digests = _digests(self._sums.parameters)
        self.is_determinism_checked = True
        if not (defers or self.pending_reads()):
            self.refuse_if_nondeterministic()

    @property
    def has_failed_determinism_check(self) -> bool:
        """Whether the determinism check has computed a batch twice, and got different gradients."""
        return (
            self._first_digests is not None
            and self._second_digests is not None
            and self._first_digests.results() != self._second_digests.results()
        )

    def forget_determinism_check(self) -> None:
        """Drop the digests and recordings of the determinism check, without comparing them."""
        self._flows = []
        self._first_digests = None
        self._second_digests = None

    def pending_reads(self) -> list[PendingRead]:
        """Return the device reads that the determinism check needs, once it has digests of both computations."""
        return (
            [*self._first_digests.pending_reads(), *self._second_digests.pending_reads()]
            if self._first_digests and self._second_digests
            else []
        )

    def refuse_if_nondeterministic(self) -> None:
        """Raise ConfigError if both computations have given different gradients; it names the parameter."""
        if self._first_digests is None or self._second_digests is None:
            return
        assert self._sums is not None
        first = self._first_digests.results()
        second = self._second_digests.results()
        self._first_digests = None
        self._second_digests = None
        for index, parameter in enumerate(self._sums.parameters):
            if first.get(index) != second.get(index):
                raise self._refuse(parameter)

    @property
    def _changes(self) -> str:
        """A sentence for messages that names the script's values that the batch changes; empty if there are none."""
        if not self.carried_values:
            return ""
        return f". The batch changes {format_paths(self.carried_values)}, which the next one may read"

    def describe_noise(self, step: int) -> str:
        """Return the message that the determinism check has failed in a step, and that the job continues anyway."""
        return (
            f"in step {step}, two computations of a batch gave different gradients. The job continues, but its "
            "results are not bitwise reproducible. Probably a kernel adds atomically, as fused experts do"
            f"{self._changes}. If the next batch shows that it depends on the one before it, the script is refused: "
            "see docs/loop.md#what-raises-an-error"
        )

    def _refuse(self, parameter: nn.Parameter) -> NotElastic:
        reason = (
            "has different gradients when the same batch is computed twice, so results would depend on which worker "
            f"computes what{self._changes}"
        )
        remedy = (
            f"{CARRY_NOTHING}. Or a kernel is not deterministic; or this processor is faulty, which elaswave doctor "
            "--burn-in 600 tests"
        )
        name = self._kept.names_by_id().get(id(parameter), str(tuple(parameter.shape)))
        return NotElastic("model", name, reason, remedy)


def _digests(parameters: Sequence[nn.Parameter]) -> Digests:
    """Return a digest of each parameter's gradient, by index. A parameter without a gradient has none."""
    digests = Digests()
    for index, gradient in _gradients_of(parameters):
        digests.add(index, None, {"": gradient})
    return digests


def _gradients_of(parameters: Sequence[nn.Parameter]) -> Iterator[tuple[int, torch.Tensor]]:
    for index, parameter in enumerate(parameters):
        if parameter.grad is not None and not is_sharded(parameter):  # for shards, see `add_to_batch_digest`
            yield index, flat(parameter.grad)
