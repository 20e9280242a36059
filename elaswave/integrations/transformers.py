"""An elastic transformers Trainer: import it from here instead of from transformers, and leave the script as it is.

A step has `per_device_train_batch_size * gradient_accumulation_steps` samples for each worker that the job starts with,
whichever workers compute them later. What follows a step (clipping, the optimizer, callbacks, evaluation) runs on every
worker with the same numbers. The main worker logs and writes.
"""

import copy
import dataclasses
import json
import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import torch
import transformers
from accelerate.data_loader import SeedableRandomSampler
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import IterableDataset
from transformers.integrations import TensorBoardCallback
from transformers.trainer_callback import ExportableState, TrainerCallback, TrainerControl
from transformers.trainer_utils import EvalLoopOutput
from transformers.utils.logging import set_verbosity

from elaswave.core.member import run_folder
from elaswave.engines.loop.step import Step
from elaswave.errors import ConfigError
from elaswave.integrations import launched
from elaswave.integrations.launched import role
from elaswave.integrations.training_arguments import TrainingArguments
from elaswave.job import Job, loop_of
from elaswave.script.replay.replay import Kind
from elaswave.script.variables import openings
from elaswave.state.numerics.digests import digest_of_all, flat

__all__ = ["Elastic", "Seq2SeqTrainer", "Trainer"]

launched.hide()  # before a script makes its TrainingArguments

HOW_TO_RESUME = "To go on, start the same again with trainer.train(resume_from_checkpoint=True), which finds"
PER_WORKER_FIELDS = ("is_local_process_zero", "is_world_process_zero", "stateful_callbacks")
"""Fields of the state that belong to one worker, or are created again."""
SET_BY_SAVING = ("best_model_checkpoint", "stateful_callbacks")  # fields of the state, on the worker that saves
PREDICTIONS_MAX = 1 << 20  # bytes of an evaluation's predictions that the journal has; metrics are always there
TOKEN_COUNT = "_total_train_tokens"  # attribute in which TRL's trainers count
LOSS_SUMS = ("_total_loss_scalar", "_globalstep_last_logged", "_initial_global_step", "_initial_num_input_tokens_seen")
"""Attributes from which the Trainer computes mean losses."""


class OtherModules:
    """Modules in attributes of a Trainer, beside the one that it trains: TRL lets some reference models follow that."""

    def __init__(self, trainer: Any) -> None:
        trained = trainer.model, trainer.model_wrapped
        modules = {name: value for name, value in vars(trainer).items() if isinstance(value, torch.nn.Module)}
        self._modules = {name: module for name, module in modules.items() if module not in trained}
        self._first_digests = {name: _digest(module) for name, module in self._modules.items()}

    def state_dict(self) -> dict[str, Any]:
        """States of the modules that have changed; the others are as the script has made them."""
        changed = [name for name, module in self._modules.items() if _digest(module) != self._first_digests[name]]
        return {name: self._modules[name].state_dict() for name in changed}

    def load_state_dict(self, states: Mapping[str, Any]) -> None:
        for name, state in states.items():
            self._modules[name].load_state_dict(state)


def _digest(module: torch.nn.Module) -> int:
    return digest_of_all({name: flat(tensor).float() for name, tensor in module.state_dict().items()})


class Progress:
    """Position of a Trainer as an object with a state: counters, log, and callbacks that decide something."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._others = OtherModules(trainer)
        self._sums = dict[str, Any]()
        for name in (*LOSS_SUMS, "_tr_loss"):  # from an earlier training
            vars(trainer).pop(name, None)

    @property
    def is_newcomer(self) -> bool:
        """Whether this worker is joining a running training, and has not started its first epoch."""
        return bool(self._sums)

    def state_dict(self) -> dict[str, Any]:
        """The state as text, as in the Trainer's own checkpoints, and that of other models."""
        trainer = self._trainer
        fields = {
            name: value for name, value in dataclasses.asdict(trainer.state).items() if name not in PER_WORKER_FIELDS
        }
        sums = {name: getattr(trainer, name) for name in (*LOSS_SUMS, TOKEN_COUNT) if hasattr(trainer, name)}
        if hasattr(trainer, "_tr_loss"):
            sums["_tr_loss"] = float(trainer._tr_loss)
        state = {"state": fields, "sums": sums, "flos": trainer.current_flos, "numbers": metric_lists(trainer)}
        state["callbacks"] = [callback.state() for callback in self._callbacks()]
        state["output"] = [str(run_folder()), trainer.args.output_dir]
        return {"trainer": json.dumps(state), "others": self._others.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state; the sums follow in `resume`, as the Trainer resets them in between."""
        trainer = json.loads(state["trainer"])
        self._others.load_state_dict(state.get("others", {}))
        for name, value in trainer["state"].items():
            setattr(self._trainer.state, name, value)
        for callback, saved in zip(self._callbacks(), trainer["callbacks"], strict=True):
            for name, value in saved["attributes"].items():
                setattr(callback, name, value)
        self._trainer.current_flos = trainer["flos"]
        self._sums = trainer["sums"]
        run, folder = trainer.get("output", ("", ""))
        if run_folder() is not None and run == str(run_folder()) and Path(folder).is_dir():
            self._trainer.args.output_dir = folder  # a script may name it by the time at which its process starts
        metric_lists(self._trainer).update(trainer.get("numbers", {}))

    def resume(self) -> None:
        """Restore the sums, when the first epoch of this worker begins."""
        sums = self._sums
        self._sums = {}
        for name, value in sums.items():
            setattr(self._trainer, name, torch.tensor(value) if name == "_tr_loss" else value)

    def _callbacks(self) -> list[Any]:
        callbacks = self._trainer.callback_handler.callbacks
        with_state = [callback for callback in callbacks if isinstance(callback, ExportableState)]
        return [callback for callback in with_state if not isinstance(callback, TrainerControl)]


def metric_lists(trainer: Any, mode: str = "train") -> dict[str, list[float]]:
    """Where TRL's trainers collect numbers until they log them; empty for others."""
    is_trl = any(base.__module__.startswith("trl.") for base in type(trainer).__mro__)
    return getattr(trainer, "_metrics", {}).get(mode, {}) if is_trl else {}


class StepMetrics:
    """StepMetrics that TRL's trainers collect in each batch and log later; here they become those of the whole step."""

    def __init__(self, trainer: Any, step: Step) -> None:
        self._trainer = trainer
        self._step = step
        self._lists = metric_lists(trainer)
        self._before = dict(self._lists)
        self._tokens = getattr(trainer, TOKEN_COUNT, None)
        self._lists.clear()

    def end_batch(self) -> None:
        self._lists.pop("num_tokens", None)
        means = {name: sum(values) / len(values) for name, values in self._lists.items() if values}
        self._step.log(**{f"_{name}": value for name, value in means.items()})
        self._lists.clear()
        if self._tokens is not None:
            self._step.log(_num_tokens=getattr(self._trainer, TOKEN_COUNT) - self._tokens)
            setattr(self._trainer, TOKEN_COUNT, self._tokens)

    def end_step(self, other_names: Container[str]) -> None:
        """The step is complete. `other_names`: names of other numbers that were logged."""
        self._lists.update(self._before)
        for name, value in self._step.means.items():
            if name.startswith("_") and name not in other_names:
                self._lists.setdefault(name[1:], []).append(value)
        if self._tokens is not None:
            setattr(self._trainer, TOKEN_COUNT, self._tokens + int(self._step.total("_num_tokens")))
        if self._lists:
            seen = getattr(self._trainer, TOKEN_COUNT, 0) or self._trainer.state.num_input_tokens_seen
            self._lists["num_tokens"] = [seen]


class Scales(TrainerCallback, ExportableState):
    """Data for elastic training in the Trainer's checkpoints, so that a run can continue on any number of workers.

    Attributes:
        workers: number that the job started with, which sets the size of a step.
        exponents: scales of the gradients.
        position: in the data; None in older checkpoints.
        trackers: ids of the runs that the job logs to.
    """

    def __init__(self) -> None:
        self.workers = 1
        self.exponents = list[int]()
        self.position: dict[str, Any] | None = None
        self.trackers: dict[str, str] = {}
        self._job: Job | None = None

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": {name: value for name, value in vars(self).items() if name != "_job"}}

    def follow(self, job: Job) -> None:
        """Start with the scales of a checkpoint, if there are any, and then use the job's."""
        self._job = job
        if self.exponents and not job.member.is_in_job:  # later the job also keeps the models of earlier trainings
            loop_of(job).gradients.resume(self.exponents)

    def update(self) -> None:
        """Called before a checkpoint is written."""
        if self._job is not None:
            self.__dict__.update(launched.job_state(self._job))


def saved_scales(checkpoint: str | None) -> dict[str, Any]:
    """Attributes of `Scales` in a checkpoint; none if it is one of the plain Trainer."""
    path = Path(checkpoint or "") / "trainer_state.json"
    if checkpoint is None or not path.is_file():
        return {}
    callbacks = json.loads(path.read_text()).get("stateful_callbacks", {})
    return callbacks.get(Scales.__name__, {}).get("attributes", {})


REFUSED: dict[str, tuple[Callable[[Any], Any], str]] = {
    "fsdp": (bool, launched.NO_FSDP),
    "deepspeed": (bool, "leave it out, or see docs/deepspeed.md"),
    "parallelism_config": (bool, "every worker computes whole batches; leave it out"),
    "auto_find_batch_size": (bool, "a step must be the same on every worker; set per_device_train_batch_size"),
    "enable_jit_checkpoint": (bool, "leave it out: at SIGTERM a worker finishes its step, and the others go on"),
    "train_sampling_strategy": (lambda value: value == "batch_rebalance", "use random, sequential or group_by_length"),
    "optim": (
        lambda value: "lomo" in str(value).lower() or "layerwise" in str(value).lower(),
        "steps in the backward pass, where a worker has only its own gradients; use another optimizer",
    ),
    "num_iterations": (  # of TRL
        lambda value: launched.in_job() and (value or 1) > 1,
        "later steps reuse what one worker has generated, and others may compute them; set 1",
    ),
}
"""By training argument: whether a value is refused, and what to do instead."""


def check_arguments(args: Any) -> None:
    """Refuse options that are not elastic."""
    launched.check()
    for name, (is_refused, why) in REFUSED.items():
        value = getattr(args, name, None)
        if is_refused(value):
            raise ConfigError(f"TrainingArguments.{name}", str(value), why)
    if args.gradient_accumulation_steps % batches_per_generation(args):
        why = "must divide gradient_accumulation_steps, as one worker computes all that it has generated; leave it out"
        raise ConfigError("TrainingArguments.steps_per_generation", args.steps_per_generation, why)
    launched.refuse_fsdp()
    if args.accelerator_config.dispatch_batches:
        why = "one worker would load the batches of all; leave it out"
        raise ConfigError("TrainingArguments.accelerator_config.dispatch_batches", True, why)
    args.accelerator_config.dispatch_batches = False  # the default is True for iterable data
    if args.n_gpu > 1:
        why = "start one worker for each GPU, with torchrun --nproc-per-node, or choose one by CUDA_VISIBLE_DEVICES"
        raise ConfigError("TrainingArguments.n_gpu", args.n_gpu, why)


def name_logs(callbacks: Iterable[Any], output_dir: str) -> None:
    """Name TensorBoard's folder after the job; by default it has the time at which the main worker opens it."""
    if (folder := run_folder()) is not None:
        for callback in callbacks:
            if isinstance(callback, TensorBoardCallback) and callback.logging_dir is None:
                callback.logging_dir = str(Path(output_dir, "runs", folder.name))


def batches_per_generation(args: Any) -> int:
    """For how many batches a trainer of TRL generates at once; 1 for other trainers."""
    return getattr(args, "steps_per_generation", None) or 1


def generated_tokens(trainer: Any) -> torch.Tensor | None:
    """By how many tokens TRL has divided the loss of what it has just generated, if its kind of loss does so."""
    parts = getattr(trainer, "_buffered_inputs", None)
    by_token = getattr(trainer, "loss_type", "") in ("cispo", "dapo", "vespo")
    return parts[0]["num_items_in_batch"].clamp(min=1) if parts and by_token else None


_Other: Any = object


class Elastic(_Other):
    """Makes a Trainer elastic; put it first among the bases of a class.

    Args:
        job: the job to train in, for any number of trainings; without one, `train` creates a job that ends with it.
    """

    def __init__(self, model: Any = None, args: Any = None, *rest: Any, job: Job | None = None, **more: Any) -> None:
        args = TrainingArguments("tmp_trainer") if args is None else args
        check_arguments(args)
        self.__job: Any = job
        self.job = job  # for scripts; a subclass may have any attribute, so only mangled names are used here
        self.__has_given_job = job is not None
        self.__workers = launched.workers()
        self.__first_step: Step | None = None
        self.__steps: Any = iter(())
        self.__is_training = False
        role.meet()
        super().__init__(model, args, *rest, **more)
        self.add_callback(Scales())

    @property
    def __scales(self) -> Scales:
        return next(callback for callback in self.callback_handler.callbacks if isinstance(callback, Scales))

    # -- main worker -------------------------------------------------------------------------------------------

    def is_world_process_zero(self) -> bool:
        return role.ask()

    is_local_process_zero = is_world_process_zero

    def __check_role(self) -> None:
        """Tell callbacks whether this is the main worker."""
        self.state.is_world_process_zero = self.state.is_local_process_zero = role.is_main()

    def __take_over(self) -> None:
        """The main worker was lost, and this one is its successor: only that had progress bars and loggers open."""
        self.__check_role()
        openings.answered(True)
        set_verbosity(self.args.get_process_log_level())
        handler = self.callback_handler
        all_callbacks = self.callback_handler.callbacks
        handler.callbacks = [
            callback for callback in all_callbacks if type(callback).__module__.startswith("transformers.")
        ]
        for callback in handler.callbacks:
            if getattr(callback, "_initialized", False):  # without a run, as this was not the main worker
                callback._initialized = False
        try:
            if self.__is_training:
                handler.call_event("on_train_begin", self.args, self.state, self.control)
        finally:
            handler.callbacks = all_callbacks

    def log(self, *args: Any, **more: Any) -> None:
        """See transformers. If the main worker is lost before it has logged this, its successor does."""
        role.ask()
        self.__check_role()
        super().log(*args, **more)
        role.meet()

    # -- the job -----------------------------------------------------------------------------------------------

    def train(self, *args: Any, **more: Any) -> Any:
        """See transformers. Every worker calls this equally often."""
        if not self.__has_given_job:
            self.job = self.__job = launched.join(self.args.seed)
        role.follow(self.__job, self.__take_over)
        with nullcontext() if self.__has_given_job else self.__job:
            self.__is_training = True
            try:
                output = super().train(*args, **more)
            finally:
                self.__is_training = False
            launched.check_joined(self.__job, "transformers", "Trainer")
            self.__steps = iter(())  # ends the loop, as the job may have further ones
            return output

    def hyperparameter_search(self, *_: Any, **__: Any) -> Any:
        """Not elastic: trials have different lengths."""
        why = "is not elastic; search with transformers' own Trainer, then train with this one"
        raise ConfigError("trainer", "hyperparameter_search", why)

    def _inner_training_loop(self, *args: Any, resume_from_checkpoint: str | None = None, **more: Any) -> Any:
        saved = saved_scales(resume_from_checkpoint)
        self.__workers = self.__scales.workers = saved.get("workers", self.__workers)
        self.__scales.exponents = saved.get("exponents", [])
        self.__scales.position = saved.get("position")
        if runs := saved.get("trackers"):
            loop_of(self.__job).trackers.resume(runs, logs=role.is_main())
        return super()._inner_training_loop(*args, resume_from_checkpoint=resume_from_checkpoint, **more)

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """See transformers. Here a step has the batches of all workers."""
        self.__loader = dataloader
        job_args = copy.copy(args)
        job_args.gradient_accumulation_steps = self.__batches_per_step
        return super().set_initial_training_values(job_args, dataloader)

    @property
    def __batches_per_step(self) -> int:
        return self.args.gradient_accumulation_steps * self.__workers // batches_per_generation(self.args)

    def get_train_dataloader(self) -> Any:
        """See transformers. Where TRL repeats what it generates for, to return a part each time, it comes once."""
        loader = super().get_train_dataloader()
        if (parts := batches_per_generation(self.args)) > 1:
            sampler = getattr(getattr(loader, "base_dataloader", loader).batch_sampler, "sampler", None)
            if sampler is None or getattr(sampler, "repeat_count", 0) != parts:
                why = "needs a data set with a length, and a released TRL; set 1"
                raise ConfigError("TrainingArguments.steps_per_generation", parts, why)
            sampler.repeat_count = 1
        return loader

    def _init_training_state(self, max_steps: int, per_epoch: int, epochs: int, resume: Any, trial: Any) -> Any:
        """Enter the job together with the others. A new worker then has their state, and continues where they are."""
        super()._init_training_state(max_steps, per_epoch, epochs, resume, trial)
        self.__prepared = super()._prepare_for_training(max_steps, self.__loader, resume)
        job = self.__job
        self.__progress = Progress(self)
        things = self.model, self.optimizer.optimizer, self.lr_scheduler, self.__progress, self.accelerator.scaler
        job.keep(*(thing for thing in things if thing is not None))
        self.__scales.follow(job)
        if self.args.save_strategy != "no":
            job.on_stop(self.__save_at_stop)
            job.member.checkpoints.script_advice = f"{HOW_TO_RESUME} the newest checkpoint in {self.args.output_dir}"
        loader = getattr(self.__loader, "base_dataloader", self.__loader)
        sampler = getattr(loader.batch_sampler, "sampler", None)
        if isinstance(sampler, SeedableRandomSampler) and self.args.data_seed is None:
            sampler.initial_seed = self.args.seed  # by default it is torch's last seed, which a new worker lacks
        loop_of(job).replayed.needs_batches = False
        position = self.__scales.position
        epoch = None if position is None else loop_of(job).go_on(loader, position)
        self.__steps = job.steps(
            loader,
            batches_per_step=self.__batches_per_step,
            steps=max_steps,
            after=self.state.global_step if position is None else 0,
            epoch=epoch,
        )
        self.__first_step = next(self.__steps, None)
        name_logs(self.callback_handler.callbacks, self.args.output_dir)
        self.__check_role()
        if not self.state.is_world_process_zero:  # callbacks open their files by these next
            self.state.is_world_process_zero = self.state.is_local_process_zero = openings.NotMain()
        return epochs if self.__first_step is None else self.__first_step.epoch, 0

    def _prepare_for_training(self, *_: Any, **__: Any) -> Any:
        return self.__prepared

    # -- steps -------------------------------------------------------------------------------------------------

    def _run_epoch(
        self,
        *,
        model: Any,
        epoch: int,
        steps_in_epoch: int,
        trial: Any,
        ignore_keys_for_eval: Any,
        start_time: float,
        **_: Any,
    ) -> None:
        """Run the rest of an epoch. The next step begins only when everything that follows the last one is done."""
        norm = None
        rate = None

        def log_save_evaluate() -> None:
            self._maybe_log_save_evaluate(
                self._tr_loss, norm, model, trial, epoch, ignore_keys_for_eval, start_time, learning_rate=rate
            )

        while (step := self.__first_step or next(self.__steps, None)) is not None:
            self.__first_step = None
            self.__progress.resume()
            self.__check_role()
            self.control = self.callback_handler.on_step_begin(self.args, self.state, self.control)
            self.__compute(model, step)
            self.__check_role()
            norm, rate = self.__update(model)
            self.state.global_step += 1
            self.state.epoch = epoch + step.batches.stop / steps_in_epoch
            self.control = self.callback_handler.on_step_end(self.args, self.state, self.control)
            log_save_evaluate()
            if step.ends_epoch or self.control.should_training_stop:
                break
            if self.control.should_epoch_stop:
                why = "an epoch can't be left before its end; set should_training_stop, or a smaller max_steps"
                raise ConfigError("control.should_epoch_stop", True, why)
        self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
        log_save_evaluate()

    def __compute(self, model: Any, step: Step) -> None:
        """Compute this worker's batches of a step. Each is weighted by its number of items, so the sum is the mean."""
        self.current_gradient_accumulation_steps = parts = batches_per_generation(self.args)
        self.accelerator.gradient_state._set_sync_gradients(True)
        seen = self.state.num_input_tokens_seen
        numbers = StepMetrics(self, step)
        for inputs in step:
            items = self._get_num_items_in_batch([inputs], self.args.device)
            if items is not None:
                step.weigh(items)
                items = items.clamp(min=1)
            self.state.num_input_tokens_seen = 0
            self._track_num_input_tokens(inputs)
            loss = sum(self.training_step(model, inputs, items) for _ in range(parts))
            if (tokens := generated_tokens(self)) is not None:
                step.weigh(tokens)
            step.log(_flos=float(self.floating_point_ops(inputs)), loss=loss)
            step.log(_tokens=self.state.num_input_tokens_seen)
            numbers.end_batch()
        self.state.num_input_tokens_seen = seen + int(step.total("_tokens"))
        numbers.end_step(other_names=("_tokens", "_flos"))
        self.current_flos += step.total("_flos")
        loss = step["loss"]
        if self.args.logging_nan_inf_filter and not math.isfinite(loss):
            loss = float(self._tr_loss) / (1 + self.state.global_step - self._globalstep_last_logged)
        self._tr_loss += loss

    def __update(self, model: Any) -> tuple[Any, float]:
        """Clip, and step the optimizer and scheduler; returns the norm of the gradient, and the learning rate."""
        norm = self._clip_grad_norm(model) if self.args.max_grad_norm > 0 else None
        norm = self._get_grad_norm(model, grad_norm=norm)
        self.control = self.callback_handler.on_pre_optimizer_step(self.args, self.state, self.control)
        self.optimizer.step()
        self.control = self.callback_handler.on_optimizer_step(self.args, self.state, self.control)
        rate = self._get_learning_rate()
        by_metric = isinstance(self.lr_scheduler, ReduceLROnPlateau) or type(self.lr_scheduler).__name__ == "GreedyLR"
        if not self.accelerator.optimizer_step_was_skipped and not by_metric:
            self.lr_scheduler.step()
        model.zero_grad()
        return norm, rate

    # -- evaluation --------------------------------------------------------------------------------------------

    def _evaluate(self, *args: Any, skip_scheduler: bool = False, **more: Any) -> Any:
        """See transformers. Skipped on a new worker, if the others evaluated before their first step."""
        if skip_scheduler and self.__progress.is_newcomer:
            return {}
        return super()._evaluate(*args, skip_scheduler=skip_scheduler, **more)

    def evaluation_loop(self, dataloader: Any, *args: Any, **more: Any) -> Any:
        """See transformers. While the job trains, its workers share the batches; a new one only gets the result."""
        role.meet()
        if self.__job is None or not loop_of(self.__job).is_between:
            return super().evaluation_loop(dataloader, *args, **more)
        replay = loop_of(self.__job).replay
        if replay.follows:
            recorded = replay.decode(replay.take(Kind.EVALUATION))
            replay.resume()
            if recorded is not None:
                *output, numbers = recorded
                metric_lists(self, "eval").update(numbers)
                return EvalLoopOutput(*output)
            return super().evaluation_loop(dataloader, *args, **more)
        with replay.unrecorded():
            output = self.__evaluate_together(dataloader, *args, **more)
        replay.tell(
            Kind.EVALUATION, lambda: replay.encode([*output, dict(metric_lists(self, "eval"))], PREDICTIONS_MAX)
        )
        return output

    def __evaluate_together(self, dataloader: Any, *args: Any, **more: Any) -> Any:
        loader = getattr(dataloader, "base_dataloader", dataloader)
        process = self.preprocess_logits_for_metrics
        if isinstance(loader.dataset, IterableDataset):
            return super().evaluation_loop(dataloader, *args, **more)
        predictions = deque[Any]()
        compute = self.prediction_step

        def next_prediction(model: Any, inputs: Any, loss_only: bool, ignore_keys: Any = None) -> Any:
            """The first call computes all batches, and processes logits before they are sent."""
            numbers = metric_lists(self, "eval")
            if not predictions:
                shared = self.__job.share(loader)
                for batch in shared:
                    loss, logits, labels = compute(model, batch, loss_only, ignore_keys=ignore_keys)
                    if process is not None and logits is not None:
                        logits = process(logits, labels)
                    shared.collect(((loss, logits, labels), dict(numbers)))
                    numbers.clear()
                predictions.extend(shared.collected)
            prediction, numbers_of_batch = predictions.popleft()
            for name, values in numbers_of_batch.items():
                numbers.setdefault(name, []).extend(values)
            return prediction

        self.prediction_step = next_prediction
        self.preprocess_logits_for_metrics = None
        try:
            return super().evaluation_loop(dataloader, *args, **more)
        finally:
            self.preprocess_logits_for_metrics = process
            del self.prediction_step

    # -- files -------------------------------------------------------------------------------------------------

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        """The main worker writes for all; if it is lost meanwhile, the next one does."""
        self.store_flos()
        self.__scales.update()

        def save_checkpoint() -> dict[str, Any]:
            self.__check_role()
            super(Elastic, self)._save_checkpoint(model, trial)
            return {name: getattr(self.state, name) for name in SET_BY_SAVING}

        vars(self.state).update(self.__job.on_main(save_checkpoint) or {})

    def __save_at_stop(self) -> str:
        """Save the last step when the job was told to stop, for instance by a cluster's time limit."""
        self.__scales.update()
        with role.alone(as_main=True):
            super()._save_checkpoint(self.model_wrapped, None)
        folder = f"{self.args.output_dir}/checkpoint-{self.state.global_step}"
        return f"{HOW_TO_RESUME} {folder}"


class Trainer(Elastic, transformers.Trainer):
    """A `transformers.Trainer` whose job continues when workers are lost."""


class Seq2SeqTrainer(Elastic, transformers.Seq2SeqTrainer):
    """A `transformers.Seq2SeqTrainer` whose job continues when workers are lost."""


launched.check_releases("transformers", [Seq2SeqTrainer])
