"""Who has the state of a loop in a new view, in which order, and who of them is the main worker."""

from collections.abc import Mapping, Sequence
from typing import Any

from elaswave.communicator.channel import GroupSpec
from elaswave.core.member_core import WORLD
from elaswave.launch import write_sandbox
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.membership.workers import ACTIVE


class Regrouping:
    """Changes the `ActiveWorkers`, and lets the parts of the loop follow."""

    def __init__(self, loop: LoopCore) -> None:
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers

    def regroup(self, worker_ids: tuple[str, ...]) -> None:
        """Make these members the ones that have the state, and form their groups. All members call this."""
        workers = self._workers
        workers.ids = worker_ids
        workers.has_state = workers.own_id in worker_ids
        self._member.liveness.note_holders(worker_ids)
        this_worker.is_catching_up = not workers.has_state
        self.make_groups()
        self._member.world().barrier()

    def make_groups(self) -> None:
        """Form the group of all members, that of the active ones, and those that the engine needs.

        They can be used after a barrier.
        """
        groups = {WORLD: GroupSpec(self._member.world().members)}
        if self._workers.has_state:
            groups |= {ACTIVE: GroupSpec(self._workers.ids), **self._loop.engine.subgroups(self._workers.ids)}
        self._member.communicator.regroup(groups)

    # -- their order, and the main worker ----------------------------------------------------------------------

    def set_members(self, batches_done: Mapping[str, Any]) -> None:
        """Redistribute the open batches among these members, and choose the main worker.

        `batches_done` has, by worker id, the batches of the pass that each has computed; None counts as none.
        """
        self._loop.assignment.redistribute(batches_done)
        self.choose_main()

    def choose_main(self) -> None:
        """Choose the main worker among the members with the state, which may have changed.

        If the role passes to this worker, it takes over the logs and the trackers.
        """
        loop = self._loop
        before = loop.status.main_id
        membership = self._member.interim_membership
        was_in_last_training = membership is not None and membership.has_state
        begins_later_training = not before and was_in_last_training
        earlier_mains = membership.successors if membership is not None and begins_later_training else (before,)
        loop.status.main_id = self.main_among(self._workers.ids, *earlier_mains)
        if before not in ("", loop.status.main_id) and loop.is_main:
            write_sandbox.move_to_ends()
            loop.reports.trackers.take_over()

    def main_among(self, worker_ids: Sequence[str], *earlier_mains: str) -> str:
        """Return the id of the main worker among these workers.

        It is the one that has run the script's `if is_main:` setup; otherwise rank 0 if each worker is or will be one
        rank, the one that is the main worker already, or the first.
        """
        member = self._member
        candidates = [*self._loop.ranks.first_rank_among(worker_ids), *earlier_mains, *worker_ids]
        if member.view is not None and (partners := self._loop.assignment.partners) > 1:
            by_worker = member.view.ranks_by_worker()  # only the first of a model-parallel group can be torch's rank 0
            candidates.sort(key=lambda worker_id: bool(by_worker.get(worker_id, 0) % partners))
        return next(filter(worker_ids.__contains__, (member.view.main if member.view else "", *candidates)))

    def in_order(self, worker_ids: Sequence[str], main_id: str) -> tuple[str, ...]:
        """Return the workers by rank, but with the main one first where torch has these workers as its group.

        Libraries save on torch's rank 0. So the main worker changes places with the first one, each with its partners;
        all others stay beside their neighbours.
        """
        view = self._member.view
        if view is None or self._loop.engine.computes_alone:
            return tuple(worker_ids)
        partners = self._loop.assignment.partners
        ranks = view.ranks_by_worker()
        teams = {worker_id: ranks.get(worker_id, 0) // partners for worker_id in worker_ids}
        first = teams[worker_ids[0]]
        of_main = teams.get(main_id, first)
        swapped = {first: of_main, of_main: first}
        return tuple(sorted(worker_ids, key=lambda worker_id: swapped.get(teams[worker_id], teams[worker_id])))
