"""Implements a script's gathers and broadcasts: before a training, in a batch, between steps, and after it."""

import copy
import os
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map

from elaswave.core.wrong_results import note_left_out
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, model_parallel
from elaswave.integrations.interface.callers import calling_frame, describe_call, is_framework
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.reductions import reduced
from elaswave.integrations.interface.role import Role
from elaswave.integrations.interface.vantage import Vantage
from elaswave.integrations.ranks.collectives.passes import Combine
from elaswave.integrations.ranks.missing_rank_guard import lacks_batches, lacks_rank
from elaswave.integrations.ranks.ranks import last_ranks, ranks_of
from elaswave.launch.launch_settings import elasticity_of
from elaswave.launch.worker import arrival
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.main_worker.main_tasks import main_tasks

BETWEEN_BATCHES = "{call} comes between two batches while a rank has no worker, so it repeats this worker's value"
HAS_ALL = "{call} follows an evaluation of which every worker has seen all batches, so it returns this worker's value"
MAY_REPEAT = (
    "{call} follows an evaluation of which every worker has seen all batches. If it adds up or gathers what the script "
    "has counted there, it has each batch once for every worker"
)
REPEATS = (
    "follows an evaluation of which every worker has seen all batches, and all give the same value; a sum would have "
    "each batch once for every worker",
    "gather that value within the evaluation's loop, or use it without a collective",
)
FILLED = "{call} lacks {ranks}, and repeats the values of other ranks in place"


@dataclass(eq=False)
class Collectives:
    """Collects the values of all ranks for a collective, and refuses one that lacks a rank.

    Attributes:
        before: exchanges values before the first training.
        after: exchanges values after a training.
        has_gathered: the script has called a collective in the last evaluation in which it has got all batches.
        has_all_batches: the script's variables cover all batches of that evaluation, and weren't gathered in it.
        follows_imitation: such an evaluation has run since the last training batch or evaluation divided by rank.
        is_in_share: the script loops over its rank's share of an evaluation.
        has_divided_loop: the ranks have divided a loop over a Trainer's loader since the last batch of a training.
    """

    _world: Vantage
    _role: Role
    before: exchange.BeforeTraining
    after: exchange.AfterTraining
    has_gathered: bool = False
    has_all_batches: bool = False
    follows_imitation: bool = False
    is_in_share: bool = False
    has_divided_loop: bool = False

    def gather(self, name: str, value: Any) -> list[Any]:
        """Return the values of all ranks; only this worker's value if it has all the data."""
        return self.collect(name, value, source=None)

    def reduce(self, name: str, tensor: torch.Tensor, reduction: str) -> torch.Tensor:
        return reduced(name, [part.to(tensor.device) for part in self.gather(name, tensor)], reduction)

    def broadcast(self, name: str, value: Any, source: int) -> Any:
        values = self.collect(name, value, source=source)
        return values[source % len(values)]  # the list may hold only the source's value

    def ranks_present(self, name: str) -> list[int]:
        """Return the ranks that have a worker. This is a collective."""
        return sorted(self.exchange_outside(name, self._world.rank, None, None) or range(self._world.size))

    @property
    def can_meet_outside(self) -> bool:
        """Whether the script is before or after a training, in code where it may call a collective."""
        return bool(hidden_variables) and self._world.loop is None and self._world.is_with_others

    def offer(self, rank: int, parts: list[Any]) -> exchange.Values:
        """All-gather a list among the surviving workers, before or after a training; return the lists by rank.

        The workers exchange the results of a distributed evaluation with it. Call this only where `can_meet_outside`.
        A list that can't be sent arrives empty.
        """
        if (membership := self._world.interim_membership) is not None:
            return exchange.offer_after_training(membership, rank, parts)
        return self.before.offer(parts, self._role.job)

    def collect(self, name: str, value: Any, *, source: int | None, combine: Combine | None = None) -> list[Any]:
        """Implement a gather, or a broadcast from `source`; the transport depends on where the script is.

        Returns the values of all ranks, or a list of one value if that is all the caller needs. In a training, that may
        be the result of `combine`.

        The cases are: code that sees a world size of 1, a rank that this worker simulates, a training batch, and code
        outside of batches. In the last case, a missing rank is an error, unless the user allows stand-ins.
        """
        place = self._world.place
        if place is ScriptRegion.ALONE:
            if not (self.has_gathered or self._world.is_shown_alone):
                self.has_gathered = True
                self._meet_in_early_loop()
            return [value]
        if self._world.imitated is not None:
            return self._world.imitated.gather(name, value)
        caller = calling_frame()
        call = describe_call(name, caller)
        is_of_script = caller is None or not is_framework(caller)
        if place is ScriptRegion.BATCH:
            return self.gather_in_batch(call, value, combine, is_of_script=is_of_script)
        rank = self._world.rank
        combine = None if self.has_all_batches or self.follows_imitation else combine
        values = self.exchange_outside(call, rank, value if source in (None, rank) else None, source, combine) or {}
        if exchange.COMBINED in values:
            self._review(call, [], is_complete=True)
            return [values[exchange.COMBINED]]
        if source is not None and (source in values or not values):
            is_following = (loop := self._world.loop) is not None and loop.is_catching_up
            return [value if source == rank and not is_following else values.get(source, value)]
        if values:
            has_all_values = all(other in values for other in range(self._world.size))
            self._review(call, [*values.values()], is_complete=has_all_values)
        if self.has_all_batches and source is None and (not values or exchange.are_equal(values.values())):
            self._role.tell(HAS_ALL.format(call=call))
            return [value]
        if self.follows_imitation and source is None and len(values) > 1:
            self._check_repetition(call, [*values.values()], is_of_script=is_of_script)
        self._check_missing(call, values, is_of_script=is_of_script)
        return _for_all_ranks(values or {rank: value}, self._world.size)

    def _check_repetition(self, call: str, values: Sequence[Any], *, is_of_script: bool) -> None:
        """Check a collective that follows an evaluation of which every worker has seen all batches.

        What the script has counted there is the same on all workers. So values that differ throughout are their own.
        """
        # With fewer workers, `_review` has refused the call, unless the user allows stand-ins.
        if not (is_of_script and _share_a_number(values)) or self._is_catching_up:
            return
        if len(values) == self._world.size and exchange.are_equal(values):
            raise NotElastic("a collective", call, *REPEATS)
        self.note_inexact(MAY_REPEAT.format(call=call))

    def _check_missing(self, call: str, values: exchange.Values, *, is_of_script: bool) -> None:
        """Note a collective in which other ranks' values stand in. Without any values, its result doesn't count."""
        missing = [str(rank) for rank in range(self._world.size) if rank not in values]
        if not (values and missing) or self._is_catching_up:
            return
        # The adapters give a framework's own sums the same value on every worker.
        if is_of_script or not exchange.are_equal(values.values()):
            self.note_inexact(FILLED.format(call=call, ranks=f"rank {', '.join(missing)}"))

    def note_inexact(self, text: str) -> None:
        """Let the job end with status 1 for an inexact result, unless the user has accepted such results."""
        if self._accepts_inexact:
            self._role.tell(text)
        else:
            note_left_out(text)

    @property
    def _accepts_inexact(self) -> bool:
        loop = self._world.loop
        if loop is None and self._world.interim_membership is not None:
            loop = main_tasks.last_loop()
        return (elasticity_of({}, os.environ) if loop is None else loop.member.config.elasticity).rank_stand_ins

    def _meet_in_early_loop(self) -> None:
        """Run a barrier in place of a collective in an unsharded evaluation before the first training.

        Each worker has the batches of all ranks there.

        No values are needed. But a script may count on the wait, as when rank 0 then writes what the others look for.
        """
        world = self._world
        is_early = world.loop is None and world.interim_membership is None and world.job_size > 1
        is_main_thread = threading.current_thread() is threading.main_thread() and not world.is_in_child
        if this_worker.is_unedited and hidden_variables and is_early and is_main_thread and not main_tasks.is_alone:
            self.before.barrier(self._role.job)

    def gather_in_batch(
        self, call: str, value: Any, combine: Combine | None = None, *, is_of_script: bool
    ) -> list[Any]:
        """Return the values of all ranks for a collective within a batch.

        A batch whose results are discarded, as in a replay, gets its own value for every rank.
        """
        loop = self._world.loop
        assert loop is not None
        if loop.status.is_computing and not loop.is_catching_up:
            if is_of_script:
                ranks_of(loop).collectives.note_script_call(call)
            exchange.check_storable(call, value)
            values = model_parallel.gather_in_batch(loop, call, tree_map(_detached, value), self._world.size, combine)
            if is_of_script and ranks_of(loop).collectives.is_between_batches and not loop.script.will_put_back:
                # With all workers, values are lacking only in a pass that a failure has hit, or that is repeated.
                is_complete = values is not None or len(loop.workers.ids) == self._world.size
                self._review(call, [value], is_complete=is_complete)
            if values is not None:
                return values
            if is_of_script and not loop.script.will_put_back:
                self._role.tell(BETWEEN_BATCHES.format(call=call))
        detached = tree_map(_detached, value)
        own_rank = self._world.rank
        return [value if rank == own_rank else detached for rank in range(self._world.size)]

    def _review(self, call: str, values: Sequence[Any], *, is_complete: bool) -> None:
        """Raise NotElastic if the result of a collective outside of batches may be inexact; see `MissingRankGuard`.

        `values` are those of the present ranks, and with `is_complete` no rank is missing. `call` names the collective
        and its line.
        """
        loop = self._world.loop
        ranks = None if loop is None else ranks_of(loop)
        if loop is None and self._world.interim_membership is not None:
            loop = main_tasks.last_loop()
            ranks = last_ranks()
        is_of_share = self.is_in_share and (is_complete or not self.has_divided_loop)
        if self._accepts_inexact or is_of_share or self._is_catching_up:
            return
        # The adapters give a framework's own sums the same value on every worker.
        caller = calling_frame()
        if caller is not None and is_framework(caller) and (is_complete or exchange.are_equal(values)):
            return
        if loop and ranks and (step := ranks.steering.last_complete_step) is not None:
            loop.member.checkpoints.require_setting("elasticity.rank_stand_ins", "true")  # for the step that is saved
            raise lacks_batches(call, step)
        if not is_complete:
            raise lacks_rank(call, self._world.size)
        if loop and ranks and (loop.member.has_committed_step or loop.status.is_in_step):
            ranks.steering.note_collective(call)

    @property
    def _is_catching_up(self) -> bool:
        """Whether this process only follows the script to where the others are, so that its results don't count."""
        loop = self._world.loop
        return self._world.view_and_ids() is None and arrival.is_late() if loop is None else loop.is_catching_up

    def exchange_outside(
        self, call: str, rank: int, value: Any, source: int | None, combine: Combine | None = None
    ) -> exchange.Values | None:
        """Exchange a value outside of batches: before, in or after a training. Returns the values by rank."""
        if main_tasks.is_alone or threading.current_thread() is not threading.main_thread():
            raise NotElastic("a collective", call, "comes where one worker acts alone", "call it in the main thread")
        if (loop := self._world.loop) is not None:
            return exchange.in_training(
                loop, call, lambda: self._world.rank, value, combine, is_divided=self.has_divided_loop
            )
        if not hidden_variables:  # no launcher, so there are no other workers
            return {rank: value}
        if (membership := self._world.interim_membership) is not None:
            return self.after.exchange(membership, call, rank, value, source)
        return self.before.exchange(call, value, self._role.job, source=source)


def _for_all_ranks(values: exchange.Values, size: int) -> list[Any]:
    """Return a value for every rank; a missing rank gets a copy of a surviving rank's."""
    present = [values[rank] for rank in sorted(values)]
    return [values[rank] if rank in values else copy.deepcopy(_stand_in(present, rank)) for rank in range(size)]


def _share_a_number(values: Sequence[Any]) -> bool:
    """Return whether the values are equal, or some entry or element is the same in all of them, and not zero."""
    return exchange.are_equal(values) or any(map(_is_shared, zip(*map(tree_leaves, values), strict=False)))


def _is_shared(leaves: Sequence[Any]) -> bool:
    first = leaves[0]
    if not all(isinstance(leaf, torch.Tensor) and leaf.shape == first.shape for leaf in leaves):
        return exchange.are_equal(leaves) and (isinstance(first, np.ndarray) or bool(first))
    return bool(torch.stack([first != 0, *(leaf.to(first.device) == first for leaf in leaves)]).all(0).any())


def _stand_in(present: list[Any], rank: int) -> Any:
    """Return the value that substitutes for a missing rank's: one of the present values, chosen round-robin."""
    return tree_map(_detached, present[rank % len(present)])


def _detached(leaf: Any) -> Any:
    return leaf.detach() if isinstance(leaf, torch.Tensor) else leaf
