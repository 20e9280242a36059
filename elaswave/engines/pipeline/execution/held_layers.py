"""The layers that one worker holds in its present layout: builds them, drops them, and binds them to their weights."""

import gc
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import lru_cache, partial
from itertools import chain, product
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.base.device_copies import HostCopies
from elaswave.base.ranges import Range, within
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.layers.boundary import Between
from elaswave.engines.pipeline.layers.buffers import has_wider_buffers
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.module_copies import ChangeWatch
from elaswave.engines.pipeline.layers.modules import Tensors
from elaswave.engines.pipeline.layers.script_parameters import ScriptParameters
from elaswave.engines.pipeline.layers.seeding import OwnKeys, StepAndSamples
from elaswave.engines.pipeline.layers.spec import EAGER
from elaswave.engines.pipeline.layers.transforms import LayerOptions, prepare_layer
from elaswave.engines.pipeline.planner.fitting import LayerPeaks
from elaswave.engines.pipeline.shards.buckets import BucketKey, Buckets
from elaswave.engines.pipeline.shards.gradients import StageGradients, SumTarget
from elaswave.engines.pipeline.shards.weights import Weights, move_to_device
lazy from elaswave.engines.pipeline.layers.compiled_products import give_handles
lazy from elaswave.engines.pipeline.layers.contents import Contents

IndexedParameters = list[tuple[nn.Parameter, int]]  # of a layer, each with its index in the table


class Follower(Protocol):
    """Keeps the held copies equal to the script's modules; see `following.ScriptFollower`."""

    def look(self) -> Contents: ...
    def take_up(self, number: int, layer: nn.Module) -> Callable[[Any], Any]: ...
    def note_copy(self, number: int, layer: nn.Module) -> None: ...
    def forget(self, numbers: Sequence[int]) -> None: ...
    def building(self) -> AbstractContextManager[None]: ...
    def computing(self, step: int, *, is_alone: bool) -> AbstractContextManager[None]: ...
    def digest(self) -> int: ...
    def is_agreed(self, total: int, num_workers: int) -> bool: ...
    def agree(self, gather: Callable[[Any], list[Any]]) -> None: ...


class Segment(NamedTuple):
    """The layers [start, stop) with a micro-batch; `enter` returns their input, and the leaves of its graph."""

    samples: StepAndSamples
    start: int
    stop: int
    enter: Callable[[], tuple[Between, Tensors]]
    targets: Any


class HeldLayers:
    """Copies of some layers, prepared for training. The dicts are by the number of a layer.

    Attributes:
        calls: what computes a layer; mostly its module.
        parameters: those that are computed with.
        watches: detect the buffers and weights that a layer changes in its forward pass.
        host_copies: copies activations and weights to the host; None if they are there.
        follower: applies a script's changes of its layers and its loss to these copies; None without a script.
        untried_layers: those whose parts the script has changed since their last trial.
        untried_buffers: layers whose float32 buffers may need a cast.
        last_segments: with a follower, those computed in this layout, each with its last micro-batch.
    """

    def __init__(
        self, layers: Layers, weights: Weights, gradients: StageGradients, meters: Meters, options: LayerOptions
    ) -> None:
        """Hold no layers until `hold` is called; `options` are those that all layers have in common."""
        self.layers = layers
        self.weights = weights
        self._gradients = gradients
        self._meters = meters
        self.options = options
        self.device = CPU
        self.host_copies: HostCopies | None = None
        self.float32_parameters = () if weights.dtype is torch.float32 else layers.float32_parameters
        self.script_parameters = ScriptParameters(layers.script_modules, layers.whole.parameter_table)
        self.follower: Follower | None = None
        self.numbers: tuple[int, ...] = ()
        self.modules: dict[int, nn.Module] = {}
        self.calls: dict[int, Callable[[Any], Any]] = {}
        self.parameters: dict[int, IndexedParameters] = {}
        self.watches: dict[int, ChangeWatch] = {}
        self.generator_keys: dict[int, OwnKeys] = {}
        self.untried_layers = set[int]()
        self.untried_buffers = set[int]()
        self.last_segments: dict[tuple[int, int], Segment] = {}
        self.sum_targets = lru_cache(maxsize=256)(self._find_sum_targets)
        self._host_parameters: dict[int, IndexedParameters] = {}  # the same ones, unless a device computes
        self._shown_to_script: tuple[int, ...] | None = None  # `numbers`, when `script_parameters` last followed them
        self._records_passes = True

    def set_device(self, device: torch.device) -> None:
        """Set the accelerator to compute on, before any layer is held. The optimizer's weights stay on the host."""
        self.device = self._gradients.device = device
        self.host_copies = HostCopies(device)
        self.weights.set_device(device)

    def follow_script(self, follower: Follower) -> None:
        """Let whatever the script changes in its layers from now on take effect in the next step."""
        self.follower = follower
        self.calls = {number: follower.take_up(number, module) for number, module in self.modules.items()}

    def computing(self, step: int, *, is_alone: bool = True) -> AbstractContextManager[None]:
        """Return the context of a step's passes, in which the layers are as the script has them."""
        return nullcontext() if self.follower is None else self.follower.computing(step, is_alone=is_alone)

    def building(self) -> AbstractContextManager[None]:
        """Return the context in which layers are built, from the script's modules as they are by now."""
        return nullcontext() if self.follower is None else self.follower.building()

    # -- modules -----------------------------------------------------------------------------------------------

    def hold(self, numbers: Sequence[int], keys: Sequence[BucketKey], version: int) -> None:
        """Switch to the layers and the buckets `keys` of a new plan, building and dropping layers as needed.

        Weights of the step `version` that are here already are kept; `bind` puts them to use.
        """
        if self.numbers == tuple(numbers) and self.weights.buckets.keys == tuple(keys):
            return
        buckets = Buckets(self.layers.parameter_table, keys)
        self.weights.hold(buckets, version)
        self.last_segments = {}
        self.numbers = ()  # until all are here, as memory may run out
        # First, as a device may have no room for both the old and the new layers.
        self._drop_layers([number for number in self.parameters if number not in numbers])
        self._gradients.hold(buckets)
        self._add_layers(numbers)
        self.numbers = tuple(numbers)

    def hold_blank(self, numbers: Sequence[int]) -> None:
        """Switch to new copies of some layers, whose weights are zeros of their own; they have no sums."""
        self._drop_layers([*self.modules])
        if self.device == CPU:
            gc.collect()
        for number in numbers:
            self._add_layer(number, is_blank=True)
            for parameter, _ in self.parameters[number]:
                parameter.data.zero_()

    def copy_again(self, numbers: Collection[int], *, has_other_parts: bool = False) -> None:
        """Rebuild those of the layers `numbers` that this worker holds; their weights and gradient sums stay."""
        held = [number for number in self.modules if number in numbers]
        if not held:
            return
        exact = {index: x.data for n in held for x, index in self.parameters[n] if index in self.float32_parameters}
        self._drop_layers(held)
        self._add_layers(held)
        self.set_float32(exact)  # the values that `weights` has only rounded
        if has_other_parts:
            self.untried_layers.update(held)  # new submodules or parameters need another trial pass
        if self.numbers:  # otherwise `hold` is under way, and `bind` follows
            self._unbind()
            self.bind()

    def note_changes(self, numbers: Collection[int]) -> None:
        """Accept the script's changes of some layers' attributes or buffers, so that no pass is blamed for them."""
        for number in numbers:
            self.generator_keys[number] = self.layers.keys_of_generators(number, self.modules[number])
            self.watches[number].renew()

    def _drop_layers(self, numbers: Sequence[int]) -> None:
        """Forget some layers, and free their memory on a device at once."""
        by_layer = self.modules, self.parameters, self._host_parameters, self.watches, self.calls
        for entries, number in product(by_layer, numbers):
            entries.pop(number, None)
        self.sum_targets.cache_clear()
        if self.follower is not None:
            self.follower.forget(numbers)
        if numbers and self.weights.on_device is not None:
            self.weights.on_device.hold({}, self.weights)  # drop its references to the parameters
            gc.collect()  # modules are parts of cycles of references

    def _add_layers(self, numbers: Sequence[int]) -> None:
        """Build those of some layers that are not here; their weights come later."""
        with self.building():
            for number in numbers:
                if number not in self.modules:
                    self._add_layer(number)
        if self.weights.on_device is not None:
            self.weights.on_device.hold(
                {n: self._in_compute_dtype(x) for n, x in self.parameters.items()}, self.weights
            )

    def _add_layer(self, number: int, *, is_blank: bool = False) -> None:
        """Build a layer, prepare it for training, move it to the device, and start to watch it for changes."""
        layers = self.layers
        module = layers.build_for_computation(number, self.weights.dtype)
        self.generator_keys[number] = layers.keys_of_generators(number, module)
        note_rows = partial(self._note_renormalized, number) if layers.norm_limits else None
        name = layers.names[number]
        prepare_layer(module, replace(self.options, name=name, sharder=layers.sharder(number), note_rows=note_rows))
        self.parameters[number] = layers.parameters_in(number, module)
        self._host_parameters[number] = self._in_compute_dtype(self.parameters[number])
        if self.device != CPU or is_blank:  # moving replaces the parameters, also a script's, so they are listed again
            move_to_device(module, self.device)
            self.parameters[number] = layers.parameters_in(number, module)
            self._meters.memory.note(number, LayerPeaks(buffers=sum(buffer.nbytes for buffer in module.buffers())))
        if self.options.compiler is not None:
            give_handles(module)
        self.modules[number] = module
        self.watches[number] = ChangeWatch(name, module)
        self.calls[number] = module if self.follower is None else self.follower.take_up(number, module)
        if has_wider_buffers(module, self.weights.dtype):
            self.untried_buffers.add(number)

    def _note_renormalized(self, number: int, parameter: nn.Parameter, rows: torch.Tensor) -> None:
        """Record the rows of an embedding that `max_norm` has renormalised, unless in an evaluation or a trial."""
        if self._records_passes:
            self._gradients.note_renormalized(dict(self.parameters[number])[parameter], rows)

    @contextmanager
    def leaving_no_trace(self) -> Generator[None]:
        """Keep the passes in this context out of the step's records, and compile nothing for them."""
        self._records_passes = False
        try:
            with nullcontext() if self.options.compiler is None else torch.compiler.set_stance(EAGER):
                yield
        finally:
            self._records_passes = True

    # -- weights and their sums --------------------------------------------------------------------------------

    def _in_compute_dtype(self, parameters: IndexedParameters) -> IndexedParameters:
        """Return the parameters to bind to `weights`: a copy in its dtype stands in for each that stays float32."""
        exact = self.float32_parameters
        return [(nn.Parameter(x.data.to(self.weights.dtype, copy=True)) if n in exact else x, n) for x, n in parameters]

    def set_float32(self, values: Mapping[int, torch.Tensor]) -> None:
        """Give the `float32_parameters` of the held layers their values, by index, which `weights` has only rounded."""
        for parameter, index in chain.from_iterable(self.parameters.values()):
            if index in values:
                parameter.data.copy_(values[index].view_as(parameter), non_blocking=True)

    def set_requires_grad(self, flags: Sequence[bool]) -> None:
        """Freeze or unfreeze the parameters of the held layers; `flags` are by index in the whole model's table."""
        for number, parameters in self.parameters.items():
            uses = self.layers.whole.parameter_table.of_layer(number)
            for (parameter, _), (_, index) in zip(parameters, uses, strict=True):
                parameter.requires_grad_(flags[index])

    def bind(self) -> None:
        """Point the layers' parameters, and those of the script's modules, to the memory of the weights."""
        if not self.weights.has_new_memory:
            return
        if self.weights.on_device is not None:
            self.weights.on_device.forget()
        for parameter, index in chain.from_iterable(self._host_parameters.values()):
            values = self.weights.parameter(index)
            if values is not None:
                parameter.data = values
        self.weights.has_new_memory = False
        if not self.layers.script_modules.modules:  # the script has no modules of its own that could show them
            return
        if self._shown_to_script is not self.numbers:  # `hold` makes a new tuple whenever it changes anything
            self.script_parameters.follow(self._host_parameters)
            self._shown_to_script = self.numbers

    def _unbind(self) -> None:
        """Make the next `bind` point all parameters to the weights again."""
        self.weights.has_new_memory = True
        self._shown_to_script = None

    def hand_back(self, values: Callable[[int], torch.Tensor]) -> None:
        """Give the script's modules the trained weights to keep; `values` returns each one by parameter index."""
        self.script_parameters.fill(values)
        self.script_parameters.release()
        self._unbind()

    def has_all_weights(self, version: int) -> bool:
        """Return whether this worker has the whole model's weights of step `version`, in float32."""
        held_all = len(self.numbers) == self.layers.num_layers and self.weights.dtype is torch.float32
        return held_all and self.layers.degrees.group_size == 1 and not self.weights.missing_units(version)

    def _find_sum_targets(self, start: int, stop: int, missing: tuple[Range, ...]) -> dict[torch.Tensor, SumTarget]:
        """Return where each parameter's gradient is accumulated, for the layers in [start, stop) that still need it."""
        table = self.layers.parameter_table
        buckets = self.weights.buckets
        return {
            parameter: SumTarget(index, number, table.parameters[index].name, buckets.of_parameter(index))
            for number in within(missing, start, stop)
            for parameter, index in self.parameters[number]
        }
