"""Seeds every random generator from which a layer draws, so that a micro-batch has the same numbers on any worker.

The global generators of torch, Python and numpy are seeded by `training.seed`, step, samples and layer. A generator
that the layer holds, or that its code names, is also seeded by its first state, so that the script's seed counts.
"""

import hashlib
import marshal
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.base.device import generators
from elaswave.engines.pipeline.layers.attributes import attributes_of
from elaswave.errors import ConfigError
from elaswave.state import rng_resharding
from elaswave.state.generator_search import reachable
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, SavedStates, key_of

StepAndSamples = tuple[int, Sequence[int]]  # of a micro-batch
OwnKeys = Mapping[Any, int]
"""A layer's own generators, each with the key of its first state."""


def own_generators(layer: nn.Module) -> Iterator[tuple[str, Any]]:
    """Yield the generators that a layer's attributes and code lead to, with their paths; not the global ones."""
    classes = {f"{path}:class": type(module) for path, module in layer.named_modules()}
    for path, generator in reachable({**attributes_of(layer), **classes}):
        if generator not in GLOBAL_GENERATORS:
            yield path, generator


def first_keys(layer: nn.Module) -> dict[str, int]:
    """Return, by path, a key for the present state of each of a layer's own generators."""
    return {path: _hash(rng_resharding.state_text(generator)) for path, generator in own_generators(layer)}


def _hash(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


class _GlobalStates:
    """The states of the global generators. Every pass compares them, which `SavedStates` does in many more calls."""

    def __init__(self, of_torch: Sequence[torch.Generator]) -> None:
        self._of_torch = SavedStates(of_torch)
        self._of_python = random.getstate()
        self._of_numpy = np.random.get_state(legacy=False)

    def have_changed(self) -> bool:
        flat_format = 2  # without references, so that equal values have equal bytes
        return (
            marshal.dumps(self._of_numpy, flat_format) != marshal.dumps(np.random.get_state(legacy=False), flat_format)
            or self._of_python != random.getstate()
            or bool(self._of_torch.changed())
        )

    def restore(self) -> None:
        self._of_torch.restore()
        random.setstate(self._of_python)
        np.random.set_state(self._of_numpy)


class SeededLayers:
    """Seeds generators before each layer; of the global ones only those from which it has been seen to draw.

    Attributes:
        generators: the global generators, with that of the device.
    """

    def __init__(
        self, seed: int, own_keys: Mapping[int, OwnKeys], device: torch.device, salts: Mapping[int, tuple[int, ...]]
    ) -> None:
        self._seed = seed
        self._salts = salts
        self._own_keys = own_keys
        self._of_torch = generators(device)
        self.generators = (*dict.fromkeys((*GLOBAL_GENERATORS, *self._of_torch)),)
        self._drawn_from: dict[int, set[Any]] = {}  # by layer
        self._observed = set[int]()  # layers that have been called with all generators seeded

    def observe_again(self) -> None:
        """Seed all generators for each layer's next call, as the layers may draw from others by now."""
        self._observed.clear()

    def call[T](self, number: int, samples: StepAndSamples, layer: Callable[..., T], *inputs: object) -> T:
        """Call layer `number` with seeded generators, then restore them. Its first call records which ones it uses."""
        is_observed = number in self._observed
        shared = self._drawn_from[number] if is_observed else self.generators
        own_keys = self._own_keys.get(number, {})
        if not shared and not own_keys:
            return layer(*inputs)
        key = _hash(repr((self._seed, number, *samples, *self._salts.get(number, ()))))
        with rng_resharding.restoring((*shared, *own_keys)):
            for generator in shared:
                rng_resharding.seed(generator, key)
            for generator, own_key in own_keys.items():
                rng_resharding.seed(generator, key_of(key, own_key))
            if is_observed:
                return layer(*inputs)
            seeded = SavedStates(shared)
            output = layer(*inputs)
            self._drawn_from.setdefault(number, set()).update(seeded.changed())
            self._observed.add(number)
        return output

    def compute_seeded[T](self, numbers: Sequence[int], inputs: Sequence[torch.Tensor], compute: Callable[[], T]) -> T:
        """Call `compute`, which runs the layers `numbers`; repeat it with seeding if one drew unseeded numbers.

        That happens when a layer draws only for some batches. `inputs` must be unchanged for the repetition.
        """
        saved = _GlobalStates(self._of_torch)
        versions = [tensor._version for tensor in inputs]
        output = compute()
        if not saved.have_changed():
            return output
        saved.restore()
        if versions != [tensor._version for tensor in inputs]:
            why = "start to draw random numbers late, and change their input; leave out inplace=True"
            raise ConfigError("model", f"layers {numbers[0]}-{numbers[-1]}", why)
        self._observed.difference_update(numbers)
        output = compute()
        if saved.have_changed():
            raise ConfigError("loss", "random", "the loss draws random numbers; draw them in the last layer")
        return output
