"""Random numbers per sample: a draw depends only on (seed, step, sample, layer, site) and the element.

Counter-based generators (Philox; Salmon et al., https://doi.org/10.1145/2063384.2063405) make that cheap, and have no
state to store, move or replay when the layout changes. Only the CPU path has been run.
"""

import math
from collections.abc import Sequence

import numpy as np
import torch

from elaswave.base.splitmix import mix

_SCALE = 1 << 16


class Streams:
    """Random numbers for the current samples, of `step`, from 1."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.step = 0
        self._samples: tuple[int, ...] = ()
        self._philox = np.random.Philox(key=0)
        self._state = self._philox.state
        self._generator = np.random.Generator(self._philox)

    def at(self, step: int, samples: Sequence[int]) -> None:
        self.step = step
        self._samples = tuple(samples)

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        """Bool mask of `shape`, true with probability `keep` (to 16 bits); row i belongs to sample i."""
        size = self._row_size(shape)
        out = np.empty((shape[0], size), np.bool_)
        threshold = round(keep * _SCALE)
        for row, sample in zip(out, self._samples, strict=True):
            words = self._raw(key_of(self._seed, self.step, sample, layer, site), -(-size // 4))
            np.less(words.view(np.uint16)[:size], threshold, out=row)
        return torch.from_numpy(out).view(shape)

    def normals(self, layer: int, site: int, shape: tuple[int, ...]) -> torch.Tensor:
        """Standard normal float32 of `shape`; row i belongs to sample i."""
        out = np.empty((shape[0], self._row_size(shape)), np.float32)
        for row, sample in zip(out, self._samples, strict=True):
            self._begin(key_of(self._seed, self.step, sample, layer, site))
            self._generator.standard_normal(dtype=np.float32, out=row)
        return torch.from_numpy(out).view(shape)

    def _row_size(self, shape: tuple[int, ...]) -> int:
        if shape[0] != len(self._samples):
            raise ValueError(f"the shape has {shape[0]} rows for {len(self._samples)} samples")
        return math.prod(shape[1:])

    def _raw(self, key: int, num_words: int) -> np.ndarray:
        self._begin(key)
        return self._philox.random_raw(num_words)

    def _begin(self, key: int) -> None:
        """Start the stream with this key; setting the state is cheaper than creating a generator."""
        self._state["state"]["key"][:] = (key, 0)
        self._state["state"]["counter"][:] = 0
        self._state["buffer_pos"] = 4
        self._philox.state = self._state


def key_of(*parts: int) -> int:
    """64 bits from a sequence of integers, by a chain of splitmix64."""
    key = 0x243F6A8885A308D3
    for part in parts:
        key = mix(key ^ (part & ((1 << 64) - 1)))
    return key
