"""The all-gather and the reduce-scatter that FSDP2 calls in place of its own, so that both survive a failure."""

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist

from elaswave.base.device import CPU
from elaswave.engines.sharded.fsdp.unit_collectives import AllGather, ReduceScatter, dtype_if_reduced
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.memory.block_buffers import BlockBuffers
from elaswave.engines.sharded.training import ShardedTraining


class FSDPAllGather(AllGather):
    """Takes the place of FSDP2's collective that gathers the weights of a unit."""

    def __init__(self, engine: ShardedTraining, module: Any, name: str) -> None:
        self._engine = engine
        self._module = weakref.ref(module)  # weak, as the module holds this object
        self._name = name

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return self._engine.block_buffers.empty(int(size[0]), dtype, device)

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        """Gather a unit's weights from all shards; if the others can't answer, fill in this worker's shard for all.

        During a `SingleWorkerRecheck`, only the checking worker gets the weights.
        """
        recheck = self._engine.single_worker_recheck
        if self._engine.collectives.is_alone and recheck.gather(self._module(), input_tensor, output_tensor):
            return
        device = output_tensor.device
        self._engine.collectives.check_all_do(f"uses the sharded module {self._name} outside of job.share")
        self._engine.collectives.check_lockstep(f"gathers {self._name}")
        axes = self._engine.grid.shard_axes(group.size())
        is_gathered = self._engine.collectives.run_collective(
            device, lambda group: group.all_gather(input_tensor, output_tensor), axes
        )
        if not is_gathered:  # this worker's shard stands in for all: zeros would become NaN where the model normalizes
            output_tensor.view(group.size(), -1).copy_(input_tensor.clone())
        self._engine.snapshot_overlap.after_collective()


class _UnfilledBuffer(torch.Tensor):
    """A buffer for gradients that nobody reads. FSDP2 doesn't fill it, so it takes neither time nor pages."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Skip the operation by which FSDP2 copies gradients into this buffer, and run all others."""
        is_packing = str(func) == "fsdp.chunk_cat_mixed_dtype"
        return None if is_packing else super().__torch_function__(func, types, args, kwargs)


class FSDPReduceScatter(ReduceScatter):
    """Takes the place of FSDP2's reduction for one unit.

    The gradients go into the sums by `add_gradients`, which returns whether the script is kept from reading `.grad`.
    FSDP2 sets that to the output, which so needs neither values nor a conversion. While `is_batch_discarded`,
    `add_gradients` reads no gradients.
    """

    def __init__(
        self,
        unit: Unit,
        add_gradients: Callable[[Unit, torch.Tensor], bool],
        buffers: BlockBuffers,
        is_batch_discarded: Callable[[], bool],
    ) -> None:
        """Store the callbacks and buffers with which the gradients of one FSDP2 unit are reduced."""
        self._unit = unit
        self._add_gradients = add_gradients
        self._buffers = buffers
        self._is_batch_discarded = is_batch_discarded

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        """Return an uninitialized buffer for the input or the output of a reduction.

        On a CPU, the input of a batch whose results are discarded is a buffer that FSDP2 doesn't fill.
        """
        output_dtype = dtype_if_reduced(self._unit, size[0])
        buffer = self._buffers.empty(int(size[0]), output_dtype or dtype, device)
        is_input = output_dtype is None and self._unit.mesh_info.shard_mesh_size > 1  # a single shard's becomes `.grad`
        return (
            buffer.as_subclass(_UnfilledBuffer) if is_input and device == CPU and self._is_batch_discarded() else buffer
        )

    def __call__(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: dist.ProcessGroup,
        op: Any,
        async_op: bool = False,
    ) -> None:
        """Add the gradients to the step's sums instead of reducing them; zero the output if the script may read it."""
        if not self._add_gradients(self._unit, input_tensor.view(group.size(), -1)):
            output_tensor.zero_()

    def after_reduction(self, reduced: torch.Tensor) -> None:
        """Add the gradients of a unit that has a single shard: FSDP2 then reduces nothing, and only calls this hook."""
        if not reduced.is_cpu:  # the hook has a stream of its own, and FSDP2 frees this once it has queued a cast there
            reduced.record_stream(torch.accelerator.current_stream())
        if self._unit.mesh_info.shard_mesh_size == 1:
            self._add_gradients(self._unit, reduced.view(1, -1))
