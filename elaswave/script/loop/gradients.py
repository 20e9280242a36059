"""The gradient sums of the objects that a script keeps, and the proof that a batch repeats its bits."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import nn

from elaswave.base.device import PendingRead
from elaswave.config import Numerics
from elaswave.errors import NotElastic
from elaswave.script.kept import Kept, is_sharded
from elaswave.script.loop.data_flow import DataFlow, find_carried_state
from elaswave.script.variables.changes import format_paths
from elaswave.state.numerics.digests import Digests, flat
from elaswave.state.numerics.sums import Sums
from elaswave.state.numerics.sums_by_dtype import make_sums

NARROWED = "narrowed_sums"  # key in the states and positions of a run whose exact sums did not fit in memory
CARRY_NOTHING = (
    "Carry nothing from one batch to the next: make a counter a buffer; make generators before the training; join two "
    "loaders in one data set; in your own loop, use step.batch_number, and fill a pool from step.collected"
)


class Gradients:
    """Gradient sums over the steps of a job, for the parameters of kept objects.

    Attributes:
        is_proven: a batch that was computed twice has given the same gradients.
        is_first_of_proof: the script computes it for the first time.
        carried_values: paths of the script's values that this batch has changed again the second time.
    """

    def __init__(self, kept: Kept, numerics: Numerics) -> None:
        self._kept = kept
        self._numerics = numerics
        self._is_narrowed = False
        self.is_noisy = False  # a proof has failed on a device, here or on another worker
        self.is_proven = False
        self.is_first_of_proof = False
        self.carried_values: Sequence[str] = ()
        self._sums: Sums | None = None
        self._scales: dict[int, int] = {}
        self._first_digests: Digests | None = None
        self._second_digests: Digests | None = None
        self._batch_digests: Digests | None = None
        self._num_parts = 0
        self._flows: list[DataFlow] = []  # of the two computations, once there is noise

    @property
    def numerics(self) -> Numerics:
        """Those of the sums, which may be narrower than the setting."""
        return self._numerics

    def narrow(self) -> None:
        """Take compact sums in place of exact ones, for the rest of the run."""
        if self._numerics is Numerics.EXACT:
            self._numerics = Numerics.COMPACT
            self._is_narrowed = True
            self.resume(self.exponents)

    def marks(self) -> dict[str, bool]:
        """For a state or a position, from which a new worker or a later run calls `adopt_marks`."""
        return {NARROWED: True} if self._is_narrowed else {}

    def adopt_marks(self, saved: Mapping[str, Any]) -> None:
        if saved.get(NARROWED):
            self.narrow()

    @property
    def exponents(self) -> list[int]:
        """Exponents of the scales for the next step; of all parameters, as frozen ones may be unfrozen."""
        self._remember_scales()
        return [self._scales.get(id(parameter), 0) for parameter in self._kept.summed_parameters()]

    def fits(self, exponents: Sequence[int]) -> bool:
        """Older checkpoints have none for parameters outside of the optimizers."""
        return len(exponents) in (len(self._kept.parameters()), len(self._kept.summed_parameters()))

    def resume(self, exponents: Sequence[int]) -> None:
        """A script may have frozen other parameters outside of its optimizers since, which come last."""
        self._sums = None
        self._scales = dict(zip(map(id, self._kept.summed_parameters()), exponents, strict=False))

    def _remember_scales(self) -> None:
        if self._sums is not None:
            self._scales |= zip(map(id, self._sums.parameters), self._sums.exponents, strict=True)

    def open(self) -> Sums:
        """Sums for the parameters that are trained now, with their known scales."""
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
        """With the present scales; false if the batches must be computed again for that. Raises PeerLost."""
        return False

    @property
    def have_begun_overlap(self) -> bool:
        """Whether the backward pass has begun to reduce some."""
        return self._sums is not None and self._sums.has_begun_overlap

    def _make_sums(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
        return make_sums(self._numerics, parameters, exponents)

    # -- digests of a batch, to compare with those of another worker ---------------------------------------------

    def begin_batch(self, *, is_compared: bool) -> None:
        self._batch_digests = Digests() if is_compared else None
        self._num_parts = 0

    def add_to_batch_digest(self, gradients: torch.Tensor) -> None:
        """Gradients that are summed while backward runs, and so are gone at its end; they come in the same order."""
        if self._batch_digests is not None:
            self._num_parts += 1
            self._batch_digests.add("", None, {f"part {self._num_parts}": flat(gradients)})

    def end_batch(self, weight: float) -> Digests | None:
        """If the batch is compared: its `total` is that of all its gradients, before they are weighted."""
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
        for parameter in self._sums.parameters:
            parameter.grad = None

    # -- the proof that a batch repeats its bits -------------------------------------------------------------------

    def record_flow(self, place_in_script: Callable[[], str]) -> AbstractContextManager[None] | None:
        """Around each of the two computations; None while their digests tell enough."""
        if not self.is_noisy:
            return None
        earlier = [] if self._first_digests is None else self._flows[-1:]
        self._flows = [*earlier, DataFlow(place_in_script)]
        return self._flows[-1].recording()

    def tolerate_noise(self) -> None:
        """In place of `check_proof`; raises ConfigError only if the computations were recorded, and state differed."""
        is_recorded = len(self._flows) == 2 and self._second_digests is not None
        entry = find_carried_state(*self._flows) if is_recorded else ""
        self.is_noisy = True
        self.forget_proof()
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

    def prove(self, *, defers: bool = False) -> None:
        """Compare with the first computation, if any; only in `check_proof` if it `defers`, or on a device."""
        if self._first_digests is None or self._second_digests is not None:
            return
        assert self._sums is not None
        self._second_digests = _digests(self._sums.parameters)
        self.is_proven = True
        if not (defers or self.pending_reads()):
            self.check_proof()

    @property
    def has_failed_proof(self) -> bool:
        return (
            self._first_digests is not None
            and self._second_digests is not None
            and self._first_digests.results() != self._second_digests.results()
        )

    def forget_proof(self) -> None:
        self._flows = []
        self._first_digests = None
        self._second_digests = None

    def pending_reads(self) -> list[PendingRead]:
        return (
            [*self._first_digests.pending_reads(), *self._second_digests.pending_reads()]
            if self._first_digests and self._second_digests
            else []
        )

    def check_proof(self) -> None:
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
        if not self.carried_values:
            return ""
        return f". The batch changes {format_paths(self.carried_values)}, which the next one may read"

    def describe_noise(self, step: int) -> str:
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
    """Digest of each parameter's gradient, by index; none if it has no gradient."""
    digests = Digests()
    for index, gradient in _gradients_of(parameters):
        digests.add(index, None, {"": gradient})
    return digests


def _gradients_of(parameters: Sequence[nn.Parameter]) -> Iterator[tuple[int, torch.Tensor]]:
    for index, parameter in enumerate(parameters):
        if parameter.grad is not None and not is_sharded(parameter):  # see the sums
            yield index, flat(parameter.grad)
