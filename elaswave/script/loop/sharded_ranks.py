"""The ranks of a script's own loop over a sharded model keep their variables, as `Ranks` do with an unsharded one.

No replacement can compute alone there. So the safe point is always the start of a step: a failure undoes the step, the
survivors wait before it, and once all ranks are back, each worker takes the variables of the rank that it is now.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from elaswave.base.log import worker_log
from elaswave.script.loop.neighbour_notes import Row
from elaswave.script.loop.rank_snapshots import Meeting, as_bytes
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.own_values import values_of
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

LACKS = "the new rank {ranks} goes on without the failed worker's own {paths}; see docs/ranks.md"


class Point(NamedTuple):
    """A worker's last safe point: its serial, the steps before it, and the rank that the worker was."""

    serial: Sequence[int]
    step: int
    rank: int


class ShardedRanks:
    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._point: Point | None = None
        self._awaited_after = -1  # a step

    @property
    def are_awaited(self) -> bool:
        """Whether ranks are missing, and no step has gone without them."""
        return self._awaited_after == self._loop.member.step

    @property
    def size(self) -> int:
        """The script's world size; 0 in any other loop."""
        loop = self._loop
        size = loop.script.visible_every
        is_sharded = not loop.engine.computes_alone and loop.assignment.partners == 1
        return size if is_sharded and size > 1 and loop.replay.is_recorded else 0

    @property
    def are_complete(self) -> bool:
        return len(self._loop.workers.ids) == self.size

    def report(self) -> list[Any] | None:
        """Between two steps. The step before has waited for the device, so reading from it costs little."""
        if not self.size:
            return None
        row = self._loop.ranks.snapshots.offer(Meeting.BETWEEN_STEPS) if self.are_complete else False
        return [row, self._point and [*self._point]]

    def review(self, reports: Sequence[Any]) -> None:
        """Collective; raises PeerLost."""
        self._awaited_after = -1
        if not self.size:
            return
        loop = self._loop
        rows: Sequence[Row] = [row for row, _ in reports]
        points = [point and Point(*point) for _, point in reports]
        newest = max(filter(None, points), default=None)
        if not self.are_complete:
            self._awaited_after = newest.step if newest is not None and len(reports) < self.size else -1
            return
        snapshots = loop.ranks.snapshots
        changed_ranks = [rank for rank, point in enumerate(points) if point is None or point.rank != rank]
        if newest is not None and changed_ranks:
            self._deal_out(changed_ranks, is_witness=self._point is not None and self._point.serial == newest.serial)
            rows = loop.workers.gather("leaves its variables", snapshots.offer(Meeting.BETWEEN_STEPS))
        snapshots.settle_meeting(rows)
        assert snapshots.point is not None
        self._point = Point(snapshots.point.serial, loop.member.step, loop.ranks.own)

    def collect(self) -> None:
        """Collective. Give the first worker the variables of all ranks, for a checkpoint."""
        snapshots = self._loop.ranks.snapshots
        if self.are_complete:
            snapshots.collect()
        elif self.are_awaited:
            known = {} if self._point is None else snapshots.known_values(self._point.rank, range(self.size))
            rows = states.all_gather(self._loop.workers.group, known)
            snapshots.for_checkpoint = {rank: values for row in rows for rank, values in row.items()}

    def _deal_out(self, ranks: Sequence[int], *, is_witness: bool) -> None:
        """What the survivors have changed since the safe point, the failed rank would have changed, too."""
        loop = self._loop
        snapshots = loop.ranks.snapshots
        own_row = None
        if is_witness and self._point is not None:
            known = snapshots.known_values(self._point.rank, ranks)
            own_row = [known, sorted(snapshots.changed_paths()), sorted(snapshots.differing)]
        rows = [*filter(None, states.all_gather(loop.workers.group, own_row))]
        stored = {rank: values for known, _, _ in rows for rank, values in known.items()}
        outdated = {path for _, changed, _ in rows for path in changed}
        snapshots.differing.update(path for _, _, differing in rows for path in differing)
        if loop.ranks.own in stored:
            values = values_of(as_bytes(stored[loop.ranks.own]))
            snapshots.restore(values, {*values.paths} - outdated)
        lacking = snapshots.differing & outdated if len(stored) == len(ranks) else snapshots.differing
        if lacking and loop.workers.is_first:
            worker_log.warning(LACKS.format(ranks=", ".join(map(str, ranks)), paths=format_paths(sorted(lacking))))
