"""An elastic transformers Trainer: import it from here instead of from transformers, and leave the script as it is.

A step has `per_device_train_batch_size * gradient_accumulation_steps` samples for each worker that the job starts with,
whichever workers compute them later. What follows a step (clipping, the optimizer, callbacks, evaluation) runs on every
worker with the same numbers. The main worker logs and writes.

If the arguments ask for FSDP or DeepSpeed ZeRO, the model is sharded. A failure may then undo a whole step, with its
callbacks, evaluation and checkpoint, and the job offers it again.
"""

import copy
import dataclasses
from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import transformers
from transformers.integrations import TensorBoardCallback
from transformers.trainer import SCHEDULER_NAME
from transformers.trainer_callback import ExportableState
from transformers.utils.logging import set_verbosity

from elaswave.errors import NotElastic
from elaswave.integrations.interface import checkpointing, framework_loop, launched
from elaswave.integrations.interface.framework_seed import seed_of_job
from elaswave.integrations.interface.launched import local_ranks, role, world
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.integrations.internals import TRAINER_INTERNALS
from elaswave.integrations.sharding.fsdp_plugin import remove_plugin
from elaswave.integrations.trainer.arguments import check_arguments, check_assigned_methods, refuse_split_batches
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.integrations.trainer.checkpoint_shards import finished_checkpoint, shards_in
from elaswave.integrations.trainer.checkpoints import Checkpoints
from elaswave.integrations.trainer.data import EpochData, position_without_skip
from elaswave.integrations.trainer.evaluation import evaluate
from elaswave.integrations.trainer.fsdp_state import FsdpState, as_sharded, without_fsdp
from elaswave.integrations.trainer.input_hooks import drop_repeated_hooks
from elaswave.integrations.trainer.loaders import Preparation, checked_whole_of, hook_of, loader_for_job
from elaswave.integrations.trainer.model_parallel import check_early_evaluation, create_accelerator
from elaswave.integrations.trainer.progress import Progress, other_modules
from elaswave.integrations.trainer.request import check_agreement, take_sharding
from elaswave.integrations.trainer.scales import Scales, saved_scales
from elaswave.integrations.trainer.steps import (
    StepAbandoned,
    TrainerSteps,
    has_hook,
    leave_if_abandoned,
    without_gather_of_loss,
)
from elaswave.integrations.trainer.stock_loop import StockStep, stock_function_of
from elaswave.integrations.training_arguments import TrainingArguments
from elaswave.integrations.trl import rollouts
from elaswave.integrations.trl.evaluation import generation_of
from elaswave.job import Job
from elaswave.launch.launch_settings import adopt_timeout
from elaswave.run.run_folder import current_run_folder
from elaswave.script.assigned import assigned
from elaswave.script.loop.steps.step import Step
from elaswave.state.checkpoint.verified_reads import load_file
lazy from elaswave.integrations.sharding.model import job_for_sharded_models
lazy from elaswave.integrations.trainer.shard_io import load_unsharded
lazy from elaswave.integrations.trainer.sharded_files import ShardedFiles
lazy from elaswave.integrations.trainer.sharded_models import end_zero_training, shard_models
lazy from elaswave.integrations.trainer.sharded_zero import act_as_deepspeed

__all__ = ["Elastic", "Seq2SeqTrainer", "Trainer"]

launched.hide_launcher()  # before a script makes its TrainingArguments


def name_tensorboard_folder(callbacks: Iterable[Any], output_dir: str) -> None:
    """Name TensorBoard's folder after the job; by default it has the time at which the main worker opens it."""
    if (folder := current_run_folder()) is not None:
        for callback in callbacks:
            if isinstance(callback, TensorBoardCallback) and callback.logging_dir is None:
                callback.logging_dir = str(Path(output_dir, "runs", folder.name))


def _is_built_in(callback: Any) -> bool:
    """Return whether a callback's class is from transformers, or derived from one, as ms-swift's progress bar is."""
    kinds = {*type(callback).__mro__} - {transformers.TrainerCallback, ExportableState}
    return any(kind.__module__.startswith("transformers.") for kind in kinds)


_AnyTrainer: Any = object  # tells type checkers that the attributes of `Elastic` come from another base


class Elastic(_AnyTrainer):
    """A mixin that makes a Trainer elastic; put it first among the bases of a class.

    Args:
        job: the job to train in, for any number of trainings; without one, `train` creates a job that ends with it.
    """

    def __init__(self, model: Any = None, args: Any = None, *rest: Any, job: Job | None = None, **more: Any) -> None:
        """Refuse arguments that aren't elastic, hide a request for sharding from transformers, and set up the base."""
        args = TrainingArguments("tmp_trainer") if args is None else args
        check_arguments(args)
        adopt_timeout(args.ddp_timeout_delta)
        launched.review_broadcast(args.ddp_broadcast_buffers)
        check_assigned_methods()
        drop_repeated_hooks()
        self.__sharding = take_sharding(args)
        self.__sharded_files: Any = None  # once the model is sharded
        self.__job: Any = job
        self.job = job  # for scripts; a subclass may have any attribute, so only mangled names are used here
        self.__has_given_job = job is not None
        self.__workers = launched.initial_workers()
        self.__next_step: Step | None = None  # a step that was fetched from the job, but has not run yet
        self.__is_best_loaded = False
        self.__steps: Any = iter(())
        self.__is_training = False
        self.__computation: Any = None
        self.__progress: Any = None
        rollouts.check_trainer(self)
        role.end_main_tasks()
        remove_plugin()  # of an earlier Trainer
        # The job saves at a stop, and transformers' handler of SIGTERM would displace the job's.
        with shadowed(args, fsdp=None, enable_jit_checkpoint=False):
            super().__init__(model, args, *rest, **more)
        self.__fsdp: FsdpState | None = None
        if self.__sharding is not None and self.__sharding.is_fsdp2:
            generates = rollouts.generates(self) or getattr(args, "use_vllm", False)
            self.__fsdp = FsdpState(self, self.__sharding, generates=generates)
        self.add_callback(Scales())

    def __getstate__(self) -> dict[str, Any]:
        """Let a pickle or a copy be a Trainer that isn't training, and has no job."""
        of_training = "job", "next_step", "computation", "progress", "checkpoints", "data", "hook", "sharded_files"
        state = dict.fromkeys(of_training) | {"steps": iter(()), "is_training": False, "has_given_job": False}
        job = {"job": None} if isinstance(vars(self).get("job"), Job) else {}
        attributes: Any = super().__getstate__()
        return attributes | {f"_Elastic__{name}": value for name, value in state.items()} | job

    def create_accelerator_and_postprocess(self) -> None:
        self.__sharding = create_accelerator(self, self.__sharding, super().create_accelerator_and_postprocess)
        Preparation.of(self.accelerator, self.__group_size)

    @property
    def __preparation(self) -> Preparation:
        """The preparation of loaders, also of an accelerator that a subclass has made itself."""
        return Preparation.of(self.accelerator, self.__group_size)

    @property
    def __group_size(self) -> int:
        return self.__sharding.group_size if self.__sharding else 1

    def get_train_dataloader(self) -> Any:
        """Return the training loader; in an unedited script, that of this rank."""
        with self.__preparation.for_training():
            return super().get_train_dataloader()

    def _get_dataloader(self, *args: Any, **more: Any) -> Any:
        """Create a loader. One that has the batches of all ranks is made as by a single process."""
        with self.__preparation.making_loader(is_training=bool(more.get("is_training"))):
            return super()._get_dataloader(*args, **more)

    def _move_model_to_device(self, model: Any, device: Any) -> None:
        """Move a model to the device, unless it will be sharded.

        Such a model goes there block by block later, unless TRL uses it before it is sharded.
        """
        if self.__sharding is None or getattr(self.args, "precompute_ref_log_probs", False):
            super()._move_model_to_device(model, device)
        else:
            self.accelerator.device_placement = False

    @property
    def __scales(self) -> Scales:
        return Scales.of(self)

    # -- main worker -------------------------------------------------------------------------------------------

    def is_world_process_zero(self) -> bool:
        return role.claim_main_task()

    def is_local_process_zero(self) -> bool:
        return local_ranks.claim_local_task()

    def __update_role(self) -> None:
        """Tell callbacks whether this is the main worker."""
        self.__set_process_zero(role.is_main())

    def __set_process_zero(self, value: Any) -> None:
        """Set the flags in the Trainer's state by which callbacks tell whether this worker logs and writes."""
        self.state.is_world_process_zero = value
        self.state.is_local_process_zero = True if local_ranks.leads_other_node else value

    def __take_over(self) -> None:
        """Take over the logging after the main worker has failed.

        Only that worker had progress bars and loggers open, so the built-in callbacks are started again here.
        """
        self.__update_role()
        set_verbosity(self.args.get_process_log_level())
        for callback in filter(_is_built_in, self.callback_handler.callbacks):
            if getattr(callback, "_initialized", False):  # it has opened no run, as this was not the main worker
                callback._initialized = False
        if self.__is_training:
            self.__call_on_train_begin(_is_built_in)

    def __call_on_train_begin(self, is_called: Callable[[Any], bool]) -> None:
        """Call `on_train_begin` of the callbacks that `is_called` selects."""
        handler = self.callback_handler
        with assigned(handler, callbacks=[*filter(is_called, handler.callbacks)]):
            handler.call_event("on_train_begin", self.args, self.state, self.control)

    def log(self, logs: dict[str, Any], *args: Any, **more: Any) -> None:
        """Log as the Trainer does. If the main worker fails before it has logged this, its successor logs it."""
        role.claim_main_task()
        self.__update_role()
        # A new main worker has replayed the step, and got the real norm only now.
        if self.__is_training and logs.get("grad_norm") == 0:
            logs["grad_norm"] = float(self.__progress.last_update[0] or 0)
        super().log(logs, *args, **more)
        role.end_main_tasks()

    # -- the job -----------------------------------------------------------------------------------------------

    def train(self, resume_from_checkpoint: Any = None, *args: Any, **more: Any) -> Any:
        """Run the Trainer's training in an elastic job. Every worker must call this equally often."""
        check_assigned_methods()
        resume = finished_checkpoint(resume_from_checkpoint, self.args.output_dir)
        ends_job = not self.__has_given_job and self.__sharding is None
        if not self.__has_given_job:
            self.__job = self.job = self.__join()
        if self.__sharding is None:
            framework_loop.choose_engine(self.__job, self.model)
        role.follow_job(self.__job, self.__take_over)
        if self.__fsdp is not None:
            self.__fsdp.begin_training()
        with self.__job if ends_job else nullcontext():
            self.__is_best_loaded = False
            self.__is_training = True
            try:
                output = super().train(resume, *args, **more)
            finally:
                self.__is_training = False
                launched.show_size(0)
            launched.check_joined(self.__job, "transformers", "Trainer")
            self.__steps = iter(())  # ends the loop, as the job may have further ones
        if self.__sharding is not None and self.__sharding.stays_whole and not self.__has_given_job:
            end_zero_training(self, self.__job)
            self.__sharded_files = None
        return output

    def __join(self) -> Job:
        """Join a job for this training; a sharded model gets the job that all the script's sharded models share."""
        self.args.seed = seed_of_job(self.args.seed)
        if self.__sharding is None:
            return launched.join(self.args.seed)
        return job_for_sharded_models(self.args.seed)

    def hyperparameter_search(self, *_: Any, **__: Any) -> Any:
        """Raise NotElastic, as the trials of a search have different lengths."""
        remedy = "search with transformers' own Trainer, then train with this one"
        raise NotElastic("trainer", "hyperparameter_search", "is not elastic", remedy)

    def _inner_training_loop(self, *args: Any, resume_from_checkpoint: str | None = None, **more: Any) -> Any:
        """Restore the job's data from the checkpoint, choose how steps are computed, and run the Trainer's loop."""
        saved = saved_scales(resume_from_checkpoint)
        self.__workers = saved.get("workers", self.__workers)
        self.__scales.workers = self.__workers
        launched.show_size(self.__workers)
        self.__scales.exponents = saved.get("exponents", [])
        self.__scales.position = saved.get("position")
        if runs := saved.get("trackers"):
            framework_loop.trackers(self.__job).resume(runs, logs=role.is_main())
        position = (saved.get("position") or {}) if saved else None
        computation = rollouts.steps_of(self, self.__job, self.__workers, resume_from_checkpoint, position)
        self.__scales.generation = computation.resume(saved)
        self.__computation = computation
        self.__loads_by_rank = (
            bool(launched.unedited_script)
            and not isinstance(computation, rollouts.Rollouts)
            and checkpointing.may_load_by_rank(self.__job, position, [self.model])
        )
        if self.__loads_by_rank:
            load = self.__preparation.for_training()(self.get_train_dataloader)
            self.__hook = hook_of(self, load)
        else:
            refuse_split_batches(self.args, self.__workers)
            load = world.alone()(self.get_train_dataloader)
        with computation.training(), shadowed(self, get_train_dataloader=load), without_gather_of_loss():
            return super()._inner_training_loop(*args, resume_from_checkpoint=resume_from_checkpoint, **more)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """Choose the loader whose batches the job shares out, and let the Trainer count its steps and epochs."""
        rank_loader = self.__loader = self.__computation.loader(dataloader)
        job_loader = (
            loader_for_job(rank_loader, self.__hook, self.__group_size)
            if self.__loads_by_rank
            else checked_whole_of(rank_loader)
        )
        self.__data = EpochData(job_loader, self.__workers, self.__group_size, loads_by_rank=self.__loads_by_rank)
        if self.__computation.micro_steps > 1:
            args = copy.copy(args)
            args.gradient_accumulation_steps //= self.__computation.micro_steps
        return super().set_initial_training_values(args, self.__data.as_counted(rank_loader))

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the number of samples in a step, over all workers.

        `set_initial_training_values` may pass a copy of the arguments, which counts several micro-steps as one batch.
        """
        is_copy = args is not self.args and self.__computation is not None
        return super().get_total_train_batch_size(args) * (self.__computation.micro_steps if is_copy else 1)

    def _init_training_state(self, max_steps: int, per_epoch: int, epochs: int, resume: Any, trial: Any) -> Any:
        """Enter the job together with the other workers, and wait for the first step.

        A new worker then has their state, and continues where they are. Returns the number of finished epochs, and 0
        steps to skip.
        """
        super()._init_training_state(max_steps, per_epoch, epochs, resume, trial)
        self.state.stateful_callbacks.setdefault(Scales.__name__, {})  # a stock Trainer's checkpoint lacks it
        job = self.__job
        sharded_models = self.__shard_models(max_steps)
        self.__progress = Progress(self, sharded_models)
        with nullcontext() if self.__sharding is None else as_sharded(self):
            self.__prepared = super()._prepare_for_training(max_steps, self.__loader, resume)
        if self.__sharding is not None and self.__sharding.zero is not None:
            act_as_deepspeed(self, self.__job, self.__sharding)
        self.__progress.load_other_models(resume)
        stateful = self.model, self.optimizer.optimizer, self.lr_scheduler, self.__progress, self.accelerator.scaler
        job.keep(*(part for part in stateful if part is not None), *sharded_models or ())
        can_resume = self.__sharding is None or not self.__sharding.is_tensor_parallel
        self.__checkpoints.begin_training(resume, can_resume=can_resume)
        loader = self.__data.loader
        self.__data.seed_sampler(self.args)
        kind = dataclasses.replace(
            self.__data.loop_kind(self.args),
            batches_by_substep=self.__computation.is_by_substep,
            reads_gradients=has_hook(self, "on_pre_optimizer_step") or has_hook(self, "on_optimizer_step"),
        )
        framework_loop.follow_framework(
            job,
            kind,
            after_handover=self.__progress.resume,
            held=(self, self.model, *self.callback_handler.callbacks),
            replays_batches=False,
            runs_ahead=type(self.__computation) is TrainerSteps,  # rollouts are made for several steps
        )
        position = self.__scales.position
        if self.args.ignore_data_skip and self.state.global_step:
            position = position_without_skip(position, self.state.global_step, per_epoch, self.args.seed)
        epoch = checkpointing.resume(job, loader, position, self.__scales.exponents)
        self.__steps = job.steps(
            loader,
            batches_per_step=self.__computation.batches_per_step,
            steps=max_steps,
            after=self.state.global_step if position is None else 0,
            epoch=epoch,
            limit=self.__data.limit,
        )
        self.__next_step = next(self.__steps, None)
        if self.__sharded_files is not None:
            self.__sharded_files.check_frozen()
        name_tensorboard_folder(self.callback_handler.callbacks, self.args.output_dir)
        self.__set_process_zero(role.as_attribute())  # callbacks read these flags next, to open their files
        epochs_trained = epochs if self.__next_step is None else self.__next_step.epoch
        return epochs_trained, 0  # the Trainer skips no steps of the epoch: the job does

    def __shard_models(self, max_steps: int) -> list[Any] | None:
        """Shard the models, and return the sharded ones besides the trained model; None without sharding."""
        if self.__sharding is None:
            return None
        check_agreement(self.__sharding, self.args, self.__workers, max_steps)
        other_models = shard_models(self, self.__job, self.__sharding, max_steps)
        if self.__fsdp is not None:
            self.__fsdp.plugin.note_sharded(self.model)
        self.__sharded_files = ShardedFiles(self, self.__job, self.__sharding)
        return other_models

    def _prepare_for_training(self, *_: Any, **__: Any) -> Any:
        """Return what `_init_training_state` has already prepared, before it entered the job."""
        return self.__prepared

    # -- steps -------------------------------------------------------------------------------------------------

    def _run_epoch(
        self, *, model: Any, epoch: int, trial: Any, ignore_keys_for_eval: Any, start_time: float, **more: Any
    ) -> None:
        """Run the job's steps in the Trainer's own loop, one at a time, until an epoch or the training ends.

        If a failure rolls a step back, the job yields it again, and the callbacks that preceded it are repeated.
        """
        run_epoch = stock_function_of(super()._run_epoch)
        more |= {"trial": trial, "ignore_keys_for_eval": ignore_keys_for_eval, "start_time": start_time}
        while (step := self.__next_step or next(self.__steps, None)) is not None:
            self.__next_step = None
            epoch = step.epoch  # a replay may have skipped epochs
            stock_step = StockStep(
                self,
                self.__job,
                step,
                self.__computation,
                self.__progress,
                update_role=self.__update_role,
                after_step=partial(self.__replace_lost_checkpoint, model, step, trial),
            )
            with suppress(StepAbandoned):
                if stock_step.run(run_epoch, model=model, **more):
                    self.__load_best_in_step()
            if self.__is_offered_again(step):
                assert self.__next_step is not None
                self.__begin_again(self.__next_step, trial, ignore_keys_for_eval)
            elif self.__precedes_epoch(step) or self.control.should_training_stop:
                return
        if self.control.should_training_stop:  # a run has resumed after its last step, and the epoch's end
            return
        # The job has ended its steps within an epoch.
        self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
        norm, rate = self.__progress.last_update
        self._maybe_log_save_evaluate(
            self._tr_loss, norm, model, trial, epoch, ignore_keys_for_eval, start_time, learning_rate=rate
        )

    def __is_offered_again(self, step: Step) -> bool:
        """Return whether a failure has undone this step, so that the job offers it again.

        With a sharded model only the job's next step tells that, so it is fetched here.
        """
        if self.__sharding is None:
            return False
        if self.control.should_training_stop:
            ShardedRuntime(self.__job).note_last_step()
        self.__next_step = next(self.__steps, None)
        return self.__next_step is not None and self.__next_step.number <= step.number

    def __precedes_epoch(self, step: Step) -> bool:
        """Return whether the next step starts a new epoch. A replay may have skipped the steps in between."""
        following = self.__next_step
        if following is None or following.number == step.number + 1:
            return step.ends_epoch
        return following.batches.start == 0

    def __begin_again(self, step: Step, trial: Any, ignore_keys_for_eval: Any) -> None:
        """Repeat what the Trainer does before the first step of a training or an epoch.

        A failure has undone that work together with the step.
        """
        self.__is_best_loaded = False
        self.__update_role()
        is_at_start = self.__progress.is_at_start
        if is_at_start:
            self.__call_on_train_begin(lambda callback: not _is_built_in(callback))
            if self.args.eval_on_start:
                self._evaluate(trial, ignore_keys_for_eval, skip_scheduler=True)
        if is_at_start or step.batches.start == 0:
            self.control = self.callback_handler.on_epoch_begin(self.args, self.state, self.control)

    def _finalize_training(self, *args: Any, **more: Any) -> Any:
        """Leave the job's loop, wait for background saves, and let the Trainer finish.

        If a callback has ended the training of a sharded model, the job's next step is still open.
        """
        if self.__next_step is not None:
            self.__next_step = None
            self.__steps = iter(())
            framework_loop.leave_loop(self.__job)
        elif self.state.global_step < self.state.max_steps:
            self.__steps = iter(())  # a run that has resumed from an early stop gets its weights here
        if self.__sharded_files is not None:
            ShardedRuntime(self.__job).wait_for_saves()
        if self.__job is not None:
            checkpointing.confirm_owner(self.__job)  # the Trainer may delete all but the best checkpoint
            self.__progress.resume()  # a run may have resumed after its last step
            checkpointing.keep_last_state(self.__job, self.__progress)
        return super()._finalize_training(*args, **more)

    def store_flos(self) -> None:
        """Add up the operations since the last call. Every worker has counted those of all ranks."""
        with world.alone():
            super().store_flos()

    # -- evaluation --------------------------------------------------------------------------------------------

    def _evaluate(self, *args: Any, skip_scheduler: bool = False, **more: Any) -> Any:
        """Evaluate as the Trainer does. A new worker skips the evaluation that came before the first step."""
        if skip_scheduler and self.__progress.is_newcomer:  # only `eval_on_start` sets `skip_scheduler`
            return {}
        with suppress(StepAbandoned) if skip_scheduler else nullcontext():
            return super()._evaluate(*args, skip_scheduler=skip_scheduler, **more)
        return {}  # it is repeated with the first step

    def evaluation_loop(self, dataloader: Any, *args: Any, **more: Any) -> Any:
        """Run the Trainer's evaluation loop for all ranks.

        While the job trains, its workers share the batches; a new worker only gets the result.
        """
        role.end_main_tasks()
        plain_loop = super().evaluation_loop
        if self.__sharded_files is not None:
            leave_if_abandoned(self.__job)
        elif self.__sharding is not None:  # before the training, each worker has the whole model
            check_early_evaluation(self.__sharding)
            for model in (self.model, *other_modules(self).values()):
                super()._move_model_to_device(model, self.args.device)
        return evaluate(
            self, self.__job, dataloader, lambda loader: plain_loop(loader, *args, **more), generation_of(self)
        )

    # -- files -------------------------------------------------------------------------------------------------

    @property
    def __checkpoints(self) -> Checkpoints:
        return Checkpoints(
            trainer=self,
            job=self.__job,
            files=self.__sharded_files,
            computation=self.__computation,
            progress=self.__progress,
            update_role=self.__update_role,
            write_stock_files=super()._save_checkpoint,
        )

    def _load_from_checkpoint(self, checkpoint: str, *args: Any, **more: Any) -> None:
        """Load a checkpoint's weights, unless they are sharded here or in the checkpoint.

        Sharded weights are loaded with the optimizer.
        """
        if self.__sharding is None and shards_in(checkpoint) is None:
            super()._load_from_checkpoint(checkpoint, *args, **more)

    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        """Load the optimizer and the scheduler, and the weights that `_load_from_checkpoint` has left out."""
        files = self.__sharded_files
        if (shards := shards_in(checkpoint)) is not None:
            if files is None:
                load_unsharded(shards, self.model, [self.optimizer.optimizer], other_modules(self))
            else:
                files.load_shards(shards)
            self.lr_scheduler.load_state_dict(load_file(shards.with_name(SCHEDULER_NAME)))
            return
        with without_fsdp(self):
            super()._load_optimizer_and_scheduler(checkpoint)
            if files is not None and checkpoint is not None:
                super()._load_from_checkpoint(checkpoint)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        self.__checkpoints.save(model, trial)

    def __replace_lost_checkpoint(self, model: Any, step: Step, trial: Any) -> None:
        """Save a checkpoint if a failure has interrupted the background write of the last one's shards.

        A new worker doesn't replay this, so callbacks aren't told of it.
        """
        ShardedRuntime(self.__job).replace_lost_save(step, partial(self._save_checkpoint, model, trial))

    def save_model(self, output_dir: str | None = None, *args: Any, **more: Any) -> None:
        """Save the model as the Trainer does. With a sharded model all workers must call this, as with FSDP."""
        save = partial(super().save_model, output_dir, *args, **more)
        with without_fsdp(self):
            if self.__sharded_files is None or self.__sharded_files.is_writing:
                save()
            else:
                self.__sharded_files.save_model(save, output_dir or self.args.output_dir)

    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        """Save optimizer and scheduler; a sharded model's optimizer is left out, as it is saved with the shards."""
        if self.__sharded_files is None:
            super()._save_optimizer_and_scheduler(output_dir)
        else:
            self.__sharded_files.write_scheduler(output_dir)
        if self.__job is not None:
            checkpointing.confirm_owner(self.__job)  # the large files are written; next the Trainer deletes older ones

    def __load_best_in_step(self) -> None:
        """Load the best checkpoint into a sharded model within the last step, if the arguments ask for it.

        Sharded weights that change after the last step would have no snapshots.
        """
        is_due = self.control.should_training_stop and self.args.load_best_model_at_end
        if is_due and self.__sharding is not None and self.state.best_model_checkpoint is not None:
            self._load_best_model()
            self.__is_best_loaded = True

    def _load_best_model(self) -> None:
        """Load the best checkpoint, unless `__load_best_in_step` has done that already."""
        if not self.__is_best_loaded:
            with without_fsdp(self):
                super()._load_best_model()


class Trainer(Elastic, transformers.Trainer):
    """A `transformers.Trainer` that continues when workers fail; `Seq2SeqTrainer` is the same for its base.

    Create it on every worker. Under ElasWave's launchers an unedited script gets this class without the import.

    Args:
        job: the job to train in, for any number of trainings; by default `train` creates one that ends with it.

    Example:
        from transformers import GPT2Config, GPT2LMHeadModel, TrainingArguments

        from elaswave.integrations.transformers import Trainer

        gpt = GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=1))
        samples = [{"input_ids": ids, "labels": ids} for ids in torch.randint(99, (16, 8))]
        Trainer(gpt, TrainingArguments("out"), train_dataset=samples).train()
    """


class Seq2SeqTrainer(Elastic, transformers.Seq2SeqTrainer):
    """A `transformers.Seq2SeqTrainer` that continues when workers fail."""


check_releases(TRAINER_INTERNALS, [Seq2SeqTrainer])
