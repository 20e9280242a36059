"""Begins, resumes and ends the job's loops for a `fit` of Lightning's Trainer.

The job begins after the sanity check, where Lightning asks for the training data. It begins before that check if the
check needs the job: for a sharded model, and on several nodes, where each worker would compute it for all ranks.

`estimated_stepping_batches` in `setup` is answered before a checkpoint is read, by one more call of `train_dataloader`.
In a run that resumes on another number of workers, it doesn't count the run's own steps, so that is refused.
"""

import math
import os
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from elaswave.config import ENDLESS
from elaswave.errors import NotElastic
from elaswave.integrations.interface import catching_up, checkpointing, framework_loop, launched
from elaswave.integrations.interface.early_loader import EarlyLoader
from elaswave.integrations.lightning.data import Epoch
from elaswave.integrations.lightning.hook_checks import BEFORE_UPDATE, hooks_of_script
from elaswave.integrations.lightning.loaders import hook_of, only_loader
from elaswave.integrations.lightning.logs import DirectRows, StepLog, logged_names, run_ids_of, update_role
from elaswave.integrations.lightning.progress import COUNTS_BATCHES_KEY, Progress, convert_steps_to_batches
from elaswave.integrations.lightning.refusals import refuse_synchronized_statistics
from elaswave.integrations.lightning.slots import AccumulationSlots
from elaswave.integrations.lightning.step_ends import keep_steps_whole
from elaswave.integrations.lightning.steps import FittingStrategy, StepLoader
from elaswave.integrations.lightning.world import SEED_VARIABLE
from elaswave.integrations.trainer.attributes import in_place_of, shadowed
from elaswave.launch.worker.arrival import has_one_node
from elaswave.script.loop.kind import SANITY_KEY
from elaswave.state.placeholders import is_sharded

ASKED_EARLY = "ask in configure_optimizers, or resume with as many workers"
AHEAD_OF_CHECK = (
    "the sanity check changes the training data, for which this run has to ask before that check",
    "set it to 0, or leave the data as it is while trainer.sanity_checking",
)


def _length_of_fit(trainer: Any, epoch: Epoch) -> dict[str, int]:
    """Return the length of the training as a keyword argument of `Job.steps`.

    It is in epochs where possible, as the epochs before a resume may have had more steps.
    """
    if (trainer.max_epochs or -1) < 0:
        return {"steps": trainer.max_steps if trainer.max_steps >= 0 else ENDLESS}
    if 0 <= trainer.max_steps <= trainer.max_epochs * epoch.steps:
        return {"steps": trainer.max_steps}
    return {"epochs": trainer.max_epochs}


class Fit:
    """The job's loops over a Trainer's training data: one for a `fit`, or one for each epoch that reloads its data.

    Its changes to the Trainer last until the strategy closes `until_teardown`.
    """

    def __init__(self, strategy: FittingStrategy, until_teardown: ExitStack) -> None:
        """Prepare to run `Trainer.fit` in the elastic job; closing `until_teardown` restores the Trainer."""
        self._strategy = strategy
        self._until_teardown = until_teardown
        self._loader: Any = None  # the `StepLoader` of the job's present loop
        self._hook: Any = None  # the `LoaderHook` of the script's `train_dataloader`
        self._progress: Any = None
        self._follows_sanity_check = False

    @property
    def _trainer(self) -> Any:
        return self._strategy.trainer

    def prepare_loading(self, *, has_ranks: bool) -> None:
        """Wrap `train_dataloader`, so that it can be called again for other ranks if `has_ranks`.

        This is the setting of a new run. A script's `setup` may have the loader made, as by
        `estimated_stepping_batches`, before a checkpoint is read.
        """
        self._hook = hook_of(self._trainer)
        self._strategy.loader_hook = self._hook if has_ranks else None
        source = self._trainer.fit_loop._data_source
        make_loader = partial(self._hook.call_of_framework, source.dataloader)
        self._until_teardown.enter_context(shadowed(source, dataloader=make_loader))

    def resume_loading(self, position: Any, *, has_ranks: bool) -> None:
        """Adopt the data loading mode (per rank or not) of the run that is resumed at `position`.

        A loader that Lightning has already made is rebuilt if the mode or the step size has changed.
        """
        strategy = self._strategy
        was_by_rank = strategy.loader_hook is not None
        is_by_rank = has_ranks and checkpointing.may_load_by_rank(
            strategy.job, position, [self._trainer.lightning_module]
        )
        strategy.loader_hook = self._hook if is_by_rank else None
        has_other_steps = strategy.workers != launched.initial_workers()
        loop = self._trainer.fit_loop
        if loop._combined_loader is None or (is_by_rank == was_by_rank and not has_other_steps):
            return
        estimated = self._trainer.estimated_stepping_batches
        loop._combined_loader = None
        with self._hook.drawing_again():
            loop.setup_data()
        if (steps := self._trainer.estimated_stepping_batches) != estimated:
            reason = f"was asked before the checkpoint was read, but the run keeps its size of steps, and has {steps}"
            raise NotElastic("trainer.estimated_stepping_batches", estimated, reason, ASKED_EARLY)

    def begin(self, rows: DirectRows) -> None:
        """Arrange when the workers rendezvous in `fit`: after Lightning's sanity check if possible, or else at once."""
        trainer = self._trainer
        fit = trainer.fit_loop
        self._follows_sanity_check = self._can_follow_sanity_check()
        is_resumed = fit.epoch_loop.val_loop.restarting
        checks = trainer.enable_validation and trainer.num_sanity_val_steps and not is_resumed
        if self._follows_sanity_check:
            self._before_fit_loop(partial(self._enter_job, rows))
            if checks and launched.unedited_script:
                self._strategy.job.keep(trainer.lightning_module)
                self._before_fit_loop(catching_up.capture_before_loop(self._strategy.job))
            return
        is_ahead = fit._combined_loader is None
        self._enter_job(rows)
        # A new worker would do that check alone, and a resumed run's variables have counted it already.
        job = self._strategy.job
        is_late = not catching_up.has_begun_with_all(job)
        if is_resumed or (is_late and (self._strategy.is_sharded or not catching_up.is_catching_up(job))):
            self._until_teardown.enter_context(shadowed(trainer, num_sanity_val_steps=0))
        elif is_ahead and checks and self._loader is not None:
            early = EarlyLoader(job, self._hook, data=self._loader.loader.dataset, source=fit._data_source.instance)
            self._before_fit_loop(partial(self._refuse_if_outdated, early))

    def _can_follow_sanity_check(self) -> bool:
        """Return whether the job can begin after Lightning's sanity check. A resumed run keeps its original order."""
        module = self._trainer.lightning_module
        if self._strategy.is_sharded or any(map(is_sharded, module.parameters())) or launched.world.job_in_training:
            return False
        saved = checkpointing.marks_of_run(self._strategy.job, None, [module])
        return has_one_node() or self._reloads if saved is None else SANITY_KEY in saved

    def _before_fit_loop(self, action: Callable[[], None]) -> None:
        """Call `action` between the sanity check and the fit loop, ahead of the actions that were given earlier."""
        fit = self._trainer.fit_loop

        def run(plain_run: Callable[[], None]) -> None:
            action()
            plain_run()

        self._until_teardown.enter_context(shadowed(fit, run=partial(run, fit.run)))

    def _refuse_if_outdated(self, early: EarlyLoader) -> None:
        if early.is_outdated():
            raise NotElastic("Trainer(num_sanity_val_steps)", self._trainer.num_sanity_val_steps, *AHEAD_OF_CHECK)

    def _enter_job(self, rows: DirectRows) -> None:
        """Register the module, optimizers and Trainer's progress with the job, and await the first step.

        A new worker then has the state of the others, and continues where they are.
        """
        trainer = self._trainer
        strategy = self._strategy
        module = trainer.lightning_module
        fit = trainer.fit_loop
        job = strategy.job
        refuse_synchronized_statistics(trainer, module)
        # Only the states that a `StepLoader` has saved have "exponents".
        saved = [state for state in fit._combined_loader_states_to_load if "exponents" in state]
        fit.setup_data()
        if fit._combined_loader is None:
            return
        loader = self._training_loader()
        for callback in trainer.checkpoint_callbacks:
            if folder := getattr(callback, "dirpath", None):
                checkpointing.own_folder(job, folder, getattr(callback, "filename", None) or "")
        job.keep(module)
        has_shards = framework_loop.choose_engine(job, module)
        if self._reloads and (has_shards or loader.epoch.is_stream):
            reason = "is elastic only for an unsharded model and data with a length"
            remedy = "change one loader's data set instead"
            raise NotElastic(
                "Trainer(reload_dataloaders_every_n_epochs)", trainer.reload_dataloaders_every_n_epochs, reason, remedy
            )
        progress = self._progress = Progress(trainer, is_sharded=has_shards)
        schedulers = [config.scheduler for config in strategy.lr_scheduler_configs]
        scaler = getattr(strategy.precision_plugin, "scaler", None)
        job.keep(*strategy.optimizers, *schedulers, progress, *([scaler] if scaler else []))
        framework_loop.vouch_for(job, progress)
        step_log = StepLog(module, strategy.workers)
        module.log = in_place_of(module, "log", step_log.log)
        strategy.slots = AccumulationSlots(trainer, strategy.runtime, strategy.workers, step_log, rows)
        progress.rewind = strategy.slots.rewind
        strategy.slots.install(self._until_teardown)
        keep_steps_whole(trainer, self._until_teardown)
        framework_loop.trackers(job).find_run_ids = partial(run_ids_of, trainer.loggers)
        after = 0 if saved else trainer.global_step
        if not self._reloads:
            epoch = self._resume(saved[0], loader) if saved else None
            self._begin_loop(loader, **_length_of_fit(trainer, loader.epoch), after=after, epoch=epoch)
            return
        # Lightning reloads before a new epoch, whose loop therefore begins only then.
        is_between_epochs = bool(after) or (bool(saved) and fit.epoch_loop.batch_progress.is_last_batch)
        if saved:
            self._resume(saved[0], loader, ends_loop=is_between_epochs)
        length = {"steps": 0} if is_between_epochs else {"epochs": 1}
        self._begin_loop(loader, **length, after=after, epoch=fit.epoch_progress.current.processed)

    @property
    def _reloads(self) -> bool:
        """Whether epochs may have other loaders; each is a loop of the job then."""
        return bool(self._trainer.reload_dataloaders_every_n_epochs)

    def _training_loader(self) -> StepLoader:
        return only_loader(self._trainer.fit_loop._combined_loader.flattened)

    def _begin_loop(self, loader: StepLoader, **extent: Any) -> None:
        """Begin a loop of the job over the loader's data, and wait for its first step together with the other workers.

        `extent` has the arguments of `Job.steps` that say where the loop begins and how long it is.
        """
        trainer = self._trainer
        batches_per_step = self._trainer.accumulate_grad_batches * self._strategy.workers
        steps = self._strategy.job.steps(
            loader.loader, batches_per_step=batches_per_step, limit=loader.epoch.batch_limit, **extent
        )
        kind = loader.epoch.loop_kind(self._strategy.workers, loads_by_rank=self._strategy.loader_hook is not None)
        reads_gradients = bool(hooks_of_script(trainer, *BEFORE_UPDATE))
        framework_loop.follow_framework(
            self._strategy.job,
            replace(kind, reads_gradients=reads_gradients, follows_sanity_check=self._follows_sanity_check),
            after_handover=self._after_handover,
            held=(self._trainer.lightning_module, *trainer.callbacks),
            structure=partial(logged_names, trainer),
            steps_by_closure=True,
            runs_ahead=True,
        )
        self._loader = loader
        loader.begin(steps, self._progress)
        update_role()

    def end_epoch(self) -> None:
        """Check that the workers' callbacks hold the same weights, and begin a new loop if loaders are reloaded.

        This is called when the Trainer asks for the first batch of the next epoch.
        """
        self._loader.compare_weights()
        if self._reloads:
            self._loader.finish_loop()
            loader = self._training_loader()
            self._begin_loop(loader, epochs=1, epoch=self._trainer.fit_loop.epoch_progress.current.processed)

    def end(self) -> None:
        """Leave the job's loop when the training is over."""
        launched.check_joined(self._strategy.job, "lightning", "Trainer")
        self._loader.end()

    def _after_handover(self) -> None:
        """Restore the Trainer's counters and its role in logging, once this worker has got a state within a step."""
        self._progress.resume()
        update_role()

    def _resume(self, saved: dict[str, Any], loader: StepLoader, *, ends_loop: bool = False) -> int | None:
        """Let the next loop continue after a checkpoint's last batch, and return its epoch; see `checkpointing.resume`.

        `saved` is what `StepLoader.state_dict` has stored. With `ends_loop`, the checkpoint's loop counts as finished.
        """
        accumulate = self._trainer.accumulate_grad_batches
        if (before := saved.get("accumulate", accumulate)) != accumulate:
            reason = f"the checkpoint was saved with {before}, and a run keeps the size of its steps"
            remedy = "resume with that number, or load only the weights"
            raise NotElastic("Trainer(accumulate_grad_batches)", accumulate, reason, remedy)
        self._strategy.by_ranks.monitors.load(saved)
        loader.restore_stream_epoch(saved)
        position_of_older_checkpoint = {
            "loop": 0,
            "before": 0,
            "step": self._trainer.global_step,
            "seed": int(os.environ.get(SEED_VARIABLE, "0")),
        }
        position = saved.get("position") or position_of_older_checkpoint
        if ends_loop:
            position = position | {"before": position["step"], "place": None}
        exponents = saved["exponents"]
        if COUNTS_BATCHES_KEY not in saved:
            convert_steps_to_batches(self._trainer)
            # That release didn't divide its losses by the accumulation.
            exponents = [exponent + int(math.log2(accumulate)) for exponent in exponents]
        return checkpointing.resume(self._strategy.job, loader.loader, position, exponents)
