"""Compares a group's weight shards with the whole layers before the training, so that a wrong plan never trains.

Threads play the ranks, on the host, with noise in the weights. Gradients follow from the outputs; see `group`.

A block that `training.convert` changes is compared once more, converted: on the job's device and in its dtype, as its
kernels may run nowhere else. It may round far more, as in float8, and its shards then round otherwise than the whole.
So they may differ about as much as the converted block does from the plain one, unless it passes a cut module by.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier, BrokenBarrierError, Semaphore
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils._pytree import tree_map_only

from elaswave.base.degrees import Degrees
from elaswave.base.device import CPU, is_lack_of_memory
from elaswave.communicator.spans import Messages
from elaswave.engines.pipeline.layers import transforms
from elaswave.engines.pipeline.layers.attributes import attributes_of
from elaswave.engines.pipeline.layers.copying import copy_of
from elaswave.engines.pipeline.layers.modules import cast, tensors_in
from elaswave.engines.pipeline.layers.spec import EAGER, FROZEN, MODEL_ERRORS, ShellLayer, marked
from elaswave.engines.pipeline.layers.transforms import LayerOptions, prepare_layer
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup
from elaswave.engines.pipeline.parallel.plan import EXPERTS, GATHERED, ROWS, SPLIT_INPUT, ParallelPlan
from elaswave.engines.pipeline.parallel.sharding import Borders, LayerSharder
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.layers.conversion import CONVERT, Conversion

TOLERANCE = 1e-3  # of each value, relative to the mean magnitude in its tensor
ATTEMPTS = 3  # with other noise, as rounding may make a router choose another expert
EXCHANGE_TIMEOUT_S = 600
REMEDY = "correct its plan, or leave out parallelism.tensor and parallelism.expert"
CONVERTED_REMEDY = (
    "call the modules that a group cuts instead of reading their weights, and take sizes from tensors; or leave out "
    "parallelism.tensor and parallelism.expert"
)
ROUNDINGS = 3  # how many times a converted layer's own rounding error its shards may be off
ROUNDING_MAX = 0.1  # relative to the output; a conversion that changes more computes something else


class Lockstep:
    """Plays the ranks of a group in threads, which exchange in memory; `groups` has the view of each."""

    def __init__(self, degrees: Degrees, device: torch.device = CPU) -> None:
        ranks = range(degrees.group_size)
        self.groups = [ModelParallelGroup(degrees, rank, partial(self._shift, rank)) for rank in ranks]
        for group in self.groups:
            group.overlap_elements = 0  # so that a few tokens take the way of many
        self._barrier = Barrier(len(ranks), timeout=EXCHANGE_TIMEOUT_S)
        self._posted: dict[int, Messages] = {}
        self._device = device
        self._turns = Semaphore(len(ranks) if device == CPU else 1)  # Triton's autotuner can't serve two threads

    def _shift(self, rank: int, sends: Messages, receives: Messages) -> None:
        """Emulate `Group.shift` for one rank: post its sends, and copy what it receives once all ranks have posted."""
        self._posted[rank] = sends
        self._turns.release()
        try:
            self._barrier.wait()
            arriving = {peer: (x for to, x in posted if to == rank) for peer, posted in self._posted.items()}
            for peer, tensor in receives:
                tensor.copy_(next(arriving[peer]).view_as(tensor))
            self._barrier.wait()
        finally:
            self._turns.acquire()

    def run[T](self, work: Callable[[int], T]) -> list[T]:
        """Call `work(rank)` in a thread for each rank, and return the results; one's failure aborts the others."""

        def run_rank(rank: int) -> T:
            try:
                if self._device != CPU:  # each thread has its own current device
                    torch.accelerator.set_device_index(self._device.index)
                with self._turns:
                    return work(rank)
            except BaseException:
                self._barrier.abort()
                raise

        with ThreadPoolExecutor(len(self.groups)) as threads:
            calls = [threads.submit(run_rank, rank) for rank in range(len(self.groups))]
        # Raise the real error, not the BrokenBarrierError that it has caused in the other ranks.
        return [call.result() for call in sorted(calls, key=lambda x: isinstance(x.exception(), BrokenBarrierError))]


@torch.no_grad()
def compare_shards(
    layers: Iterable[tuple[str, nn.Module, Borders]],
    plan: ParallelPlan,
    degrees: Degrees,
    inputs: Any,
    conversion: Conversion | None = None,
) -> None:
    """Raise ConfigError unless a group computes what these layers do, whose weights are changed.

    A layer is skipped if it is like an earlier one, also when converted, and keeps the shape of its input.
    """
    x = cast(inputs, torch.float32)
    skippable_kinds = set[str]()
    with torch.random.fork_rng(devices=[]), torch.compiler.set_stance(EAGER):
        torch.default_generator.manual_seed(0)
        for name, layer, borders in layers:
            is_converted = conversion is not None and conversion.block_in(name, layer) is not None
            trial = _LayerTrial(name, layer, borders, plan, degrees, conversion if is_converted else None)
            if (kind := trial.kind()) in skippable_kinds:
                continue
            output = trial.compared_output(x)
            if [part.shape for part in tensors_in(output)[:1]] == [part.shape for part in tensors_in(x)[:1]]:
                skippable_kinds.add(kind)
            x = output


class _LayerTrial(NamedTuple):
    """The comparison of one layer with its shards; `conversion` is given if that changes the layer."""

    name: str
    layer: nn.Module
    borders: Borders
    plan: ParallelPlan
    degrees: Degrees
    conversion: Conversion | None

    def kind(self) -> str:
        """Return a key that is equal for layers that need only one trial: they have the same code, flags and styles."""
        layer = self.layer if self.conversion is None else self._copy(self.conversion)
        attributes = attributes_of(layer)
        switches = {path: value for path, value in attributes.items() if isinstance(value, bool | str)}
        functions = [path for path, value in attributes.items() if callable(value)]
        paths = dict((*layer.named_modules(prefix=self.name), *layer.named_parameters(prefix=self.name)))
        return repr((layer, switches, functions, [self.plan.style_of(path) for path in paths]))

    def compared_output(self, x: Any) -> Any:
        """Return the whole layer's output; raise ConfigError if its shards give another in all attempts."""
        layer = self.layer.eval()
        refusals = []
        for _ in range(ATTEMPTS):
            for weight in (*layer.parameters(), *marked(layer, FROZEN).values()):
                spread = weight.shape[-1] ** -0.5 if weight.dim() > 1 else 0.1  # small values would hide a wrong plan
                weight.data = weight + (torch.rand_like(weight) - 0.5) * spread
            expected = layer(cast(x, torch.float32))  # before the copies, as the first call may install hooks
            if (refusal := self._refusal(x, expected)) is None:
                return expected
            refusals.append(refusal)
        raise refusals[-1]

    def _refusal(self, x: Any, expected: Any) -> ConfigError | None:
        """Return the error for a layer whose shards don't compute what they should; `expected` is its own output."""
        called = set[str]()
        if problem := _problem_in(partial(self._has_right_shards, x, expected, called)):
            return ConfigError("model", f"layer {self.name}", f"when a group cuts it, it {problem}; {REMEDY}")
        if conversion := self.conversion:
            is_right = partial(self._has_right_converted_shards, conversion, x, expected, called)
            if problem := _problem_in(is_right):
                why = f"when a group cuts the converted layer {self.name}, it {problem}; {CONVERTED_REMEDY}"
                return ConfigError(CONVERT, conversion.setting, why)
        return None

    def _has_right_shards(self, x: Any, expected: Any, called: set[str]) -> bool:
        """Compare the shards with the layer, and note in `called` which modules with exchanges they use."""
        lockstep = Lockstep(self.degrees)
        copies = [self._noting_calls(self._copy(None, group), called) for group in lockstep.groups]
        outputs = lockstep.run(torch.no_grad()(lambda rank: copies[rank](cast(x, torch.float32))))
        pairs = (pair for output in outputs for pair in zip(tensors_in(output), tensors_in(expected), strict=True))
        return all(_is_close(*pair) for pair in pairs)

    def _has_right_converted_shards(self, conversion: Conversion, x: Any, plain: Any, needed: set[str]) -> bool:
        """Compare the converted shards with the converted layer; `plain` and `needed` are of the unconverted one."""
        device = conversion.device()

        def placed(layer: nn.Module) -> nn.Module:
            if isinstance(layer, ShellLayer):
                layer.move_surroundings(device)
            return (layer.bfloat16() if conversion.dtype is torch.bfloat16 else layer).to(device)

        @torch.no_grad()
        def outputs_of(layer: nn.Module) -> list[torch.Tensor]:
            inputs = tree_map_only(torch.Tensor, lambda tensor: tensor.to(device), cast(x, conversion.dtype))
            return [tensor.cpu().float() for tensor in tensors_in(layer(inputs))]

        try:
            expected = outputs_of(placed(self._copy(conversion)))
        except MODEL_ERRORS as error:
            if isinstance(error, ConfigError) or is_lack_of_memory(error):
                raise
            why = f"the converted layer {self.name} fails on {device} with {type(error).__name__}: {error}"
            raise ConfigError(CONVERT, conversion.setting, why) from error
        lockstep = Lockstep(self.degrees, device)
        called = set[str]()
        copies = [self._noting_calls(placed(self._copy(conversion, group)), called) for group in lockstep.groups]
        outputs = lockstep.run(lambda rank: outputs_of(copies[rank]))
        return all(
            _is_close(values, whole) or (called >= needed and _rounds_alike(values, whole, unconverted))
            for output in outputs
            for values, whole, unconverted in zip(output, expected, tensors_in(plain), strict=True)
        )

    def _noting_calls(self, shard: nn.Module, called: set[str]) -> nn.Module:
        """Let the modules of a sharded copy that have an exchange of their own add their paths to `called`."""

        def call(path: str, forward: Callable[..., Any], /, *arguments: Any, **named: Any) -> Any:
            called.add(path)
            return forward(*arguments, **named)

        def note_calls(layer: nn.Module, _: LayerOptions) -> transforms.Wrappers:
            for path, module in layer.named_modules(prefix=self.name):
                if self.plan.style_of(path) in (*ROWS, SPLIT_INPUT, GATHERED, EXPERTS):
                    yield module, partial(call, path)

        return prepare_layer(shard, LayerOptions(), [note_calls])

    def _copy(self, conversion: Conversion | None, group: ModelParallelGroup | None = None) -> nn.Module:
        """Return a copy that shares the layer's values, converted and sharded as far as these arguments are given."""
        copied = copy_of(
            self.layer, lambda weight: nn.Parameter(weight.data, weight.requires_grad), shares_buffers=True
        )
        sharder = None if group is None else LayerSharder(self.name, self.plan, group, self.borders)
        steps = (transforms.convert, transforms.defer_row_biases, transforms.split_backward, transforms.shard)
        options = LayerOptions(name=self.name, converter=conversion, sharder=sharder)
        return prepare_layer(copied, options, steps if group else steps[:1])


def _problem_in(is_right: Callable[[], bool]) -> str:
    """Run a comparison, and return what is wrong with the shards; empty if they are right."""
    try:
        return "" if is_right() else "computes other values"
    except ConfigError:
        raise
    except MODEL_ERRORS as error:
        if is_lack_of_memory(error):
            raise
        return f"fails with {type(error).__name__}: {error}"


def _is_close(values: torch.Tensor, expected: torch.Tensor) -> bool:
    margin = TOLERANCE * _magnitude(expected)
    return values.shape == expected.shape and torch.allclose(values, expected, rtol=TOLERANCE, atol=margin)


def _rounds_alike(values: torch.Tensor, expected: torch.Tensor, unconverted: torch.Tensor) -> bool:
    """Return whether the shards' `values` are about as close to the `expected` ones as these are to `unconverted`."""
    if values.shape != expected.shape or not torch.equal(values.isfinite(), expected.isfinite()):
        return False
    rounding = min(_magnitude(expected - unconverted.float()), ROUNDING_MAX * _magnitude(expected))
    return _magnitude(values - expected) <= ROUNDINGS * rounding


def _magnitude(x: torch.Tensor) -> float:
    return float(x.float().nan_to_num(0.0, 0.0, 0.0).abs().mean())
