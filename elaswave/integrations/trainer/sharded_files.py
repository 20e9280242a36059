"""Saving and loading of a Trainer's sharded model; no process holds all of it.

A checkpoint has the Trainer's own files, but in place of `optimizer.pt` a folder to which each worker writes its shard
of the model and the optimizer. Unsharded weights are gathered one at a time, and wait in temporary files for
`save_pretrained`.

Shards are written in the background, unless a callback uses the checkpoint at once. If a worker fails meanwhile, the
next step is saved instead.
"""

import json
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import torch
from transformers import TrainerCallback
from transformers.trainer import SCHEDULER_NAME
from transformers.trainer_utils import rotate_checkpoints
from transformers.utils import CONFIG_NAME, SAFE_WEIGHTS_NAME

from elaswave.engines.sharded.engine import ShardedEngine
from elaswave.engines.sharded.fsdp.units import units_of
from elaswave.integrations.sharding.exports import has_adapters, prepare_exports, write_whole_model
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.sharding.states import accept_whole_state
from elaswave.integrations.sharding.variables import show_plugins
from elaswave.integrations.trainer import shard_io
from elaswave.integrations.trainer.checkpoint_shards import (
    SHARDS_FOLDER,
    mark_unfinished,
    remove_interrupted,
    remove_unfinished,
)
from elaswave.integrations.trainer.progress import other_modules
from elaswave.job import Job, loop_of
from elaswave.script.assigned import assigned

UPLOAD_VARIABLES = ("WANDB_LOG_MODEL", "HF_MLFLOW_LOG_ARTIFACTS", "CLEARML_LOG_MODEL")
"""Environment variables that make callbacks of transformers upload a checkpoint as soon as it is saved."""


class ShardedFiles:
    """Saves and loads the files of a Trainer with a sharded model.

    All workers call these methods. The main worker runs the Trainer's own code, which they are given as `write`.

    Attributes:
        is_writing: whether this is the main worker, and is within `write`.
        is_for_checkpoint: whether this is within `for_checkpoint`.
        check_frozen: checks that the frozen weights are those of the loaded checkpoint; see `load_shards`.
    """

    def __init__(self, trainer: Any, job: Job, sharding: Sharding) -> None:
        """Prepare a Trainer's sharded model for saving, and let models and optimizer load unsharded state dicts."""
        self._trainer = trainer
        self._job = job
        self._sharding = sharding
        self.is_writing = False
        self.is_for_checkpoint = False
        self.check_frozen: Callable[[], None] = lambda: None
        if not sharding.stays_whole:
            prepare_exports(trainer.model, job)
        if sharding.origin.startswith("FSDP") and not trainer.is_fsdp_enabled:  # scripts choose a type for `save_model`
            show_plugins(trainer.accelerator, fsdp_plugin=SimpleNamespace(set_state_dict_type=lambda *_, **__: None))
        for owner in (trainer.model, *self._other_models.values(), trainer.optimizer):
            accept_whole_state(owner)

    @property
    def engine(self) -> ShardedEngine:
        return cast(ShardedEngine, loop_of(self._job).engine)

    @property
    def _other_models(self) -> dict[str, torch.nn.Module]:
        return {name: model for name, model in other_modules(self._trainer).items() if units_of([model])}

    # -- loading ---------------------------------------------------------------------------------------------------

    def load_shards(self, folder: Path) -> None:
        """Load this worker's shards of the models and optimizer from a checkpoint of any number of workers."""
        trainer = self._trainer
        optimizers = [trainer.optimizer.optimizer]
        self.check_frozen = shard_io.load_shards(self.engine, folder, trainer.model, optimizers, self._other_models)

    # -- saving ----------------------------------------------------------------------------------------------------

    def for_checkpoint(self) -> AbstractContextManager[None]:
        """Let `save_model` write the model of a checkpoint in this context, before `save_checkpoint` adds the rest."""
        shard_io.finish_saves(self.engine)
        return assigned(self, is_for_checkpoint=True)

    @property
    def _are_weights_wanted(self) -> bool:
        """Whether the arguments ask for unsharded weights in checkpoints."""
        args = self._trainer.args
        is_needed = args.save_only_model or args.load_best_model_at_end or args.push_to_hub
        return is_needed or not self._sharding.sharded_checkpoints

    def save_model(self, write: Callable[[], None], folder: str) -> None:
        """Save the finished model with its unsharded weights; within `for_checkpoint`, as a checkpoint has it."""
        if self.is_for_checkpoint:
            self._write_on_main(write, has_weights=self._are_weights_wanted or has_adapters(self._trainer.model))
            return
        if self._sharding.stays_whole:
            write()
            return
        in_bf16 = bool(self._sharding.exports_bf16 and self._sharding.bf16)

        def write_model() -> None:
            write()
            if in_bf16:
                _set_dtype(Path(folder, CONFIG_NAME), "bfloat16")

        self._write_on_main(write_model, in_bf16=in_bf16)

    def save_checkpoint(
        self, write: Callable[[], None], folder: Path, *, is_at_stop: bool = False, has_model: bool = False
    ) -> None:
        """Write all files of a checkpoint but the shards, through the Trainer's `write`; call `save_shards` next.

        Unsharded weights are included only if the arguments or adapters need them. `is_at_stop` says that the job is
        stopping, and `has_model` that `save_model` has run already.
        """
        args = self._trainer.args
        if args.save_only_model:
            self._write_on_main(write, has_weights=not has_model)
            return
        is_wanted = self._are_weights_wanted
        if is_at_stop:  # time is short; but this step's periodic checkpoint keeps its weights, which may be the best
            is_wanted = self._job.on_main(lambda: any(folder.glob("*.safetensors")))
        has_weights = is_wanted or has_adapters(self._trainer.model)

        def write_checkpoint() -> None:
            """Write the Trainer's files into a folder marked as unfinished, without a placeholder for the weights."""
            self._job.member.ownership.confirm()
            mark_unfinished(folder, self._job.member.checkpoints.run)
            with assigned(args, save_total_limit=args.save_total_limit):  # `write_scheduler` clears it
                write()
            if not has_weights:
                (folder / SAFE_WEIGHTS_NAME).unlink(missing_ok=True)  # it would load as a model with random weights

        # An earlier save that ends later would delete or count this checkpoint.
        shard_io.finish_saves(self.engine)
        self._write_on_main(write_checkpoint, has_weights=has_weights and not has_model)

    def write_scheduler(self, folder: str) -> None:
        """Save the scheduler, and keep the Trainer from deleting older checkpoints yet.

        This is called within `write`, where the Trainer would save its optimizer.
        """
        torch.save(self._trainer.lr_scheduler.state_dict(), Path(folder, SCHEDULER_NAME))
        self._trainer.args.save_total_limit = None  # older checkpoints must stay until this one is complete

    def save_shards(self, folder: Path, *, is_at_stop: bool = False) -> None:
        """Write each worker's shard, in the background where possible, and then delete older checkpoints."""
        trainer = self._trainer
        if trainer.args.save_only_model:
            return
        limit = trainer.args.save_total_limit
        best = trainer.state.best_model_checkpoint

        def remove_older() -> None:
            """Delete leftovers of interrupted saves, and the checkpoints beyond `save_total_limit`."""
            remove_unfinished(folder)
            self._job.member.ownership.confirm()
            if limit:
                remove_interrupted(folder, best)
            rotate_checkpoints(str(folder.parent), limit, best, use_mtime=True)

        is_awaited = is_at_stop or trainer.control.should_training_stop or _is_used_at_once(trainer)
        shard_io.save_shards(
            self.engine,
            folder / SHARDS_FOLDER,
            trainer.model,
            [trainer.optimizer.optimizer],
            self._other_models,
            in_background=not is_awaited,
            on_complete=remove_older,
        )

    def _write_on_main(self, write: Callable[[], object], *, has_weights: bool = True, in_bf16: bool = False) -> None:
        """Gather the weights with all workers, and call `write` on the main one; see `write_whole_model`.

        `is_writing` is set meanwhile, so that a `save_model` within `write` doesn't gather again.
        """
        write_once = assigned(self, is_writing=True)(write)
        write_whole_model(self._job, self._trainer.model, write_once, has_weights=has_weights, in_bf16=in_bf16)


def _is_used_at_once(trainer: Any) -> bool:
    """Return whether something may copy or upload a checkpoint right after it was saved."""
    kinds = map(type, trainer.callback_handler.callbacks)
    of_script = (kind for kind in kinds if not kind.__module__.startswith("transformers."))
    uploads = any(os.environ.get(name, "").lower() not in ("", "0", "false", "end") for name in UPLOAD_VARIABLES)
    return uploads or trainer.args.push_to_hub or any(kind.on_save is not TrainerCallback.on_save for kind in of_script)


def _set_dtype(config_path: Path, dtype: str) -> None:
    """Set the dtype in a saved model's config.

    `save_pretrained` notes the dtype of the model's parameters, and `from_pretrained` would convert to it.
    """
    if config_path.is_file():
        config = json.loads(config_path.read_text(encoding="utf-8")) | {"dtype": dtype}
        config_path.write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")
