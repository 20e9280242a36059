"""An elastic `Accelerator`: import it from here instead of from accelerate, and leave the loop as it is.

A step has `gradient_accumulation_steps` batches of the loader for each worker that the job starts with, whichever
workers compute them later. `backward` finds out whether the step is complete; only then do optimizers and schedulers
step. With a plugin for FSDP or DeepSpeed, `prepare` shards the models: see `sharded`.

Within `accumulate`, each loss is divided by the accumulation. Between two batches of a step, `.grad` has the rank's own
sum, and what the script does to it counts, as under torchrun. With a sharded model it is None. After a `load_state`
after a loop, the job goes on counting its steps. If the script assigns another `state_dict` to its unsharded model, as
those with LoRA do to keep their files small, new workers still get all weights.
"""

import copy
import os
import shutil
from collections import OrderedDict
from collections.abc import Callable, Generator, Iterable
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial, wraps
from pathlib import Path
from typing import Any

import accelerate
import torch
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import send_to_device
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import IterableDataset
from torch.utils.hooks import RemovableHandle

from elaswave.errors import NotElastic
from elaswave.integrations.accelerate import checkpoints, loaders, split_batches
from elaswave.integrations.accelerate.shares import DispatchedShare, RankShare
from elaswave.integrations.accelerate.trigger import Trigger
from elaswave.integrations.interface import catching_up, checkpointing, data_parallel, framework_loop, launched, updates
from elaswave.integrations.interface.launched import role
from elaswave.integrations.interface.loops.batchwise import BatchwiseTraining
from elaswave.integrations.interface.loops.loop_checks import check_script_state
from elaswave.integrations.interface.loops.prepared_loader import Loader
from elaswave.integrations.interface.own_loaders import divides_itself, has_stream, without_own_iteration
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.internals import ACCELERATOR_INTERNALS, ACCELERATOR_TP_INTERNALS
from elaswave.integrations.sharding.request import DISPATCHED
from elaswave.integrations.sharding.variables import asks_for_sharding, take_variables
from elaswave.job import Job
from elaswave.launch.launch_settings import adopt_timeout
from elaswave.script.assigned import assigned
from elaswave.state.checkpoint import remote
lazy from elaswave.integrations.accelerate.sharded import ShardedModels, take_plugins

__all__ = ["Accelerator"]

if not launched.is_hiding_deferred:
    launched.hide_launcher()  # before a script asks for a device

REFUSED_ARGUMENTS = {  # arguments that are not elastic, and what to do instead
    "megatron_lm_plugin": "leave it out, or see docs/pipeline.md for models that don't fit",
    "torch_tp_plugin": "give a parallelism_config with tp_size instead",
}
NOT_ACCUMULATED = (
    "counts here for every `backward`, but Accelerate itself accumulates only within `accelerator.accumulate(model)`",
    "compute each batch in that context",
)
UNSHARED_FILES = (
    "a save hook waits for the other ranks, but they don't find this rank's files in their folder, which get into the "
    "checkpoint afterwards. If the hook merges files, gather their values instead"
)
STAGING_FOLDER = ".elaswave-shards"  # beside the checkpoints
LOADER_OPTIONS = (
    "split_batches",
    "dispatch_batches",
    "even_batches",
    "use_seedable_sampler",
    "data_seed",
    "non_blocking",
)
PLUGINS = ("fsdp_plugin", "deepspeed_plugin", "deepspeed_plugins", "parallelism_config")


class Accelerator(accelerate.Accelerator):
    """An `accelerate.Accelerator` that continues when workers fail.

    The survivors wait for a replacement, and finish the step with it. If none comes, they
    [take over its batches](replacements.md#without-a-replacement) where the script's loop allows that.

    Create it on every worker.

    Args:
        job: the job to train in; by default a new one, which ends with `end_training` or the script.
        seed: for all random numbers in the training loop; by default the one that the script has given to torch.

    Example:
        from elaswave.integrations.accelerate import Accelerator

        accelerator = Accelerator()
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for x, y in loader:
            accelerator.backward(loss_fn(model(x), y))
            optimizer.step()
        accelerator.end_training()
    """

    def __init__(self, *args: Any, job: Job | None = None, seed: int | None = None, **more: Any) -> None:
        launched.check_launcher()
        self.__sharded = _take_sharded_models(more)
        self.__trigger = Trigger()
        self.__save_count = checkpoints.SaveCount()
        # A replacement gets these from the survivors, as it does `project.iteration`.
        self.__saves = self.__next_number = 0
        self.__save_hooks = OrderedDict[int, Callable[..., None]]()
        check_script_state(job, is_sharded=self.__sharded is not None)
        for name, remedy in REFUSED_ARGUMENTS.items():
            if more.get(name) is not None:
                raise NotElastic(f"Accelerator.{name}", type(more[name]).__name__, "is not elastic", remedy)
        super().__init__(*args, **more)
        config = self.dataloader_config
        self.__places_batches = self.device_placement
        if self.__sharded is not None:
            self.__sharded.configure(self)
        adopt_timeout(self.init_handler and self.init_handler.timeout)
        launched.review_broadcast(self.ddp_handler and self.ddp_handler.broadcast_buffers)
        self.__job = launched.hold_job(job, seed)
        if self.__sharded is not None:
            self.__sharded.join(self.__job, self)
        self.job = self.__job  # for scripts
        if (project := self.project_configuration).automatic_checkpoint_naming and project.project_dir:
            checkpointing.own_folder(self.__job, checkpoints.numbered_parent(project))
        fallback_seed = 0 if job is None and seed is None else framework_loop.config(self.__job).training.seed
        self.__training = BatchwiseTraining(
            self.__job,
            self.gradient_accumulation_steps,
            "accelerator.backward",
            epoch_limit=data_parallel.limit_by_batches,
            divides_loss=True,
            fallback_seed=fallback_seed,
            group_size=1 if self.__sharded is None else self.__sharded.sharding.group_size,
        )
        self.__training.was_step_skipped = lambda: self.optimizer_step_was_skipped
        self.__training.held.append(self.__trigger.variables)
        if project.automatic_checkpoint_naming:
            self.__training.held.append(self.__save_count.of_rank)
        if not config.split_batches:  # Accelerate makes a new loader of torch's class, as `in_parts` does
            self.__training.reading.as_iterated = without_own_iteration
        self.__training.has_stateful_loaders = config.use_stateful_dataloader
        self.__training.splits_batches = config.split_batches
        self.__training.sets_epoch = partial(
            data_parallel.accelerate_sets_epoch, is_seedable=config.use_seedable_sampler
        )
        if (config.dispatch_batches is False or not self.__places_batches) and not config.split_batches:
            self.__training.streams_of_ranks = data_parallel.streams_of_ranks
        if config.dispatch_batches is False or not self.__places_batches:
            self.__training.reading.loader_of_job = partial(_undivided, self.__training)
        self.__asks_to_accumulate = False
        self.__tracker_arguments: tuple[Any, Any] | None = None
        role.follow_job(self.__job, self.__take_over)

    def __take_over(self) -> None:
        """Open the trackers on this worker, which succeeds the failed main process."""
        has_own_trackers = role.is_successor and self.trackers
        if self.__tracker_arguments is not None and not has_own_trackers:
            args, more = self.__tracker_arguments
            super().init_trackers(*args, **more)

    def init_trackers(self, *args: Any, **more: Any) -> None:
        """Open the trackers on the main process only; its successor opens them when it takes over."""
        if role.claim_main_task():
            super().init_trackers(*args, **more)
        self.__tracker_arguments = args, more

    def log(self, *args: Any, **more: Any) -> None:
        """Log to the trackers. If the main process fails before it has logged this, the next one does."""
        if not self.log_with or role.claim_main_task(do_all_wait=False):
            super().log(*args, **more)

    def on_main_process(self, function: Callable[..., Any] | None = None) -> Callable[..., Any]:
        """Wrap a function so that only the main process runs it. Each call decides, as that process may change."""
        return _only_if(lambda: self.is_main_process, function)

    def on_last_process(self, function: Callable[..., Any] | None = None) -> Callable[..., Any]:
        """Wrap a function so that only the last process runs it. Each call decides, as that process may change."""
        return _only_if(lambda: self.is_last_process, function)

    def on_local_main_process(self, function: Callable[..., Any] | None = None) -> Callable[..., Any]:
        """Wrap a function so that only one worker of each node runs it. Each call decides which."""
        return _only_if(lambda: self.is_local_main_process, function)

    @property
    def is_last_process(self) -> bool:
        """Whether this is the last rank; while a rank has no worker, whether it is the main process."""
        return self.state.is_last_process

    def prepare(self, *args: Any, **more: Any) -> Any:
        """Prepare objects as Accelerate does, and let the job keep them, so that new workers get their state."""
        if self.__sharded is None:
            _refuse_tensor_parallelism(args)
        objects = args if self.__sharded is None else self.__sharded.shard(args)
        prepared = super().prepare(*objects, **more)
        kinds = torch.nn.Module | torch.optim.Optimizer | LRScheduler
        self.__training.keep(*(given for given in objects if isinstance(given, kinds)))
        if self.scaler is not None:
            self.__job.keep(self.scaler)
        return prepared

    def _prepare_tp(self, *args: Any) -> Any:
        """Return the objects unchanged, in place of Accelerate's preparation for tensor parallelism.

        That would match the parameters of optimizers anew by their addresses, which empty shards share.
        """
        check_releases(ACCELERATOR_TP_INTERNALS)
        return args

    def register_for_checkpointing(self, *objects: Any) -> None:
        """Register objects for checkpoints, and let the job keep them, so that new workers get their state."""
        super().register_for_checkpointing(*objects)
        self.__job.keep(*objects)

    def prepare_data_loader(
        self, data_loader: Any, device_placement: Any = None, slice_fn_for_dispatch: Any = None
    ) -> Any:
        """Return Accelerate's own loader for this rank, whose loops get their batches from the job."""
        if isinstance(data_loader, loaders.ElasticIteration):
            return data_loader
        data_parallel.refuse_split_by_node(data_loader)
        prepare = partial(
            loaders.prepare_for_rank,
            data_loader,
            device=self.device,
            num_processes=self.__training.data_ranks,
            put_on_device=self.__places_batches,
            rng_types=self.rng_types,
            slice_fn_for_dispatch=slice_fn_for_dispatch,
            **{name: getattr(self.dataloader_config, name) for name in LOADER_OPTIONS},
        )
        is_dispatched = isinstance(prepare(0), DataLoaderDispatcher)
        self.__check_dispatch(data_loader, slice_fn_for_dispatch if is_dispatched else None)
        loops = self.__loops_over(data_loader, is_dispatched=is_dispatched)
        return loaders.RankLoaders(loops, prepare).for_script()

    def __check_dispatch(self, loader: Any, own_slicing: Any) -> None:
        """Refuse the uses of Accelerate's batch dispatching that would give the ranks other batches than the job."""
        is_stream = isinstance(loader.dataset, IterableDataset)
        if self.dispatch_batches and not is_stream:
            reason = "is elastic only for iterable data"
            raise NotElastic("DataLoaderConfiguration.dispatch_batches", True, reason, "leave it out")
        if is_stream and self.parallelism_config is not None and self.dispatch_batches is not False:
            remedy = "set dispatch_batches=False"
            raise NotElastic("DataLoader.dataset", type(loader.dataset).__name__, DISPATCHED, remedy)
        if own_slicing is not None and self.__training.data_ranks > 1:
            raise NotElastic("slice_fn_for_dispatch", "given", "is not called", "set dispatch_batches=False")

    def __loops_over(self, loader: Any, *, is_dispatched: bool) -> Loader:
        """Return the `Loader` that runs the training and evaluation loops over one of the script's loaders."""
        training = self.__training
        is_context_parallel = self.parallelism_config is not None and self.parallelism_config.cp_enabled
        to_device = partial(_copy_to_device if is_context_parallel else send_to_device, device=self.device)
        share_of = partial(DispatchedShare if is_dispatched else RankShare, self.dataloader_config)
        if not self.split_batches or training.data_ranks == 1:
            return Loader(training, loader, to_device, share_of)
        parts = split_batches.in_parts(loader, training.data_ranks, is_dispatched=is_dispatched)
        return Loader(training, parts, to_device, lambda _, rank, ranks: share_of(loader, rank, ranks))

    def maybe_context_parallel(self, *args: Any, **more: Any) -> Any:
        """Return Accelerate's context for context parallelism, or an empty one where the world size is 1.

        A worker that has all batches of an evaluation also has their whole sequences.
        """
        is_alone = self.parallelism_config is not None and launched.world.size == 1
        return nullcontext() if is_alone else super().maybe_context_parallel(*args, **more)

    def prepare_optimizer(self, optimizer: Any, *args: Any, **more: Any) -> Any:
        prepared = super().prepare_optimizer(optimizer, *args, **more)
        if self.__sharded is not None and prepared is not optimizer:
            self.__sharded.prepare_optimizer(prepared)
        return prepared

    def prepare_scheduler(self, scheduler: LRScheduler) -> Any:
        prepared = self.__sharded and self.__sharded.prepare_schedule(scheduler, self._optimizers)
        prepared = prepared or Scheduler(
            scheduler, self._optimizers, self.step_scheduler_with_optimizer, self.split_batches
        )
        self._schedulers.append(prepared)
        return prepared

    def _do_sync(self) -> None:
        """Count a batch as its rank would, whichever worker computes it. `accumulate` calls this.

        Only `backward` can tell whether the batch completes a step.
        """
        self.__asks_to_accumulate = True
        training = self.__training
        training.shows_rank_gradients = True
        self.step = 0 if training.is_in_last_round else training.present_round + 1
        self.gradient_state._set_sync_gradients(training.is_in_last_round_of_step)

    def backward(self, loss: torch.Tensor, **more: Any) -> None:
        """Compute the gradients of a batch, and set `sync_gradients` if that completes the step.

        Pass the loss of the batch alone; a full step's gradient is the mean over its batches.
        """
        if self.gradient_accumulation_steps > 1 and not self.__asks_to_accumulate:
            raise NotElastic("gradient_accumulation_steps", self.gradient_accumulation_steps, *NOT_ACCUMULATED)
        self.__save_count.of_rank.saves = self.__saves  # a worker that has joined between steps has no own count
        factor = self.__training.loss_factor
        # An option of DeepSpeed's `backward`: whether to divide by the accumulation steps.
        if not more.pop("scale_wrt_gas", True):
            factor *= self.gradient_accumulation_steps
        scale = (lambda loss: loss) if self.scaler is None else self.scaler.scale
        self.__training.backward(loss, lambda weighted: scale(weighted).backward(**more), factor)
        self.gradient_state._set_sync_gradients(self.__training.is_step_complete)
        if self.__sharded is not None and self.__training.is_step_complete:
            self.__sharded.clip(self._models)

    def clip_grad_norm_(self, *args: Any, **more: Any) -> Any:
        """Clip the gradients, and return their norm. With DeepSpeed's plugin only its config clips them."""
        if (self.__sharded is not None or self.scaler is not None) and not self.__training.is_step_complete:
            return torch.zeros((), device=self.device)
        if self.__sharded is not None and self.__sharded.deepspeed is not None:
            return self.__sharded.gradient_norm
        return self.__training.norm_before_clipping(super().clip_grad_norm_(*args, **more))

    def clip_grad_value_(self, *args: Any, **more: Any) -> None:
        """Clip the gradients by value, unless they are still scaled; see `unscale_gradients`."""
        if self.scaler is None or self.__training.is_step_complete:
            super().clip_grad_value_(*args, **more)

    def get_state_dict(self, model: Any, unwrap: bool = True) -> Any:
        """Return a model's state dict. With a sharded model only the main process gets the weights."""
        if self.__sharded is None:
            return super().get_state_dict(model, unwrap)
        return self.__sharded.unsharded_weights(self.unwrap_model(model))

    def unscale_gradients(self, *args: Any, **more: Any) -> None:
        """Unscale the gradients if the step is complete, as a GradScaler accepts that only once in a step."""
        if self.__training.is_step_complete:
            super().unscale_gradients(*args, **more)

    def weigh(self, count: float | torch.Tensor) -> None:
        """Set the weight of the current batch, such as its number of tokens if its loss is a mean over them."""
        self.__training.weigh(count)

    @property
    def flag_tensor(self) -> torch.Tensor | None:
        return self.__trigger.read(self.device)

    @flag_tensor.setter
    def flag_tensor(self, flag: torch.Tensor | None) -> None:
        self.__trigger.write(flag)

    @contextmanager
    def join_uneven_inputs(self, joinables: Any, even_batches: bool | None = None) -> Generator[None]:
        """Do nothing, as no model is wrapped in DDP, and the job shares out an epoch's uneven last round."""
        yield

    def save_state(self, output_dir: str | None = None, *args: Any, **more: Any) -> Any:
        """Save a checkpoint, which appears complete or not at all. The main process writes it.

        A script may call this on the main process alone, so that waits for nobody. Other ranks add their hooks' files.
        """
        project = self.project_configuration
        if project.automatic_checkpoint_naming and launched.world.is_replacing:
            self.__save_count.rewind(project, self.__saves, self.__next_number)
            self.__saves = self.__save_count.of_rank.saves
        final = checkpoints.final_folder(project, output_dir)
        if role.is_in_extra_batch:
            role.end_main_tasks()
            return final
        staging = self.__stage_sharded_states(final)
        write = partial(self.__write_state, staging, *args, **more)
        has_hooks = bool(self.__save_hooks) and staging is None
        is_main = self.is_main_process
        is_successor = False
        if is_main or has_hooks:
            with self.__writing(final) if is_main else self.__adding_to(final) as folder:
                weights = self.__run_save_hooks(folder) if has_hooks else None
                # Ask again: the main process may have failed after a collective in a hook.
                is_successor = has_hooks and self.is_main_process and not is_main
                if is_main:
                    write(folder=folder, weights=weights)
        if is_successor:
            with role.working_alone(), self.__writing(final) as folder:
                write(folder=folder, weights=self.__run_save_hooks(folder))
        elif not is_main:
            project.iteration += 1  # the number of the next automatically named folder
        self.__saves = self.__save_count.of_rank.saves = self.__saves + 1
        self.__next_number = project.iteration
        role.end_main_tasks()  # until here, a successor would need the staged files
        if is_main and staging is not None:
            shutil.rmtree(staging.parent)
        return final

    def __writing(self, final: Path) -> AbstractContextManager[Path]:
        """Return the context in which the main process writes the checkpoint `final`; see `checkpoints.writing`."""
        checkpointing.confirm_owner(self.__job)
        return checkpoints.writing(
            self.project_configuration,
            final,
            has_hooks=bool(self.__save_hooks),
            is_repeated=launched.world.is_replacing,
        )

    @contextmanager
    def __adding_to(self, final: Path) -> Generator[Path]:
        """Yield the folder for the hooks of a rank other than the main one, whose files go into the checkpoint."""
        barriers_before = launched.world.barriers.count
        with checkpoints.scratch_folder(final) as folder:
            yield folder
            if any(folder.iterdir()) and not launched.world.is_repeating:
                if launched.world.barriers.count != barriers_before:
                    role.note_wrong_result(UNSHARED_FILES)
                checkpointing.confirm_owner(self.__job)
                checkpoints.add_files(folder, final)

    def __run_save_hooks(self, folder: Path) -> list[Any]:
        """Call the script's hooks, and return the weights that they leave to be written."""
        models = self._models if self.__sharded is None else ()
        weights = [self.get_state_dict(model, unwrap=False) for model in models]
        folder.mkdir(parents=True, exist_ok=True)
        for hook in [*self.__save_hooks.values()]:
            hook(self._models, weights, str(folder))
        return weights

    def __write_state(
        self, staging: Path | None, *args: Any, folder: Path, weights: list[Any] | None, **more: Any
    ) -> None:
        """Let Accelerate write to a folder, and add the staged files. `weights` are what hooks have left, if any."""

        def choose_weights(_models: Any, written: list[Any], _folder: str) -> None:
            written[:] = written if weights is None else weights

        with role.working_alone(), self.__without_sharded_states():
            with super().register_save_state_pre_hook(choose_weights):
                super().save_state(str(folder), *args, **more)
            if staging is not None:
                _link_entries(staging, folder)
            checkpoints.write_position(folder, self.__training.position.state())
            checkpointing.confirm_owner(self.__job)

    def register_save_state_pre_hook(self, hook: Callable[..., None]) -> RemovableHandle:
        """Register a hook that runs on every rank that calls `save_state`."""
        handle = RemovableHandle(self.__save_hooks)
        self.__save_hooks[handle.id] = hook
        return handle

    def __stage_sharded_states(self, final: Path) -> Path | None:
        """Write sharded models and optimizers to a staging folder, and return that; None if nothing is staged.

        All workers do this, before the main process has chosen or created the checkpoint's folder.

        The script's save hooks also run here.
        """
        if self.__sharded is None:
            return None
        parent = Path(self.project_dir) if self.project_configuration.automatic_checkpoint_naming else final.parent
        # The name has run and step: a folder that a failure leaves behind has hard links to a checkpoint's files.
        staging = (
            parent
            / f"{STAGING_FOLDER}-{checkpointing.run_name(self.__job)}-{self.__job.step}"
            / (final.resolve().name or "root")
        )
        # With ZeRO the hooks run first, as the journals of stored runs have their gathers in that order.
        is_zero = self.__sharded.deepspeed is not None
        if self.__save_hooks and is_zero:
            self.__run_save_hooks(staging)
        self.__sharded.save(staging, self._models, self._optimizers)
        if self.__save_hooks and not is_zero:
            self.__run_save_hooks(staging)
            launched.world.barriers.wait_for_workers()
        return staging

    def __without_sharded_states(self) -> AbstractContextManager[None]:
        """Hide sharded models and their optimizers from Accelerate's own saving and loading in this context."""
        return nullcontext() if self.__sharded is None else assigned(self, _models=[], _optimizers=[])

    def load_state(self, input_dir: str | Path | None = None, *args: Any, **more: Any) -> None:
        """Load a checkpoint. Before the first training loop the run resumes; after a loop it keeps its position."""
        if self.__training.is_training:
            reason = "can't be loaded within a loop over the training data"
            remedy = "load it before or after that loop"
            raise NotElastic("a checkpoint", str(input_dir or "the newest"), reason, remedy)
        self.__training.check_can_resume()
        is_resuming = not checkpointing.has_entered(self.__job)
        if not is_resuming and catching_up.is_catching_up(self.__job):
            return  # this worker gets a later state from the others, and the folder may be gone

        models, optimizers = self._models, self._optimizers
        if input_dir is not None:  # before the script's own hooks read there
            updates.finish(Path(input_dir).expanduser())

        def resume(_models: list[torch.nn.Module], folder: str) -> None:
            updates.finish(Path(folder))
            if self.__sharded is not None:
                self.__sharded.load(Path(folder), models, optimizers)
            if is_resuming and Path(folder, checkpoints.POSITION_FILE).is_file():
                self.__training.position.resume(checkpoints.read_position(Path(folder)))

        # The hook gets the folder that accelerate has chosen.
        with self.register_load_state_pre_hook(resume), self.__without_sharded_states():
            super().load_state(input_dir, *args, **more)

    def end_training(self) -> None:
        """Close the trackers and end the job's training, so that one worker may take its time with what follows.

        The job of a sharded model goes on until the script ends.
        """
        role.claim_main_task()  # a successor has to open the trackers that it closes
        if self.__sharded is None:
            super().end_training()
            launched.release_job(self.__job)
        else:  # a sharded model needs the job and its process group until the script ends
            for tracker in self.trackers:
                tracker.finish()


def _copy_to_device(batch: Any, device: torch.device) -> Any:
    """Return a copy of a batch on a device, as context parallelism cuts it in place, and it may come again."""
    return send_to_device(copy.deepcopy(batch), device)


def _undivided(training: BatchwiseTraining, loader: Any) -> Any:
    """Return the loader unchanged; raise NotElastic if its stream divides itself by rank, and Accelerate would too."""
    is_read_whole = has_stream(loader) and not training.streams_of_ranks(loader, training.data_ranks)
    if is_read_whole and divides_itself(loader, training.group_size):
        reason = "gives each rank other batches, of which Accelerate takes only a part"
        raise NotElastic(
            "DataLoader.dataset", type(loader.dataset).__name__, reason, "leave the division to Accelerate"
        )
    return loader


def _only_if(is_due: Callable[[], bool], function: Callable[..., Any] | None) -> Callable[..., Any]:
    """Wrap `function` so that a call runs it only if `is_due()`; without a function, return such a decorator."""

    def decorate(work: Callable[..., Any]) -> Callable[..., Any]:
        return wraps(work)(lambda *args, **more: work(*args, **more) if is_due() else None)

    return decorate if function is None else decorate(function)


def _refuse_tensor_parallelism(objects: Iterable[Any]) -> None:
    """Raise NotElastic for a tensor-parallel model among the objects given to an `Accelerator` that shards nothing."""
    for size in (getattr(given, "tp_size", None) for given in objects if isinstance(given, torch.nn.Module)):
        if isinstance(size, int) and size > 1:
            reason = "needs a parallelism_config with the same tp_size"
            raise NotElastic("DistributedConfig.tp_size", size, reason, "give one to the Accelerator")


def _link_entries(source: Path, target: Path) -> None:
    """Hard-link or copy the entries of `source` into `target`, replacing those of the same names."""
    for entry in source.iterdir():
        shutil.rmtree(target / entry.name, ignore_errors=True)
        (target / entry.name).unlink(missing_ok=True)
    try:
        shutil.copytree(source, target, copy_function=os.link, dirs_exist_ok=True)
    except shutil.Error:  # a file system without hard links, and perhaps without modes and times
        for file in filter(Path.is_file, source.rglob("*")):
            if not (copy := target / file.relative_to(source)).exists():
                remote.copy(file, copy)


def _take_sharded_models(arguments: dict[str, Any]) -> ShardedModels | None:
    """Take the sharding plugins out of an `Accelerator`'s arguments, and return their `ShardedModels`, if any.

    FSDP2 is imported only for a script that asks for it.
    """
    if not (any(arguments.get(name) for name in PLUGINS) or asks_for_sharding(take_variables())):
        return None
    return take_plugins(arguments)


class Scheduler(AcceleratedScheduler):
    """A scheduler that steps as Accelerate's does with the initial workers, whichever compute the batches."""

    def step(self, *args: Any, **more: Any) -> None:
        """Step the scheduler, counting only complete steps: after a failure, a worker has more batches in a step."""
        if not self.step_with_optimizer:
            super().step(*args, **more)
        elif self.gradient_state.sync_gradients:
            if self.gradient_state.adjust_scheduler:
                self.scheduler._step_count += self.gradient_state.num_steps - 1
            super().step(*args, **more)


check_releases(ACCELERATOR_INTERNALS, [Accelerator, Scheduler], own_methods=("weigh",))
loaders.keep_iteration_when_skipping()
