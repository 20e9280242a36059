"""True answers for the collectives of a round whose batches are computed one after another.

A rank's batch may gather before the next one has begun. So the round is computed in passes. A collective is answered
with the values of the pass before, and a pass counts if every answer that it got has turned out to be right. Each pass
settles at least one further collective, and two passes do unless a gathered value depends on an earlier gather.

In the first pass, the answer is a guess: the other ranks' values of the step before, or else the batch's own.
Collectives in a backward pass depend on earlier ones. An adapter may leave out the backward pass of the first pass, so
with a framework that gathers metrics in every batch, a step costs a second forward pass.

What the script's own code has computed from guesses is restored, and of each round it sees one batch. For that, its
variables are noted before each step of a framework's loop or of a sharded model, if its own code calls a
collective in a batch.
"""

import hashlib
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from elaswave.errors import NotElastic
from elaswave.script.assigned import assigned
from elaswave.state import state_copies, states

CERTAIN = "certain"  # in place of the digest of an answer that was no guess
UNEQUAL_CALLS = "is called by rank {}, but not at that place by rank {}"

Combine = Callable[[list[Any]], Any]
"""A function that makes one value of those of all ranks, such as their sum, so that they needn't be kept."""


class Call(NamedTuple):
    """One rank's call of a collective. `answer` is a digest of what it got, and empty if it got nothing."""

    name: str
    value: Any
    answer: str


class Report(NamedTuple):
    """The calls of one rank's batch in a pass. It has no result unless it has `finished`."""

    calls: Sequence[Call]
    finished: bool
    result: Any = None


class Result(NamedTuple):
    """The result of a collective: its name, and the values by rank, or the one value that a `Combine` made of them."""

    name: str
    values: Sequence[Any]


class KnownResults(NamedTuple):
    """The results of a round's collectives. The first `num_certain` are certain, and the others serve as guesses."""

    results: Sequence[Result] = ()
    num_certain: int = 0
    is_final: bool = False

    def with_result(self, result: Result) -> KnownResults:
        """Return this knowledge with a certain result for the first collective that had none."""
        index = self.num_certain
        return KnownResults([*self.results[:index], result, *self.results[index + 1 :]], num_certain=index + 1)


def copy_of(value: Any) -> Any:
    """Return a copy of a value with its tensors cloned.

    Collectives write into the tensors that they are given, and scripts into those that they get.
    """
    return state_copies.copy_state(value, torch.clone)


def _digest_of(values: Sequence[Any]) -> str:
    return hashlib.sha256((states.as_text(list(values), sys.maxsize) or repr(values)).encode()).hexdigest()


def _layout_of(value: Any) -> list[Any]:
    return [(leaf.shape, leaf.dtype) for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def after_pass(reports: Sequence[Report]) -> KnownResults:
    """Return the results of the collectives in one micro-batch per rank, from the inputs that each rank has recorded.

    The ranks ran one after another, with guessed results. A result is certain if all guesses before it were right on
    every rank, and the return value says how many are.
    """
    by_call = [*zip(*(report.calls for report in reports), strict=False)]
    results = [Result(calls[0].name, [call.value for call in calls]) for calls in by_call]
    for index, calls in enumerate(by_call):
        _check_same_call(reports, index)
        guesses = {call.answer for call in calls} - {CERTAIN}
        if guesses and guesses != {_digest_of(results[index].values)}:
            return KnownResults(
                results, index + 1
            )  # this call's inputs were right, but later ones follow a wrong guess
    _check_same_call(reports, len(results))
    return KnownResults(results, len(results), is_final=all(report.finished for report in reports))


def _check_same_call(reports: Sequence[Report], index: int) -> None:
    """Raise NotElastic if a rank calls another collective at this index, or has finished without calling one."""
    names = {rank: report.calls[index].name for rank, report in enumerate(reports) if index < len(report.calls)}
    caller = min(names, default=None)
    for rank, report in enumerate(reports if caller is not None else ()):
        if (rank in names or report.finished) and names.get(rank) != names[caller or 0]:
            raise NotElastic(
                "a collective", names[caller or 0], UNEQUAL_CALLS.format(caller, rank), "every rank must call it"
            )


class _Unanswered(BaseException):
    """Ends an attempt; no handler of the script may take it for an error."""


class SpeculativeBatch:
    """One rank's batch in a pass, whose collectives are answered with known results or with guesses."""

    def __init__(self, rank: int, ranks: int, knowledge: KnownResults) -> None:
        """Begin one computation of a rank's batch, whose collectives return known results (`knowledge`) or guesses."""
        self._rank = rank
        self._ranks = ranks
        self.knowledge = knowledge
        self.calls = list[Call]()
        self._may_guess = True

    def run(self, compute: Callable[[], Any]) -> Report:
        """Run a rank's batch by `compute`, and return the collectives that it has called, with its result.

        The report is unfinished if a collective had no known result, or after an error that a guessed result may have
        caused.
        """
        try:
            return Report(self.calls, True, compute())
        except _Unanswered:
            pass
        except Exception:
            # Beyond the certain results a guess may be the cause, which the next pass shows.
            if len(self.calls) <= self.knowledge.num_certain:
                raise
        return Report(self.calls, False)

    def without_guesses(self) -> AbstractContextManager[None]:
        """End the attempt at a collective without a certain result in this context, in place of guessing.

        This is for collectives before the batch's work, which a guess would waste.
        """
        return assigned(self, _may_guess=False)

    def gather(self, name: str, value: Any) -> list[Any]:
        """Emulate an all-gather: record this rank's value, and return all ranks' values if known, or else a guess.

        For a certain result whose values are combined, the list has only that one.
        """
        index = len(self.calls)
        results = self.knowledge.results
        known = results[index] if index < len(results) and results[index].name == name else None
        if known is not None and index < self.knowledge.num_certain:
            values = known.values
            if len(values) < self._ranks:
                # After a failure another rank may lack the result, and then needs this rank's own value.
                self.calls.append(Call(name, copy_of(value), CERTAIN))
                return [*values]
            self.calls.append(Call(name, values[self._rank], CERTAIN))
        elif self._may_guess:
            values = self._guess(copy_of(value), known)
            self.calls.append(Call(name, values[self._rank], _digest_of(values)))
        else:
            self.calls.append(Call(name, copy_of(value), ""))
            raise _Unanswered
        return [value if rank == self._rank else copy_of(other) for rank, other in enumerate(values)]

    def _guess(self, own_value: Any, known: Result | None) -> list[Any]:
        """Return guessed values of all ranks: their earlier ones.

        This rank's value stands in for one that is unknown, or whose shapes or dtypes differ from it.
        """
        earlier = [own_value] * self._ranks if known is None or len(known.values) < self._ranks else known.values
        layout = _layout_of(own_value)
        return [
            own_value if rank == self._rank or _layout_of(value) != layout else value
            for rank, value in enumerate(earlier)
        ]
