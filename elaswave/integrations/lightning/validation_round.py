"""One rank's validation or test of Lightning, which a worker can run for any rank, and more than once.

With collectives, a missing rank's validation takes several passes, each from `on_validation_epoch_start` to
`on_validation_epoch_end`. Between two passes, the module, the script's callbacks and its global variables are restored.
Logged rows and `trainer.save_checkpoint` wait for the last pass.
"""

import copy
import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.errors import LaunchError, NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.evaluation.rounds import BeforeWork, Rounds
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.places import ImitatedRank
from elaswave.integrations.lightning.hook_checks import is_of_lightning, write_mark
from elaswave.integrations.lightning.logs import update_role
from elaswave.integrations.lightning.package import _set_sampler_epoch
from elaswave.integrations.lightning.validation import is_divided, loader_of_rank
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.script.variables.undo import Undo
from elaswave.state import state_copies, states

COPIED_MAX = 256 << 20  # bytes of the tensors of module and callbacks, such as the covariances of a metric
AROUND_ROUND = ("_on_evaluation_model_eval", "_on_evaluation_start", "_on_evaluation_end", "_on_evaluation_model_train")
TOO_LARGE = (
    "is changed in a validation, and is too large to be put back before that is repeated for a rank without a worker",
    "resume with a worker for each rank, or collect the validation's values in a list",
)
UNDIVIDED = (
    "a validation's loader has no DistributedSampler, so this worker's serves for the ranks without a worker. If the "
    "script has divided that data by rank, their numbers are wrong"
)
OTHER_WEIGHTS = (
    "a validation must be repeated, but has left other weights in the module than it began with. Swap them in and out "
    "in on_validation_start and on_validation_end, or in on_validation_epoch_start and on_validation_epoch_end"
)


class Logged(NamedTuple):
    """The outputs and logged values of a rank's validation.

    Attributes:
        rows: the rows for the loggers. Each has metrics and a step, and also a logger's index if the script has given
            the row directly to that logger.
        by_rank: the values of all ranks for the metrics in which they differ; see `monitors.differing`.
    """

    outputs: list[dict[str, Any]]
    rows: list[Any]
    for_callbacks: dict[str, Any]
    for_loggers: dict[str, Any]
    for_progress_bar: dict[str, Any]
    by_rank: Mapping[str, list[float]] | None = None


class RankResult(NamedTuple):
    """What a rank sends to the others after its validation.

    Attributes:
        numbers: the metrics that callbacks may monitor.
        logged: the fields of its `Logged`; only rank 0 sends them.
        buffers: the buffers that the validation has changed; only rank 0 sends them.
    """

    numbers: Mapping[str, float]
    logged: Sequence[Any]
    buffers: Mapping[str, torch.Tensor]


class Validation:
    """One validation or test of Lightning as a `Round`, in which a rank's whole loop counts as its batch.

    Attributes:
        rounds: the `Rounds` that compute this validation; None for a stand-in.
        is_running: whether the script's hooks are running as those of some rank.
        deferred: writes that this worker's own rank has asked for, and that wait until the round counts.
        last_logged: what this worker has logged in its latest run, as any rank.
    """

    def __init__(self, loop: Any) -> None:
        """Wrap Lightning's evaluation `loop`, so that it can be run for any rank, and repeated."""
        self._evaluation_loop = loop
        self._trainer = loop.trainer
        self.module = loop.trainer.lightning_module
        self.is_sanity_check: bool = loop.trainer.sanity_checking
        self.rounds: Rounds | None = None
        self.is_running = False
        self.deferred = list[Callable[[], None]]()
        self.last_logged: Logged | None = None
        self._return_to_start: Callable[[], None] | None = None
        # Samples of the weights; None until the first run.
        self._first_weights: list[tuple[nn.Parameter, torch.Tensor]] | None = None
        self._may_meet_successor = world.job_in_training is not None and not self.is_sanity_check

    def write_when_certain(self, write: Callable[[], None]) -> None:
        """Call `write` at once, or defer it if a collective's result may have been a guess.

        A checkpoint must not be replaced on account of a guess.
        """
        if self.rounds is None or self.rounds.has_guessed:
            self.deferred.append(write)
        else:
            write()

    def meet_successor(self) -> None:
        """Hand the state to the process that replaces a failed main worker, if one needs it; once in a validation.

        That process then runs this validation for real, beside the survivors.
        """
        if self._may_meet_successor:
            self._may_meet_successor = False
            role.pass_point("a validation")

    def stand_in(self) -> Logged:
        """Run this rank's validation alone, with collectives that repeat this worker's values for every rank."""
        size = world.job_size
        rank = world.rank % size
        with world.as_rank(ImitatedRank(rank, lambda _, value: [value] * size)):
            return self._run(rank)

    # -- a `Round` ---------------------------------------------------------------------------------------------

    def mark(self) -> Callable[[], None]:
        """Return a function that undoes later runs of the validation. `_begin` calls the first such function."""
        undo = _mark(self._evaluation_loop, self.deferred)
        self._return_to_start = self._return_to_start or undo
        return undo

    def compute(self, rank: int, before_work: BeforeWork) -> list[Any]:
        """Run the validation as a rank, and return the fields of its `RankResult`."""
        self._begin(rank)
        metrics = dict(self._trainer._logger_connector._callback_metrics)
        # The buffers are held, so that no new one gets the id of an old one.
        buffers = {name: (buffer, write_mark(buffer)) for name, buffer in self.module.named_buffers()}
        logged = self.last_logged = self._run(rank)
        numbers = {
            name: float(value)
            for name, value in logged.for_callbacks.items()
            if value is not metrics.get(name) and isinstance(value, torch.Tensor) and value.numel() == 1
        }
        if rank:
            return [*RankResult(numbers, [], {})]
        changed = {
            name: buffer.clone()
            for name, buffer in self.module.named_buffers()
            if name in buffers and buffers[name][1] != write_mark(buffer)
        }
        return [*RankResult(numbers, [*logged], changed)]

    def _begin(self, rank: int) -> None:
        """Prepare a run as a rank: undo the run before it, if any, and check that the weights are the same."""
        assert self.rounds is not None
        assert self._return_to_start is not None
        if self._first_weights is None:
            self._first_weights = [] if self.rounds.may_be_abandoned else _samples_of_weights(self.module)
        else:
            self._return_to_start()
            _check_same_weights(self._first_weights)
        if rank == 0 and not role.is_main():
            self.meet_successor()
        may_differ = rank != self.rounds.own_rank and launched.unedited_script  # others read as a single process
        if may_differ and not all(map(is_divided, self._evaluation_loop._combined_loader.flattened)):
            world.collectives.note_inexact(UNDIVIDED)

    def _run(self, rank: int) -> Logged:
        """Run Lightning's evaluation loop over a rank's data, and return what it has logged.

        The rows for the loggers are collected, and not written yet.
        """
        loop = self._evaluation_loop
        connector = self._trainer._logger_connector
        rows = list[Any]()
        update_role()
        with self._with_loaders_of(rank), self._keeping(rows), role.working_alone(), shadowed(self, is_running=True):
            outputs = type(loop).run(loop)
        metrics = connector._callback_metrics, connector._logged_metrics, connector._progress_bar_metrics
        return Logged(outputs, rows, *map(dict, metrics))

    @contextmanager
    def _with_loaders_of(self, rank: int) -> Generator[None]:
        """Give the evaluation loop a rank's loaders in this context, and skip the hooks that run once for all ranks."""
        loop = self._evaluation_loop
        combined = copy.copy(loop._combined_loader)
        combined.flattened = [loader_of_rank(loader, rank) for loader in combined.flattened]
        for loader in combined.flattened:
            _set_sampler_epoch(loader, self._trainer.fit_loop.epoch_progress.current.processed)
        skipped = dict.fromkeys(("setup_data", *AROUND_ROUND), partial(_skip))
        end_batch = partial(self._end_batch)
        with shadowed(loop, _combined_loader=combined, verbose=False, on_iteration_done=end_batch, **skipped):
            yield

    def _end_batch(self) -> None:
        """End a batch as the loop does, and report progress, so that waiting workers don't take this one for hung."""
        loop = self._evaluation_loop
        type(loop).on_iteration_done(loop)
        if self.rounds is not None:
            self.rounds.note_progress()

    @contextmanager
    def _keeping(self, rows: list[Any]) -> Generator[None]:
        """Buffer the calls of `log_metrics` in `rows` in this context, until the validation's results are final."""
        loggers = self._trainer.loggers

        def keep(metrics: Mapping[str, Any], step: int | None = None) -> None:
            if metrics and loggers:
                rows.append([dict(metrics), step])

        def keep_for(index: int, log: Callable[..., None], metrics: Any, step: Any = None, **more: Any) -> None:
            """Buffer a direct call of a logger's `log_metrics`; pass it on at once if it can't be sent to others."""
            if more or not states.is_storable(metrics):  # such as an image
                log(metrics, step, **more)
            else:
                rows.append([state_copies.copy_state(metrics, torch.clone), step, index])

        with ExitStack() as stack:
            stack.enter_context(shadowed(self._trainer._logger_connector, log_metrics=partial(keep)))
            stack.enter_context(shadowed(self.module, log=partial(type(self.module).log, self.module)))
            for index, logger in enumerate(loggers):
                stack.enter_context(shadowed(logger, log_metrics=partial(keep_for, index, logger.log_metrics)))
            yield


def _skip() -> None:
    """Do nothing, in place of a method of the loop that runs only once, around the round."""


def _samples_of_weights(module: nn.Module) -> list[tuple[nn.Parameter, torch.Tensor]]:
    """Return each trained weight with a copy of its first element, to tell later whether a validation has swapped them.

    A copy of all elements would not fit.
    """
    weights = (weight for weight in module.parameters() if type(weight) is nn.Parameter and weight.requires_grad)
    return [(weight, _first_of(weight).clone()) for weight in weights if weight.numel() and not weight.is_meta]


def _first_of(weight: torch.Tensor) -> torch.Tensor:
    return weight.detach()[(0,) * weight.dim()]


def _check_same_weights(samples: Sequence[tuple[nn.Parameter, torch.Tensor]]) -> None:
    """Raise LaunchError if more than half of the sampled weights have changed.

    Averaged weights differ nearly everywhere, while a single layer may renormalize its own.
    """
    same = sum(torch.allclose(_first_of(weight), before, 0, 0, equal_nan=True) for weight, before in samples)
    if 2 * same < len(samples):
        raise LaunchError(OTHER_WEIGHTS)


def _mark(loop: Any, deferred: list[Any]) -> Callable[[], None]:
    """Snapshot the script's objects and what Lightning has counted and logged; return a function that restores them.

    The evaluation `loop` can then run again, for another rank. `deferred` is the validation's list of pending writes.
    """
    trainer = loop.trainer
    module = trainer.lightning_module
    callbacks = [vars(callback) for callback in trainer.callbacks if not is_of_lightning(type(callback))]
    submodules = [*module.modules()]
    weight_ids = {
        *map(id, module.parameters()),
        *(id(part._parameters) for part in submodules),
    }  # FSDP swaps them there
    excluded_ids = {*weight_ids, *map(id, (*submodules, *trainer.callbacks))}
    counted = [vars(trainer._logger_connector), loop._results, loop._seen_batches_per_dataloader, deferred]
    undos = [
        Undo({"script": sys.modules["__main__"]}, excluded_ids),
        Undo({"module": module, "callbacks": callbacks}, weight_ids, COPIED_MAX),
        Undo({"counted": counted}, excluded_ids),
    ]
    progress = loop.batch_progress.state_dict()

    @torch.inference_mode()  # the script may have made tensors in that mode
    def put_back() -> None:
        """Restore the snapshots and the batch counters, or raise NotElastic for a value that is too large."""
        for undo in undos:
            undo.put_back()
            for path in undo.too_large()[:1]:
                raise NotElastic("the tensor", path, *TOO_LARGE)
        loop.batch_progress.load_state_dict(progress)

    return put_back
