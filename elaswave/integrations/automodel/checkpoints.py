"""NeMo Automodel's own checkpoints, with the position of the job in place of each rank's loader and generators."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed as dist
from nemo_automodel.components.checkpoint.utils import is_checkpoint_incomplete

from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.job import Job

POSITION_FILE = "elaswave.json"  # `Job.position`, and the run that has written it


def stored_position(folder: str | Path) -> dict[str, Any]:
    """Empty for a checkpoint of plain Automodel."""
    path = Path(folder, POSITION_FILE)
    if not path.exists():
        return {}
    position = json.loads(path.read_text(encoding="utf-8"))
    return position | {"place": tuple(position["place"])}


class Checkpoints:
    """Lets a `recipe` write its checkpoints, of which a failure leaves none wrong or missing; all workers call this.

    Attributes:
        training_loss: of the last step.
    """

    def __init__(self, recipe: Any, job: Job) -> None:
        self._recipe = recipe
        self._job = job
        self._runtime = ShardedRuntime(job)
        self._run = self._runtime.run_name
        self._workers: dist.ProcessGroup | None = None
        self.training_loss: float | None = None

    def save(self, validation_losses: dict[str, float]) -> None:
        """A step that is repeated may have done so already."""
        if not self._job.on_main(lambda: self._is_complete and stored_position(self._folder).get("run") == self._run):
            self._runtime.write_together(partial(self._write, validation_losses))

    def save_at_stop(self) -> str:
        """Returns how to resume."""
        schedule = self._recipe.step_scheduler
        schedule.step = self._job.step - 1  # a new worker has taken no step yet
        schedule.epoch = schedule.step // schedule.epoch_len
        if schedule.step < 0:
            return "The same command starts again"
        if not self._job.on_main(lambda: self._is_complete):
            self._runtime.write_together(partial(self._write, {}))
        if self._recipe.cfg.get("checkpoint.restore_from"):
            return f"Resume with --checkpoint.restore_from={self._folder}"
        return f"The same command resumes from {self._folder}"

    @property
    def _folder(self) -> Path:
        schedule = self._recipe.step_scheduler
        return Path(self._recipe.cfg.checkpoint.checkpoint_dir, f"epoch_{schedule.epoch}_step_{schedule.step}")

    @property
    def _is_complete(self) -> bool:
        return self._folder.exists() and not is_checkpoint_incomplete(self._folder)

    def _write(self, validation_losses: dict[str, float]) -> None:
        recipe = self._recipe
        schedule = recipe.step_scheduler
        self._runtime.confirm_owner()
        if self._workers is not dist.group.WORLD:  # a checkpointer keeps the group and the plans of its workers
            self._workers = dist.group.WORLD
            recipe.checkpointer = recipe.cfg.checkpoint.build(dp_rank=0, tp_rank=0, pp_rank=0)
            lifecycle = recipe.checkpointer.lifecycle
            lifecycle.publish = partial(self._publish_if_whole, lifecycle.publish)
        losses = self.training_loss, validation_losses
        recipe.save_checkpoint(schedule.epoch, schedule.step, *losses, best_metric_key=recipe.best_metric_key)

    def _publish_if_whole(self, publish: Any, path: str, **options: Any) -> None:
        self._runtime.confirm_workers()
        if dist.get_rank() == 0:
            self._runtime.confirm_owner()
            text = json.dumps(self._job.position | {"run": self._run})
            Path(path, POSITION_FILE).write_text(text, encoding="utf-8")
        publish(path, **options)
