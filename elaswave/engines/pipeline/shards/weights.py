"""The weights that a worker computes with: flat buffers, one for each bucket.

Each step overwrites the weights of the last one. If they are damaged, a recovery restores them from the shards' master
weights.

The rounding of some CPU kernels depends on the address of their operands, as that of a product with a single row. So
each unit has the alignment that it has in the flat order of the whole model. Where its place in a bucket has another,
as after a layer with an odd number of elements, it is copied.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial

import torch
from torch import nn

from elaswave.base.allocation import allocate
from elaswave.base.device_copies import Wait, pinned
from elaswave.base.grouping import grouped
from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.engines.pipeline.layers.module_copies import with_same_hooks
from elaswave.engines.pipeline.layers.spec import ShellLayer
from elaswave.engines.pipeline.shards.buckets import BucketKey, Buckets
from elaswave.state.numerics.digests import Digests, Piece, combine, digest
from elaswave.state.zero.parameter_table import ParameterTable
from elaswave.state.zero.schema import MASTER

FlatParts = Iterable[tuple[tuple[int, int], torch.Tensor]]  # global ranges of elements, and their values

SPARE_DIVISOR = 4  # a new bucket gets a quarter more memory, for units that join it; unused pages cost nothing


class Weights:
    """Weights in the dtype of the computation; in a new layout they stay in their memory until the next version."""

    def __init__(self, table: ParameterTable, dtype: torch.dtype) -> None:
        self.table = table
        self.buckets = Buckets(table, ())
        self.dtype = dtype
        self.on_device: DeviceWeights | None = None
        self._allocate: Callable[..., torch.Tensor] = allocate
        self.versions: dict[int, int] = {}  # per unit, the step whose weights it has; incomplete units are missing
        self.changes: dict[int, int] = {}  # per unit, what `overwrite` has added to the digest of that version
        self.has_new_memory = True  # the memory of some unit has changed; reset by whoever handles this
        self._memory: dict[BucketKey, torch.Tensor] = {}
        self._units: dict[int, torch.Tensor] = {}
        self._misaligned: dict[int, torch.Tensor] = {}  # by unit, its place in a bucket, from which it is copied
        self._arriving: list[torch.Event] = []

    def set_device(self, device: torch.device) -> None:
        """Let an accelerator compute with copies of its own; the host's weights then need no alignment."""
        self.on_device = DeviceWeights()
        self._allocate = partial(pinned, device=device)

    def hold(self, buckets: Buckets, version: int) -> None:
        """Switch to the buckets of a new plan, and keep those of their units that are here as of step `version`."""
        self.await_arrival()
        self.buckets = buckets
        self.versions = {unit: version for unit in buckets.units if self.versions.get(unit) == version}
        self._units = {unit: self._units[unit] for unit in self.versions}
        self.changes = {unit: change for unit, change in self.changes.items() if unit in self.versions}
        self._misaligned = {}
        self.has_new_memory = True

    def device_parts(self, unit: int, version: int) -> FlatParts | None:
        return None if self.on_device is None else self.on_device.parts(unit, version)

    def refresh_device(self) -> None:
        if self.on_device is not None:
            self.on_device.refresh(self)

    def put_from_device(
        self, key: BucketKey, gathered: torch.Tensor, version: int, arrived: torch.Event | None
    ) -> None:
        """Load a bucket's all-gathered weights of step `version` into the parameters on the device.

        The host has them, too, after the event `arrived`.
        """
        assert self.on_device is not None
        for unit in key:
            span = self.buckets.of_unit(unit)
            self.on_device.put(unit, gathered[span.start : span.stop], version)
        if arrived is not None:
            self._arriving.append(arrived)
        self.mark_filled(key, version)

    def flat(self, key: BucketKey) -> torch.Tensor:
        """Return all weights of a bucket as one flat tensor; only valid after `begin_version`."""
        return self._memory[key][: self.buckets.size(key)]

    def unit(self, unit: int) -> torch.Tensor | None:
        self.await_arrival()
        return self._units.get(unit)

    def await_arrival(self, wait: Wait = torch.Event.synchronize) -> None:
        """Wait for weights that arrive from the device."""
        while self._arriving:
            wait(self._arriving[-1])
            self._arriving.pop()

    def parameter(self, index: int) -> torch.Tensor | None:
        """Return a view of the weights of parameter `index`, in its shape; None if this worker lacks them."""
        parameter = self.table.parameters[index]
        flat = self.unit(parameter.unit)
        if flat is None:
            return None
        start = parameter.start - self.table.unit_bounds[parameter.unit][0]
        return flat[start : start + parameter.stop - parameter.start].view(parameter.shape)

    def put(self, unit: int, values: torch.Tensor, version: int) -> None:
        """Set the weights of one layer or tied weight (`unit`) as of step `version`; copy them only if necessary."""
        values = values.to(self.dtype)
        self._units[unit] = values if self._is_aligned(unit, values) else self._aligned_memory(unit).copy_(values)
        self._misaligned.pop(unit, None)
        self.changes.pop(unit, None)
        self.has_new_memory = True
        self.versions[unit] = version

    def overwrite(self, unit: int, parts: Iterable[tuple[int, torch.Tensor]]) -> None:
        """Write a script's changes, as (global offset, values), into a copy of a unit, as it may alias the shard."""
        self.await_arrival()
        bounds = self.table.unit_bounds[unit]
        values = self._aligned_memory(unit).copy_(self._units[unit])
        before = digest([bounds], {MASTER: values})
        for start, part in parts:
            values[start - bounds[0] :][: len(part)] = part
        change = self.changes.get(unit, 0) + digest([bounds], {MASTER: values}) - before
        self.put(unit, values, self.versions[unit])
        self.changes[unit] = change

    def begin_version(self, provided: Mapping[BucketKey, torch.Tensor] | None = None) -> None:
        """Invalidate all weights, and prepare each bucket's memory to be filled with those of the next step.

        Buckets in `provided` use that tensor. Each unit becomes a view of its bucket, unless it is misaligned there.
        """
        self.await_arrival()
        self.versions = {}
        self.changes = {}
        before_misaligned = self._misaligned
        self._misaligned = {}
        provided = provided or {}
        own_keys = [key for key in self.buckets.keys if key not in provided]
        unused = [self._memory.pop(key) for key in list(self._memory) if key not in own_keys]
        for key in self.buckets.keys:
            if key in own_keys and key not in self._memory:
                self._memory[key] = self._reuse_or_allocate(unused, self.buckets.size(key))
            memory = provided[key] if key in provided else self._memory[key]
            for unit in key:
                span = self.buckets.of_unit(unit)
                before = self._units.get(unit)
                in_bucket = memory[span.start : span.stop]
                if self._is_aligned(unit, in_bucket):
                    self._units[unit] = in_bucket
                else:
                    self._misaligned[unit] = in_bucket
                    if unit not in before_misaligned:
                        self._units[unit] = self._aligned_memory(unit)
                self.has_new_memory |= before is None or before.data_ptr() != self._units[unit].data_ptr()

    def _offset_bytes(self, unit: int) -> int:
        """Return how far a unit would lie past an aligned address if all weights of the model were one buffer."""
        return self.table.unit_bounds[unit][0] * self.dtype.itemsize % ALIGNMENT

    def _is_aligned(self, unit: int, values: torch.Tensor) -> bool:
        """Return whether `values` are aligned as the unit is in the whole model, or their alignment doesn't matter."""
        return (
            self.on_device is not None
            or not values.numel()
            or values.data_ptr() % ALIGNMENT == self._offset_bytes(unit)
        )

    def _aligned_memory(self, unit: int) -> torch.Tensor:
        """Allocate memory for a layer's weights, aligned as in the whole model, as rounding may depend on that."""
        start, stop = self.table.unit_bounds[unit]
        skipped = self._offset_bytes(unit) // self.dtype.itemsize
        return self._allocate(skipped + stop - start, self.dtype)[skipped:]

    def _reuse_or_allocate(self, unused: list[torch.Tensor], num_elements: int) -> torch.Tensor:
        """Take the smallest `unused` buffer that is large enough, or allocate one with space to grow."""
        fitting = [index for index, memory in enumerate(unused) if memory.numel() >= num_elements]
        if fitting:
            return unused.pop(min(fitting, key=lambda index: unused[index].numel()))
        return self._allocate(num_elements, self.dtype, spare=num_elements // SPARE_DIVISOR)

    def mark_filled(self, units: Iterable[int], version: int) -> None:
        """Record that these layers or tied weights (`units`) are at step `version`; realign those that need it."""
        for unit in units:
            if unit in self._misaligned:
                self._units[unit].copy_(self._misaligned[unit])
            self.versions[unit] = version

    def damaged_units(self, version: int, expected: Sequence[int], digests: Digests) -> list[int]:
        """Return the units of this version whose digest is not the `expected` one."""
        return self.differing_units(self.start_digests(version, digests), expected, digests)

    def start_digests(self, version: int, digests: Digests) -> list[int]:
        """Start to checksum each layer and tied weight (unit) that is at step `version`, and return these units."""
        bounds = self.table.unit_bounds
        units = [unit for unit, unit_version in self.versions.items() if unit_version == version]
        on_device = dict[Piece, torch.Tensor]()  # for a single launch
        for unit in units:
            # They are digested as the master weights that they are made from.
            parts = self.device_parts(unit, version)
            if parts is None:
                self.await_arrival()
                digests.add(unit, (bounds[unit],), {MASTER: self._units[unit]})
            else:
                on_device |= {Piece(unit, MASTER, part.dtype, start, len(part)): part for (start, _), part in parts}
        if on_device:
            digests.add_pieces(tuple(on_device), [*on_device.values()])
        return units

    def differing_units(self, units: Iterable[int], expected: Sequence[int], digests: Digests) -> list[int]:
        """Return the layers or tied weights (units) whose checksum from `start_digests` is not the `expected` one."""
        results = digests.results()
        return [unit for unit in units if results.get(unit, 0) != combine([expected[unit], self.changes.get(unit, 0)])]

    def invalidate(self, units: Iterable[int]) -> None:
        for unit in units:
            self.versions.pop(unit, None)

    def missing_units(self, version: int) -> list[int]:
        """Return the layers and tied weights (units) that this worker needs, but lacks as of step `version`."""
        bounds = self.table.unit_bounds
        return [u for u in self.buckets.units if bounds[u][0] < bounds[u][1] and self.versions.get(u) != version]


# Each parameter has its own memory on a device, whatever its position in the host's buckets: kernels are chosen by
# alignment, and must be the same in every layout.


def move_to_device(module: nn.Module, device: torch.device) -> None:
    """Move parameters and buffers of a module to a device, keeping hooks and shared parameters."""
    moved: dict[int, nn.Parameter] = {}
    buffers: dict[int, torch.Tensor] = {}
    for owner in module.modules():
        for name, parameter in owner._parameters.items():
            if parameter is not None:
                if id(parameter) not in moved:
                    moved[id(parameter)] = with_same_hooks(parameter, torch.empty_like(parameter.data, device=device))
                owner._parameters[name] = moved[id(parameter)]
        for name, buffer in owner._buffers.items():
            if buffer is not None:
                owner._buffers[name] = buffers.setdefault(id(buffer), buffer.to(device))
    if isinstance(module, ShellLayer):
        module.move_surroundings(device)


class DeviceWeights:
    """Copies of the held layers' weights on a device, updated when the host has newer ones."""

    def __init__(self) -> None:
        self._versions: dict[int, int] = {}  # by unit, the step whose weights the device has
        self._parameters_by_unit: dict[int, list[tuple[int, nn.Parameter]]] = {}  # each with its first element
        self._bounds: Sequence[tuple[int, int]] = ()

    def hold(self, layers: Mapping[int, Sequence[tuple[nn.Parameter, int]]], weights: Weights) -> None:
        """Index the device parameters of this worker's new layers by their offsets; the next `refresh` fills them."""
        table = weights.table
        self._versions = {}
        self._bounds = table.unit_bounds
        spans = [(table.parameters[index], parameter) for pairs in layers.values() for parameter, index in pairs]
        self._parameters_by_unit = grouped([(span.unit, (span.start, parameter)) for span, parameter in spans])

    def parts(self, unit: int, version: int) -> FlatParts | None:
        """Return the flat range and the values of each parameter of a layer or tied weight (`unit`) on the device.

        Returns None unless the device has them as of step `version`.
        """
        if self._versions.get(unit) != version:
            return None
        parameters = dict(self._parameters_by_unit.get(unit, ()))  # a shared weight is counted once
        return [
            ((start, start + parameter.numel()), parameter.data.view(-1)) for start, parameter in parameters.items()
        ]

    def forget(self) -> None:
        """Make the next `refresh` copy all weights, as those on the host have changed without a new version."""
        self._versions = {}

    def refresh(self, weights: Weights) -> None:
        """Copy to the device the weights of each layer or tied weight (unit) that the host has from another step."""
        if self._versions == weights.versions:
            return
        for unit, version in weights.versions.items():
            if self._versions.get(unit) != version and unit in self._parameters_by_unit:
                values = weights.unit(unit)
                assert values is not None
                self.put(unit, values.to(self._parameters_by_unit[unit][0][1].device, non_blocking=True), version)
        self._versions = dict(weights.versions)

    @torch.no_grad()
    def put(self, unit: int, on_device: torch.Tensor, version: int) -> None:
        """Copy the flat weights of a layer or tied weight (`unit`) into its parameters, and note their step."""
        if unit in self._parameters_by_unit:
            parameters = [
                (start - self._bounds[unit][0], parameter) for start, parameter in self._parameters_by_unit[unit]
            ]
            values = [
                on_device[offset : offset + parameter.numel()].view_as(parameter) for offset, parameter in parameters
            ]
            torch._foreach_copy_([parameter.data for _, parameter in parameters], values)
        self._versions[unit] = version
