"""Tells which steps were slowed down by injected faults that cost no worker. Such steps are not healthy ones.

These faults are `slow`, `hog`, `hold`, and a `stop` that the worker survives. `report.json` has the ranks as
`slowed_ranks`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from elaswave.config import ENDLESS
from elaswave.reports.ranks import RankState
from elaswave.run.event_fields import FaultInjected
from elaswave.run.event_reading import as_mapping


class Slowdown(NamedTuple):
    rank: int
    text: str  # what the fault does to that rank, such as `slowed 3x`


@dataclass(slots=True)
class InjectedSlowdowns:
    """Follows the faults `slow`, `hog` and `hold`, and a `stop` that its victim survives."""

    _lasting: list[FaultInjected] = field(default_factory=list)
    _ended: list[FaultInjected] = field(default_factory=list)  # these count for the step in progress only

    def note_fault(self, fault: FaultInjected) -> None:
        """Note that a fault begins, or ends with a `heal` event."""
        healed = as_mapping(fault.more).get("what")
        if fault.what in ("slow", "hog"):
            self._lasting.append(fault)
        elif fault.what == "hold" or healed == "stop":
            self._ended.append(fault)
        elif hog := next((hog for hog in self._lasting if _heals(fault, hog)), None):
            self._lasting.remove(hog)
            self._ended.append(hog)

    def end_step(self, step: int, rank_states: Mapping[int, RankState]) -> tuple[Slowdown, ...]:
        """Return what has slowed down the step that was just committed; `rank_states` has the state of each rank."""
        self._lasting = [fault for fault in self._lasting if _applies(fault, step, rank_states)]
        faults = [*self._lasting, *(fault for fault in self._ended if _applies(fault, step, rank_states))]
        self._ended.clear()
        return tuple(sorted({Slowdown(fault.target_rank or 0, _text(fault)) for fault in faults}))


def _heals(heal: FaultInjected, fault: FaultInjected) -> bool:
    """Return whether an event ends a fault. The `heal` events of earlier releases name no victim."""
    is_same_kind = heal.more == {"what": fault.what, **as_mapping(fault.more)}
    return is_same_kind and heal.target_pid in (None, fault.target_pid)


def _applies(fault: FaultInjected, step: int, rank_states: Mapping[int, RankState]) -> bool:
    """Return whether a fault still has an effect. Busy processes outlive their victim, and the others end with it."""
    rank_state = None if fault.target_rank is None else rank_states.get(fault.target_rank)
    has_victim = rank_state is not None and rank_state.is_member and rank_state.pid == fault.target_pid
    last_step = as_mapping(fault.more).get("until", ENDLESS) if fault.what == "slow" else ENDLESS
    return fault.what == "hog" or (has_victim and step <= last_step)


def _text(fault: FaultInjected) -> str:
    factor = as_mapping(fault.more).get("factor")  # absent if it is the default
    slowed = "slowed" if factor is None else f"slowed {factor:g}x"
    return {"slow": slowed, "hog": "beside busy processes"}.get(fault.what, "paused")
