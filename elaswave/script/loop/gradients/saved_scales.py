"""The scales of the gradient sums travel in the optimizer states that `job.save` writes.

The last digits of a step depend on them, and on the run's attention, whose name travels with them.
So a script that loads such a file, and only says how many steps are done, goes on with the bits of a run without
a stop.

The scales are in the first parameter group.
"""

import json
from collections.abc import Iterable, Sequence
from typing import Any

from torch.optim import Optimizer

KEY = "elaswave_scales"  # in the first parameter group, whose options `load_state_dict` takes as they come
ATTENTION_KEY = "elaswave_attention"  # there, too, unless the run has torch's own


def with_scales(value: Any, steps_done: int, exponents: Sequence[int], attention: str = "") -> Any:
    """Return a copy of a value to be saved, with the gradient sums' fixed-point scales in each optimizer state dict.

    A run that loads it then continues with the same bits.
    """
    if type(value) in (list, tuple):
        return type(value)(with_scales(part, steps_done, exponents, attention) for part in value)
    if type(value) is not dict:
        return value
    if value.keys() == {"state", "param_groups"} and type(value["param_groups"]) is list and value["param_groups"]:
        first_group, *other_groups = value["param_groups"]
        # In a key without a leaf: torch's `set_optimizer_state_dict` may flatten a state, and fail on unknown leaves.
        mark = {json.dumps([steps_done, *exponents]): {}}
        marks = {KEY: mark} | ({ATTENTION_KEY: {attention: {}}} if attention else {})
        return value | {"param_groups": [first_group | marks, *other_groups]}
    return {key: with_scales(part, steps_done, exponents, attention) for key, part in value.items()}


def take_scales(optimizers: Iterable[Optimizer], steps_done: int) -> list[int] | None:
    """Pop the gradient sums' fixed-point scales from loaded optimizers, and return those saved after `steps_done`."""
    marks = [group.pop(KEY) for optimizer in optimizers for group in optimizer.param_groups if KEY in group]
    rows = [mark if isinstance(mark, list) else json.loads(*mark) for mark in marks if mark]  # older files have lists
    return next((exponents for saved_after, *exponents in rows if saved_after == steps_done), None)


def take_attention(optimizers: Iterable[Optimizer]) -> str:
    """Remove the name of the attention from optimizers that have loaded one, and return it; empty if none has."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    names = [name for group in groups for name in group.pop(ATTENTION_KEY, ())]
    return names[0] if names else ""
