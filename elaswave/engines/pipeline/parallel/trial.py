"""Compares a group's weight shards with the whole layers before the training, so that a wrong plan never trains.

Threads play the ranks, on the host, with noise in the weights. Gradients follow from the outputs; see `group`.
"""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Barrier, BrokenBarrierError
from typing import Any

import torch
from torch import nn

from elaswave.base.degrees import Degrees
from elaswave.communicator.spans import Messages
from elaswave.engines.pipeline.layers import transforms
from elaswave.engines.pipeline.layers.attributes import attributes_of
from elaswave.engines.pipeline.layers.copying import copy_of
from elaswave.engines.pipeline.layers.modules import cast, tensors_in
from elaswave.engines.pipeline.layers.spec import EAGER, FROZEN, MODEL_ERRORS, marked
from elaswave.engines.pipeline.layers.transforms import LayerOptions, prepare_layer
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup
from elaswave.engines.pipeline.parallel.plan import ParallelPlan
from elaswave.engines.pipeline.parallel.sharding import Borders, LayerSharder
from elaswave.errors import ConfigError

TOLERANCE = 1e-3  # of each value, relative to the mean magnitude in its tensor
ATTEMPTS = 3  # with other noise, as rounding may make a router choose another expert
EXCHANGE_TIMEOUT_S = 600
REMEDY = "correct its plan, or leave out parallelism.tensor and parallelism.expert"


class Lockstep:
    """Plays the ranks of a group in threads, which exchange in memory; `groups` has the view of each."""

    def __init__(self, degrees: Degrees) -> None:
        ranks = range(degrees.group_size)
        self.groups = [ModelParallelGroup(degrees, rank, partial(self._shift, rank)) for rank in ranks]
        for group in self.groups:
            group.overlap_elements = 0  # so that a few tokens take the way of many
        self._barrier = Barrier(len(ranks), timeout=EXCHANGE_TIMEOUT_S)
        self._posted: dict[int, Messages] = {}

    def _shift(self, rank: int, sends: Messages, receives: Messages) -> None:
        """Emulate `Group.shift` for one rank: post its sends, and copy what it receives once all ranks have posted."""
        self._posted[rank] = sends
        self._barrier.wait()
        arriving = {peer: (x for to, x in posted if to == rank) for peer, posted in self._posted.items()}
        for peer, tensor in receives:
            tensor.copy_(next(arriving[peer]).view_as(tensor))
        self._barrier.wait()

    def run[T](self, work: Callable[[int], T]) -> list[T]:
        """Call `work(rank)` in a thread for each rank, and return the results; one's failure aborts the others."""

        def run_rank(rank: int) -> T:
            try:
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
    layers: Iterable[tuple[str, nn.Module, Borders]], plan: ParallelPlan, degrees: Degrees, inputs: Any
) -> None:
    """Raise ConfigError unless a group computes what these layers do, whose weights are changed.

    A layer is skipped if it is like an earlier one, and keeps the shape of its input.
    """
    x = cast(inputs, torch.float32)
    skippable_kinds = set[str]()
    with torch.random.fork_rng(devices=[]), torch.compiler.set_stance(EAGER):
        torch.default_generator.manual_seed(0)
        for name, layer, borders in layers:
            if (kind := _kind_of(name, layer, plan)) in skippable_kinds:
                continue
            output = _compared_output(name, layer.eval(), borders, plan, degrees, x)
            if [part.shape for part in tensors_in(output)[:1]] == [part.shape for part in tensors_in(x)[:1]]:
                skippable_kinds.add(kind)
            x = output


def _kind_of(name: str, layer: nn.Module, plan: ParallelPlan) -> str:
    """Return a key that is equal for layers that need only one trial: they have the same modules, flags and styles."""
    switches = {path: value for path, value in attributes_of(layer).items() if isinstance(value, bool | str)}
    paths = dict((*layer.named_modules(prefix=name), *layer.named_parameters(prefix=name)))
    return repr((layer, switches, [plan.style_of(path) for path in paths]))


def _compared_output(name: str, *trial: Any) -> Any:
    """Return a whole layer's output; raise ConfigError if its shards give another in all attempts of `_try_layer`."""
    problem = ""
    for _ in range(ATTEMPTS):
        output, problem = _try_layer(name, *trial)
        if not problem:
            return output
    raise ConfigError("model", f"layer {name}", f"when a group cuts it, it {problem}; {REMEDY}")


def _try_layer(
    name: str, layer: nn.Module, borders: Borders, plan: ParallelPlan, degrees: Degrees, x: Any
) -> tuple[Any, str]:
    """Return the output of a whole layer, and what is wrong with that of its weight shards."""
    for weight in (*layer.parameters(), *marked(layer, FROZEN).values()):  # small values would hide a wrong plan
        weight.data = weight + (torch.rand_like(weight) - 0.5) * (weight.shape[-1] ** -0.5 if weight.dim() > 1 else 0.1)
    expected = layer(cast(x, torch.float32))  # before the copies, as the first call may install hooks
    lockstep = Lockstep(degrees)
    copies = [copy_of(layer, lambda same: same, shares_buffers=True) for _ in lockstep.groups]
    try:
        for group, copied in zip(lockstep.groups, copies, strict=True):
            options = LayerOptions(sharder=LayerSharder(name, plan, group, borders))
            prepare_layer(copied, options, (transforms.defer_row_biases, transforms.split_backward, transforms.shard))
        outputs = lockstep.run(torch.no_grad()(lambda rank: copies[rank](cast(x, torch.float32))))
        pairs = [pair for output in outputs for pair in zip(tensors_in(output), tensors_in(expected), strict=True)]
    except ConfigError:
        raise
    except MODEL_ERRORS as error:
        return expected, f"fails with {type(error).__name__}: {error}"
    return expected, "" if all(_is_close(*pair) for pair in pairs) else "computes other values"


def _is_close(values: torch.Tensor, expected: torch.Tensor) -> bool:
    margin = TOLERANCE * float(expected.float().nan_to_num(0.0, 0.0, 0.0).abs().mean())
    return values.shape == expected.shape and torch.allclose(values, expected, rtol=TOLERANCE, atol=margin)
