"""Saves a Trainer's checkpoints in a job: who writes what, who succeeds a failed writer, and what a stop saves.

Models in attributes of the Trainer are in a checkpoint if they change. With `enable_jit_checkpoint`, the job's stop
saves in place of transformers' signal handler. A saved `tokenizer.json` lacks `truncation` and `padding` if its writer
took the tokenized data from a cache.
"""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elaswave.integrations.interface import checkpointing, launched
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.integrations.trainer.attributes import overrides, shadowed
from elaswave.integrations.trainer.checkpoint_shards import mark_as_being_written, writing_own_files
from elaswave.integrations.trainer.fsdp_state import without_fsdp
from elaswave.integrations.trainer.progress import Progress
from elaswave.integrations.trainer.scales import Scales
from elaswave.integrations.trainer.steps import TrainerSteps, leave_if_abandoned
from elaswave.job import Job

if TYPE_CHECKING:
    from elaswave.integrations.trainer.sharded_files import ShardedFiles

HOW_TO_RESUME = "To resume, start the same again with trainer.train(resume_from_checkpoint=True), which finds"
# Fields of the Trainer's state that only the saving worker sets.
SET_BY_SAVING = ("best_model_checkpoint", "stateful_callbacks")


@dataclass(frozen=True, kw_only=True)
class Checkpoints:
    """Saves the checkpoints of a Trainer's present or last training.

    Attributes:
        files: None unless the model is sharded.
        update_role: tells the callbacks whether this is the main worker.
        write_stock_files: the Trainer's own `_save_checkpoint`.
    """

    trainer: Any
    job: Job
    files: ShardedFiles | None
    computation: TrainerSteps | None
    progress: Progress | None
    update_role: Callable[[], None]
    write_stock_files: Callable[[Any, Any], None]

    def begin_training(self, resumed: str | None, *, can_resume: bool) -> None:
        """Claim the output folder, and arrange a checkpoint at a stop; without `can_resume`, the job writes its own."""
        args = self.trainer.args
        is_resumed_here = resumed is not None and Path(resumed).resolve() == self._folder.resolve()
        checkpointing.note_saved_step(self.job, self.trainer.state.global_step if is_resumed_here else 0)
        if args.save_strategy == "no" and not args.enable_jit_checkpoint:
            return
        has_shards = self.files is not None and not args.save_only_model
        checkpointing.own_folder(self.job, args.output_dir, has_shards=has_shards)
        if not can_resume:
            return
        if self.files is None:
            self.job.on_stop(self._save_at_stop)
        else:
            ShardedRuntime(self.job).on_stop(self._save_shards_at_stop)
        checkpointing.advise(self.job, f"{HOW_TO_RESUME} the newest checkpoint in {args.output_dir}")

    def save(self, model: Any, trial: Any) -> None:
        """Save a checkpoint. A script's own way to save the model runs on every rank, and the rest on the main one."""
        self.trainer.store_flos()
        has_own_way = bool(launched.unedited_script) and overrides(self.trainer, "save_model", "_save")
        self._save_on_main(model, trial, has_model=has_own_way and self._save_model_on_all())
        leave_if_abandoned(self.job)

    def _save_model_on_all(self) -> bool:
        """Call `save_model` for a checkpoint on every worker, once that is marked as unfinished, and wait for all.

        Returns whether this worker can rely on the model's files if it writes the rest. One that has only become the
        main worker since can't, unless the model is sharded: a failure then repeats the whole step.
        """
        folder = self._folder
        files = self.files
        with nullcontext() if files is None else files.for_checkpoint():
            if is_main := role.claim_main_task():
                checkpointing.confirm_owner(self.job)
                mark_as_being_written(folder)
            self.update_role()
            role.end_main_tasks()
            self.trainer.save_model(str(folder), _internal_call=True)
        role.end_main_tasks()
        world.barriers.wait_for_workers()
        leave_if_abandoned(self.job)
        return is_main or files is not None

    def _save_on_main(self, model: Any, trial: Any, *, is_at_stop: bool = False, has_model: bool = False) -> None:
        """Save a checkpoint: the main worker writes the Trainer's files, and each worker adds its shard, if any.

        If the main worker fails meanwhile, the next one writes. With `has_model`, `save_model` has run already.
        """
        self._update_scales()

        def save_checkpoint() -> dict[str, Any]:
            """Write the Trainer's files, and return the fields of its state that saving sets, for the other workers."""
            self.update_role()
            with shadowed(self.trainer, save_model=lambda *_, **__: None) if has_model else nullcontext():
                self._write_checkpoint(model, trial)
            return {name: getattr(self.trainer.state, name) for name in SET_BY_SAVING}

        if (files := self.files) is None:
            vars(self.trainer.state).update(self.job.on_main(save_checkpoint) or {})
            checkpointing.note_saved_step(self.job, self.trainer.state.global_step)
            return
        folder = self._folder
        saved = dict[str, Any]()
        files.save_checkpoint(
            lambda: saved.update(save_checkpoint()), folder, is_at_stop=is_at_stop, has_model=has_model
        )
        vars(self.trainer.state).update(self.job.on_main(lambda: saved) or {})
        files.save_shards(folder, is_at_stop=is_at_stop)

    def _save_at_stop(self) -> str:
        """Save the last step when the job was told to stop, for instance by a cluster's time limit."""
        self._update_scales()
        if not self._is_saved():
            with role.working_alone(as_main=True):
                self._write_checkpoint(self.trainer.model_wrapped, None)
        return f"{HOW_TO_RESUME} {self._folder}"

    def _save_shards_at_stop(self) -> str:
        """Save the last step of a sharded model when the job was told to stop. All workers call this."""
        runtime = ShardedRuntime(self.job)
        runtime.wait_for_saves()
        if not any(runtime.gather_at_stop(self._is_saved())):
            self._save_on_main(self.trainer.model_wrapped, None, is_at_stop=True)
        return f"{HOW_TO_RESUME} {self._folder}"

    def _update_scales(self) -> None:
        """Give `Scales` the job's present values for a checkpoint, once a training has begun."""
        if self.progress is not None:
            vars(Scales.of(self.trainer)).update(checkpointing.state(self.job))

    def _is_saved(self) -> bool:
        """Return whether the present step has a complete checkpoint already.

        A stop must not write over it: a kill follows soon, and it may be the only checkpoint.
        """
        saved_step = checkpointing.saved_step(self.job)
        return 0 < saved_step == self.trainer.state.global_step and self._folder.is_dir()

    @property
    def _folder(self) -> Path:
        return Path(self.trainer.args.output_dir, f"checkpoint-{self.trainer.state.global_step}")

    def _write_checkpoint(self, model: Any, trial: Any) -> None:
        """Write the Trainer's own files of a checkpoint on this worker, with kept generations and other changed models.

        The checkpoint is marked as unfinished meanwhile.
        """
        checkpointing.confirm_owner(self.job)
        has_shards = self.files is not None and not self.trainer.args.save_only_model
        with writing_own_files(self._folder, has_shards=has_shards), world.alone(), without_fsdp(self.trainer):
            if self.computation is not None:
                self.computation.save(self._folder)
            if self.progress is not None and not self.trainer.args.save_only_model:
                self.progress.save_other_models(self._folder)
            self.write_stock_files(model, trial)
