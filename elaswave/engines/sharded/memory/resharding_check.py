"""Decides whether the larger shards of fewer workers fit on their devices, and waits for replacements if not.

The survivors restore the state in any case, if need be on the host, so that they can save it and survive a further
failure. They wait between two steps, where a replacement joins as it always does.

The growth is compared with the device memory that the steps have left free. Until the first step has shown its peak,
only 2 % of a device count as free. A state that waits on the host takes 12 more bytes per parameter there. The job can
be stopped while it waits.
"""

from dataclasses import dataclass
from enum import IntEnum

from elaswave.base.device import CPU, memory, peak_memory, usable_memory
from elaswave.base.formatting import counted
from elaswave.communicator.reports import gather_json
from elaswave.engines.sharded.core import EngineComponent
from elaswave.engines.sharded.fsdp.dtensors import tensor_info_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.snapshots.flat_shards import largest_shard
from elaswave.engines.sharded.snapshots.snapshot import Snapshot
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.state.numerics.flat_sums import dtype_of_sums
from elaswave.state.placeholders import is_sharded

MARGIN = 1.5  # on the growth of the shards, for the optimizer's temporaries, padding and fragmentation
UNMEASURED_FREE_FRACTION = 0.02  # of a device's memory, which counts as free until a step has shown its peak


class Fit(IntEnum):
    """What fits into a device's memory: nothing, only the sharded state, or a whole training step."""

    NOTHING = 0
    STATE = 1
    STEP = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """The memory on each device that depends on the number of workers.

    `accumulates`: the device computes several batches in a step.
    """

    state_bytes: int
    sums_bytes: int
    accumulates: bool


def fit_of(new: Footprint, measured: Footprint, free_bytes: int) -> Fit:
    """Return whether a step, only the state, or nothing fits on a device after resharding to the `new` footprint.

    `measured` is the footprint of a step that has left `free_bytes` of the device unused.
    """
    state_growth = new.state_bytes - measured.state_bytes
    growth = state_growth + new.sums_bytes - measured.sums_bytes
    # From a step's second batch on, the gradient sums are in memory together with the activations.
    sums_with_activations = measured.sums_bytes if new.accumulates and not measured.accumulates else 0
    if MARGIN * growth + sums_with_activations <= free_bytes:
        return Fit.STEP
    return Fit.STATE if MARGIN * state_growth <= free_bytes + measured.sums_bytes else Fit.NOTHING


class ReshardingMemoryCheck(EngineComponent[ShardedTraining]):
    """Estimates from the peak memory of past steps whether the current workers' shards fit on their devices.

    Attributes:
        fit: how well the current workers' shards fit on the fullest device.
    """

    fit: Fit = Fit.STEP
    _peak_bytes = 0
    # of the grids in which this worker has completed a step, the one with the fewest shards
    _measured_grid: Grid | None = None

    def note_peak(self) -> None:
        """Record the device's peak memory. Scripts reset the device's own statistics when they log them."""
        self._peak_bytes = max(self._peak_bytes, peak_memory(self._member.device))

    def note_step(self) -> None:
        """Record a completed step's peak memory and grid, from which the need of larger shards is estimated."""
        self.note_peak()
        grid = self._engine.grid
        self._measured_grid = min(self._measured_grid or grid, grid, key=lambda grid: (grid.shards, grid.size))

    def decide(self, snapshot: Snapshot) -> None:
        """Agree on whether the devices have enough memory for this snapshot's shards, and set `fit`. Collective.

        The workers that have measured a step decide for all.
        """
        if self._member.device == CPU:
            return
        reports = gather_json(self._loop.workers.group, [self._own_fit(snapshot), self._measured_grid is not None])
        was_out_of_memory = self.fit is not Fit.STEP
        self.fit = Fit(min([fit for fit, is_measured in reports if is_measured] or [fit for fit, _ in reports]))
        if was_out_of_memory and self.fit is Fit.STEP:
            self._loop.workers.waiting.end()

    def _own_fit(self, snapshot: Snapshot) -> Fit:
        """Estimate whether this device has room for a step, only the state, or nothing, with the current shards.

        The estimate compares their growth with the memory that past steps have left unused.
        """
        engine = self._engine
        device = self._member.device
        if not (total_bytes := memory(device).total_bytes):
            return Fit.STEP
        self.note_peak()
        free_bytes = max(0, usable_memory(device) - self._peak_bytes)
        if self._measured_grid is None:
            free_bytes = min(free_bytes, int(UNMEASURED_FREE_FRACTION * total_bytes))
        trained = [weight for weight in engine.registered.parameters() if is_sharded(weight) and weight.requires_grad]
        dtype = dtype_of_sums(engine.gradients.numerics, device)
        sums = tuple(tensor_info_of(weight, engine.grid.degrees)._replace(dtype=dtype) for weight in trained)
        is_offloaded = engine.registered.device == CPU
        state = (
            () if is_offloaded else (*snapshot.tensor_infos, *(shard.tensor_info for shard in snapshot.frozen.values()))
        )

        def footprint(grid: Grid) -> Footprint:
            return Footprint(
                state_bytes=largest_shard(state, grid.replica_size),
                sums_bytes=largest_shard(sums, grid.replica_size),
                accumulates=self._loop.data.request.batches_per_step > grid.size // grid.mp_size * grid.batches,
            )

        return fit_of(footprint(engine.grid), footprint(self._measured_grid or engine.script_grid), free_bytes)

    def must_wait(self) -> bool:
        """Return whether the workers must wait for a replacement, between two steps, as a step would not fit.

        Saves the state and raises LaunchError when no replacement has come. Collective.
        """
        if self.fit is Fit.STEP:
            return False
        reason = f"the larger shards of {counted(len(self._loop.workers.ids), 'worker')} would not fit in device memory"
        if why_over := self._loop.workers.waiting.review_between_steps(reason).why_over:
            self._loop.workers.waiting.end()
            self._engine.shutdown.stop_with_error(f"{reason}, and {why_over}")
        return True
