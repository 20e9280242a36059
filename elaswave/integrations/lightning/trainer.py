"""The elastic strategy of Lightning's Trainer, which answers the calls that Lightning makes to a strategy.

The Trainer runs its own loop, with the job as its loader and its sum of gradients; see `fit` and `slots`.
What follows a step (clipping, schedulers, callbacks, validation) runs on every worker with the same numbers.
"""

import copy
import signal
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface import checkpointing, framework_loop, launched
from elaswave.integrations.interface.callers import is_script_calling
from elaswave.integrations.interface.evaluation.shared_outputs import PLAIN, SharedOutputs, callable_modules
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.own_loaders import LoaderHook
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.interface.wrapped_models import offer_module
from elaswave.integrations.lightning.data import evaluating_for_all
from elaswave.integrations.lightning.fit import Fit
from elaswave.integrations.lightning.logs import TrainerLogs, take_over_logs, update_role
from elaswave.integrations.lightning.package import TrainerFn, TrainerStatus, data_connector, has_len, of_trainer
from elaswave.integrations.lightning.ranks import ValidationByRanks
from elaswave.integrations.lightning.refusals import refuse_inelastic_options
from elaswave.integrations.lightning.slots import transferred
from elaswave.integrations.lightning.steps import StepLoader
from elaswave.integrations.lightning.validation import divided
from elaswave.integrations.lightning.world import (
    DividedPrediction,
    InWorld,
    name_backend,
    run_reduction,
    seed_of_lightning,
)
from elaswave.integrations.trainer.attributes import in_place_of, shadowed
from elaswave.job import Job

LIGHTNING_LOOPS = Patch(
    name="lightning-loops",
    replaces=(
        "lightning.fabric.utilities.rank_zero:rank_zero_only.rank",
        "lightning.pytorch.trainer.connectors.data_connector:_InfiniteBarrier",
    ),
    reason=(
        "The worker that logs changes after a failure, and loggers write each row at once. Copies of validation "
        "loaders have a rank's sampler, or a subclass that shares them out. The evaluation loops get a `run` that a "
        "survivor can repeat for other ranks, and EarlyStopping and ModelCheckpoint decide for all ranks. "
        "A lock takes the place of the barrier around `prepare_data`. The training loop's closures also compute the "
        "batches of missing ranks, and validations and hooks that decide wait for the end of an accumulation."
    ),
    tested="lightning",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

OWN_DECISION = (
    "differ among the ranks, but all decide alike in reduce_boolean_decision, where callbacks have rank 0's values",
    "log them with sync_dist=True",
)


class TrainerStrategy(InWorld, of_trainer.DDPStrategy):
    """A strategy that makes Lightning's Trainer elastic.

    Args:
        job: the job to train in; by default a new one, which ends with `fit`.
    """

    is_sharded = False
    # The script has asked for one device; under torchrun, such a Trainer evaluates in one process.
    has_one_device = False

    def __init__(self, job: Job | None = None, **more: Any) -> None:
        LIGHTNING_LOOPS.check()
        launched.check_launcher()
        super().__init__(**more)
        self.job: Any = job
        self.__owns_job = False
        self.slots: Any = None  # the `AccumulationSlots` of the Trainer that fits
        self.workers = launched.initial_workers()
        self.loader_hook: LoaderHook | None = None  # if the training data sees its rank
        self.__limits = ExitStack()  # undoes the changes to the Trainer at `teardown`
        self.__error: BaseException | None = None
        self.__sigterm_handler: Any = None
        self.__fit = Fit(self, self.__limits)
        self.__logs = TrainerLogs(self)
        self.__outputs: SharedOutputs | None = None
        self.__evaluation = ExitStack()
        self.by_ranks = ValidationByRanks(is_sharded=self.is_sharded)
        self.__prediction: DividedPrediction | None = None
        role.end_main_tasks()
        update_role()

    def __reduce__(self) -> Any:
        """Let a pickle or a copy be Lightning's own strategy, without the job."""
        plain = of_trainer.DDPStrategy(parallel_devices=self.parallel_devices)
        vars(plain).update({name: value for name, value in vars(self).items() if name in vars(plain)})
        return of_trainer.DDPStrategy, (), plain.__getstate__()

    @property
    def trainer(self) -> Any:
        return self.lightning_module.trainer

    @property
    def runtime(self) -> Runtime:
        return Runtime(self.job)

    @property
    def __is_fitting(self) -> bool:
        return self.lightning_module is not None and self.trainer.state.fn == TrainerFn.FITTING

    @property
    def is_training(self) -> bool:
        return self.__is_fitting and self.trainer.training

    @property
    def is_global_zero(self) -> bool:
        """Whether this is the main worker, which logs and writes.

        A running Trainer doesn't wait for the main worker here: it asks at every batch, and writes no files itself.
        """
        if self.by_ranks.present is not None:
            return (role.claim_main_task() if role.is_script_asking() else role.is_main()) and world.rank == 0
        is_running = self.lightning_module is not None and self.trainer.state.status == TrainerStatus.RUNNING
        if is_running and not role.is_script_asking():
            return role.is_main()
        return role.claim_main_task(do_all_wait=not is_running)

    def set_world_ranks(self) -> None:
        """Do nothing, as the ranks are those of `world`."""

    @property
    def distributed_sampler_kwargs(self) -> dict[str, Any]:
        return {"num_replicas": world.size, "rank": world.claim_rank()}

    def setup_distributed(self) -> None:
        """Keep Lightning from dividing data by rank, as the job shares out the batches. The process group is there."""
        name_backend(self)
        connector = self.trainer._data_connector
        connector._requires_distributed_sampler = in_place_of(
            connector, "_requires_distributed_sampler", lambda _: False
        )

    def _setup_model(self, model: Any) -> Any:
        """Return the model without DDP around it."""
        return model

    def setup_environment(self) -> None:
        """Take over the Trainer's data preparation and logging; for `fit`, also check its options and join the job."""
        super().setup_environment()
        self.__limits.enter_context(shadowed(self.trainer._data_connector, prepare_data=partial(self.__prepare_data)))
        self.__logs.install(self.__limits)
        if self.trainer.state.fn == TrainerFn.PREDICTING:
            self.__divide_prediction()
        if not self.__is_fitting:
            return
        epoch_loop = self.trainer.fit_loop.epoch_loop  # the job agrees on a stop itself
        self.__limits.enter_context(shadowed(epoch_loop, _broadcast_sigterm_tensor=partial(lambda: None)))
        refuse_inelastic_options(self.trainer, self.lightning_module)
        self.__owns_job |= self.job is None
        if self.__owns_job:
            self.job = launched.join(seed_of_lightning())
            self.job.__enter__()
        role.follow_job(self.job, self.__logs.take_over)
        self.__sigterm_handler = signal.getsignal(signal.SIGTERM)
        self.workers = launched.initial_workers()
        self.__fit.prepare_loading(has_ranks=self.__evaluates_by_ranks)
        self.__logs.choose_folders()

    def __divide_prediction(self) -> None:
        """Divide the data of `predict` among the workers, for an unedited script outside of a training.

        A sharded model needs all workers for each batch. Programs that name this strategy expect all results.
        """
        is_distributed = self.trainer._accelerator_connector.use_distributed_sampler and world.size > 1
        is_distributed &= not self.has_one_device
        if is_distributed and launched.unedited_script and launched.is_launcher_hidden() and role.job is None:
            self.__prediction = DividedPrediction()
            self.trainer._data_connector._resolve_sampler = self.__prediction.sampler_for

    def on_predict_end(self) -> None:
        if self.__prediction is not None:
            del self.trainer._data_connector._resolve_sampler
            self.__prediction.check_complete()
            self.__prediction = None

    @property
    def __evaluates_by_ranks(self) -> bool:
        """Whether each rank validates and tests its own share, as it does in an unedited script.

        Programs that name this strategy expect each sample once, and logged values over all samples.
        """
        is_alone = self.has_one_device and self.job is None
        return bool(launched.unedited_script) and world.job_size > 1 and not is_alone

    def on_validation_start(self) -> None:
        """Show a world of one process until the validation ends, unless each rank validates its own share.

        Every worker then has all batches, up to the hooks at their end.
        """
        if not self.__evaluates_by_ranks:
            self.__evaluation.enter_context(world.alone())

    def on_validation_end(self) -> None:
        self.__evaluation.close()

    on_test_start = on_validation_start
    on_test_end = on_validation_end

    def __prepare_data(self) -> None:
        """Run `prepare_data` in one process of each machine, or in one of all, in place of the Trainer's call."""
        connector = self.trainer._data_connector
        modules = (self.lightning_module, self.trainer.datamodule)
        is_per_node = any(getattr(module, "prepare_data_per_node", False) for module in modules)
        with launched.prepare_once(everywhere=not is_per_node) as is_first:
            if is_first:
                with shadowed(data_connector, _InfiniteBarrier=nullcontext):
                    type(connector).prepare_data(connector)

    def setup(self, trainer: Any) -> None:
        """Adopt a checkpoint's world size and tracker runs, and then set up the Trainer.

        A run keeps the size of its steps, on which the schedules depend that the module creates here.
        """
        checkpoint = trainer._checkpoint_connector._loaded_checkpoint
        states = checkpoint.get("loops", {}).get("fit_loop", {}).get("state_dict", {}).get("combined_loader", ())
        for saved in (state for state in states if "workers" in state):
            self.workers = saved["workers"]
            if self.__is_fitting:
                launched.show_size(self.workers)
            if runs := saved.get("trackers"):
                framework_loop.trackers(self.job).resume(runs, logs=role.is_main())
                take_over_logs(trainer.loggers if role.is_main() else (), runs)
        if self.__is_fitting:
            position = next((state.get("position") or {} for state in states if "workers" in state), None)
            self.__fit.resume_loading(position, has_ranks=self.__evaluates_by_ranks)
        if self.__evaluates_by_ranks:
            self.by_ranks.install(trainer, self.__limits)
        elif not launched.unedited_script:
            self.__limits.enter_context(evaluating_for_all(trainer, self.workers))
        offer_module(self.lightning_module, replaces_model=False)  # as `trainer.model`
        of_trainer.Strategy.setup(self, trainer)  # DDP's own would broadcast the weights

    def barrier(self, name: str | None = None, *args: Any, **more: Any) -> None:
        """Serve a barrier, and at the one named "run-stage" of `fit`, arrange to enter the job.

        Lightning calls that barrier when all is restored and the Trainer is about to run. Its named barriers
        around the setup don't wait, as a new worker comes to them alone.
        """
        if name == "Trainer.save_checkpoint" and launched.unedited_script and not self.__saves_without_barrier:
            world.barriers.meet()
        elif name and not is_script_calling():
            role.end_main_tasks()
        else:
            super().barrier(name, *args, **more)
        if name == "run-stage" and self.__is_fitting:
            # Lightning has installed its own handler. With the job's, this worker leaves after the step.
            signal.signal(signal.SIGTERM, self.__sigterm_handler)
            self.__fit.begin(self.__logs.rows)

    @property
    def __saves_without_barrier(self) -> bool:
        """Whether a save needs no barrier here: the workers have met in it, or one saves alone after its error."""
        if self.trainer.interrupted:
            return True
        return self.by_ranks.present is None and self.job is not None and self.runtime.is_between_batches

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        if self.job is not None and not self.__is_fitting:
            checkpointing.keep_trained_weights(self.job)
        super().load_model_state_dict(checkpoint, strict)

    def end_epoch(self) -> None:
        self.__fit.end_epoch()

    def on_train_end(self) -> None:
        self.__fit.end()

    def on_exception(self, exception: BaseException) -> None:
        self.__error = exception
        launched.show_size(0)
        self.__evaluation.close()

    def free_device(self) -> None:
        """Run Lightning's own teardown, which moves the module to the CPU. The sharded strategy overrides this."""
        of_trainer.Strategy.teardown(self)

    def teardown(self) -> None:
        """Undo the changes to the Trainer, and after `fit` end the job if this strategy has joined it."""
        self.free_device()
        self.__limits.close()
        if not self.__is_fitting or self.job is None:
            return
        launched.show_size(0)
        self.slots = None
        self.lightning_module.__dict__.pop("log", None)
        error = self.__error
        self.__error = None
        if self.__owns_job:
            self.job.__exit__(type(error) if error else None, error, None)

    def process_dataloader(self, dataloader: Any) -> Any:
        """Return the loader that the Trainer iterates over: a `StepLoader` for the training.

        An evaluation gets this rank's share, or a loader whose forward passes the workers share, where either is
        possible.
        """
        if self.is_training:
            return StepLoader(self, dataloader)
        if self.__evaluates_by_ranks and not self.trainer.predicting:
            return divided(self.trainer, dataloader, world.rank % world.job_size, world.job_size)
        can_share = self.__is_fitting and isinstance(dataloader, DataLoader) and has_len(dataloader)
        return shared_loader(self, dataloader) if can_share else dataloader

    def evaluate(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Iterate over all batches of a validation; every worker computes some of the forward passes."""
        all_take_part = not self.trainer.sanity_checking  # a new worker does the sanity check alone
        transfer = partial(transferred, self.trainer)
        self.__outputs = SharedOutputs(
            self.job, callable_modules(self.lightning_module), transfer, all_take_part=all_take_part
        )
        return self.__outputs.iterate(batches)

    def validation_step(self, batch: Any, *args: Any, **more: Any) -> Any:
        outputs = None if self.by_ranks.present else self.__outputs
        with nullcontext() if outputs is None else outputs.for_batch(batch):
            return super().validation_step(batch, *args, **more)

    def backward(self, closure_loss: torch.Tensor, *args: Any, **more: Any) -> torch.Tensor:
        """Run the backward pass. A padding batch gets a loss of zero, as collectives could pass its gradients on."""
        return super().backward(closure_loss * 0.0 if self.runtime.is_in_filler else closure_loss, *args, **more)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the main worker's value, such as whether a file exists, or time is up.

        The script's own calls, and those in a validation by ranks, may name another `src`.
        """
        if self.by_ranks.present is not None:
            return super().broadcast(obj, src)
        is_between_batches = self.job is not None and self.runtime.is_between_batches
        if is_between_batches and isinstance(obj, PLAIN) and src == 0:
            return self.job.on_main(lambda: obj)
        if is_script_calling():
            return super().broadcast(obj, src)
        is_name = isinstance(obj, str | Path) and role.is_in_setup  # such as that of the checkpoints' folder
        kind: Any = type(obj)
        return kind(launched.name_of_main_worker(str(obj))) if is_name else obj

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        """Reduce a tensor over the ranks if the script asks, or within a validation by ranks.

        Elsewhere Lightning itself reduces the lengths of loaders and logged values, which are the same on all workers.
        """
        is_reduced = self.by_ranks.present is not None or is_script_calling()
        return self.all_reduce(tensor, group, reduce_op) if is_reduced else tensor

    def all_reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        return run_reduction(super().reduce, tensor, group, reduce_op)

    def reduce_boolean_decision(self, decision: bool | torch.Tensor, all: bool = True) -> bool:
        """Return whether all ranks, or any, have decided for something.

        Lightning's own callbacks decide on every worker for all ranks, or by the files of the main worker.
        """
        monitors = self.by_ranks.monitors
        combine = min if all else max
        is_in_round = self.by_ranks.present is not None
        if not (is_in_round or (self.__evaluates_by_ranks and is_script_calling())):
            return self.broadcast(combine([decision, *monitors.votes]))
        decisions = world.collectives.gather("reduce_boolean_decision", bool(decision))
        # In any other case, rank 0's decision settles the result, or the decisions don't come from its values.
        if monitors.values and not is_in_round and {*decisions} == {all}:
            raise NotElastic("the logged values", ", ".join(monitors.values), *OWN_DECISION)
        return combine(decisions)

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint on the main worker; if that fails meanwhile, the next one writes it."""
        is_outdated = world.is_replacing and "optimizer_states" in checkpoint  # made before this worker got the state

        def write() -> None:
            """Save the checkpoint, refreshed if it is outdated; an unfinished step is left out of its counters."""
            if is_outdated:
                with world.barriers.skipped():
                    checkpoint.update(self.trainer._checkpoint_connector.dump_checkpoint(weights_only=False))
            if self.slots is not None and "loops" in checkpoint:
                self.slots.rewind(checkpoint["loops"]["fit_loop"])
            # Hyperparameters may lead to the Trainer, which holds the job. It is saved as None, as a module's is.
            with shadowed(self.trainer, __reduce_ex__=lambda _: (type(None), ())):
                self.checkpoint_io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)

        self.__write_on_main(write)

    def remove_checkpoint(self, filepath: Any) -> None:
        self.__write_on_main(lambda: self.checkpoint_io.remove_checkpoint(filepath))

    def __write_on_main(self, write: Any) -> None:
        """Call `write`, which saves or removes a checkpoint, on the main worker, unless another job has the folder.

        Within a validation by ranks, the call is deferred if the metrics may not be final.
        """

        @wraps(write)
        def write_as_owner() -> None:
            if self.job is not None:
                checkpointing.confirm_owner(self.job)
            write()

        if (validation := self.by_ranks.present) is not None:
            if self.is_global_zero:
                validation.write_when_certain(write_as_owner)
        elif self.job is not None and self.runtime.is_between_batches:
            self.job.on_main(write_as_owner)
        elif role.claim_main_task():
            write_as_owner()


def shared_loader(strategy: TrainerStrategy, loader: DataLoader) -> DataLoader:
    """Return a copy of a validation loader for whose batches the job's workers share the forward passes."""
    kind = type(loader)
    shared = copy.copy(loader)
    shared.__class__ = type(kind.__name__, (kind,), {"__iter__": lambda self: strategy.evaluate(kind.__iter__(self))})
    return shared
