"""Pauses a step between its rounds, where a framework's loop calls hooks. A round has one batch of each rank.

In a job that shrinks, a worker may compute a batch when the hooks after its round have already run. That batch still
sees its own round: `sync_gradients`, `num_input_tokens_seen`, and the script's variables that only those hooks change.
If batches change such a variable, too, the job saves and ends. For this, a script with such a hook
pays for a snapshot of its variables in each substep, and for one more copy of its unsharded gradients.
"""

import math
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import torch

from elaswave.errors import NotElastic
from elaswave.integrations.ranks.collectives.batch_collectives import BatchCollectives
from elaswave.script.data.seeds import AFTER_BATCHES, BEFORE_BATCHES
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.timeline import Timeline
from elaswave.state.placeholders import is_sharded
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

END_OF_ROUND: Any = sentinel("END_OF_ROUND")  # comes in place of a batch
SEES_LATER_VALUES = (
    "changed by a hook between batches, which a job that has shrunk runs before some of the earlier batches",
    "go on with all workers, or change it either in batches or in hooks",
)
CHANGES_GRADIENTS = (
    "changes the gradients of the batches so far, which are in the exact sums already",
    "change them in a hook that comes before the optimizer's step",
)


class RoundHooks:
    """Lets the hooks between the rounds of one step run once on every worker, whichever batches it computes.

    Args:
        opens_rounds: the framework also calls hooks when it has a round's first batch; see `opening_round`. So the
            first round always begins with a batch, and a later one with a batch or a further pause.
        has_hooks: some of the hooks are the script's, so what they change is recorded.
        shows_gradients: they find the gradients so far in `.grad`.
    """

    def __init__(
        self,
        loop: LoopCore,
        step: StepState,
        collectives: BatchCollectives,
        *,
        opens_rounds: bool = False,
        has_hooks: bool = True,
        shows_gradients: bool = True,
    ) -> None:
        """Prepare to run a framework's hooks between a step's gradient accumulation rounds, once on every worker.

        A round has one micro-batch of each rank, however many workers compute them.
        """
        self._loop = loop
        self._step = step
        self._collectives = collectives
        self._opens_rounds = opens_rounds
        self.has_hooks = has_hooks
        self._shows_gradients = shows_gradients
        self._is_round_open = not opens_rounds
        self._size = loop.status.kind.ranks_in_round
        self._last_round = math.ceil(len(step.batches) / self._size) - 1
        self._timeline = Timeline()
        self._gradients = dict[torch.Tensor, torch.Tensor]()  # of this worker's batches so far, by parameter

    @property
    def _lacks_first_batch(self) -> bool:
        return not (self._is_round_open or self._timeline.round)

    @property
    def needs_stand_in(self) -> bool:
        """Whether this worker needs a dummy batch for the hooks of the first accumulation substep, having none."""
        loop = self._loop
        if not self._lacks_first_batch:
            return False
        first = loop.assignment.first_left if loop.engine.computes_alone else 0
        return first is None or (self.has_hooks and self._round_for(first, is_last=False) > 0)

    def before(self, number: int, *, is_last: bool) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round that has to end before a batch, which may be this worker's last."""
        return self._up_to(0 if self._lacks_first_batch else self._round_for(number, is_last=is_last))

    def _round_for(self, number: int, *, is_last: bool) -> int:
        """Return the gradient accumulation substep (round) that must have begun when this worker computes a batch."""
        loop = self._loop
        if not loop.engine.computes_alone:  # all pause at the same batch, as a hook may gather shards
            teams = len(loop.workers.ids) // loop.assignment.partners
            number = len(self._step.batches) if is_last else number - number % teams + teams - 1
        return min(number // self._size, self._last_round)

    def remaining(self) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round before the last that has not ended yet."""
        yield from self._up_to(self._last_round)
        yield from self._open_empty_round()

    def replayed(self) -> Iterator[Any]:
        """Yield `END_OF_ROUND` for each round but the last, in a replay."""
        loop = self._loop
        for number in range(self._last_round):
            with (
                loop.status.computing(),
                self._collectives.opening((number + 1) * self._size),
            ):  # the journal has nothing of these
                yield from [END_OF_ROUND] * (1 + self._opens_rounds)

    def _own_number_in(self, round_number: int) -> int:
        """Return the number of the batch that this worker's own rank has in a round."""
        return round_number * self._size + self._loop.assignment.turn % self._size

    def _up_to(self, wanted: int) -> Iterator[Any]:
        """Advance to the gradient accumulation substep `wanted`, and yield `END_OF_ROUND` after each earlier one.

        The framework runs its hooks at each such marker. What they change is recorded, for batches that are computed
        late.
        """
        loop = self._loop
        timeline = self._timeline
        timeline.show(timeline.round)  # a pass may have been undone
        while timeline.round < wanted:
            yield from self._open_empty_round()
            number = self._own_number_in(timeline.round + 1)
            before = None
            if self.has_hooks:
                loop.seed_generators(self._step.number, self._step.passes, timeline.round, AFTER_BATCHES)
                before = loop.script.snapshot()
            with self._collectives.opening(number), self._collectives.between_rounds(number), self._showing_gradients():
                yield END_OF_ROUND
            if self.has_hooks:
                loop.buffers.adopt_changes()
            timeline.add_round(before)
            self._is_round_open = not self._opens_rounds
        if timeline.round == self._last_round and not self._opens_rounds:
            self._gradients.clear()

    def _open_empty_round(self) -> Iterator[Any]:
        """Yield a marker for the hooks at an accumulation substep's start, if this worker has no batch in it."""
        if not self._is_round_open:
            self._is_round_open = True
            with self._collectives.opening(self._own_number_in(self._timeline.round)):
                yield END_OF_ROUND

    @contextmanager
    def opening_round(self, *, has_hooks: bool) -> Generator[None]:
        """Suspend the present batch while the hooks at the start of a gradient accumulation substep (round) run.

        `has_hooks`: some of them are the script's.
        """
        loop = self._loop
        if loop.replay.is_on or not loop.status.is_computing:
            yield
            return
        number = self._own_number_in(self._timeline.round)
        with self._outside_of_batch(number) if has_hooks else nullcontext(), self._collectives.between_rounds(number):
            yield
        if self._timeline.round == self._last_round:
            self._gradients.clear()

    @contextmanager
    def _outside_of_batch(self, number: int) -> Generator[None]:
        """Let hooks run as the rank of batch `number`, in the newest accumulation substep, amid another batch.

        The interrupted batch gets its random state and its own substep's variables back afterwards.
        """
        loop = self._loop
        timeline = self._timeline
        open_batch = loop.status.open_batch or 0
        shown_round = min(open_batch // self._size, timeline.round)
        timeline.leave_round(shown_round)
        generators = (*GLOBAL_GENERATORS, *loop.generators.keys, *loop.generators.of_attributes)
        with restoring(generators), loop.script.lasting(), self._collectives.opening(number), self._showing_gradients():
            loop.seed_generators(self._step.number, self._step.passes, timeline.round, BEFORE_BATCHES)
            before = loop.script.snapshot() if self._last_round else None  # one round has no late batch
            yield
            timeline.amend_round(before)
        loop.buffers.adopt_changes()
        loop.status.open_batch = open_batch
        timeline.show(shown_round)

    @contextmanager
    def computing(self, number: int) -> Generator[None]:
        """Give a batch the script's variables as they were in its own gradient accumulation substep (round).

        After a failure, the batch may be computed when the hooks of later substeps have already run.
        """
        timeline = self._timeline
        self._is_round_open = True
        own_round = min(number // self._size, timeline.round)
        with timeline.in_round(own_round):
            yield
        if own_round < timeline.round and timeline.unrecorded:
            raise NotElastic("a variable", format_paths(sorted(timeline.unrecorded)), *SEES_LATER_VALUES)

    @torch.no_grad()
    def add_gradients(self) -> None:
        """Add the present batch's gradients to those that the next hooks see, as DDP leaves them in `.grad`."""
        are_shown = self._shows_gradients and self._timeline.round < self._last_round
        for parameter in self._loop.kept.summed_parameters() if are_shown else ():
            if parameter.grad is not None and not is_sharded(parameter):
                earlier = self._gradients.get(parameter)
                self._gradients[parameter] = parameter.grad.clone() if earlier is None else earlier.add_(parameter.grad)

    @contextmanager
    def _showing_gradients(self) -> Generator[None]:
        """Put the gradients so far into `.grad` in this context; raise NotElastic if they are changed there."""
        shown = [(parameter, gradient, gradient._version) for parameter, gradient in self._gradients.items()]
        for parameter, gradient, _ in shown:
            parameter.grad = gradient
        yield
        for parameter, gradient, version in shown:
            if parameter.grad is not gradient or gradient._version != version:
                raise NotElastic("a hook", "between two batches", *CHANGES_GRADIENTS)
            parameter.grad = None
