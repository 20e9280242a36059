"""Checks the models that a script has sharded, and routes their gathers and reductions through the engine."""

import gc
from functools import partial
from typing import Any

import torch

from elaswave.base.device import CPU
from elaswave.engines.sharded.collectives.fsdp_collectives import FSDPAllGather, FSDPReduceScatter
from elaswave.engines.sharded.core import EngineComponent
from elaswave.engines.sharded.fsdp.meshes import Meshes, context_of, find_unregistered_and_meshes, grid_of
from elaswave.engines.sharded.fsdp.unit_collectives import (
    pack_gradients_unwidened,
    reduce_each_batch,
    replace_collectives,
    skip_gathers,
)
from elaswave.engines.sharded.fsdp.units import Unit, block_names, units_of
from elaswave.engines.sharded.guards import refuse_global_batch
from elaswave.engines.sharded.master_weights import Bucket
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import ConfigError, NotElastic


class ShardedModels(EngineComponent[ShardedTraining]):
    """The link between the script's FSDP2 units and the engine."""

    def __init__(self, engine: ShardedTraining) -> None:
        super().__init__(engine)
        self.meshes = Meshes()

    def connect(self) -> None:
        """Check the registered models and optimizers before a training loop, and learn their device meshes.

        The collectives of new FSDP2 units (parameters that are gathered together) are routed through the engine.
        """
        engine = self._engine
        registered = engine.registered
        known_units = {id(unit) for _, unit in registered.units}
        registered.units = units_of(registered.modules)
        engine.collectives.for_shapes(registered.module_states.probe)(registered.modules)
        self._check_optimizers()
        self._record_grid()
        module_names = block_names(registered.modules)
        new_units = [
            pair for pair in registered.units if id(pair[1]) not in known_units and not isinstance(pair[1], Bucket)
        ]
        for module, unit in new_units:
            self._route_collectives(module, unit, module_names[module])
        for module, _ in new_units:  # only now, as a module may have a second unit for its experts
            module.unshard()  # makes the parameters that backward fills; nothing is sent yet
            module.reshard()

    def _check_optimizers(self) -> None:
        """Raise ConfigError if a registered optimizer trains no parameter of a registered model."""
        registered = self._engine.registered
        names = registered.names_by_id()
        for optimizer in registered.optimizers:
            if not any(id(parameter) in names for group in optimizer.param_groups for parameter in group["params"]):
                why = "trains no parameter of a kept model: make it after the calls of fully_shard"
                raise ConfigError("job.keep", type(optimizer).__name__, why)

    def _record_grid(self) -> None:
        """Record the script's device meshes and grid; raise NotElastic if a sharded model is not registered."""
        engine = self._engine
        registered = engine.registered
        if self._member.training_index and not engine.has_begun:  # free the models of earlier trainings
            gc.unfreeze()
            gc.collect()
        unregistered_name, meshes = find_unregistered_and_meshes(registered.units)
        if unregistered_name:
            reason = "is sharded, but not kept"
            remedy = "call job.keep with it, too; or delete it, if its training is over"
            raise NotElastic("job.keep", unregistered_name, reason, remedy)
        grid = grid_of(registered.units, context_of(meshes, registered.units))
        self.meshes.learn(meshes, registered.units, grid)
        if not engine.has_begun:
            engine.script_grid = grid
            engine.rounds.adopt(grid)

    def _route_collectives(self, module: Any, unit: Unit, name: str) -> None:
        """Route the gathers and reductions of an FSDP2 unit through the engine."""
        engine = self._engine
        reduce = FSDPReduceScatter(
            unit, partial(self._add_gradients, name), engine.block_buffers, self.is_batch_discarded
        )
        if engine.syncs_within_batch.isdisjoint(unit.modules):
            reduce_each_batch(unit)
            if unit.device == CPU:
                skip_gathers(unit, self.is_batch_discarded)
            elif self._member.is_exact:
                pack_gradients_unwidened(unit)
        if unit.mesh_info.is_spmd_mesh and module in engine.registered.modules:
            module.register_forward_hook(partial(refuse_global_batch, unit.mesh_info.dp_mesh_dims))
        replace_collectives(unit, FSDPAllGather(engine, module, name), reduce, reduce.after_reduction)
        module.set_gradient_divide_factor(1.0)  # float16 would be divided before it is summed
        module.set_reduce_scatter_unused_params(True)  # otherwise the buffer's layout would depend on the batch

    def _add_gradients(self, name: str, unit: Unit, flat_gradients: torch.Tensor) -> bool:
        """Add an FSDP2 unit's gradients of one backward pass to the step's sums; `FSDPReduceScatter` calls this.

        `name` is that of the unit's module, and `flat_gradients` has a row for each shard. Return whether reading the
        unit's `.grad` will raise an error.
        """
        engine = self._engine
        if (sums := engine.gradients.sharded_sums) is None:
            return False
        engine.collectives.check_lockstep(f"reduces the gradients of {name}")
        is_grad_guarded = sums.expect(unit, is_step_valid=engine.can_communicate)
        if engine.can_communicate:
            engine.gradients.add_to_batch_digest(flat_gradients)
            if not engine.rounds.is_recheck:
                sums.add(unit, flat_gradients)
        else:
            sums.drop_totals()
        engine.snapshot_overlap.after_collective()
        return is_grad_guarded

    def is_batch_discarded(self) -> bool:
        """Return whether the script is in a batch whose results are discarded: in a replay, or after a failure."""
        return not self._engine.can_communicate and self._loop.status.open_batch is not None
