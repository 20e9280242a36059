"""The documents of packed samples, which are the same for all contenders (pure).

Their lengths are log-normal, as those of web pages roughly are: half have under 512 tokens, and the mean is about
1,000. They are joined, and cut into samples.
"""

import math
import random
from functools import cache

from elaswave.lab.playback.setup import Setup

MEDIAN_TOKENS = 512
SIGMA = 1.2  # of a length's logarithm
CYCLE = 16  # samples, which repeat, so that pipelines with different numbers of micro-batches have the same mean work
DRAWN_FOR_EACH = 64


@cache
def _pairs_in(lengths: tuple[int, ...]) -> int:
    return sum(length * (length + 1) // 2 for length in lengths)


@cache
def _samples(tokens: int) -> list[tuple[int, ...]]:
    """Return the documents' lengths in each sample of a cycle: evenly spaced quantiles of attention's work."""
    generator = random.Random(0)
    drawn = list[tuple[int, ...]]()
    rest = 0  # of the document that the last sample has cut
    for _ in range(CYCLE * DRAWN_FOR_EACH):
        lengths = list[int]()
        while room := tokens - sum(lengths):
            rest = rest or math.ceil(generator.lognormvariate(math.log(MEDIAN_TOKENS), SIGMA))
            lengths.append(min(rest, room))
            rest -= lengths[-1]
        drawn.append((*lengths,))
    return generator.sample(sorted(drawn, key=_pairs_in)[DRAWN_FOR_EACH // 2 :: DRAWN_FOR_EACH], CYCLE)


def documents_of(setup: Setup, micro_batch: int) -> list[tuple[int, ...]]:
    """Return the documents' lengths in each sample of a pipeline's n-th micro-batch."""
    if not setup.is_packed:
        return [(setup.sequence_length,)] * setup.batch_size
    first = micro_batch * setup.batch_size
    return [_samples(setup.sequence_length)[index % CYCLE] for index in range(first, first + setup.batch_size)]


def pairs_of(setup: Setup, micro_batch: int) -> int:
    """Return the number of pairs of a query and a key that causal attention computes in that micro-batch."""
    return sum(map(_pairs_in, documents_of(setup, micro_batch)))
