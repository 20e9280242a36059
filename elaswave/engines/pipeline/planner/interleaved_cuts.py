"""Balances the stages of a pipeline with virtual stages, in which chunk c of the layers belongs to stage c % P.

The most even chunks may still give one stage all the larger ones, or a heavy head beside its full share of blocks.
"""

from collections.abc import Sequence

import numpy as np

from elaswave.config import Schedule
from elaswave.engines.pipeline.planner.microbatch_resharding import route
from elaswave.engines.pipeline.planner.plan import prefix_sums
from elaswave.engines.pipeline.planner.timetable import end_of

DIGITS = 9  # loads that differ only by rounding count as equal


def balance_stages(
    bounds: tuple[int, ...], costs: Sequence[float], stages: int, count: int, schedule: Schedule
) -> tuple[int, ...]:
    """Return bounds with more even stages, if a pipeline of one worker a stage ends `count` micro-batches sooner so."""
    balanced = _even_stages(bounds, costs, stages)
    members = [range(stage, stage + 1) for stage in range(stages)]

    def end_with(cut: tuple[int, ...]) -> float:
        return end_of(route((cut,) * count, members, costs), members, costs, schedule, len(cut) // stages)

    return bounds if balanced == bounds else min(bounds, balanced, key=end_with)


def _even_stages(bounds: tuple[int, ...], costs: Sequence[float], stages: int) -> tuple[int, ...]:
    """Return the chunks' bounds after the slowest stages have given layers away; unchanged unless that relieves them.

    A chunk gives a layer to another one by moving all bounds between them. No chunk becomes empty.
    """
    cost_below = np.array(prefix_sums(costs)) / sum(costs)
    places = np.arange(len(bounds))
    takers = places[:-1, None]

    def loads_of(cuts: np.ndarray) -> np.ndarray:
        return np.diff(cost_below[cuts]).reshape(len(cuts), -1, stages).sum(1).round(DIGITS)

    best = np.array(bounds)
    while True:
        slowest = loads_of(best[None]).argmax()
        givers = [chunk for chunk in places[slowest:-1:stages] if best[chunk + 1] - best[chunk] > 1]
        cuts = np.vstack([best, *(best + (places > takers) - (places > giver) for giver in givers)])
        # The slowest stage counts first, then the next one, and so on; at last, even chunks. Ties keep the first cut.
        unevenness = np.square(np.diff(cost_below[cuts])).sum(1).round(DIGITS)
        choice = np.lexsort([unevenness, *np.sort(loads_of(cuts)).T])[0]
        if choice == 0:
            before, after = loads_of(np.array([bounds, best])).max(1)
            return tuple(best.tolist()) if after < before else bounds
        best = cuts[choice]
