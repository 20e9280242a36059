"""The weights that a worker computes with, and the sums of their gradients: flat buffers, one for each bucket."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.base.device import PendingRead, Wait, allocate
from elaswave.base.ranges import Range, ranges_of
from elaswave.engines.layers.pipeline.copies import ABSENT, ListedModules, apart, share_hooks
from elaswave.engines.layers.pipeline.counting import Count
from elaswave.engines.layers.pipeline.embeddings import protect_layer, protect_listed_module, release_listed_module
from elaswave.engines.layers.pipeline.layers import Layers
from elaswave.engines.layers.pipeline.modules import cast
from elaswave.engines.layers.pipeline.table import Buckets, Key, Place, Table
from elaswave.errors import ConfigError, Dismissed, NumericsError
from elaswave.state.numerics.digests import Digests
from elaswave.state.numerics.flat_sums import Accumulator, MagnitudeReader

# Each step overwrites the weights of the last one. If it is rolled back, they are restored from the shards' master
# weights, which exist in two versions.


Parts = Iterable[tuple[tuple[int, int], torch.Tensor]]  # global ranges of elements, and their values

SPARE = 4  # a new bucket gets 1 / SPARE of its size as free memory for units that join it; unused pages cost nothing
WEIGHTS = "master"  # name of the weights in digests, the same as that of the master weights they are made from


class Weights:
    """Weights in the dtype of the computation; in a new layout they stay in their memory until the next version."""

    def __init__(self, buckets: Buckets, dtype: torch.dtype, allocate: Callable[..., torch.Tensor] = allocate) -> None:
        self.buckets = buckets
        self.dtype = dtype
        self._allocate = allocate
        self.versions: dict[int, int] = {}  # per unit, the step whose weights it has; incomplete units are missing
        self.moved = True  # the memory of some unit has changed; reset by whoever handles this
        self.shown: Callable[[int, int], Parts | None] = lambda unit, version: None  # on the device, if any
        self._rooms: dict[Key, torch.Tensor] = {}
        self._units: dict[int, torch.Tensor] = {}
        self._arriving: list[torch.Event] = []

    @classmethod
    def carried_over(cls, before: "Weights", buckets: Buckets, version: int) -> "Weights":
        """The weights of a new layout, in the memory of the old one; units that are not here at `version` are empty."""
        before.land()
        new = cls(buckets, before.dtype, before._allocate)
        new._rooms = before._rooms
        new.shown = before.shown
        for unit in buckets.units:
            if before.versions.get(unit) == version:
                new._units[unit] = before._units[unit]
                new.versions[unit] = version
        return new

    def flat(self, key: Key) -> torch.Tensor:
        """All weights of a bucket, concatenated; only valid after `begin`."""
        return self._rooms[key][: self.buckets.size(key)]

    def unit(self, unit: int) -> torch.Tensor | None:
        self.land()
        return self._units.get(unit)

    def expect(self, arrived: torch.Event) -> None:
        self._arriving.append(arrived)

    def land(self, wait: Wait = torch.Event.synchronize) -> None:
        """Wait for weights that arrive from the device."""
        while self._arriving:
            wait(self._arriving[-1])
            self._arriving.pop()

    def parameter(self, index: int) -> torch.Tensor | None:
        parameter = self.buckets.table.parameters[index]
        flat = self.unit(parameter.unit)
        if flat is None:
            return None
        start = parameter.start - self.buckets.table.unit_bounds[parameter.unit][0]
        return flat[start : start + parameter.stop - parameter.start].view(parameter.shape)

    def put(self, unit: int, values: torch.Tensor, version: int) -> None:
        """Set the weights of a unit, of any float dtype; used without a copy if the dtype is right."""
        self._units[unit] = values.to(self.dtype)
        self.moved = True
        self.versions[unit] = version

    def begin(self, elsewhere: Mapping[Key, torch.Tensor] | None = None) -> None:
        """Invalidate all weights, and prepare memory for the next version; buckets `elsewhere` have it already."""
        self.land()
        self.versions = {}
        given = elsewhere or {}
        own = [key for key in self.buckets.keys if key not in given]
        unused = [self._rooms.pop(key) for key in list(self._rooms) if key not in own]
        for key in self.buckets.keys:
            if key in own and key not in self._rooms:
                self._rooms[key] = self._take(unused, self.buckets.size(key))
            room = given[key] if key in given else self._rooms[key]
            for unit in key:
                place = self.buckets.of_unit(unit)
                before = self._units.get(unit)
                self._units[unit] = now = room[place.start : place.stop]
                self.moved |= before is None or before.data_ptr() != now.data_ptr()

    def _take(self, unused: list[torch.Tensor], num_elements: int) -> torch.Tensor:
        """The smallest unused memory for this number of elements; or new memory, with some spare."""
        fitting = [index for index, room in enumerate(unused) if room.numel() >= num_elements]
        if fitting:
            return unused.pop(min(fitting, key=lambda index: unused[index].numel()))
        return self._allocate(num_elements, self.dtype, spare=num_elements // SPARE)

    def filled(self, units: Iterable[int], version: int) -> None:
        self.versions.update((unit, version) for unit in units)

    def damaged(self, version: int, truth: Sequence[int], digests: Digests) -> list[int]:
        return self.differing(self.digest(version, digests), truth, digests)

    def digest(self, version: int, digests: Digests) -> list[int]:
        """Start to compute a digest of each unit that has this version; returns these units."""
        bounds = self.buckets.table.unit_bounds
        here = [unit for unit, found in self.versions.items() if found == version]
        for unit in here:
            shown = self.shown(unit, version)
            if shown is None:
                self.land()
                shown = ((bounds[unit], self._units[unit]),)
            for bound, part in shown:
                digests.add(unit, (bound,), {WEIGHTS: part})
        return here

    @staticmethod
    def differing(units: Iterable[int], truth: Sequence[int], digests: Digests) -> list[int]:
        found = digests.results()
        return [unit for unit in units if found.get(unit, 0) != truth[unit]]

    def give_up(self, units: Iterable[int]) -> None:
        for unit in units:
            self.versions.pop(unit, None)

    def lacking(self, version: int) -> list[int]:
        bounds = self.buckets.table.unit_bounds
        return [u for u in self.buckets.units if bounds[u][0] < bounds[u][1] and self.versions.get(u) != version]


# Each parameter has its own memory on a device, whatever its position in the host's buckets: kernels are chosen by
# alignment, and must be the same in every layout.


def move(module: nn.Module, device: torch.device) -> None:
    """Move parameters and buffers of a module to a device, keeping hooks and shared parameters."""
    found: dict[int, nn.Parameter] = {}
    buffers: dict[int, torch.Tensor] = {}
    for one in module.modules():
        for name, parameter in one._parameters.items():
            if parameter is not None:
                if id(parameter) not in found:
                    found[id(parameter)] = apart(parameter, torch.empty_like(parameter.data, device=device))
                one._parameters[name] = found[id(parameter)]
        for name, buffer in one._buffers.items():
            if buffer is not None:
                one._buffers[name] = buffers.setdefault(id(buffer), buffer.to(device))


class DeviceWeights:
    """Copies of the held layers' weights on a device, updated when the host has newer ones."""

    def __init__(self) -> None:
        self._versions: dict[int, int] = {}
        self._places: dict[int, list[tuple[int, nn.Parameter]]] = {}  # by unit: first element, and parameter
        self._bounds: Sequence[tuple[int, int]] = ()

    def hold(self, layers: Mapping[int, Sequence[tuple[nn.Parameter, int]]], weights: Weights) -> None:
        table = weights.buckets.table
        self._versions = {}
        self._places = {}
        self._bounds = table.unit_bounds
        for parameter, index in (pair for pairs in layers.values() for pair in pairs):
            place = table.parameters[index]
            self._places.setdefault(place.unit, []).append((place.start, parameter))

    def parts(self, unit: int, version: int) -> Parts | None:
        if self._versions.get(unit) != version:
            return None
        places = dict(self._places.get(unit, ()))  # a shared weight is counted once
        return [((start, start + one.numel()), one.data.view(-1)) for start, one in places.items()]

    def forget(self) -> None:
        """Force an update, as the host's weights have changed without a new version."""
        self._versions = {}

    def refresh(self, weights: Weights) -> None:
        if self._versions == weights.versions:
            return
        for unit, version in weights.versions.items():
            if self._versions.get(unit) != version and unit in self._places:
                values = weights.unit(unit)
                assert values is not None
                self.put(unit, values.to(self._places[unit][0][1].device, non_blocking=True), version)
        self._versions = dict(weights.versions)

    @torch.no_grad()
    def put(self, unit: int, there: torch.Tensor, version: int) -> None:
        if unit in self._places:
            places = [(start - self._bounds[unit][0], one) for start, one in self._places[unit]]
            values = [there[at : at + one.numel()].view_as(one) for at, one in places]
            torch._foreach_copy_([one.data for _, one in places], values)
        self._versions[unit] = version


# After a fault the gradient sums are kept. Sums of layers that other workers compute from now on are set aside, and
# added to theirs when the step is reduced.


def dense(gradient: torch.Tensor) -> torch.Tensor:
    return gradient if gradient.layout is torch.strided else gradient.to_dense()


@dataclass(frozen=True, slots=True)
class Target:
    index: int
    name: str
    place: Place


class Gradients:
    """Gradient sums per bucket."""

    def __init__(self, buckets: Buckets, make: Callable[[int], Accumulator]) -> None:
        self._make = make
        self.losses: dict[int, float] = {}  # of micro-batches whose last layer is in the sums; see `Loss.to_nominal`
        self.counts: dict[int, Count] = {}
        self.arriving: dict[int, tuple[torch.Tensor, Count]] = {}  # still on their way from a device
        self.layers: dict[int, set[int]] = {}  # by micro-batch, those whose gradients are in the sums
        self.aside: dict[int, torch.Tensor] = {}  # by unit, sums of those that this worker doesn't hold any more
        self.exponents: Mapping[int, int] = {}  # of this step's scales, by parameter; 0 if missing
        self.largest: dict[int, float] = {}  # magnitude in the sums, by parameter; complete without pending reads
        self.shortened: dict[int, torch.Tensor] = {}  # rows of embeddings that were renormalised here
        self.magnitudes = MagnitudeReader(self._note_magnitude)
        self.buckets = buckets
        self.dtype = make(0).buffer.dtype
        self.sums: dict[Key, Accumulator] = {key: make(buckets.size(key)) for key in buckets.keys}

    def hold(self, buckets: Buckets) -> None:
        """Continue in a new layout: sums of other buckets are set aside, and unused memory is reused."""
        unused = [one for key, one in self.sums.items() if not self._is_kept(key, one, buckets)]
        old = self.sums
        self.buckets = buckets
        self.sums = {}
        for key in buckets.keys:
            self.sums[key] = old.get(key) or self._resized(unused, buckets.size(key)) or self._make(buckets.size(key))

    def _is_kept(self, key: Key, accumulator: Accumulator, buckets: Buckets) -> bool:
        """Whether a sum is still needed, in its place or set aside."""
        if key in buckets.keys:
            return True
        computed = set().union(*self.layers.values())
        users = self.buckets.table.users
        touched = [unit for unit in key if not computed.isdisjoint(users[unit])]
        for unit in touched:
            place = self.buckets.of_unit(unit)
            part = accumulator.buffer[place.start : place.stop]
            self.aside[unit] = self.aside[unit] + part if unit in self.aside else part
        return bool(touched)

    def _resized(self, unused: list[Accumulator], num_elements: int) -> Accumulator | None:
        for accumulator in unused:
            if accumulator.resize(num_elements):
                unused.remove(accumulator)
                return accumulator
        return None

    def begin(self) -> None:
        """Discard everything: for a new step, or one of which nothing is kept."""
        for accumulator in self.sums.values():
            accumulator.zero()
        self.forget_records()

    def forget_records(self) -> None:
        """Discard the records after a commit; `begin` clears the sums."""
        self.losses = {}
        self.counts = {}
        self.layers = {}
        self.aside = {}
        self.largest = {}
        self.shortened = {}
        self.magnitudes.clear()
        self.arriving = {}

    def _note_magnitude(self, origin: tuple[Target, int], magnitude: float) -> None:
        """Record the magnitude of a parameter's gradient in a micro-batch; NumericsError if it isn't finite."""
        target, micro_batch = origin
        if not math.isfinite(magnitude):
            raise NumericsError(f"{target.name}: {NumericsError.of_gradient(magnitude, micro_batch)}")
        self.largest[target.index] = max(magnitude, self.largest.get(target.index, 0.0))

    def pending_reads(self) -> list[PendingRead]:
        """Magnitudes and renormalised rows that are still on a device; reading may raise NumericsError."""
        row_reads = [(rows, partial(self.shortened.__setitem__, index)) for index, rows in self.shortened.items()]
        return [*self.magnitudes.pending_reads(), *row_reads]

    def shorten(self, index: int, rows: torch.Tensor) -> None:
        before = self.shortened.get(index)  # on the host, if a vote has read it before a member was lost
        self.shortened[index] = rows if before is None else before.to(rows.device, non_blocking=True) | rows

    def record(self, micro_batch: int, layers: Iterable[int]) -> None:
        self.layers.setdefault(micro_batch, set()).update(layers)

    def spans(self) -> Mapping[int, tuple[Range, ...]]:
        return {micro_batch: ranges_of(layers) for micro_batch, layers in self.layers.items()}


class Sums:
    """Adds the gradients of a micro-batch to the sums, one by one, so that their grouping doesn't matter."""

    def __init__(self, gradients: Gradients, targets: Mapping[torch.Tensor, Target], micro_batch: int) -> None:
        self._gradients = gradients
        self._targets = targets
        self._micro_batch = micro_batch

    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        target = self._targets.get(parameter)
        if target is None:
            return
        place = target.place
        exponent = self._gradients.exponents.get(target.index, 0)
        magnitudes = self._gradients.sums[place.bucket].add(dense(gradient).reshape(-1), place.start, exponent)
        self._gradients.magnitudes.add([(target, self._micro_batch)], magnitudes)

    def add_product(self, parameter: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> None:
        if parameter in self._targets:
            self.add(parameter, (rows.t() @ columns).to(parameter.dtype))


class Squares:
    """Collects the gradients of one micro-batch, and adds their squares to the sums in `close`."""

    def __init__(self, sums: Sums, scale: float) -> None:
        self._sums = sums
        self._scale = scale
        self._found: dict[torch.Tensor, torch.Tensor] = {}

    def add(self, parameter: torch.Tensor, gradient: torch.Tensor) -> None:
        before = self._found.get(parameter)
        wide = dense(gradient).float()
        self._found[parameter] = wide if before is None else before + wide

    def add_product(self, parameter: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> None:
        self.add(parameter, (rows.t() @ columns).to(parameter.dtype))

    def close(self) -> None:
        for parameter, gradient in self._found.items():
            self._sums.add(parameter, (gradient * self._scale).square())


# The script's own modules show their weights while these are trained: if this worker computes with a weight in float32,
# the script's parameter shares its memory. Otherwise the parameter is NaN without memory, and the module raises an
# error with advice when it is called or saved.

ELSEWHERE = (
    "this worker doesn't have all its weights; they are here after the loop; to have them now, let every worker call "
    "model.collect() after optimizer.step()"
)
TOO_LATE = "the job was done before this worker could take part; the other workers have the trained weights"


class Mirror:
    def __init__(self, given: ListedModules, table: Table) -> None:
        self._given = given
        self._places = {
            id(parameter): (parameter, index)
            for number, module in given.modules.items()
            for parameter, (_, index) in zip(module.parameters(), table.of_layer(number), strict=True)
        }
        self._trained = [parameter.requires_grad for parameter, _ in self._places.values()]
        self._shared: list[nn.Parameter] = []
        self._apart: list[tuple[nn.Parameter, nn.Parameter]] = []
        self._known: list[tuple[int, int]] = []
        self._handles: list[RemovableHandle] = []
        self._calls: dict[int, RemovableHandle] = {}

    def __contains__(self, parameter: nn.Parameter) -> bool:
        return id(parameter) in self._places

    def follow(self, computing: Mapping[int, Sequence[tuple[nn.Parameter, int]]]) -> None:
        """Adapt to a new layout: parameters either share memory with those of the computation, or have none."""
        if not self._handles:
            for module in self._given.modules.values():
                protect_listed_module(module)
                self._handles += [
                    module.register_state_dict_pre_hook(_refuse_if_absent),
                    module.register_state_dict_post_hook(_save_apart),
                ]
        pairs = [
            (own, parameter)
            for number in self._given.modules.keys() & computing.keys()
            for own, (parameter, _) in zip(self._given.modules[number].parameters(), computing[number], strict=True)
        ]
        self._shared = [own for own, parameter in pairs if own is parameter]
        self._apart = [(own, parameter) for own, parameter in pairs if own is not parameter]
        here = set(map(id, self._shared))
        for parameter, _ in self._places.values():
            if id(parameter) not in here:
                parameter.data = torch.tensor(torch.nan, dtype=torch.float32).expand(parameter.shape)
        for number, module in self._given.modules.items():
            self._mark(number, module, absent=any(id(parameter) not in here for parameter in module.parameters()))
        self.note()

    def dismiss(self) -> None:
        """Mark all weights as missing, as this worker has not trained and will not."""
        self.follow({})
        for module in self._given.modules.values():
            vars(module)[ABSENT] = TOO_LATE

    def note(self) -> None:
        """Store versions and addresses of the weights, so that `written` can detect changes."""
        self._known = [(parameter.data_ptr(), parameter._version) for parameter in self._shared]

    def written(self) -> tuple[bool, bool]:
        """Whether the script has replaced memory of a shared parameter, and written into one; adopts new hooks."""
        for own, parameter in self._apart:
            share_hooks(own, parameter)
        now = [(parameter.data_ptr(), parameter._version) for parameter in self._shared]
        if now == self._known:
            return False, False
        pairs = list(zip(now, self._known, strict=True))
        return any(one[0] != other[0] for one, other in pairs), any(one[1] != other[1] for one, other in pairs)

    def refrozen(self) -> bool:
        return self._trained != [parameter.requires_grad for parameter, _ in self._places.values()]

    def fill(self, values: Callable[[int], torch.Tensor]) -> None:
        """Give every parameter of the script its own memory."""
        for parameter, index in self._places.values():
            parameter.data = values(index).clone()
        for number, module in self._given.modules.items():
            self._mark(number, module, absent=False)

    def release(self) -> None:
        for handle in self._handles:
            handle.remove()
        for module in self._given.modules.values():
            release_listed_module(module)
        self._handles = []
        self._shared = []
        self._apart = []
        self._known = []

    def _mark(self, number: int, module: nn.Module, *, absent: bool) -> None:
        if absent and number not in self._calls:
            vars(module)[ABSENT] = ELSEWHERE
            self._calls[number] = module.register_forward_pre_hook(_refuse_if_absent)
        elif not absent and number in self._calls:
            del vars(module)[ABSENT]
            self._calls.pop(number).remove()


# Hooks are functions without state, so that modules can still be copied and pickled.


def _refuse_if_absent(module: nn.Module, *_: object) -> None:
    if (why := vars(module).get(ABSENT)) is not None:
        raise Dismissed(why) if why == TOO_LATE else ConfigError("model", type(module).__name__, why)


def _save_apart(module: nn.Module, state: dict[str, Any], prefix: str, metadata: object) -> None:
    """Copy weights that are saved, as later steps write into their memory, which also contains other data."""
    for name, _ in module.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if name in state and not state[name].requires_grad:
            state[name] = state[name].clone()


class Replica:
    """The layers in evaluation mode, with their own buffers. Parameters of listed modules are the script's."""

    def __init__(self, layers: Layers, is_given: Callable[[nn.Parameter], bool]) -> None:
        self._modules = [layers.build_computing(number, torch.float32).eval() for number in range(layers.num_layers)]
        for module in self._modules:
            protect_layer(module)
        self.parameters: dict[int, nn.Parameter] = {}
        self._others: list[tuple[nn.Parameter, int]] = []
        for number, module in enumerate(self._modules):
            named = dict(module.named_parameters())
            for name, index in layers.table.of_layer(number):
                self.parameters.setdefault(index, named[name])
                if not is_given(named[name]):
                    self._others.append((named[name], index))

    def bind(self, values: Callable[[int], torch.Tensor]) -> None:
        for parameter, index in self._others:
            parameter.data = values(index)

    def __call__(self, x: Any) -> Any:
        x = cast(x, torch.float32)
        for module in self._modules:
            x = module(x)
        return x
