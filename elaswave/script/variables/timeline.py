"""Records what hooks change in the script's variables, so that a late batch sees the values of its own round."""

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from elaswave.script.variables.undo import Part, Undo


@dataclass(slots=True)
class _Track:
    """A variable, with its value in each round so far."""

    part: Part
    values: list[Any]


class Timeline:
    """The values in each round of a step of the variables that only the hooks between two rounds change.

    Attributes:
        unrecorded: the paths of the variables that a hook has changed, and that can't be set to an earlier round.
    """

    def __init__(self) -> None:
        self.round = 0
        self.unrecorded = set[str]()
        self._tracks = dict[tuple[int, Any], _Track]()

    def add_round(self, before_hooks: Undo | None) -> None:
        """Record what the hooks have changed since their snapshot, and begin the next round."""
        self.round += 1
        self.amend_round(before_hooks)

    def amend_round(self, before_hooks: Undo | None) -> None:
        """Record the variables that hooks have changed since `before_hooks`, as values of the present micro-step.

        A round is one micro-step of gradient accumulation. A batch that is computed late can then be shown the values
        of its own round.
        """
        if before_hooks is None:
            return
        self.unrecorded.update(before_hooks.too_large())
        for part, before in before_hooks.changed_parts():
            if part.path not in self.unrecorded:
                self._tracks.setdefault((id(part.holder), part.name), _Track(part, [before] * self.round))
        for track in self._tracks.values():
            track.values[self.round :] = [track.part.read()]

    def show(self, number: int) -> None:
        """Give the variables their values of a round."""
        for track in self._tracks.values():
            track.part.write(track.values[number])

    @contextmanager
    def in_round(self, number: int) -> Generator[None]:
        """Show a batch the values of its round. A variable that the batch changes, too, keeps that change."""
        self.show(number)
        yield
        self.leave_round(number)

    def leave_round(self, number: int) -> None:
        """Reset the script's variables to the present micro-step, after a late batch of micro-step `number` has run.

        Variables that the batch itself has changed keep that change, and are no longer tracked.
        """
        for key, track in [*self._tracks.items()]:
            if not track.part.holds(track.values[number]):
                self.unrecorded.add(self._tracks.pop(key).part.path)
        self.show(self.round)
