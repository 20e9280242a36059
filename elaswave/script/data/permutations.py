"""The batches of torch's own samplers, computed without a list of their indices.

Going through a `RandomSampler` takes 40 bytes and half a microsecond for each sample; its permutation takes 4 bytes,
and a tenth of the time. It depends on nothing but a generator's state, so it is computed once however often it is
asked for. A small copy of each sampler shows that this release of its library draws as it is done here.
"""

import copy
import sys
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler

from elaswave.base.plugins import add_on
from elaswave.state.rng_resharding import restoring

TWIN_SAMPLES = 61
LARGE_SAMPLES = 1 << 20  # the permutation of a small evaluation must not push out that of the training


@dataclass(frozen=True, slots=True, kw_only=True)
class PermutedBatches:
    """The batches of one epoch. `generator_state` is None if the samples aren't shuffled."""

    generator_state: bytes | None
    num_samples: int
    batch_size: int
    num_batches: int

    def __len__(self) -> int:
        return self.num_batches

    def __getitem__(self, number: int) -> list[int]:
        """Return the sample indices of the epoch's batch with this number, without iterating over the sampler."""
        start = number * self.batch_size
        stop = min(start + self.batch_size, self.num_samples)
        if self.generator_state is None:
            return [*range(start, stop)]
        draw = _large_permutation_of if self.num_samples >= LARGE_SAMPLES else _small_permutation_of
        return draw(self.generator_state, self.num_samples)[start:stop].tolist()


def is_plain(batch_sampler: Any) -> bool:
    """Return whether this is torch's `BatchSampler` over a sampler that shuffles as torch does, or not at all."""
    if type(batch_sampler) is not BatchSampler:
        return False
    return type(batch_sampler.sampler) in (SequentialSampler, RandomSampler) or _is_seedable(batch_sampler.sampler)


def permuted_batches(batch_sampler: Any) -> PermutedBatches | None:
    """Return the batches that iterating over a batch sampler would give now; None if only iterating can tell.

    This may draw from the global generator.
    """
    if not is_plain(batch_sampler):
        return None
    sampler = batch_sampler.sampler
    num_samples = len(sampler.data_source)
    if isinstance(sampler, SequentialSampler):
        state = None
    elif sampler.replacement or sampler.num_samples != num_samples or not _draws_as_expected(sampler):
        return None
    else:
        state = _generator_state_of(sampler)
    return PermutedBatches(
        generator_state=state,
        num_samples=num_samples,
        batch_size=batch_sampler.batch_size,
        num_batches=len(batch_sampler),
    )


@lru_cache(maxsize=64)
def first_and_last_of(batches: PermutedBatches) -> list[list[int]]:
    """Return an epoch's first and last batch.

    They are cached, as workers compare those of the first epoch whenever one joins.
    """
    return [batches[0], batches[len(batches) - 1]] if len(batches) else []


def _is_seedable(sampler: Any) -> bool:
    """Return whether a sampler is a framework's subclass of `RandomSampler` that seeds itself by its epoch."""
    module, name = add_on().seedable_sampler
    return type(sampler) is getattr(sys.modules.get(module), name, None)


def _generator_state_of(sampler: Any) -> bytes:
    """Return the generator state from which a sampler would draw its permutation now.

    Like the sampler itself, this may draw a seed from the global generator.
    """
    if _is_seedable(sampler):
        generator = torch.Generator().manual_seed(sampler.epoch + sampler.initial_seed)
    elif sampler.generator is None:
        generator = torch.Generator().manual_seed(int(torch.empty((), dtype=torch.int64).random_().item()))
    else:
        generator = sampler.generator
    return generator.get_state().numpy().tobytes()


def _draws_as_expected(sampler: Any) -> bool:
    """Return whether a small copy of the sampler shuffles exactly as `_permutation_of` predicts."""
    generators = [torch.default_generator, *filter(None, [sampler.generator])]
    if torch.get_default_device().type != "cpu" or generators[-1].device.type != "cpu":
        return False
    small_copy = copy.copy(sampler)
    small_copy.data_source = range(TWIN_SAMPLES)
    with restoring(generators):
        expected = _permutation_of(_generator_state_of(small_copy), TWIN_SAMPLES).tolist()
    with restoring(generators):
        return list(small_copy) == expected


def _permutation_of(generator_state: bytes, num_samples: int) -> np.ndarray:
    """Return the shuffled sample indices that `torch.randperm` draws from this generator state, in a compact dtype."""
    generator = torch.Generator()
    generator.set_state(torch.frombuffer(bytearray(generator_state), dtype=torch.uint8))
    dtype = torch.int32 if num_samples < 1 << 31 else torch.int64
    return torch.randperm(num_samples, generator=generator, dtype=dtype).numpy()


_large_permutation_of = lru_cache(maxsize=1)(_permutation_of)
_small_permutation_of = lru_cache(maxsize=4)(_permutation_of)
