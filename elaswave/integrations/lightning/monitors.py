"""Callbacks that monitor a value in which the ranks differ: any rank can stop a training, and a checkpoint needs all.

A rank's best score must outlive its worker. So every worker has the values of all ranks, and decides for each of them.
The callbacks themselves have the values and the state of rank 0.

So a script's own call of `reduce_boolean_decision` is refused if another rank's value might have changed its result.
"""

import copy
import math
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch

from elaswave.integrations.lightning.package import callbacks
from elaswave.integrations.trainer.attributes import shadowed

KEY = "monitors"  # in the states of a Trainer


def differing(by_rank: Sequence[Mapping[str, float]]) -> dict[str, list[float]]:
    """Return, by name, the values of all ranks for the metrics in which the ranks differ.

    A value that only rank 0 has logged holds for all.
    """
    values = {name: [numbers.get(name, first) for numbers in by_rank] for name, first in by_rank[0].items()}
    return {name: of_ranks for name, of_ranks in values.items() if len({*map(repr, of_ranks)}) > 1}


class Monitors:
    """The decisions of `EarlyStopping` and `ModelCheckpoint` for all ranks, made on each worker.

    Attributes:
        values: the metrics of the last validation in which the ranks differ; see `differing`.
        votes: the other ranks' votes in the decision that a callback is about to reduce.
    """

    def __init__(self) -> None:
        self.values = dict[str, list[float]]()
        self.votes: Sequence[bool] = ()
        self._states = dict[str, list[Any]]()  # by callback, the other ranks' states, once the ranks have differed

    def state(self) -> dict[str, Any]:
        return {KEY: [dict(self.values), dict(self._states)]} if self.values or self._states else {}

    def load(self, state: Mapping[str, Any]) -> None:
        self.values, self._states = copy.deepcopy(state.get(KEY, [{}, {}]))

    def install(self, trainer: Any, until_teardown: ExitStack) -> None:
        """Make the Trainer's `EarlyStopping` and `ModelCheckpoint` decide for all ranks until the teardown."""
        for callback in trainer.callbacks:
            if isinstance(callback, callbacks.EarlyStopping):
                until_teardown.enter_context(
                    shadowed(callback, _evaluate_stopping_criteria=partial(self._stops, callback))
                )
            elif isinstance(callback, callbacks.ModelCheckpoint):
                until_teardown.enter_context(shadowed(callback, check_monitor_top_k=partial(self._saves, callback)))

    def _values_of_others(self, callback: Any, current: torch.Tensor) -> list[float]:
        """Return the other ranks' values of a callback's metric; empty as long as all ranks have had the same."""
        values = self.values.get(callback.monitor, [])
        if values[:1] == [float(current)]:  # the stored values belong to this score, which is rank 0's
            return values[1:]
        return [float(current)] * len(self._states.get(callback.state_key, ()))

    def _stops(self, callback: Any, current: torch.Tensor) -> tuple[bool, str | None]:
        """Return whether any rank would stop early, and rank 0's reason.

        This replaces `_evaluate_stopping_criteria`.
        """
        evaluate = type(callback)._evaluate_stopping_criteria
        votes = list[bool]()
        if values := self._values_of_others(callback, current):
            states = self._states.get(callback.state_key) or [callback.state_dict()] * len(values)
            others = [_copy_with(callback, state) for state in states]
            votes = [evaluate(other, current.new_tensor(value))[0] for other, value in zip(others, values, strict=True)]
            self._states[callback.state_key] = [other.state_dict() for other in others]
        should_stop, reason = evaluate(callback, current)
        return bool(should_stop or any(votes)), reason

    def _saves(self, callback: Any, trainer: Any, current: torch.Tensor | None = None) -> bool:
        """Return whether the score is among the best on all ranks, so that a checkpoint is saved.

        This replaces `check_monitor_top_k`. A rank's state is its sorted best scores, signed so that lower is better.
        """
        check = partial(type(callback).check_monitor_top_k, callback, trainer, current)
        if current is None or callback.save_top_k < 1 or not (values := self._values_of_others(callback, current)):
            return check()
        sign = 1 if callback.mode == "min" else -1
        losses = [math.inf if math.isnan(value) else sign * value for value in values]
        of_rank_0 = sorted(sign * float(score) for score in callback.best_k_models.values())
        states = self._states.get(callback.state_key)
        if not states or len(states[0]) != len(of_rank_0):  # a resumed run forgets the scores of another folder
            states = [of_rank_0] * len(losses)
        pairs = [*zip(losses, states, strict=True)]
        with shadowed(self, votes=[loss < max(best, default=math.inf) for loss, best in pairs]):
            is_saved = check()
        if is_saved:
            self._states[callback.state_key] = [
                sorted([*best[: callback.save_top_k - 1], loss]) for loss, best in pairs
            ]
        return is_saved


def _copy_with(callback: Any, state: Mapping[str, Any]) -> Any:
    """Return a copy of a callback that has this state, and its own lists, dicts and deques.

    A subclass may keep a history, which must not get the values of other ranks.
    """
    other = copy.copy(callback)
    for name, value in vars(callback).items():
        if isinstance(value, list | dict | deque):
            setattr(other, name, copy.copy(value))
    other.load_state_dict(copy.deepcopy(state))
    return other
