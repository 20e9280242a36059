"""RNG resharding: random numbers belong to a sample or a batch, not to the worker that computes it.

With one generator for each worker, a micro-batch or a layer that moves after a failure would get other dropout masks,
and the training other bits. Here every draw has a *key*, a hash of its position in the training:

    streams = Streams(seed=0)
    streams.select(step=3, samples=[7, 8])
    streams.mask(layer=2, site=0, shape=(2, 6), keep=0.5)    # [[1, 0, 0, 1, 1, 1], [1, 0, 0, 0, 0, 0]]
    streams.select(step=3, samples=[8])                      # on any worker, at any time
    streams.mask(layer=2, site=0, shape=(1, 6), keep=0.5)    #                     [[1, 0, 0, 0, 0, 0]]

A *site* is one of the places in a layer that draw, such as its second dropout. With `Streams`, which our own layers
use, a draw depends only on (seed, step, sample, layer, site), the element, and how often the site has drawn in this
call of the layer. Counter-based generators (Philox; Salmon et al., https://doi.org/10.1145/2063384.2063405) make that
cheap, and have no state to store, move or replay when the layout changes. A device draws its masks itself, with
the same bits; see `philox`.

Other code draws from the generators of torch, Python and numpy. `seed` gives them a key before that code runs, and
`restoring` gives them their states back afterwards.

Read next, in `engines.pipeline`: `KeyedDropout` in `layers.dropout`, `SeededLayers` in `layers.seeding`, and
`SeededLoading` in `data.torch_dataset`.
"""

import math
import random
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from elaswave.base.device import CPU, accelerator_generators
from elaswave.base.device_copies import copy_to_device
from elaswave.base.splitmix import mix, signed
from elaswave.errors import ConfigError
from elaswave.state import philox

GENERATOR_TYPES = (torch.Generator, random.Random, np.random.Generator, np.random.RandomState)
_GLOBAL_NUMPY = vars(np.random.mtrand)["_rand"]
GLOBAL_GENERATORS = (torch.default_generator, vars(random)["_inst"], _GLOBAL_NUMPY)
"""The generators behind `torch.rand`, `random.random` and `np.random.rand`."""

_SCALE = 1 << 16


class Streams:
    """Random numbers for the current samples of a `step`, which counts from 1.

    Attributes:
        device: where masks are drawn.
    """

    def __init__(self, seed: int) -> None:
        """Set up counter-based random numbers (Philox) that depend on the sample, not on its worker."""
        self.seed = seed
        self.step = 0
        self.device = CPU
        self._samples: tuple[int, ...] = ()
        self._num_draws: dict[tuple[int, int], int] | None = None  # by layer and site; None outside of `call_layer`
        self._repeating_sites = set[tuple[int, int]]()
        self._philox = np.random.Philox(key=0)
        self._state = self._philox.state
        self._generator = np.random.Generator(self._philox)

    def select(self, step: int, samples: Sequence[int]) -> None:
        """Set the step, and the numbers of the samples, that the next random numbers are drawn for."""
        self.step = step
        self._samples = tuple(samples)

    def call_layer(self, layer: Callable[[Any], Any], x: Any) -> Any:
        """Return `layer(x)`, in which each draw of a site has numbers of its own; a repeated call gets the same."""
        self._num_draws = {}
        try:
            return layer(x)
        finally:
            self._num_draws = None

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        """Return a bool mask of `shape`, true with probability `keep` (to 16 bits); row i belongs to sample i.

        `site` tells apart the places in one layer that draw.
        """
        size = self._row_size(shape)
        threshold = round(keep * _SCALE)
        keys = self._keys(layer, site)
        if self.device != CPU:
            on_device = copy_to_device(torch.tensor([*map(signed, keys)], device=CPU), self.device)
            return philox.masks(on_device, size, threshold).view(shape)
        out = np.empty((shape[0], size), np.bool_)
        for row, key in zip(out, keys, strict=True):
            self._start_stream(key)
            words = self._philox.random_raw(-(-size // 4))  # each 64-bit word gives four 16-bit values
            np.less(words.view(np.uint16)[:size], threshold, out=row)
        return torch.from_numpy(out).view(shape)

    def normals(self, layer: int, site: int, shape: tuple[int, ...]) -> torch.Tensor:
        """Return standard normal float32 values of `shape`; row i belongs to sample i.

        `site` tells apart the places in one layer that draw.
        """
        out = np.empty((shape[0], self._row_size(shape)), np.float32)
        for row, key in zip(out, self._keys(layer, site), strict=True):
            self._start_stream(key)
            self._generator.standard_normal(dtype=np.float32, out=row)
        return torch.from_numpy(out).view(shape)

    def _keys(self, layer: int, site: int) -> list[int]:
        """Count a draw, and return its key for each sample."""
        draw = self._count_draw(layer, site)
        return [key_of(self.seed, self.step, sample, *draw) for sample in self._samples]

    def _count_draw(self, layer: int, site: int) -> tuple[int, ...]:
        """Count a draw, and return its part of the key: layer and site, and from the site's second draw on its number.

        Raises ConfigError if a layer recomputes a part of itself in the backward pass, and a site in that part draws
        several times: nothing tells which of its draws is wanted again.
        """
        if self._num_draws is None:
            if (layer, site) in self._repeating_sites:
                raise ConfigError(
                    "model",
                    f"layer {layer}",
                    "calls one dropout several times, and recomputes it with a checkpoint of its own; "
                    "use training.activation_checkpointing instead, or a dropout for each call",
                )
            return layer, site
        number = self._num_draws[layer, site] = self._num_draws.get((layer, site), 0) + 1
        if number > 1:
            self._repeating_sites.add((layer, site))
            return layer, site, number
        return layer, site

    def _row_size(self, shape: tuple[int, ...]) -> int:
        if shape[0] != len(self._samples):
            raise ValueError(f"the shape has {shape[0]} rows for {len(self._samples)} samples")
        return math.prod(shape[1:])

    def _start_stream(self, key: int) -> None:
        """Start the stream with this key; setting the state is cheaper than creating a generator."""
        self._state["state"]["key"][:] = (key, 0)
        self._state["state"]["counter"][:] = 0
        self._state["buffer_pos"] = 4  # marks Philox's buffer of four words as used up
        self._philox.state = self._state


def key_of(*parts: int) -> int:
    """Hash a sequence of integers to 64 bits, by a chain of splitmix64."""
    key = 0x243F6A8885A308D3  # an arbitrary start: digits of pi
    for part in parts:
        key = mix(key ^ (part & ((1 << 64) - 1)))
    return key


# -- generators of torch, Python and numpy -------------------------------------------------------------------------


def state_of(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    return generator.bit_generator.state


def state_text(generator: Any) -> str:
    """Return a generator's state as text, which can be compared."""

    def text_of(state: Any) -> str:
        if isinstance(state, dict):
            return repr({name: text_of(part) for name, part in state.items()})
        if isinstance(state, torch.Tensor | np.ndarray):
            return np.asarray(state).tobytes().hex()
        return repr(state)

    return text_of(state_of(generator))


def set_state(generator: Any, state: Any) -> None:
    if isinstance(generator, torch.Generator | np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        generator.setstate(state)
    else:
        generator.bit_generator.state = state


def seed(generator: Any, key: int) -> None:
    """Seed a generator of torch, Python or numpy in place with a 64-bit key."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(key)
    elif isinstance(generator, random.Random):
        generator.seed(key)
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = type(generator.bit_generator)(key).state
    elif isinstance(generator._bit_generator, np.random.MT19937):
        generator.seed([key >> 32, key & 0xFFFFFFFF])
    else:
        generator.set_state(np.random.RandomState(type(generator._bit_generator)(key)).get_state(legacy=False))


def seed_global(key: int, generators: Iterable[Any] = GLOBAL_GENERATORS) -> None:
    """Seed global generators as a script would; `torch.manual_seed` would look at every device, for a millisecond."""
    for generator in generators:
        if generator is _GLOBAL_NUMPY:
            np.random.seed(key & 0xFFFFFFFF)
        else:
            seed(generator, key)


class SavedStates:
    """The states that some generators had when this object was made."""

    def __init__(self, generators: Iterable[Any]) -> None:
        self._states = [(generator, state_of(generator)) for generator in generators]

    def changed(self) -> list[Any]:
        """Return the generators that have drawn or were seeded since their states were saved."""
        return [generator for generator, state in self._states if not _is_same_state(state, state_of(generator))]

    def restore(self) -> None:
        for generator, state in self._states:
            set_state(generator, state)


def _is_same_state(state: Any, other: Any) -> bool:
    if isinstance(state, torch.Tensor):
        return torch.equal(state, other)
    if isinstance(state, np.ndarray):
        return state.tobytes() == other.tobytes()
    if isinstance(state, dict):
        return state.keys() == other.keys() and all(_is_same_state(state[name], other[name]) for name in state)
    return state == other


@contextmanager
def restoring(generators: Iterable[Any]) -> Generator[None]:
    """Restore the states of the generators at the end of this context.

    Torch's global generator stands for those of the accelerators, too, as they are seeded together.
    """
    generators = [*generators]
    if torch.default_generator in generators:
        generators += accelerator_generators()
    saved = SavedStates(generators)
    try:
        yield
    finally:
        saved.restore()
