"""The layers that one worker holds; each micro-batch is computed separately, so that any worker gets the same bits."""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from itertools import chain
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.utils.checkpoint import checkpoint

from elaswave.base.device import CPU, generators
from elaswave.base.device_copies import HostCopies, copy_to_device, pinned
from elaswave.base.ranges import Range, within
from elaswave.engines.pipeline.execution import modules
from elaswave.engines.pipeline.execution.embeddings import protect_layer
from elaswave.engines.pipeline.execution.experts import Loads, counting_loads
from elaswave.engines.pipeline.execution.gradients import SquaringSink, StageGradients, SummingSink, SumTarget
from elaswave.engines.pipeline.execution.layer_timer import DeviceLayerTimer, LayerTimer
from elaswave.engines.pipeline.execution.layers import Layers
from elaswave.engines.pipeline.execution.loss import Loss
from elaswave.engines.pipeline.execution.messages import Shapes
from elaswave.engines.pipeline.execution.module_copies import ChangeWatch, refusing_changes
from elaswave.engines.pipeline.execution.modules import (
    DeferredProducts,
    SeededLayers,
    StepAndSamples,
    Tensors,
    as_argument,
    cast,
)
from elaswave.engines.pipeline.execution.parameter_table import BucketKey, Buckets
from elaswave.engines.pipeline.execution.script_parameters import ScriptParameters
from elaswave.engines.pipeline.execution.tied_weights import TiedGradients
from elaswave.engines.pipeline.execution.weights import DeviceWeights, Weights, move_to_device
from elaswave.state.numerics.flat_sums import Accumulator

if TYPE_CHECKING:
    from elaswave.engines.pipeline.build import MicroBatches
    from elaswave.state.rng_resharding import Streams

IndexedParameters = list[tuple[nn.Parameter, int]]  # of a layer, each with its index in the table


@dataclass(slots=True, kw_only=True)
class Pass:
    """A micro-batch whose forward pass through some layers is done, and whose backward pass is not complete."""

    samples: Sequence[int]
    inputs: Tensors  # received activations, detached; those that take a gradient require one
    ends: tuple[GradientEdge, ...]  # of the graph, for outputs that take a gradient
    missing: tuple[Range, ...]
    expert_loads: Loads
    sums_squares: bool = False  # sum the squares of gradients instead
    ties: TiedGradients | None = None  # only if squares are summed
    gradients: dict[torch.Tensor, torch.Tensor] = field(default_factory=dict)
    deferred: DeferredProducts = field(default_factory=DeferredProducts)


class Stage:
    """The layers that a worker holds in one layout."""

    def __init__(
        self,
        layers: Layers,
        source: "MicroBatches",
        streams: "Streams",
        *,
        make_accumulator: Callable[..., Accumulator],
        set_streams: Callable[[nn.Module], None],
        dtype: torch.dtype,
        targets_per_step: int,
        checkpointing: bool = False,
    ) -> None:
        """Make a stage that holds no layers until `hold` is called.

        Args:
            source: loads the samples of micro-batches.
            streams: draws dropout masks by step and sample; `set_streams` connects a new layer to it.
            make_accumulator: makes a buffer for gradient sums of a given size.
            dtype: the dtype to compute in.
            targets_per_step: the assumed number of targets in a global batch; losses and gradients are divided by it.
            checkpointing: recompute activations in the backward pass.
        """
        self.layers = layers
        self._source = source
        self.streams = streams
        self._set_streams = set_streams
        self._dtype = dtype
        self._uses_checkpointing = checkpointing
        self.device = CPU
        self.loss = Loss(layers.loss_sum, targets_per_step)
        self.sums_squares: Callable[[int], bool] = lambda step: False  # whether a step sums squared gradients
        self._square_scale = 1.0
        self._is_evaluating = False
        empty = Buckets(layers.parameter_table, ())
        self.held_layers: tuple[int, ...] = ()
        self.timer = LayerTimer(layers.num_layers)
        self.weights = Weights(empty, dtype)
        self.gradients = StageGradients(empty, make_accumulator)
        self._make_accumulator = make_accumulator
        self._seeded_layers = SeededLayers(layers.seed)
        self._device_weights: DeviceWeights | None = None
        self.host_copies: HostCopies | None = None  # copies activations to the host; None if they are there
        self.message_stream: torch.Stream | None = None  # on which they go to other devices instead
        self.script_parameters = ScriptParameters(layers.script_modules, layers.parameter_table)
        self._layers_shown_to_script: tuple[int, ...] | None = (
            None  # the held layers when `script_parameters` last followed them
        )
        self._modules: dict[int, nn.Module] = {}
        self._parameters: dict[int, IndexedParameters] = {}  # by layer, those that are computed with
        self._host_parameters: dict[int, IndexedParameters] = {}  # the same ones, unless a device computes
        self._watches: dict[int, ChangeWatch] = {}
        self._passes: dict[tuple[int, int], Pass] = {}  # unfinished passes, by micro-batch and first layer
        self._sum_targets = lru_cache(maxsize=256)(self._find_sum_targets)

    def set_device(self, device: torch.device) -> None:
        """Set the device to compute on, before any layer is held. The optimizer's weights stay on the host."""
        if device == CPU:
            return
        self.device = device
        self._device_weights = DeviceWeights()
        self.host_copies = HostCopies(device)
        self.message_stream = torch.Stream(device)
        self.loss.set_device(device)
        self.timer = DeviceLayerTimer(self.layers.num_layers, device)
        self._seeded_layers = SeededLayers(self.layers.seed, generators(device))
        self.weights = Weights(self.weights.buckets, self._dtype, partial(pinned, device=device), aligns=False)
        self.weights.device_parts = self._device_weights.parts
        self.gradients = StageGradients(self.weights.buckets, partial(self._make_accumulator, device=device))

    # -- what is held ------------------------------------------------------------------------------------------

    def hold(self, held: Sequence[int], keys: Sequence[BucketKey], version: int) -> None:
        """Switch to the layers `held` and the buckets `keys` of a new plan, building and dropping layers as needed.

        Weights of the step `version` that are here already are kept; `bind` puts them to use.
        """
        self._passes = {}
        if self.held_layers == tuple(held) and self.weights.buckets.keys == tuple(keys):
            return
        buckets = Buckets(self.layers.parameter_table, keys)
        self.weights = Weights.carried_over(self.weights, buckets, version)
        self.gradients.hold(buckets)
        for number in [number for number in self._modules if number not in held]:
            del self._modules[number], self._parameters[number], self._host_parameters[number], self._watches[number]
        for number in held:
            if number not in self._modules:
                self._add_layer(number)
        self.held_layers = tuple(held)
        self._sum_targets.cache_clear()
        if self._device_weights is not None:
            self._device_weights.hold(self._parameters, self.weights)

    def _add_layer(self, number: int) -> None:
        """Build a layer that this worker holds from now on, and prepare it for training; its weights come later."""
        module = self.layers.build_for_computation(number, self._dtype)
        modules.split_linears(module)
        self._set_streams(module)
        self._host_parameters[number] = self._indexed_parameters(number, module)
        self._parameters[number] = self._host_parameters[number]
        if self._device_weights is not None:
            move_to_device(module, self.device)
            self._parameters[number] = self._indexed_parameters(number, module)
        if self.layers.norm_limits:
            protect_layer(module, partial(self._note_renormalized, dict(self._parameters[number])))
        self._watches[number] = ChangeWatch(self.layers.names[number], module)
        self._modules[number] = module

    def _note_renormalized(self, indices: Mapping[Any, int], parameter: torch.Tensor, rows: torch.Tensor) -> None:
        """Record the rows of an embedding that `max_norm` has renormalised, unless that was in an evaluation."""
        if not self._is_evaluating:
            self.gradients.note_renormalized(indices[parameter], rows)

    def _indexed_parameters(self, number: int, module: nn.Module) -> IndexedParameters:
        named = dict(module.named_parameters())
        return [(named[name], index) for name, index in self.layers.parameter_table.of_layer(number)]

    def bind(self) -> None:
        """Point the layers' parameters, and those of the script's modules, to the memory of the weights."""
        if not self.weights.has_new_memory:
            return
        if self._device_weights is not None:
            self._device_weights.forget()
        for parameter, index in chain.from_iterable(self._host_parameters.values()):
            values = self.weights.parameter(index)
            if values is not None:
                parameter.data = values
        self.weights.has_new_memory = False
        if not self.layers.script_modules.modules:
            return
        if self._layers_shown_to_script is self.held_layers:
            self.script_parameters.note_versions()
        else:
            self.script_parameters.follow(self._host_parameters)
            self._layers_shown_to_script = self.held_layers

    def refresh_device_weights(self) -> None:
        if self._device_weights is not None:
            self._device_weights.refresh(self.weights)

    def put_device_weights(
        self, key: BucketKey, on_device: torch.Tensor, version: int, arrived: torch.Event | None
    ) -> None:
        """Load a bucket's all-gathered weights of step `version` into the parameters on the device.

        The host has them, too, after the event `arrived`.
        """
        assert self._device_weights is not None
        for unit in key:
            span = self.weights.buckets.of_unit(unit)
            self._device_weights.put(unit, on_device[span.start : span.stop], version)
        if arrived is not None:
            self.weights.expect_arrival(arrived)
        self.weights.mark_filled(key, version)

    def bind_again(self) -> None:
        """Point the parameters to the weights' memory again, after the script has given its modules other memory."""
        self.weights.has_new_memory = True
        self._layers_shown_to_script = None
        self.bind()

    def hand_back(self, values: Callable[[int], torch.Tensor]) -> None:
        """Give the script's modules copies of the trained weights; `values` returns each one by parameter index."""
        self.script_parameters.fill(values)
        self.script_parameters.release()
        self.weights.has_new_memory = True
        self._layers_shown_to_script = None

    def has_all_weights(self, version: int) -> bool:
        """Return whether this worker has the whole model's weights of step `version`, in float32."""
        held_all = len(self.held_layers) == self.layers.num_layers and self._dtype is torch.float32
        return held_all and not self.weights.missing_units(version)

    def drop_passes(self) -> None:
        """Free the autograd graphs of micro-batches whose backward pass was not completed."""
        self._passes = {}

    def samples(self, step: int, micro_batch: int) -> tuple[int, ...]:
        return self._source.ids(step, micro_batch)

    def check_loss(self, loss: float, step: int, micro_batch: int) -> None:
        if not math.isfinite(loss):
            raise self.loss.not_finite_error(loss, micro_batch, self.samples(step, micro_batch))

    def read_arriving_losses(self, step: int) -> None:
        """Read, check and record the losses that were still on their way from the device."""
        gradients = self.gradients
        arriving = gradients.arriving_losses
        gradients.arriving_losses = {}
        for micro_batch, (on_device, count) in arriving.items():
            loss = on_device.item()
            self.check_loss(loss, step, micro_batch)
            gradients.losses[micro_batch] = loss
            gradients.counts[micro_batch] = count

    def work(self, step: int, micro_batch: int) -> float:
        """Return a number that is proportional to a micro-batch's computing time; by default its samples."""
        return self._source.work(self._source.ids(step, micro_batch))

    def enable_squares(self, sums_squares: Callable[[int], bool], samples_per_step: int) -> None:
        """Sum squared gradients of single samples in the steps for which `sums_squares` is true on all workers."""
        self.sums_squares = sums_squares
        self._square_scale = samples_per_step**0.5  # gradients come divided by n, so their squares sum to a mean

    # -- forward -----------------------------------------------------------------------------------------------

    def forward(
        self,
        step: int,
        micro_batch: int,
        start: int,
        stop: int,
        received: Tensors,
        takes_gradient: Sequence[bool],
        missing: tuple[Range, ...],
    ) -> Tensors:
        """Compute layers [start, stop) for a micro-batch, and return the activations for the next stage.

        After the last layer, the result is the micro-batch's part of the mean loss per token.

        `received` is ignored for the first layer; `missing` are layers of the whole model whose gradient is needed.
        """
        self.refresh_device_weights()
        ids = self._source.ids(step, micro_batch)
        self.streams.select(step, ids)
        needs_gradients = any(low < stop for low, _ in missing)
        is_last_segment = stop == self.layers.num_layers
        inputs, targets = self._source.batch(ids) if start == 0 or is_last_segment else ((), torch.empty(0))
        if start:
            flags = [flag and needs_gradients for flag in takes_gradient]
            received = copy_to_device(received, self.device)
            incoming = tuple(tensor.requires_grad_(flag) for tensor, flag in zip(received, flags, strict=True))
            x = as_argument(incoming)
        else:  # no input of the model takes a gradient
            incoming = ()
            x = cast(copy_to_device(inputs, self.device), self._dtype)

        expert_loads: Loads = {}

        def compute() -> Tensors:
            with counting_loads(expert_loads):
                output = self._compute((step, ids), start, stop, x)
            if not is_last_segment:
                return modules.as_tuple(output)
            output = output if isinstance(output, Mapping) else as_argument(modules.as_tuple(output))
            return (self.loss.part(output, targets),)

        watches = [self._watches[number] for number in range(start, stop)]
        with refusing_changes(watches), torch.set_grad_enabled(needs_gradients):
            outputs = self._seeded_layers.compute_seeded(range(start, stop), modules.tensors_in(x), compute)
        if needs_gradients:
            sums_squares = self.sums_squares(step)
            self._passes[micro_batch, start] = Pass(
                samples=ids,
                inputs=incoming,
                ends=tuple(get_gradient_edge(x) for x in outputs if x.requires_grad),
                missing=missing,
                expert_loads=expert_loads,
                sums_squares=sums_squares,
                ties=TiedGradients(self.layers.parameter_table, self._parameters, start, stop, missing)
                if sums_squares
                else None,
            )
        return outputs

    def _compute(self, position: StepAndSamples, start: int, stop: int, x: Any) -> Any:
        """Run the layers [start, stop) on `x`; `position`, the step and the samples, seeds their random draws."""
        times_layers = self.timer.should_time_layers(start)
        for number in range(start, stop):
            layer = partial(self._seeded_layers.call, number, position, self.streams.call_layer, self._modules[number])
            if self._uses_checkpointing and torch.is_grad_enabled():
                x = checkpoint(layer, x, use_reentrant=False, preserve_rng_state=False)
            else:
                x = layer(x)
            if times_layers:
                self.timer.note_layer(number, modules.first_with_gradient(x) if number < stop - 1 else None)
        return x

    @torch.no_grad()
    def evaluate(self, ids: Sequence[int], start: int, stop: int, x: Any) -> Any:
        """Compute some layers in evaluation mode, without a trace in the sums, the generators or the measured times."""
        self.refresh_device_weights()
        self.streams.select(0, ids)  # training steps begin at 1, so step 0 stands for evaluations
        seeded_layers = SeededLayers(self.layers.seed, generators(self.device))
        x = copy_to_device(x, self.device)
        x = x if start else cast(x, self._dtype)
        self._is_evaluating = True
        try:
            for number in range(start, stop):
                with modules.evaluating(self._modules[number]):
                    x = seeded_layers.call(number, (0, ids), self.streams.call_layer, self._modules[number], x)
        finally:
            self._is_evaluating = False
        return x

    # -- backward ----------------------------------------------------------------------------------------------

    def tied_gradient_shapes(self, micro_batch: int, start: int) -> Shapes:
        """Return the shapes of the tied weights' partial gradients that the next stage will send back, if any.

        They travel only in steps that sum squared gradients; see `tied_weights`.
        """
        open_pass = self._passes.get((micro_batch, start))
        if open_pass is None or open_pass.ties is None or not open_pass.ties.received_sizes:
            return []
        return [(torch.float32, (sum(open_pass.ties.received_sizes.values()),))]

    def backward_input(
        self,
        step: int,
        micro_batch: int,
        start: int,
        stop: int,
        gradients: Sequence[torch.Tensor | None],
        *,
        at_once: bool = False,
    ) -> Tensors:
        """Run the first half of the backward pass, and return the gradients of the inputs for the previous stage.

        With `at_once`, no product is postponed; `backward_weight` must follow all the same.
        """
        open_pass = self._passes[micro_batch, start]
        self.streams.select(step, open_pass.samples)  # for recomputations, also those that a layer does by itself
        if at_once and not open_pass.sums_squares:
            open_pass.deferred = DeferredProducts(self._summing_sink(micro_batch, start, stop, open_pass.missing))
        if open_pass.ties is None:
            return self._backward(open_pass, start, stop, gradients)
        tied_parts = None
        if open_pass.ties.received_sizes:
            tied_parts = copy_to_device(gradients[-1], self.device)  # the next stage sends these last
            gradients = gradients[:-1]
        input_gradients = self._backward(open_pass, start, stop, gradients)
        return *input_gradients, *open_pass.ties.add_up(tied_parts, open_pass.gradients, open_pass.deferred)

    def _backward(self, open_pass: Pass, start: int, stop: int, gradients: Sequence[torch.Tensor | None]) -> Tensors:
        """Run autograd through layers [start, stop); keep the parameters' gradients, and return the inputs'."""
        is_last_segment = stop == self.layers.num_layers
        inputs = [x for x in open_pass.inputs if x.requires_grad]
        layers = within(open_pass.missing, start, stop)
        parameters = [
            parameter for layer in layers for parameter, _ in self._parameters[layer] if parameter.requires_grad
        ]
        if open_pass.ties is not None:  # an earlier layer may need their parts, although their own layers are summed
            tied = [parameter for parameter, _ in open_pass.ties.uses if parameter.requires_grad]
            parameters = [*dict.fromkeys([*parameters, *tied])]
        if not open_pass.ends or not (inputs or parameters):
            return tuple(torch.zeros_like(x) for x in inputs)
        output_gradients = None if is_last_segment else copy_to_device(gradients, self.device)
        results = modules.backward(open_pass.ends, output_gradients, [*inputs, *parameters], open_pass.deferred)
        for parameter, gradient in zip(parameters, results[len(inputs) :], strict=True):
            if gradient is not None:
                open_pass.gradients[parameter] = gradient
        open_pass.inputs = ()  # frees the graph
        open_pass.ends = ()
        pairs = zip(inputs, results, strict=False)
        return tuple(torch.zeros_like(x) if gradient is None else gradient for x, gradient in pairs)

    def backward_weight(self, micro_batch: int, start: int, stop: int) -> None:
        """Run the second half of the backward pass, which adds the gradients of the weights to the sums."""
        open_pass = self._passes.pop((micro_batch, start))
        sums = self._summing_sink(micro_batch, start, stop, open_pass.missing)
        sink = SquaringSink(sums, self._square_scale) if open_pass.sums_squares else sums
        open_pass.deferred.compute(sink)
        for parameter, gradient in open_pass.gradients.items():
            sink.add(parameter, gradient)
        if isinstance(sink, SquaringSink):
            sink.close()
        for bias, load in open_pass.expert_loads.items():
            sums.add_load(bias, load)
        self.gradients.record(micro_batch, within(open_pass.missing, start, stop))

    def _summing_sink(self, micro_batch: int, start: int, stop: int, missing: tuple[Range, ...]) -> SummingSink:
        """Return a sink that adds a micro-batch's gradients to the sums, for `missing` layers in [start, stop)."""
        return SummingSink(self.gradients, self._sum_targets(start, stop, missing), micro_batch)

    def _find_sum_targets(self, start: int, stop: int, missing: tuple[Range, ...]) -> dict[torch.Tensor, SumTarget]:
        """Return where each parameter's gradient is accumulated, for the layers in [start, stop) that still need it."""
        table = self.layers.parameter_table
        buckets = self.weights.buckets
        return {
            parameter: SumTarget(index, table.parameters[index].name, buckets.of_parameter(index))
            for number in within(missing, start, stop)
            for parameter, index in self._parameters[number]
        }

    def end_pass(self, micro_batch: int, start: int) -> None:
        """Free a micro-batch's pass through the layers from `start`, when no gradients of their weights are needed."""
        self._passes.pop((micro_batch, start), None)
