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
from elaswave.core.collective_backend import gather_json
from elaswave.engines.sharded.flat_shards import largest_shard
from elaswave.engines.sharded.fsdp.dtensors import leaf_of
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.parts import EnginePart
from elaswave.engines.sharded.shard_versions import ShardVersion
from elaswave.script.kept import is_sharded
from elaswave.state.numerics.flat_sums import dtype_of_sums

MARGIN = 1.5  # on the growth of the shards, for the optimizer's temporaries, padding and fragmentation
UNMEASURED_SHARE = 0.02  # of a device's memory, which counts as free until a step has shown its peak


class Fit(IntEnum):
    """What a device has room for."""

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


def fit_of(wanted: Footprint, measured: Footprint, spare_bytes: int) -> Fit:
    """Return what a device has room for with the `wanted` footprint.

    `measured` is the footprint of a step that has left `spare_bytes` of the device unused.
    """
    state_growth = wanted.state_bytes - measured.state_bytes
    growth = state_growth + wanted.sums_bytes - measured.sums_bytes
    # From a step's second batch on, the gradient sums are in memory together with the activations.
    beside_activations = measured.sums_bytes if wanted.accumulates and not measured.accumulates else 0
    if MARGIN * growth + beside_activations <= spare_bytes:
        return Fit.STEP
    return Fit.STATE if MARGIN * state_growth <= spare_bytes + measured.sums_bytes else Fit.NOTHING


class Headroom(EnginePart):
    """Estimates from the peak memory of past steps whether the present members' shards fit on their devices.

    Attributes:
        fit: how well the present members' shards fit on the fullest device.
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

    def decide(self, snapshot: ShardVersion) -> None:
        """Agree on what the devices have room for with this snapshot's shards, and set `fit`. Collective.

        The workers that have measured a step decide for all.
        """
        if self._member.device == CPU:
            return
        reports = gather_json(self._loop.workers.group, [self._own_fit(snapshot), self._measured_grid is not None])
        has_lacked_room = self.fit is not Fit.STEP
        self.fit = Fit(min([fit for fit, is_measured in reports if is_measured] or [fit for fit, _ in reports]))
        if has_lacked_room and self.fit is Fit.STEP:
            self._loop.workers.waiting.end()

    def _own_fit(self, snapshot: ShardVersion) -> Fit:
        """Estimate whether this device has room for a step, only the state, or nothing, with the present shards.

        The estimate compares their growth with the memory that past steps have left unused.
        """
        engine = self._engine
        device = self._member.device
        if not (total_bytes := memory(device).total_bytes):
            return Fit.STEP
        self.note_peak()
        spare_bytes = max(0, usable_memory(device) - self._peak_bytes)
        if self._measured_grid is None:
            spare_bytes = min(spare_bytes, int(UNMEASURED_SHARE * total_bytes))
        trained = [weight for weight in engine.kept.parameters() if is_sharded(weight) and weight.requires_grad]
        dtype = dtype_of_sums(engine.gradients.numerics, device)
        sums = tuple(leaf_of(weight, engine.grid.degrees)._replace(dtype=dtype) for weight in trained)
        is_offloaded = engine.kept.device == CPU
        state = () if is_offloaded else (*snapshot.leaves, *(shard.leaf for shard in snapshot.frozen.values()))

        def footprint(grid: Grid) -> Footprint:
            return Footprint(
                state_bytes=largest_shard(state, grid.num_parts),
                sums_bytes=largest_shard(sums, grid.num_parts),
                accumulates=self._loop.data.request.batches_per_step > grid.size // grid.partners * grid.batches,
            )

        return fit_of(footprint(engine.grid), footprint(self._measured_grid or engine.script_grid), spare_bytes)

    def must_wait(self) -> bool:
        """Return whether the workers must wait for a replacement, between two steps, as a step would not fit.

        Saves the state and raises LaunchError when no replacement has come. Collective.
        """
        if self.fit is Fit.STEP:
            return False
        reason = f"the larger shards of {counted(len(self._loop.workers.ids), 'worker')} would not fit in device memory"
        if why_over := self._loop.workers.waiting.review_between_steps(reason).why_over:
            self._loop.workers.waiting.end()
            self._engine.endings.stop_with_error(f"{reason}, and {why_over}")
        return True
