"""NeMo Automodel's own checkpoints, with the position of the job in place of each rank's loader and generators.

They are written synchronously, also at SIGTERM, and resume on any number of workers. They contain `elaswave.json` in
place of `dataloader` and `rng`, so plain Automodel loads only their weights.
"""

import json
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from nemo_automodel.components.checkpoint import stateful_wrappers
from nemo_automodel.components.checkpoint.config import CheckpointingConfig
from nemo_automodel.components.checkpoint.stateful_wrappers import ModelState
from nemo_automodel.components.checkpoint.utils import (
    find_latest_checkpoint,
    is_checkpoint_incomplete,
    resolve_restore_from_to_checkpoint_dir,
)
from nemo_automodel.shared.parameter_names import canonical_parameter_fqn

from elaswave.engines.sharded.grid import NOW_DIVIDED
from elaswave.integrations.automodel.expert_parallelism import ExpertParallelism
from elaswave.integrations.interface import checkpointing
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.job import Job

POSITION_FILE = "elaswave.json"  # `Job.position`, and the run that has written it
EXPERTS = "expert_parallel_degree"  # a key there; 1 if it is missing


def stored_position(folder: str | Path) -> dict[str, Any]:
    """Return the job's position that a checkpoint has stored; empty for a checkpoint of plain Automodel."""
    path = Path(folder, POSITION_FILE)
    if not path.exists():
        return {}
    position = json.loads(path.read_text(encoding="utf-8"))
    return position | {"place": tuple(position["place"])}


def resumes_elastic_run(config: Any) -> bool:
    """Return whether the recipe will load a checkpoint of which plain Automodel could load only the weights."""
    if not config.get("checkpoint.enabled", True):
        return False
    folder = config.get("checkpoint.checkpoint_dir") or CheckpointingConfig.checkpoint_dir
    wanted = config.get("checkpoint.restore_from")
    checkpoint = resolve_restore_from_to_checkpoint_dir(folder, wanted) if wanted else find_latest_checkpoint(folder)
    return bool(checkpoint and stored_position(checkpoint))


@torch.no_grad()
def _take_adapter(model: torch.nn.Module, unsharded_weights: dict[str, torch.Tensor], **_: Any) -> None:
    """Load an adapter's unsharded weights, of which each worker copies its local shard.

    torch can't distribute experts among groups that don't divide them.
    """
    for name, parameter in model.named_parameters():
        if (full_tensor := unsharded_weights.get(canonical_parameter_fqn(name))) is not None:
            parameter.copy_(full_tensor)


class Checkpoints:
    """Saves and loads a recipe's checkpoints, so that a failure leaves none corrupt or missing. All workers take part.

    Attributes:
        training_loss: the loss of the last step.
        position: the job's position in the loaded checkpoint; empty without one, and for one of plain Automodel.
    """

    def __init__(self, recipe: Any, job: Job, parallelism: ExpertParallelism | None) -> None:
        """Prepare to save and load the checkpoints of a NeMo Automodel recipe, together with the job's progress."""
        self._recipe = recipe
        self._parallelism = parallelism
        self._degree = parallelism.group_mesh.size() if parallelism else 1
        self._stored_degree: int | None = None
        self._job = job
        self._runtime = ShardedRuntime(job)
        self._run = checkpointing.run_name(self._job)
        self._workers: dist.ProcessGroup | None = None
        self.training_loss: float | None = None
        self.position = dict[str, Any]()

    def load(self, load: Callable[[], None]) -> None:
        """Run Automodel's `load`, with the patches that fit a checkpoint to this worker's local shards.

        `load` calls `read_position` if it finds a checkpoint, before it reads the weights.
        """
        template = self._runtime.for_shapes(ModelState.state_dict)  # an adapter's `state_dict` gathers
        taking_adapter = (
            patch.multiple(stateful_wrappers, set_model_state_dict=_take_adapter, _set_peft_state_dict=_take_adapter)
            if self._parallelism and self._recipe.peft_config
            else nullcontext()
        )
        with self._whole_experts(is_saved=False), patch.object(ModelState, "state_dict", template), taking_adapter:
            load()

    def read_position(self, folder: str) -> None:
        """Read the job's position and the degree of expert parallelism from the checkpoint that is being loaded."""
        self.position = stored_position(folder)
        self._stored_degree = self.position.pop(EXPERTS, None)
        if self.position:
            self._recipe.checkpointer.moe_mesh = self._moe_mesh

    def notice(self) -> str:
        """Return a notice if this run's numbers differ from those of the run that has written the loaded checkpoint.

        It is empty if that run would have continued with the same bits.
        """
        if not self.position:
            return ""
        return NOW_DIVIDED if (self._stored_degree or 1) != self._degree else ""

    @property
    def _moe_mesh(self) -> Any:
        """The experts' mesh for the checkpointer; None with an adapter, which is stored unsharded.

        With a mesh, the adapter's optimizer would get other keys than without one.
        """
        return None if self._recipe.peft_config else self._recipe.moe_mesh

    def _whole_experts(self, *, is_saved: bool) -> Any:
        """Return the context in which state dicts contain each worker's experts unsharded; see `as_one_group`.

        It does nothing without expert parallelism, or with an adapter.
        """
        if self._parallelism is None or self._moe_mesh is None:
            return nullcontext()
        return self._parallelism.as_one_group(is_saved=is_saved)

    def save(self, validation_losses: dict[str, float]) -> None:
        """Write the checkpoint of the present step, unless this run has done so already, as in a repeated step."""
        if not self._job.on_main(lambda: self._is_complete and stored_position(self._folder).get("run") == self._run):
            self._runtime.write_together(partial(self._write, validation_losses))

    def save_at_stop(self) -> str:
        """Save the last step unless it has a checkpoint, and return the text that tells the user how to resume."""
        schedule = self._recipe.step_scheduler
        schedule.step = self._job.step - 1  # Automodel counts from 0; a new worker's scheduler has not counted yet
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
        """Write the present step's checkpoint by Automodel's own code, with a checkpointer for the present workers."""
        recipe = self._recipe
        schedule = recipe.step_scheduler
        checkpointing.confirm_owner(self._job)
        if self._workers is not dist.group.WORLD:  # a checkpointer keeps the group and the plans of its workers
            self._workers = dist.group.WORLD
            recipe.checkpointer = recipe.cfg.checkpoint.build(dp_rank=0, tp_rank=0, pp_rank=0, moe_mesh=self._moe_mesh)
            lifecycle = recipe.checkpointer.lifecycle
            lifecycle.publish = partial(self._publish_if_whole, lifecycle.publish)
        losses = self.training_loss, validation_losses
        with self._whole_experts(is_saved=True):
            recipe.save_checkpoint(schedule.epoch, schedule.step, *losses, best_metric_key=recipe.best_metric_key)

    def _publish_if_whole(self, publish: Any, path: str, **options: Any) -> None:
        """Add the job's position to a checkpoint and publish it, after confirming that no worker has failed."""
        self._runtime.confirm_workers()
        if dist.get_rank() == 0:
            checkpointing.confirm_owner(self._job)
            text = json.dumps(self._job.position | {"run": self._run, EXPERTS: self._degree})
            Path(path, POSITION_FILE).write_text(text, encoding="utf-8")
        publish(path, **options)
