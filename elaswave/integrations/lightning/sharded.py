"""The elastic strategies for a Trainer or Fabric that has asked for FSDP: their models train on the sharded engine.

There a failure may undo a whole step, with its hooks, validation and checkpoint, and the job offers it again.

The sanity check counts as a part of the first step, so a later replacement leaves it out. `trainer.save_checkpoint`
within a validation's batches or epoch hooks writes after them.
"""

import copy
import os
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.distributed.fsdp import FSDPModule, register_fsdp_forward_method

from elaswave.errors import NotElastic
from elaswave.integrations.interface import checkpointing, framework_loop, updates
from elaswave.integrations.interface.launched import role
from elaswave.integrations.interface.loops.loop_checks import check_script_state
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.integrations.lightning.fabric import FabricStrategy
from elaswave.integrations.lightning.package import ProgressBar, TrainerFn, is_overridden
from elaswave.integrations.lightning.progress import Progress
from elaswave.integrations.lightning.sharding_options import ShardingStrategy
from elaswave.integrations.lightning.steps import StepLoader
from elaswave.integrations.lightning.trainer import TrainerStrategy
from elaswave.integrations.lightning.world import seed_of_lightning
from elaswave.integrations.sharding.exports import prepare_exports
from elaswave.integrations.sharding.model import job_for_sharded_models
from elaswave.integrations.sharding.states import (
    Owners,
    accept_whole_state,
    load_by_shard,
    save_by_shard,
    write_on_main,
)
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.job import Job
from elaswave.script.loop.steps.step import Step
from elaswave.script.variables.objects import is_of_script
from elaswave.script.variables.undo import Undo
from elaswave.state.checkpoint import folders, storage
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

WEIGHTS = "state_dict"  # keys in a Trainer's checkpoint
OPTIMIZERS = "optimizer_states"
METADATA_FILE = "meta.pt"  # in a sharded checkpoint
SAVES_LATER = "save_checkpoint is called within a step's batches, so its files appear only when these are computed"
STEP_METHODS = ("training_step", "validation_step", "test_step", "predict_step")


def _init_context(precision_context: AbstractContextManager[Any], *, is_empty: bool) -> ExitStack:
    """Return the context in which an unsharded model is created: on the host or meta device, never on the GPU."""
    contexts = ExitStack()
    if is_empty:
        contexts.enter_context(torch.device("meta"))
    contexts.enter_context(precision_context)
    return contexts


class ShardedFabricStrategy(FabricStrategy):
    """The elastic strategy for a Fabric whose model is sharded."""

    def __init__(self, asked: ShardingStrategy) -> None:
        check_script_state(None, is_sharded=True)
        super().__init__(job=job_for_sharded_models(seed_of_lightning()))
        self._asked = asked

    @property
    def device_mesh(self) -> Any:
        return self._asked.mesh(self.job, self.root_device)

    def module_init_context(self, empty_init: bool | None = None) -> Any:
        return _init_context(self.precision.module_init_context(), is_empty=bool(empty_init))

    def module_to_device(self, module: Any) -> None:
        """Do nothing, as the module goes to the device block by block when it is sharded."""

    def setup_module(self, module: Any) -> Any:
        module = self._asked.shard(module, self.device_mesh, self.root_device)
        prepare_exports(module, self.job)
        return super().setup_module(module)

    def setup_module_and_optimizers(self, module: Any, optimizers: Any, scheduler: Any = None) -> Any:
        if not self._asked.is_by_script:
            self._asked.shard(module, self.device_mesh, self.root_device, optimizers)
        return super().setup_module_and_optimizers(module, optimizers, scheduler)

    def setup_optimizer(self, optimizer: Any) -> Any:
        accept_whole_state(optimizer)
        return super().setup_optimizer(optimizer)

    def write_state(self, path: Any, state: dict[str, Any], storage_options: Any = None, filter: Any = None) -> None:
        """Write a checkpoint with all workers: a folder of shards if the strategy asks for it, or else one file."""
        if role.is_in_extra_batch:
            return
        owners = _owners_in(state) if self._asked.sharding.sharded_checkpoints else {}
        rest = {key: value for key, value in state.items() if key not in owners}
        rest = self._convert_stateful_objects_in_state(rest, filter=filter or {})
        if owners:
            _save_folder(self.job, Path(path), _model_among(owners), owners, rest)
        else:
            write = partial(self.checkpoint_io.save_checkpoint, path=path, storage_options=storage_options)
            write_on_main(self.job, rest, write)

    def read_state(self, path: Any, state: Any = None, strict: bool = True, **more: Any) -> dict[str, Any]:
        """Load a checkpoint, a file or a folder of shards, into `state`, and return the entries that weren't used."""
        if not Path(path).is_dir():
            return super().read_state(path, state, strict, **more)
        updates.finish(Path(path))
        owners = _owners_in(state)
        load_by_shard(Path(path), _model_among(owners), owners)
        rest = {key: value for key, value in state.items() if key not in owners}
        unused = super().read_state(Path(path, METADATA_FILE), rest, strict, **more)
        state.update(rest)
        return unused


class ShardedTrainerStrategy(TrainerStrategy):
    """The elastic strategy for a Trainer whose model is sharded.

    Until `fit`, each worker has the unsharded model. From then on the job lasts as long as the script.
    """

    is_sharded = True

    def __init__(self, asked: ShardingStrategy) -> None:
        check_script_state(None, is_sharded=True)
        super().__init__()
        self._asked = asked
        self._mesh: Any = None
        self._load_weights: Callable[[], object] = lambda: None  # when the model is sharded, and has its memory
        self._checkpoint_folder: Path | None = None

    def setup_environment(self) -> None:
        """Join the job and create its device mesh at the first `fit`, so that `configure_model` can use the mesh."""
        if self.trainer.state.fn == TrainerFn.FITTING and self.job is None:
            self.job = job_for_sharded_models(seed_of_lightning())
            self._mesh = self._asked.mesh(self.job, self.root_device)
        if self._asked.is_by_script and self._mesh is None:
            reason = "has its mesh only from `fit` on"
            raise NotElastic("ModelParallelStrategy", self.trainer.state.fn.value, reason, "call `fit` first")
        self.lightning_module._device_mesh = self._mesh
        super().setup_environment()

    def tensor_init_context(self, empty_init: bool | None = None) -> Any:
        return _init_context(self.precision_plugin.tensor_init_context(), is_empty=bool(empty_init))

    def model_to_device(self) -> None:
        """Shard the module onto the device, or before the first `fit` only move it; then load pending weights."""
        module = self.lightning_module
        if self._mesh is None:
            super().model_to_device()
        else:
            was_sharded = isinstance(module, FSDPModule)
            self._asked.shard(module, self._mesh, self.root_device)
            prepare_exports(module, self.job)
            for name in STEP_METHODS if isinstance(module, FSDPModule) and not was_sharded else ():
                _gather_weights_for(module, name)
            module._device = self.root_device
        self._load_weights()
        self._load_weights = lambda: None

    def setup_optimizers(self, trainer: Any) -> None:
        super().setup_optimizers(trainer)
        for optimizer in self.optimizers:
            accept_whole_state(optimizer)

    def process_dataloader(self, dataloader: Any) -> Any:
        return RepeatingStepLoader(self, dataloader) if self.is_training else super().process_dataloader(dataloader)

    def optimizer_step(self, optimizer: Any, closure: Any, model: Any = None, **more: Any) -> Any:
        """Compute the step's last batches, and only then step the optimizer, without a closure.

        While it steps, an optimizer has shards in place of its parameters.
        """
        loss = self.precision_plugin._wrap_closure(model or self.lightning_module, optimizer, closure)
        optimizer.step(**more)
        return loss

    def free_device(self) -> None:
        """Tear down the plugins, but leave the shards on the device, as Lightning's own strategies do."""
        for part in (self.precision_plugin, self.accelerator, self.checkpoint_io):
            part.teardown()

    # -- checkpoints -------------------------------------------------------------------------------------------

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write a checkpoint with all workers, as a folder of shards or as one file with the unsharded weights.

        Within a validation by ranks, that waits until the validation's results are final.

        Within a step's batches, it waits until the gradients are summed.
        """
        if self._mesh is None:
            super().save_checkpoint(checkpoint, filepath, storage_options)
        elif (validation := self.by_ranks.present) is not None:  # all workers write, and some may run further ranks
            validation.deferred.append(partial(self.save_checkpoint, checkpoint, filepath, storage_options))
        elif self.slots is not None and self.slots.is_within_batches:
            role.tell(SAVES_LATER)
            self.slots.rewind(checkpoint.get("loops", {}).get("fit_loop", {}))
            self.slots.after_batches.append(partial(self.save_checkpoint, checkpoint, filepath, storage_options))
        elif self._asked.sharding.sharded_checkpoints:
            owners = {"model": self.lightning_module} | (self._optimizers_by_key() if OPTIMIZERS in checkpoint else {})
            rest = {key: value for key, value in checkpoint.items() if key not in (WEIGHTS, OPTIMIZERS)}
            _save_folder(self.job, Path(filepath), self.lightning_module, owners, rest)
        else:
            write = partial(self.checkpoint_io.save_checkpoint, path=filepath, storage_options=storage_options)
            checkpointing.confirm_owner(self.job)
            write_on_main(self.job, checkpoint, write)

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        """Read a checkpoint; of a folder of shards only the metadata, as weights and optimizers follow later."""
        path = Path(checkpoint_path)
        self._checkpoint_folder = path if path.is_dir() else None
        if self._checkpoint_folder is None:
            return super().load_checkpoint(checkpoint_path, weights_only)
        updates.finish(path)
        return super().load_checkpoint(path / METADATA_FILE, weights_only) | {WEIGHTS: {}, OPTIMIZERS: []}

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        """Defer loading a checkpoint's weights until `model_to_device` has sharded the model and given it memory."""
        module = self.lightning_module
        if self._checkpoint_folder is None:
            self._load_weights = partial(super().load_model_state_dict, checkpoint, strict)
        else:
            self._load_weights = partial(load_by_shard, self._checkpoint_folder, module, {"model": module})

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Load the optimizers from a checkpoint's folder of shards, or from the states in its single file."""
        if self._checkpoint_folder is not None:
            load_by_shard(self._checkpoint_folder, self.lightning_module, self._optimizers_by_key())
        for optimizer, state in zip(self.optimizers, checkpoint[OPTIMIZERS], strict=False):
            optimizer.load_state_dict(state)

    def _optimizers_by_key(self) -> dict[str, Any]:
        return {f"optimizer_{number}": optimizer for number, optimizer in enumerate(self.optimizers)}


class RepeatingStepLoader(StepLoader):
    """A `StepLoader` that rolls the Trainer back to a step's start, if the job repeats that step."""

    def begin(self, steps: Iterator[Step], progress: Progress) -> None:
        """Begin as `StepLoader` does, and let the fit loop end through `_end_fit`, which may repeat the last steps."""
        super().begin(steps, progress)
        self._number_of_first = self._first_step and self._first_step.number
        # By step number, the Trainer's state at the start of the last two steps.
        self._beginnings = dict[int, tuple[dict[str, Any], Undo]]()
        self._undone: int | None = None  # the step whose changes were rolled back since the Trainer last ran
        progress.before_loading = self._undo_next_step
        fit = self._strategy.trainer.fit_loop
        fit.on_run_end = partial(self._end_fit, fit)

    def _take_step(self) -> Step | None:
        """Return the job's next step, and snapshot the Trainer in case a failure undoes that step.

        If the job offers a step again, the Trainer is first restored from that step's snapshot.
        """
        self._undo_if_abandoned()
        step = super()._take_step()
        if step is None:
            return None
        if self._put_back(step) and step.number == self._number_of_first:
            self._repeat_first_hooks(step)
        assert self._progress is not None
        self._beginnings = {number: begin for number, begin in self._beginnings.items() if number == step.number - 1}
        self._beginnings[step.number] = copy.deepcopy(self._progress.counters()), _undo_of(self._strategy.trainer)
        self._undone = None
        return step

    def _put_back(self, step: Step) -> bool:
        """Roll the Trainer back to the start of a step if it has begun that step before, and return whether it has."""
        if step.number not in self._beginnings:
            return False
        assert self._progress is not None
        self._progress.load_state_dict(copy.deepcopy(self._beginnings[step.number][0]))
        return True

    def _undo_next_step(self) -> None:
        """Roll back what a failed step has changed in Lightning's objects, before a new worker gets their values.

        That happens only once, as this worker may then take another rank, with the states of that rank's metrics.
        """
        number = self._strategy.job.step + 1
        if number in self._beginnings and number != self._undone:
            self._beginnings[number][1].put_back()
            self._undone = number

    def _undo_if_abandoned(self) -> None:
        """Roll back an aborted step whose code has ended, even if a recovery in its midst has done so before."""
        if self._strategy.runtime.step_is_abandoned:
            self._undone = None
            self._undo_next_step()

    def _repeat_first_hooks(self, step: Step) -> None:
        """Run the sanity check again, and the script's hooks for the start of the training and of the epoch.

        The job had opened the first step before they ran, so it has undone what the script did in them.
        """
        trainer = self._strategy.trainer
        module = trainer.lightning_module
        # At a sanity check, a progress bar would drop its bar of the training.
        with shadowed(trainer, callbacks=_without_bars(trainer.callbacks)), restoring(GLOBAL_GENERATORS):
            trainer._run_sanity_check()
        for hook in ("on_train_start", *(["on_train_epoch_start"] if step.batches.start == 0 else [])):
            for callback in filter(_is_of_script, trainer.callbacks):
                getattr(callback, hook)(trainer, module)
            getattr(module, hook)()

    def _end_fit(self, fit: Any) -> None:
        """Repeat the last steps if a failure has undone them, and then end the fit loop.

        This replaces the loop's `on_run_end`: only the job's next step tells whether the last one has counted.
        """
        while (step := self._step_behind_last()) is not None and self._put_back(step):
            self._first_step = step
            iter(fit._data_fetcher)
            fit.advance()
            fit.on_advance_end()
            while not fit.done:  # the invalid values of an abandoned step had stopped the Trainer
                fit.on_advance_start()
                fit.advance()
                fit.on_advance_end()
        self._steps = iter(())
        framework_loop.leave_loop(self._strategy.job)
        del fit.on_run_end
        fit.on_run_end()

    def _step_behind_last(self) -> Step | None:
        """Ask the job for a step after the Trainer's last; it may offer again a step that a failure has undone."""
        self._undo_if_abandoned()
        ShardedRuntime(self._strategy.job).note_last_step()
        return next(self._steps, None)


def _undo_of(trainer: Any) -> Undo:
    """Return an `Undo` for what a step changes in Lightning's own objects, besides the counters.

    The job undoes the changes to the script's objects.
    """
    loop = trainer.fit_loop.epoch_loop
    deciding = [callback for callback in _without_bars(trainer.callbacks) if not _is_of_script(callback)]
    attributes = [*map(vars, (trainer, trainer._logger_connector, *deciding))]
    return Undo({"attributes": attributes, "results": [loop._results, loop.val_loop._results]})


def _without_bars(callbacks: list[Any]) -> list[Any]:
    return [callback for callback in callbacks if not isinstance(callback, ProgressBar)]


def _is_of_script(callback: Any) -> bool:
    return is_of_script(type(callback).__module__)


def _gather_weights_for(module: Any, name: str) -> None:
    """Let FSDP gather the weights for a step method, as Lightning calls that method, and not the module.

    A method that the script doesn't override must stay as it is.
    """
    if is_overridden(name, module):
        register_fsdp_forward_method(module, name)


def _owners_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the modules and optimizers in a Fabric checkpoint's state, which are saved and loaded by shard."""
    return {key: value for key, value in state.items() if isinstance(value, torch.nn.Module | torch.optim.Optimizer)}


def _model_among(owners: Owners) -> torch.nn.Module:
    """Return the only module among a sharded checkpoint's objects; raise NotElastic unless there is exactly one."""
    models = [owner for owner in owners.values() if isinstance(owner, torch.nn.Module)]
    if len(models) != 1:
        reason = "has one model"
        raise NotElastic("a sharded checkpoint", f"{len(models)} models", reason, "save each in its own folder")
    return models[0]


def _save_folder(job: Job, folder: Path, model: torch.nn.Module, owners: Owners, rest: Mapping[str, Any]) -> None:
    """Write a sharded checkpoint in Lightning's layout, and move its files into place when all are complete.

    `owners` are the modules and optimizers to save by shard, by key, and `rest` goes into the metadata file. All
    workers call this.
    """
    folder = folder.resolve()
    name = f"{updates.UNFINISHED_PREFIX}{zlib.crc32(os.fsencode(folder.name)):08x}"
    is_beside = not folder.is_mount() and storage.renames(folder.parent)
    unfinished = folder.with_name(name) if is_beside else folder / name

    def publish() -> None:
        if (unfinished / folders.METADATA).exists():  # otherwise the last main worker moved it before it failed
            torch.save(rest, unfinished / METADATA_FILE)
            checkpointing.confirm_owner(job)
            updates.publish(unfinished, folder)

    checkpointing.confirm_owner(job)
    updates.finish(folder)  # an earlier save may have left files in the unfinished folder
    save_by_shard(unfinished, model, owners)
    job.on_main(publish)
