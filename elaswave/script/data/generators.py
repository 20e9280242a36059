"""The script's own random generators: found wherever they are kept, and seeded for each batch.

A generator that goes on from batch to batch would give a batch other numbers on each worker, and every worker the same
ones. So within a batch it is seeded by the batch's position and by the path that leads to it. Afterwards it gets its
state back: what the script draws between the steps doesn't depend on the batches that a worker has had.

Generators are found in a transform, a sampler, a closure or a variable. Two generators with the same state draw the
same numbers, as for an image and its mask. Attributes of a module or of the loader's dataset are seeded between steps,
too.

The seeds that the script has given them enter the job's seed, which a resumed run keeps.
"""

import hashlib
import itertools
import random
import threading
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from inspect import CO_OPTIMIZED
from secrets import randbits
from typing import Any

import numpy as np
import torch

from elaswave.base.patches import Patch
from elaswave.base.user_code import is_of_product, is_user_code
from elaswave.script.assigned import assigned
from elaswave.script.data.seeds import SCRIPT_SEED_LIMIT
from elaswave.script.variables.objects import attributes_of, frames_above
from elaswave.state import rng_resharding
from elaswave.state.generator_search import named_by, reachable
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, key_of, restoring, state_text

NUMPY_ENTROPY = Patch(
    name="numpy-entropy",
    replaces=("numpy.random.bit_generator:randbits",),
    reason="A generator that a batch makes without a seed, as by `default_rng()`, draws the same numbers everywhere.",
    tested="numpy",
    switch="Give it a seed.",
)


class OwnGenerators:
    """The generators that some code can reach, each with a key that is the same on all workers.

    Attributes:
        of_attributes: those that a loop seeds with the global ones, also between batches; see `generators_of`.
    """

    def __init__(self) -> None:
        NUMPY_ENTROPY.check()
        self.keys: dict[Any, int] = {}
        self.of_attributes: list[Any] = []

    def find(self, roots: Mapping[str, Any], seeded_otherwise: Iterable[Any] = ()) -> bool:
        """Search `roots` for random generators, give each a seed key by its path, and return whether any is new."""
        left_out = {*GLOBAL_GENERATORS, *seeded_otherwise}
        known_keys = self.keys
        self.keys = {}
        # Those with the same state get the same key: a script may seed two alike, for an image and its mask.
        key_by_state = dict[str, int]()
        for path, generator in reachable(roots):
            if generator not in left_out:
                key = known_keys.get(generator) or _hash_of(path)
                self.keys[generator] = key_by_state.setdefault(state_text(generator), key)
        return bool(self.keys.keys() - known_keys.keys())

    def seed(self, *position: int) -> None:
        for generator, key in self.keys.items():
            rng_resharding.seed(generator, key_of(*position, key))

    @contextmanager
    def seeded(self, *position: int) -> Generator[None]:
        """Seed the generators by a position within this context, and give them their states back afterwards.

        A generator of numpy that is made there without a seed gets one from the position, too.
        """
        with restoring(self.keys), assigned(np.random.bit_generator, randbits=_entropy_of(position)):
            self.seed(*position)
            yield


def _entropy_of(position: Sequence[int]) -> Callable[[int], int]:
    """Return a stand-in for the operating system's random bits, which this thread draws from a position."""
    thread = threading.get_ident()
    numbers = itertools.count()

    def draw(num_bits: int) -> int:
        is_own = threading.get_ident() == thread
        return random.Random(key_of(*position, next(numbers))).getrandbits(num_bits) if is_own else randbits(num_bits)

    return draw


def seeds_in(roots: Mapping[str, Any]) -> list[int]:
    """Return, sorted, a number for each seed that the script has given to a generator that `roots` lead to.

    A generator that the operating system has seeded doesn't count, so that runs stay reproducible. A `random.Random`
    doesn't tell that, and libraries have such ones for their own use: it counts only as a root or a root's attribute.
    """
    attributes = (part for root in roots.values() for part in attributes_of(root).values())
    of_script = {*map(id, roots.values()), *map(id, attributes)}
    seeds = set[int]()
    for _, generator in reachable(roots):
        if generator in GLOBAL_GENERATORS:
            continue
        if isinstance(generator, torch.Generator):
            if generator.initial_seed() < SCRIPT_SEED_LIMIT:
                seeds.add(generator.initial_seed())
        elif id(generator) in of_script if isinstance(generator, random.Random) else _is_seeded(generator):
            seeds.add(_hash_of(state_text(generator)))
    return sorted(seeds)


def _is_seeded(generator: Any) -> bool:
    """Return whether a generator of numpy has a seed of the script; by itself, numpy draws one of 128 bits."""
    bits = generator.bit_generator if isinstance(generator, np.random.Generator) else generator._bit_generator
    entropy = getattr(bits.seed_seq, "entropy", None)
    return not isinstance(entropy, int) or entropy < 1 << 64


def _hash_of(text: str) -> int:
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest())


def script_variables() -> dict[str, Any]:
    """Return the variables of the script's running code, from the outermost function inwards."""
    variables = dict[str, Any]()
    for frame in reversed([*frames_above(0)]):
        code = frame.f_code
        if is_user_code(code.co_filename) and not is_of_product(frame.f_globals.get("__name__")):
            frame_variables = dict(named_by(code, frame.f_globals))
            if code.co_flags & CO_OPTIMIZED:
                frame_variables |= attributes_of(frame)
            variables |= {f"{code.co_qualname}:{name}": value for name, value in frame_variables.items()}
    return variables
