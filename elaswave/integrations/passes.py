"""True answers for the collectives of a round whose batches are computed one after another.

A rank's batch may gather before the next one has begun. So the round is computed in passes. A collective is answered
with the values of the pass before, and a pass counts if every answer that it got has turned out to be right. Each pass
settles at least one further collective, and two passes do unless a gathered value depends on an earlier gather.
"""

import hashlib
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from elaswave.errors import ConfigError
from elaswave.state import states

UNEQUAL_CALLS = "is called in an evaluation by rank {}, but not at that place by rank {}; every rank must call it"


class Call(NamedTuple):
    """Of a collective by one rank; `answer` is a digest of what it got, and empty if it got nothing."""

    name: str
    value: Any
    answer: str


class Report(NamedTuple):
    """Of one rank's batch in a pass; it has no result unless it has `finished`."""

    calls: Sequence[Call]
    finished: bool
    result: Any = None


class Knowledge(NamedTuple):
    """The reports of the last pass, by rank. The values of their first `settled` calls are certain."""

    reports: Sequence[Report] = ()
    settled: int = 0
    is_final: bool = False


def copy_of(value: Any) -> Any:
    """Collectives write into the tensors that they are given, and scripts into those that they get."""
    return states.copy_state(value, torch.clone)


def _digest_of(values: Sequence[Any]) -> str:
    return hashlib.sha256((states.as_text(list(values), sys.maxsize) or repr(values)).encode()).hexdigest()


def _layout_of(value: Any) -> list[Any]:
    return [(leaf.shape, leaf.dtype) for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def after_pass(before: Knowledge, reports: Sequence[Report]) -> Knowledge:
    """A call is settled if all calls before it were answered rightly on every rank."""
    settled = 0
    while all(settled < len(report.calls) for report in reports):
        calls = [report.calls[settled] for report in reports]
        _check_same_call(reports, settled)
        settled += 1
        truth = _digest_of([call.value for call in calls])
        if settled > before.settled and any(call.answer != truth for call in calls):
            return Knowledge(reports, settled)
    _check_same_call(reports, settled)
    return Knowledge(reports, settled, is_final=all(report.finished for report in reports))


def _check_same_call(reports: Sequence[Report], index: int) -> None:
    names = {rank: report.calls[index].name for rank, report in enumerate(reports) if index < len(report.calls)}
    caller = min(names, default=None)
    for rank, report in enumerate(reports if caller is not None else ()):
        if (rank in names or report.finished) and names.get(rank) != names[caller or 0]:
            raise ConfigError("a collective", names[caller or 0], UNEQUAL_CALLS.format(caller, rank))


class _Unanswered(BaseException):
    """Ends an attempt; no handler of the script may take it for an error."""


class Attempt:
    """One rank's batch in a pass."""

    def __init__(self, rank: int, ranks: int, knowledge: Knowledge) -> None:
        self._rank = rank
        self._ranks = ranks
        self._knowledge = knowledge
        self._calls = list[Call]()
        self._may_guess = True

    def run(self, compute: Callable[[], Any]) -> Report:
        try:
            return Report(self._calls, True, compute())
        except _Unanswered:
            pass
        except Exception:
            if len(self._calls) <= self._knowledge.settled:  # else a guess may be the cause, which the next pass shows
                raise
        return Report(self._calls, False)

    @contextmanager
    def without_guesses(self) -> Iterator[None]:
        """For collectives before the batch's work, which a guess would waste."""
        self._may_guess = False
        try:
            yield
        finally:
            self._may_guess = True

    def gather(self, name: str, value: Any) -> list[Any]:
        index = len(self._calls)
        call = Call(name, copy_of(value), "")
        if index >= self._knowledge.settled and not self._may_guess:
            self._calls.append(call)
            raise _Unanswered
        values = [self._value_of(rank, index, call) for rank in range(self._ranks)]
        self._calls.append(call._replace(answer=_digest_of(values)))
        return [value if rank == self._rank else copy_of(other) for rank, other in enumerate(values)]

    def _value_of(self, rank: int, index: int, own: Call) -> Any:
        """A guess must fit this rank's value, which stands in for it otherwise."""
        reports = self._knowledge.reports
        if rank == self._rank or not reports or index >= len(reports[rank].calls):
            return own.value
        earlier = reports[rank].calls[index]
        fits = earlier.name == own.name and _layout_of(earlier.value) == _layout_of(own.value)
        return earlier.value if fits or index < self._knowledge.settled else own.value
