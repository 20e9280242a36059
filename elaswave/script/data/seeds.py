"""Random numbers belong to a batch, whichever worker computes it: generators are seeded by place in the script."""

import random
import sys
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from elaswave.base import device
from elaswave.state import rng_resharding
from elaswave.state.rng_resharding import key_of

AFTER_BATCHES = -1  # in place of a batch's number: the code after the loop over a step's batches
BEFORE_BATCHES = -4  # in place of a pass: the code before that loop
SCRIPT_SEED_LIMIT = (
    1 << 32
)  # scripts set smaller seeds, as numpy takes no others; by itself, torch draws one of 64 bits
DATA = -2  # in place of a step: the loading of data
EVALUATION = -3  # in place of a pass

Generator = torch.Generator | random.Random | np.random.Generator


def seed_all(seed: int, *position: int, script_generators: Iterable[Generator] = ()) -> None:
    """Seed the generators of torch, `random` and numpy, and some of the script's own, by a position in the training."""
    key = key_of(seed, *position)
    rng_resharding.seed_global(key)
    for of_device in device.accelerator_generators():
        of_device.manual_seed(key)
    for number, generator in enumerate(script_generators):
        rng_resharding.seed(generator, key_of(key, number))


def keep_initial_seed(seed: int) -> None:
    """Let `torch.initial_seed()` return the script's own seed, also after the present state was saved and restored."""
    state = torch.default_generator.get_state()
    state[:8] = _bytes_of(seed)  # the generator's state begins with the initial seed, which affects no later number
    torch.default_generator.set_state(state)


@lru_cache(maxsize=1)
def _bytes_of(seed: int) -> torch.Tensor:
    return torch.frombuffer(bytearray(seed.to_bytes(8, sys.byteorder)), dtype=torch.uint8)


def generators_of(holders: Iterable[Any]) -> Iterator[Generator]:
    """Yield the random generators among the attributes of modules, data sets and similar objects, each once.

    These are seeded together with the global ones, also between the batches; for all others see `generators`.
    """
    seen = set()
    for holder in holders:
        for part in holder.modules() if isinstance(holder, torch.nn.Module) else (holder,):
            for value in getattr(part, "__dict__", {}).values():
                if isinstance(value, Generator) and id(value) not in seen:
                    seen.add(id(value))
                    yield value
