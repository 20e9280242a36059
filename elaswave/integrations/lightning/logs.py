"""Lightning's logs: `self.log` covers all batches of a step, and loggers go on when the main worker changes.

Every row is written at once, also one that a callback gives to a logger itself. The rows of a validation are written
when it has ended. After a failure, the next main worker logs what may be missing.
"""

import csv
import math
import os
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from lightning_utilities.core.rank_zero import rank_zero_only

from elaswave.base.foreign_code import signature_of
from elaswave.integrations.interface import framework_loop, launched
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.reductions import reduction_of
from elaswave.integrations.interface.world import ScriptRegion
from elaswave.integrations.lightning.package import CSVLogger, LightningModule, MLFlowLogger, TensorBoardLogger
from elaswave.integrations.trainer.attributes import in_place_of, shadowed
from elaswave.launch.worker import arrival
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.script.assigned import assigned
from elaswave.script.loop.main_worker import trackers
from elaswave.script.loop.steps.step import Step

LOG_OPTIONS = [*signature_of(LightningModule.log).parameters][3:]  # those after name and value
EXTREMES: dict[str, Callable[..., float]] = {"max": max, "min": min}
CSV_FILE = "metrics.csv"
KEPT_ROWS_MAX = 1000
LOGGER_PLACES = ("_save_dir", "_root_dir", "_version")  # attributes of Lightning's loggers


def update_role() -> bool:
    """Tell Lightning the rank, and return whether this is the main worker. It is not while it acts as another rank."""
    is_main = role.is_main() and (world.imitated is None or world.imitated.rank == 0)
    vars(rank_zero_only)["rank"] = 0 if is_main else world.rank or 1
    return is_main


def run_ids_of(loggers: Sequence[Any]) -> dict[str, str]:
    """Return the ids of the runs that loggers have open, by tracker."""
    ids = [logger._run_id for logger in loggers if isinstance(logger, MLFlowLogger) and logger._run_id]
    return {trackers.MLFLOW: ids[0]} if ids else trackers.open_run_ids()


def share_log_folders(loggers: Sequence[Any], *, is_main: bool) -> None:
    """Give loggers the folders and versions that the first main worker's have, as a script may name them by the time.

    With `is_main`, this worker stores its own for the others if none are stored yet.
    """
    own_locations = [
        {name: os.fspath(value) if isinstance(value, os.PathLike) else value for name, value in attributes}
        for attributes in ([item for item in vars(logger).items() if item[0] in LOGGER_PLACES] for logger in loggers)
    ]
    first_locations = launched.stored_value("loggers", own_locations, may_store=is_main)
    for logger, own_location, location in zip(loggers, own_locations, first_locations, strict=False):
        if location != own_location and location.keys() == own_location.keys():
            vars(logger).update(location)
            if isinstance(logger, CSVLogger | TensorBoardLogger):
                logger._experiment = None


def take_over_logs(loggers: Sequence[Any], runs: Mapping[str, str]) -> None:
    """Continue another worker's logs: a new CSVLogger would remove existing rows, one of MLflow start a new run."""
    for logger in loggers:
        if isinstance(logger, MLFlowLogger) and (logger._run_id is None or role.is_successor):
            logger._run_id = runs.get(trackers.MLFLOW, logger._run_id)
        if isinstance(logger, CSVLogger):
            rows = _csv_rows(logger)
            Path(logger.log_dir, CSV_FILE).unlink(missing_ok=True)
            logger.experiment.metrics[:0] = rows
            logger.experiment.save()  # it has removed the file, and may never log again


class TrainerLogs:
    """Lets whichever worker is the main one write the logs of a strategy's Trainer."""

    def __init__(self, strategy: Any) -> None:
        self._strategy = strategy
        self.rows: Any = None  # `DirectRows`, once a Trainer runs

    def install(self, until_teardown: ExitStack) -> None:
        """Take over the Trainer's logging, and keep the rows of direct calls of its loggers until the teardown."""
        trainer = self._strategy.trainer
        trainer._logger_connector.log_metrics = in_place_of(trainer._logger_connector, "log_metrics", self._log_metrics)
        self.rows = self.rows or DirectRows(trainer, self._is_step_unlogged)
        self.rows.install(until_teardown)

    def choose_folders(self) -> None:
        """Give the loggers the same folders on all workers."""
        loggers = self._strategy.trainer.loggers
        for logger in loggers:  # a new worker would otherwise log to a folder with the next version
            if (folder := os.environ.get(RUN_FOLDER_VARIABLE)) and getattr(logger, "_version", "") is None:
                logger._version = Path(folder).name
        if role.is_main() or arrival.is_late():  # hooks of any rank may write to these folders
            share_log_folders(loggers, is_main=role.is_main())

    def take_over(self) -> None:
        """Continue the logs on this worker, which succeeds the failed main worker."""
        update_role()
        loggers = self._strategy.trainer.loggers
        share_log_folders(loggers, is_main=False)
        take_over_logs(loggers, framework_loop.trackers(self._strategy.job).run_ids)
        self.rows.log_kept()

    def _is_step_unlogged(self) -> bool:
        slots = self._strategy.slots
        return slots is not None and slots.step is not None and not self._strategy.runtime.step_is_logged

    def _log_metrics(self, *args: Any, **more: Any) -> None:
        """Give numbers to the loggers in place of Lightning's call; if the main worker fails, the next one logs."""
        trainer = self._strategy.trainer
        connector = trainer._logger_connector
        if trainer.loggers:
            role.claim_main_task(do_all_wait=False)
            update_role()
        with self.rows.awaited():
            type(connector).log_metrics(connector, *args, **more)
        role.end_main_tasks()


class Row(NamedTuple):
    logger: Any
    metrics: dict[str, Any]
    step: int | None


class DirectRows:
    """The rows that callbacks and scripts give directly to a logger, kept in case the main worker fails.

    They may come within a batch, where nobody can wait for the main worker. So it flushes them at once, and the other
    workers keep their copies until it has finished the batches of a further step.

    `is_unlogged` returns whether the rows of the present step come from another run of it.
    """

    def __init__(self, trainer: Any, is_unlogged: Callable[[], bool]) -> None:
        """Set up a buffer for metrics that go directly to a logger, in case the main process fails."""
        self._trainer = trainer
        self._is_unlogged = is_unlogged
        self._kept = deque[Row](maxlen=KEPT_ROWS_MAX)
        self._earlier = deque[Row]()  # the rows that `end_batches` has set aside
        self._is_awaited = False

    def install(self, until_teardown: ExitStack) -> None:
        """Route each logger's `log_metrics` through `_log` until the teardown."""
        for logger in self._trainer.loggers:
            until_teardown.enter_context(shadowed(logger, log_metrics=partial(self._log, logger, logger.log_metrics)))

    def awaited(self) -> AbstractContextManager[None]:
        """Keep no copy of rows in this context: the next main worker waits for them, and logs them if it must."""
        return assigned(self, _is_awaited=True)

    def _log(self, logger: Any, plain_log: Callable[..., None], metrics: Any, step: Any = None, **more: Any) -> None:
        """Call a logger's original `log_metrics`; the main worker flushes, and the others buffer a copy for a takeover.

        No copy is needed of metrics from `training_step`, of those that a successor waits for, or in a step that isn't
        logged.
        """
        is_main = update_role()
        is_of_own_batch = self._trainer.lightning_module._current_fx_name == "training_step"
        if not (is_main or self._is_awaited or is_of_own_batch or self._is_unlogged()):
            self._kept.append(Row(logger, {name: _as_number(value) for name, value in metrics.items()}, step))
        plain_log(metrics, step, **more)
        if is_main:
            _write_through(logger)

    def end_batches(self) -> None:
        """After a step's batches, log the buffered metrics on the main worker; the others keep them for a step.

        The main worker has buffered some, too, if it began the step by rechecking another worker's batch.
        """
        while self._kept and role.is_main():
            logger, metrics, step = self._kept.popleft()
            logger.log_metrics(metrics, step)
        self._earlier = self._kept
        self._kept = deque[Row](maxlen=KEPT_ROWS_MAX)

    def begin_step(self) -> None:
        self._earlier.clear()

    def log_kept(self) -> None:
        """Log the buffered metrics when this worker has become the main one, except those that are written already.

        Only a CSV file tells which of them the failed worker has written.
        """
        rows = [*self._earlier, *self._kept]
        self._earlier.clear()
        self._kept.clear()
        written = {id(logger): _csv_rows(logger) for logger in self._trainer.loggers}
        for logger, metrics, step in rows:
            cells = {name: str(value) for name, value in metrics.items()} | (
                {} if step is None else {"step": str(step)}
            )
            if not any(cells.items() <= row.items() for row in written.get(id(logger), ())):
                logger.log_metrics(metrics, step)


def _as_number(value: Any) -> Any:
    return value.item() if isinstance(value, torch.Tensor) and value.numel() == 1 else value


def _write_through(logger: Any) -> None:
    logger.save()
    if isinstance(logger, TensorBoardLogger):
        logger.experiment.flush()


def _csv_rows(logger: Any) -> list[dict[str, str]]:
    """Return the rows that a `CSVLogger` has written to its file; none for other loggers."""
    if not (isinstance(logger, CSVLogger) and (path := Path(logger.log_dir, CSV_FILE)).is_file()):
        return []
    with path.open(newline="") as file:
        return [*csv.DictReader(file)]


def logged_names(trainer: Any) -> dict[str, Any]:
    """Return the names of the metrics that `self.log` has created in training and validation.

    A metric is created when it is first logged, and is in no checkpoint of the Trainer. So a new worker gets it only by
    replaying steps; see `structure` of `framework_loop.follow_framework`.
    """
    loops = trainer.fit_loop.epoch_loop, trainer.fit_loop.epoch_loop.val_loop
    return {"the metrics of self.log": [[*loop._results] for loop in loops]}


def _reduction_in(options: Mapping[str, Any]) -> str:
    return reduction_of(options.get("reduce_fx", "mean"))


def _reduced(step: Step, name: str, options: Mapping[str, Any], workers: int) -> float:
    """Return what the batches of a step have logged under a name, reduced by its `reduce_fx`."""
    reduction = _reduction_in(options)
    if reduction == "sum":
        return step.total(name) / (1 if options.get("sync_dist") else workers)  # otherwise that of one rank
    if reduction in EXTREMES:
        return EXTREMES[reduction]((part[name] for part in step.collected if part and name in part), default=math.nan)
    return step[name]


class StepLog:
    """What a module logs in the batches of a step, for the `workers` that the run has started with."""

    def __init__(self, module: Any, workers: int) -> None:
        """Prepare to collect what a LightningModule passes to `self.log` over all batches of an optimizer step."""
        self._module = module
        self._workers = workers
        self._step: Any = None
        self._options: dict[str, dict[str, Any]] = {}
        self._extremes = dict[str, float]()  # logged by the present batch
        self._values = dict[str, torch.Tensor]()

    def begin_batch(self, step: Step) -> None:
        self._step = step
        self._extremes = {}
        self._values = {}

    def log(self, name: str, value: Any, *args: Any, **more: Any) -> None:
        """Collect a value of `training_step` with the step, and pass other values on to Lightning.

        This replaces the module's `log`.
        """
        module = self._module
        if hasattr(value, "compute"):
            type(module).log(module, name, value, *args, **more)
            return
        options = more | dict(zip(LOG_OPTIONS, args, strict=False))
        if module._current_fx_name == "training_step":
            self._options[name] = options
            self._values[name] = torch.as_tensor(value).detach()
            self._step.log(**{name: self._values[name]})
            if _reduction_in(options) in EXTREMES:
                self._extremes[name] = float(value)
                self._step.collect(self._extremes)
            return
        if options.get("sync_dist") and not options.get("rank_zero_only") and world.place is not ScriptRegion.ALONE:
            value = world.collectives.reduce("self.log", torch.as_tensor(value).detach(), _reduction_in(options))
        type(module).log(module, name, value, **options)

    def show_batch(self) -> None:
        """Put what the last batch has logged into the Trainer's metrics, for the hooks between two batches.

        A value with `sync_dist` stays that of the last step, on which all workers agree.
        """
        trainer = self._module.trainer
        for name, logged in self._values.items():
            options = self._options[name]
            if options.get("on_step") is False:
                continue
            value = logged.clone().squeeze() if logged.is_floating_point() else logged.float().squeeze()
            if (result := trainer._results.get(f"training_step.{name}")) is None or result.has_reset:
                step_metric_name = f"{name}_step" if options.get("on_epoch") else name
                trainer.callback_metrics.update({name: value, step_metric_name: value})
                trainer.logged_metrics.update({} if options.get("logger") is False else {step_metric_name: value})
                trainer.progress_bar_metrics.update({step_metric_name: value.item()} if options.get("prog_bar") else {})
            elif not options.get("sync_dist"):
                result._forward_cache = value

    def end_step(self, step: Step, *, is_abandoned: bool) -> None:
        """Give Lightning the values that the step's batches have logged, each reduced to one.

        The values of an abandoned step are NaN, but callbacks must find them.
        """
        module = self._module
        with assigned(module, _current_fx_name="training_step"):
            for name, options in sorted(self._options.items()):
                if name in step.means or is_abandoned:
                    type(module).log(module, name, _reduced(step, name, options, self._workers), **options)
