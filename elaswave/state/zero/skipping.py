"""What the scalars of a state remember about weights that had no gradient in some steps.

As in torch, such a step leaves a weight and its state alone. From then on, the weight's scalar state, such as its step
count, differs from that of its group: it lags. A weight is named by its range among all elements. All shards store
the same scalars, so they reach snapshots, new layouts and checkpoints like the groups' own.
"""

from collections.abc import Mapping

from elaswave.base.ranges import Range
from elaswave.base.tensor_blocks import Scalars

SKIP_PREFIX = "skip."
IN_A_ROW = f"{SKIP_PREFIX}in_a_row"  # whole steps that were not finite, since the last one that was trained
LAGGING_PREFIX = f"{SKIP_PREFIX}state."  # then a weight that lags, a dot, and the name of one of its scalars


def lagging_scalars(lagging: Mapping[Range, Scalars]) -> Scalars:
    """Return the scalars that record the state of the weights that lag."""
    return {
        f"{LAGGING_PREFIX}{start}-{stop}.{name}": value
        for (start, stop), state in lagging.items()
        for name, value in state.items()
    }


def lagging_in(scalars: Scalars) -> dict[Range, dict[str, float | int | bool | None]]:
    """Return the scalar state of each weight that lags."""
    lagging: dict[Range, dict[str, float | int | bool | None]] = {}
    for key, value in _with_prefix(scalars, LAGGING_PREFIX).items():
        weight, _, name = key.partition(".")
        lagging.setdefault(_range_in(weight), {})[name] = value
    return lagging


def _with_prefix(scalars: Scalars, prefix: str) -> dict[str, float | int | bool | None]:
    """Return the scalars whose names begin with a prefix, by the rest of their names."""
    return {name.removeprefix(prefix): value for name, value in scalars.items() if name.startswith(prefix)}


def _range_in(text: str) -> Range:
    start, stop = text.split("-")
    return int(start), int(stop)
