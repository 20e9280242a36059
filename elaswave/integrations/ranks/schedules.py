"""Records the learning rates at a safe point. A replacement steps them from there, as the survivors have done."""

from collections.abc import Mapping
from itertools import zip_longest
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from elaswave.script.kept import KeptObjects
from elaswave.script.variables.script import Script
from elaswave.state import states


class Schedules:
    """The options of the kept optimizers, and the schedulers that are kept or that the script holds."""

    def __init__(self, kept: KeptObjects, script: Script) -> None:
        """Find the script's learning rate schedulers, whose states are recorded for a failed rank's replacement."""
        self._kept = kept
        held = {path: part for reached in script.reachable_objects() for path, _, part in reached.parts()}
        candidates = held | {str(number): thing for number, thing in enumerate(kept.objects)}
        self._schedulers = {name: thing for name, thing in candidates.items() if isinstance(thing, LRScheduler)}
        self._noted: dict[str, Any] = {}

    def note(self) -> None:
        """Record the present options of the optimizers, and the states of the schedulers."""
        self._noted = self.present()

    def present(self) -> dict[str, Any]:
        return {
            "groups": [[_options_of(group) for group in optimizer.param_groups] for optimizer in self._kept.optimizers],
            "schedulers": {name: scheduler.state_dict() for name, scheduler in self._schedulers.items()},
        }

    def noted(self) -> dict[str, Any]:
        """Return the recorded options and states, as far as they can be sent."""
        schedulers = self._noted.get("schedulers", {})
        groups = self._noted.get("groups", [])
        return {
            "groups": groups if states.is_storable(groups) else [],
            "schedulers": {name: state for name, state in schedulers.items() if states.is_storable(state)},
        }

    def restore(self, noted: Mapping[str, Any]) -> None:
        """Set the optimizers' options and the schedulers to what `noted` has returned."""
        for optimizer, groups in zip(self._kept.optimizers, noted["groups"], strict=False):
            for group, options in zip(optimizer.param_groups, groups, strict=False):
                group.update(options)
        for name, state in noted["schedulers"].items():
            if name in self._schedulers:
                self._schedulers[name].load_state_dict(state)

    def in_states(self, noted: Mapping[str, Any], kept_states: list[Any]) -> list[Any]:
        """Return the states of the kept objects with the options and the schedulers' states of a record."""
        groups = dict(zip(map(id, self._kept.optimizers), noted["groups"], strict=False))
        result = [noted["schedulers"].get(str(number), state) for number, state in enumerate(kept_states)]
        for number, thing in enumerate(self._kept.objects):
            if id(thing) in groups:
                present = zip_longest(result[number]["param_groups"], groups[id(thing)], fillvalue={})
                result[number] = result[number] | {"param_groups": [group | options for group, options in present]}
        return result

    def adopt(self, noted: Mapping[str, Any]) -> None:
        """Take another worker's `noted` as this one's record, without applying it."""
        self._noted = dict(noted)


def _options_of(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parameter group's options. Tensors are cloned, as a rate that is a tensor changes in place."""
    options = ((name, value) for name, value in group.items() if name not in ("params", "param_names"))
    return {name: value.clone() if isinstance(value, torch.Tensor) else value for name, value in options}
