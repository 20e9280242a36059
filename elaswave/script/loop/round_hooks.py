"""Pauses a step between its rounds, where a framework's loop calls hooks. A round has one batch of each rank."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch

from elaswave.errors import NotElastic
from elaswave.script.data.seeds import AFTER_BATCHES
from elaswave.script.kept import is_sharded
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.timeline import Timeline

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop
    from elaswave.script.loop.step import Step

END_OF_ROUND: Any = object()  # comes in place of a batch
SEES_LATER_VALUES = (
    "a batch is computed after the hooks that follow it, and sees their changes of {paths}. If its loss depends on "
    "these, the training differs from torchrun's; see docs/ranks.md#hooks-between-batches"
)
CHANGES_GRADIENTS = (
    "changes the gradients of the batches so far, which are in the exact sums already",
    "change them in a hook that comes before the optimizer's step",
)


class RoundHooks:
    """Lets the hooks between the rounds of one step run once on every worker, whichever batches it computes."""

    def __init__(self, loop: "Loop", step: "Step") -> None:
        self._loop = loop
        self._step = step
        self._size = loop.assignment.ranks_in_round
        self._last_round = math.ceil(len(step.batches) / self._size) - 1
        self._timeline = Timeline()
        self._gradients = dict[torch.Tensor, torch.Tensor]()  # of this worker's batches so far, by parameter

    def before(self, number: int, *, is_last: bool) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round that has to end before a batch, which may be this worker's last."""
        loop = self._loop
        if not loop.engine.computes_alone:  # all pause at the same batch, as a hook may gather shards
            teams = len(loop.workers.ids) // loop.assignment.partners
            number = len(self._step.batches) if is_last else number - number % teams + teams - 1
        return self._up_to(min(number // self._size, self._last_round))

    def remaining(self) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round before the last that has not ended yet."""
        return self._up_to(self._last_round)

    def replayed(self) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round but the last, in a replay."""
        for number in range(self._last_round):
            with self._loop.opening((number + 1) * self._size):
                yield END_OF_ROUND

    def _up_to(self, wanted: int) -> Iterator[Any]:
        loop = self._loop
        timeline = self._timeline
        timeline.show(timeline.round)  # a pass may have been undone
        while timeline.round < wanted:
            number = (timeline.round + 1) * self._size + loop.assignment.turn % self._size
            loop.ranks.batch_changes.before_hooks()
            loop.seed_generators(self._step.number, self._step.passes, timeline.round, AFTER_BATCHES)
            before = loop.script.snapshot_before_hooks()
            with loop.opening(number), loop.collectives.between_rounds(number), self._showing_gradients():
                yield END_OF_ROUND
            timeline.add_round(before)
        loop.ranks.batch_changes.paths_of_hooks = timeline.paths
        if timeline.round == self._last_round:
            self._gradients.clear()

    @contextmanager
    def computing(self, number: int) -> Iterator[None]:
        """Show a batch the script's variables as the hooks before its round have left them."""
        timeline = self._timeline
        own_round = min(number // self._size, timeline.round)
        with timeline.in_round(own_round):
            yield
        if own_round < timeline.round and timeline.unrecorded:
            paths = format_paths(sorted(timeline.unrecorded))
            self._loop.hints.tell_here("late batch", SEES_LATER_VALUES.format(paths=paths))

    @torch.no_grad()
    def add_gradients(self) -> None:
        """Add the present batch's gradients to those that the next hooks see, as DDP leaves them in `.grad`."""
        for parameter in self._loop.kept.summed_parameters() if self._timeline.round < self._last_round else ():
            if parameter.grad is not None and not is_sharded(parameter):
                earlier = self._gradients.get(parameter)
                self._gradients[parameter] = parameter.grad.clone() if earlier is None else earlier.add_(parameter.grad)

    @contextmanager
    def _showing_gradients(self) -> Iterator[None]:
        """Put the gradients so far into `.grad` in this context; raise NotElastic if they are changed there."""
        shown = [(parameter, gradient, gradient._version) for parameter, gradient in self._gradients.items()]
        for parameter, gradient, _ in shown:
            parameter.grad = gradient
        yield
        for parameter, gradient, version in shown:
            if parameter.grad is not gradient or gradient._version != version:
                raise NotElastic("a hook", "between two batches", *CHANGES_GRADIENTS)
            parameter.grad = None
