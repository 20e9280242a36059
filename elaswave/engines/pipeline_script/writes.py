"""What a script has written into its weights since the last step, and how that enters the training.

The shards of a committed step never change. Writes lie over them until the next update, which starts from the written
values, and so reaches the snapshots as atomically as any other. Until then they are treated like the script's
variables: a repeated body begins without its writes, and new workers and checkpoints get those of a finished one.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch

from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range, intersect
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.errors import ConfigError
from elaswave.state import states
from elaswave.state.numerics.digests import combine, digest, flat
from elaswave.state.zero.parameter_table import Parameter
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.stepper import runs_in_shard

DIFFERS = (
    "the workers have written different values into it; write the same on all of them, or only on the main worker, "
    "and seed random numbers alike"
)

Entries = Sequence[Parameter]  # those of one weight in the sharded state: itself, or its weight shards


def _parts(entries: Entries, values: torch.Tensor) -> Iterator[tuple[Parameter, torch.Tensor]]:
    """Yield the entries of a weight, each with its flat part of the weight's `values`."""
    return ((entry, flat(values if entry.part is None else entry.part.view_in(values))) for entry in entries)


def digest_in_state(entries: Entries, values: torch.Tensor) -> int:
    """Return what a weight with these values contributes to the digest of the state."""
    return combine(digest([(entry.start, entry.stop)], {MASTER: part}) for entry, part in _parts(entries, values))


class Written(NamedTuple):
    """A weight's new `values`, which never change, and the `change` that they add to the digest of the state."""

    entries: Entries
    values: torch.Tensor
    change: int


class Writes(dict[int, Written]):
    """The weights that differ from those of a committed step, by their index in the whole model's table."""

    @property
    def change(self) -> int:
        return combine(written.change for written in self.values())

    def parts(self) -> Iterator[tuple[Parameter, torch.Tensor]]:
        return (part for written in self.values() for part in _parts(written.entries, written.values))

    def applied_to(self, ranges: Sequence[Range], master: torch.Tensor) -> torch.Tensor:
        """Return a copy of the master weights of a shard, which has the elements `ranges`, with the written values."""
        master = master.clone()
        for entry, values in self.parts():
            for start, stop in intersect(ranges, [(entry.start, entry.stop)]):
                (run,) = runs_in_shard(ranges, [(start, stop)])
                master[slice(*run)] = values[start - entry.start : stop - entry.start]
        return master


class PendingWrites:
    """One worker's writes, by the step whose weights they replace. A `Writes` in here is replaced, never changed."""

    def __init__(self, engine: PipelineEngine, entries: Sequence[Entries]) -> None:
        self._engine = engine
        self._member = engine.member
        self._entries = entries
        self._present = dict[int, Writes]()
        self._after_body = dict[int, Writes]()
        self._in_layers = dict[int, Writes]()

    @property
    def present(self) -> Writes:
        return self._present.get(self._member.step, Writes())

    @property
    def after_body(self) -> Writes:
        """The writes at the end of the last step's body."""
        return self._after_body.get(self._member.step, Writes())

    def note(self, index: int, values: torch.Tensor, change: int) -> None:
        """Add a write, which changes the digest so much; a weight that has its committed values again drops out."""
        writes = Writes(self.present)
        earlier = writes.pop(index, None)
        if change := combine([change, earlier.change if earlier else 0]):
            writes[index] = Written(self._entries[index], values, change)
        self._present = {self._member.step: writes}

    def end_body(self) -> None:
        """Keep the writes as those of the last step's body, and drop what no rollback of one step can need."""
        step = self._member.step
        self._after_body = {step - 1: self._after_body.get(step - 1, Writes()), step: self.present}

    def go_back(self, *, is_body_done: bool) -> None:
        """Drop the writes since the end of the last step's body, or else since its update."""
        if not is_body_done:
            self._after_body.pop(self._member.step, None)
        self._present = {self._member.step: self.after_body}

    def give_to_layers(self) -> None:
        """Let the layers of this worker compute the open step with the written values."""
        held = self._engine.parts.held
        step = self._member.step
        writes = Writes(self.present)
        for index in self._in_layers.get(step, Writes()).keys() - writes.keys():  # of an attempt that was cut short
            (committed,) = self._member.body.gather([MASTER], index)[MASTER]
            writes[index] = Written(self._entries[index], committed, 0)
        self._in_layers = {step: self.present}
        for unit, parts in grouped((entry.unit, (entry.start, part)) for entry, part in writes.parts()).items():
            if unit in held.weights.versions:
                held.weights.overwrite(unit, parts)
        held.bind()

    # -- between workers ----------------------------------------------------------------------------------------

    def report(self) -> list[tuple[int, int]]:
        return sorted((index, written.change) for index, written in self.after_body.items())

    def agree(self, reports: Sequence[Any], main: int) -> None:
        """Give all workers what only the main one has written in the last body, given each `report`. Collective.

        Raises ConfigError if another worker has written something else.
        """
        of_main = {*map(tuple, reports[main])}
        if differing := {(index, change) for report in reports for index, change in report} - of_main:
            raise ConfigError("model", self._entries[min(differing)[0]][0].name, DIFFERS)
        if any(len(report) < len(of_main) for report in reports):
            self.load(
                states.broadcast(world := self._member.world(), self.state() if world.rank == main else None, main)
            )

    def state(self) -> Any:
        """Return the writes for another worker: those of the last step's body, and those that have followed."""
        later = {index: written for index, written in self.present.items() if written is not self.after_body.get(index)}
        undone = [*self.after_body.keys() - self.present.keys()]
        return [[(n, x.values, x.change) for n, x in writes.items()] for writes in (self.after_body, later)], undone

    def load(self, state: Any) -> None:
        parts, undone = state
        after_body, later = (Writes({n: Written(self._entries[n], *rest) for n, *rest in part}) for part in parts)
        self._after_body[self._member.step] = after_body
        self._present = {self._member.step: Writes({n: x for n, x in (after_body | later).items() if n not in undone})}
