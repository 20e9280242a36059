"""Lightning's validation and test for a module that gathers in them: each rank runs its own, with true collectives.

What a module collects in its batches belongs to its rank, so a worker can't go through the batches of all in turn. The
first gather shows that, and the validation begins again. In `fit` it is one of `Rounds`, from the hooks at its epoch's
start to those at the end: after a failure, survivors run it for the missing ranks. After `fit`, workers are the ranks.
"""

import copy
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch

from elaswave.errors import ConfigError
from elaswave.integrations.launched import role, world
from elaswave.integrations.lightning_validation import loader_of_rank, ranks_of
from elaswave.integrations.rounds import BeforeWork, Rounds
from elaswave.integrations.runtime import Runtime
from elaswave.integrations.trainer.attributes import replaced
from elaswave.integrations.world import ImitatedRank
from elaswave.script.variables.objects import is_of_script
from elaswave.script.variables.undo import Undo

RECORDED_BYTES_MAX = 16 << 20
TOO_LARGE = "changes in a validation that gathers, and is too large to be put back when that is repeated; use a list"


class Logged(NamedTuple):
    """By a rank's validation. `rows`: for the loggers, each with its step."""

    outputs: list[dict[str, Any]]
    rows: list[Any]
    for_callbacks: dict[str, Any]
    for_loggers: dict[str, Any]
    for_progress_bar: dict[str, Any]


class _Gathers(BaseException):
    """Ends a validation over the batches of all ranks; no handler of the script may take it for an error."""


class ValidationByRanks:
    """Attributes:
    is_on: the present validation runs by ranks.
    is_in_rank: its hooks and batches have the collectives of all ranks.
    is_in_round: a worker may run these for any rank, and more than once.
    can_begin_again: the present validation has all batches, and can be undone.
    """

    def __init__(self, strategy: Any, end_shared: Callable[[], None]) -> None:
        self._strategy = strategy
        self._end_shared = end_shared
        self.has_gathered = False
        self.is_on = False
        self.is_in_rank = False
        self.is_in_round = False
        self.can_begin_again = False

    @contextmanager
    def installed(self, trainer: Any) -> Iterator[None]:
        with ExitStack() as stack:
            for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
                stack.enter_context(replaced(loop, run=partial(self._run, loop)))
            yield

    def note_gather(self) -> None:
        """Returns only where the ranks can't have their own validations."""
        if self.can_begin_again:
            raise _Gathers

    def _run(self, loop: Any) -> Any:
        """Replaces the loop's `run`."""
        is_fitting = loop is loop.trainer.fit_loop.epoch_loop.val_loop
        if not (is_fitting or world.are_all_after_training):
            return type(loop).run(loop)
        loop.setup_data()
        with replaced(loop, setup_data=lambda: None):
            if not self.has_gathered or loop.skip:
                undo = _mark(loop)
                try:
                    with replaced(self, can_begin_again=True):
                        return type(loop).run(loop)
                except _Gathers:
                    self.has_gathered = True
                    self._end_shared()
                    undo()
                    loop._results.clear()  # Lightning remembers how each value is reduced
            with replaced(self, is_on=True):
                return self._run_in_fit(loop) if is_fitting else self._run_after_fit(loop)

    @contextmanager
    def _as_rank(self, loop: Any, rank: int) -> Iterator[None]:
        module = loop.trainer.lightning_module
        loaders = loop._combined_loader.flattened
        of_rank = copy.copy(loop._combined_loader)
        of_rank.flattened = [loader_of_rank(loader, rank) for loader in loaders]
        limits = zip(loop._max_batches, map(ranks_of, loaders), strict=True)
        lengths = [limit // ranks if ranks > 1 else limit for limit, ranks in limits]
        with (
            replaced(loop, _combined_loader=of_rank, _max_batches=lengths),
            replaced(loop.trainer, num_sanity_val_steps=self._strategy.sanity_steps),
            replaced(module, log=partial(type(module).log, module)),
            replaced(self, is_in_rank=True),
        ):
            yield

    def _run_after_fit(self, loop: Any) -> Any:
        world.begin_share()
        with self._as_rank(loop, world.rank):
            return type(loop).run(loop)

    @torch.no_grad()
    def _run_in_fit(self, loop: Any) -> Any:
        """Callbacks save and stop in the hooks around the round, by the values of rank 0."""
        connector = loop.trainer._logger_connector
        loop._on_evaluation_model_eval()
        loop._on_evaluation_start()
        logged = self._logged_by_rank_0(loop)
        connector._callback_metrics.update(logged.for_callbacks)
        connector._logged_metrics.update(logged.for_loggers)
        connector._progress_bar_metrics.update(logged.for_progress_bar)
        for row in logged.rows:
            connector.log_metrics(*row)
        loop._on_evaluation_end()
        loop._on_evaluation_model_train()
        return logged.outputs

    def _logged_by_rank_0(self, loop: Any) -> Logged:
        job = self._strategy.job
        runtime = Runtime(job)
        validation = _Validation(loop, partial(self._as_rank, loop))

        def compute(rounds: Rounds) -> list[Any]:
            with role.working_alone():
                results = rounds.compute_next(validation)
            assert results is not None
            return results[0]

        with replaced(self, is_in_round=True):
            if loop.trainer.sanity_checking:  # a new worker does that alone
                return Logged(*compute(Rounds(None)))
            if not runtime.is_catching_up:
                return Logged(*runtime.evaluate_once(lambda: compute(Rounds(job)), RECORDED_BYTES_MAX) or ())
            size = self._strategy.workers
            with world.as_rank(ImitatedRank(0, lambda _, value: [value] * size)):  # later lines may need its variables
                stand_in = validation.compute(0)
            return Logged(*runtime.evaluate_once(lambda: stand_in, RECORDED_BYTES_MAX) or stand_in)


class _Validation:
    """A `Round` whose batch is the whole validation of a rank."""

    def __init__(self, loop: Any, as_rank: Callable[[int], Any]) -> None:
        self._evaluation_loop = loop
        self._as_rank = as_rank
        self._return_to_start = _mark(loop)

    def mark(self) -> Callable[[], None]:
        return _mark(self._evaluation_loop)

    def compute(self, rank: int, before_work: BeforeWork | None = None) -> list[Any]:
        loop = self._evaluation_loop
        connector = loop.trainer._logger_connector
        rows = list[Any]()

        def keep_row(metrics: dict[str, Any], step: int | None = None) -> None:
            if metrics:
                rows.append([dict(metrics), step])

        self._return_to_start()
        around = dict.fromkeys(
            ("_on_evaluation_model_eval", "_on_evaluation_start", "_on_evaluation_model_train"), _skip
        )
        with (
            self._as_rank(rank),
            replaced(loop, **around, _on_evaluation_end=connector.reset_results),
            replaced(connector, log_metrics=keep_row),
        ):
            outputs = type(loop).run(loop)
        metrics = connector._callback_metrics, connector._logged_metrics, connector._progress_bar_metrics
        return [*Logged(outputs, rows, *map(dict, metrics))] if rank == 0 else []


def _skip() -> None:
    """The hook runs once, around the round."""


def _mark(loop: Any) -> Callable[[], None]:
    """Returns what puts back the script's objects, and what Lightning has counted and logged."""
    trainer = loop.trainer
    module = trainer.lightning_module
    callbacks = [callback for callback in trainer.callbacks if is_of_script(type(callback).__module__)]
    weights = {*map(id, module.parameters())}
    counted = [vars(trainer._logger_connector), loop._results, loop._seen_batches_per_dataloader]
    undos = [
        Undo({"script": sys.modules["__main__"]}, {*weights, id(module)}),
        Undo({"module": module, "callbacks": callbacks, "counted": counted}, weights),
    ]
    progress = loop.batch_progress.state_dict()

    @torch.inference_mode()  # a test's tensors can't be changed elsewhere
    def put_back() -> None:
        for undo in undos:
            undo.put_back()
            if paths := undo.too_large():
                raise ConfigError("a tensor", paths[0], TOO_LARGE)
        loop.batch_progress.load_state_dict(progress)

    return put_back
