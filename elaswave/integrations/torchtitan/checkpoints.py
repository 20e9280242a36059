"""torchtitan's own checkpoints, with the position of the job in them. torchtitan without ElasWave loads them, too.

For that, it needs as many data-parallel ranks as the run has loaders.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torchtitan.components.checkpointer.base import DATALOADER, MODEL
from torchtitan.distributed import ParallelDims

from elaswave.base.log import log
from elaswave.engines.sharded.grid import NOW_DIVIDED
from elaswave.errors import ConfigError
from elaswave.integrations.interface import catching_up, checkpointing
from elaswave.integrations.torchtitan.data import SIZE_KEY, RankStream
from elaswave.job import Job
from elaswave.launch.worker.arrival import starts_as_main
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.verified_reads import load_distributed

POSITION = "elaswave"  # key of `Job.position`, as JSON
EXPERTS = "expert_parallel_degree"  # a key beside those of the position, which older checkpoints lack


def _invalidate_checkpoint(checkpoint: str) -> None:
    """Remove a checkpoint's metadata, by which torchtitan recognizes it.

    Files that are being overwritten must not count as a checkpoint.
    """
    with suppress(ConfigError):  # a URL that only torchtitan can open
        (folders.parse_path(checkpoint) / folders.METADATA).unlink(missing_ok=True)


class Checkpoints:
    """Saves and loads through torchtitan's checkpoint `manager`, with `stream` in place of its data loader."""

    def __init__(self, manager: Any, job: Job, stream: RankStream, dims: ParallelDims) -> None:
        """Patch torchtitan's checkpoint `manager` to save and load the data loader states of all ranks."""
        self._manager = manager
        self._job = job
        self._stream = stream
        self._sharers = dims.tp * dims.cp  # the number of ranks that share a loader
        self._experts = dims.ep
        self._loaders = dict[str, Any]()
        self._position: dict[str, Any] | None = None
        if manager.enable:
            manager.states[DATALOADER] = self._loaders
            manager.dcp_load = partial(self._load_all_loaders, manager.dcp_load)

    def load(self, step: int) -> None:
        self._manager.load(step=step)
        self._forget_weights()

    def start(self, step: int, batches_per_step: int) -> int | dict[str, Any]:
        """Set the data stream to continue after the loaded `step`, and return the argument `after` for `Job.steps`.

        That is the job's position if the checkpoint has one, and otherwise the step.
        """
        position = self._position if self._position and self._position["step"] == step else None
        if position and position.pop(EXPERTS, 1) != self._experts and starts_as_main():
            log.info(NOW_DIVIDED)
        # A position's "place" is (epoch, batch).
        self._stream.start_at(position["place"][1] if position else step * batches_per_step, self._loaders)
        return {**position, "place": tuple(position["place"]), "stream": self._stream.bookmarks} if position else step

    def _load_all_loaders(
        self, load: Callable[..., None], state: dict[str, Any], checkpoint_id: str, **how: Any
    ) -> None:
        """Load a checkpoint, with the job's position in it.

        Each worker gets the states of all loaders, however many the checkpoint has.
        """
        if self._manager.states.keys() & state.keys():
            outline: dict[str, Any] = {DATALOADER: {SIZE_KEY: 0}, POSITION: "null"}
            load_distributed(outline, checkpoint_id, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
            self._position = json.loads(outline[POSITION])
            if DATALOADER in state:
                self._stream.num_loaders = outline[DATALOADER][SIZE_KEY] or self._stream.num_loaders
                self._loaders.update(self._stream.template())
        if how["from_hf"]:  # safetensors
            load(state, checkpoint_id=checkpoint_id, **how)
            return
        load_distributed(state, checkpoint_id)
        self._manager.states[MODEL].load_state_dict(state)

    def save(self, step: int, *, is_last: bool = False) -> None:
        """Save a step with the job's position, if torchtitan's settings ask for it. All workers call this."""
        manager = self._manager
        if not manager._should_save(step, is_last):
            return
        position = {key: value for key, value in self._job.position.items() if key != "stream"}
        num_groups = dist.get_world_size() // self._sharers
        own_loaders = range(dist.get_rank() // self._sharers, self._stream.num_loaders, num_groups)
        manager.states[DATALOADER] = self._stream.stored(own_loaders, position["place"][1])
        manager.states[POSITION] = json.dumps({**position, EXPERTS: self._experts})
        # The other ranks write only after rank 0 has made the plan.
        if dist.get_rank() == 0 and not catching_up.is_catching_up(self._job):
            checkpointing.confirm_owner(self._job)
            _invalidate_checkpoint(manager._create_checkpoint_id(step))
        manager.save(step, last_step=is_last)
        self._forget_weights()

    def save_at_stop(self, step: int) -> str:
        """Save a step unless it is the newest checkpoint, and return the text that tells the user how to resume."""
        manager = self._manager
        if manager._find_load_step() != step:
            manager.interval = 1  # so that this step is due
            self.save(step)
        return f"The same command resumes from {manager._create_checkpoint_id(step)}"

    def _forget_weights(self) -> None:
        """Drop torchtitan's cache of what `state_dict()` has gathered: it takes memory, and is void after a failure."""
        if self._manager.enable:
            self._manager.states[MODEL].cached_state_dict = {}
