"""How the members that have the state of a loop continue together when one of them is lost.

Their agreements are numbered. A member that has passed an agreement tells this to members that were interrupted before
its end, so nothing that was agreed is ever rolled back.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from operator import itemgetter
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from elaswave.base.device import CPU
from elaswave.base.topology import View, failure_domains
from elaswave.core.carrier import Carrier, gather_json
from elaswave.core.member import WORLD, Member
from elaswave.core.recovery import LOST, recover
from elaswave.core.restart import Restart
from elaswave.core.step import report_holders
from elaswave.errors import Differs, LaunchError, PeerLost, Unrecoverable
from elaswave.launch.worker.exit_report import this_worker
from elaswave.links.group import Group, GroupSpec
from elaswave.links.reports import Reports, Summary, TopicsDiffer, exchange
from elaswave.links.spans import Spans
from elaswave.run.event_fields import RecoveryFields
from elaswave.run.events import Phase
from elaswave.script.loop.checkpoints import start_training, try_folders
from elaswave.script.loop.hints import remedy_for
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop
    from elaswave.script.loop.ranks import Ranks

Result = TypeVar("Result")

ACTIVE = "crew"
"""Group of the members that have the state. New members are only in the group of all until they have received it."""
DIFFERS = "This worker diverged during its replay. It exits; training continues"


@dataclass(frozen=True, slots=True, kw_only=True)
class KnownWorkers:
    """What a worker knows of the active ones, from one training of its script to the next; see `ActiveWorkers`."""

    ids: tuple[str, ...] = ()
    agreements: int = 0
    agreements_at_joining: int = 0
    training_and_loop: tuple[int, int] = (0, 0)


class ActiveWorkers:
    """The members that have the state, as one of all members knows them.

    Attributes:
        ids: of their workers, see `in_order`.
        has_state: this worker is one of them.
        agreements: number of those that this worker has passed.
        agreements_at_joining: that the others had passed when this member got the state.
        all_begin: no member had a state that outlives a loss, so that new workers begin together with the others.
        bytes_received: of the state, since this worker has entered its view.
    """

    def __init__(self, member: Member, loop: "Loop", known: KnownWorkers) -> None:
        self._member = member
        self._loop = loop
        self.ids = known.ids
        self.has_state = self.own_id in known.ids
        self.agreements = known.agreements
        self.agreements_at_joining = known.agreements_at_joining
        self.all_begin = False
        self.bytes_received = 0
        self._training_and_loop = known.training_and_loop  # that they are in; both from 0

    def as_known_workers(self) -> KnownWorkers:
        return KnownWorkers(
            ids=self.ids,
            agreements=self.agreements,
            agreements_at_joining=self.agreements_at_joining,
            training_and_loop=self._training_and_loop,
        )

    # -- who they are ------------------------------------------------------------------------------------------

    @property
    def own_id(self) -> str:
        return self._member.client.worker_id

    @property
    def loop_index(self) -> int:
        """Loop that they are in; -1 if they have not begun this training."""
        training, loop_index = self._training_and_loop
        return loop_index if training == self._member.training_index else -1

    @loop_index.setter
    def loop_index(self, loop_index: int) -> None:
        self._training_and_loop = self._member.training_index, loop_index

    @property
    def group(self) -> Group:
        return self._member.mesh.group(ACTIVE)

    @property
    def carrier(self) -> Carrier:
        return self._member.carrier

    @property
    def restart(self) -> Restart:
        return self._member.restart

    @property
    def is_first(self) -> bool:
        """Whether this is the member that does single tasks for all."""
        return self.has_state and self.ids[0] == self.own_id

    @property
    def ranks(self) -> "Ranks":
        return self._loop.ranks

    @property
    def turn_after_main(self) -> int:
        """This member's place in the order of all: the main one is first, so it prints losses of the same batches."""
        if self._loop.ranks.are_real:
            return self._loop.ranks.own
        return (self.ids.index(self.own_id) - self.ids.index(self._loop.main_id)) % len(self.ids)

    def main_among(self, worker_ids: Sequence[str], *earlier_mains: str) -> str:
        """The one that has run the script's setup as the main worker; otherwise the one that is it, or the first."""
        member = self._member
        ranks = self._loop.ranks
        if ranks.are_several:
            earlier_mains = *(worker_id for worker_id in worker_ids if ranks.rank_of(worker_id) == 0), *earlier_mains
        candidates = [*earlier_mains, *worker_ids]
        if member.view is not None and (partners := self._loop.assignment.partners) > 1:
            by_worker = member.view.ranks_by_worker()  # only the first of a model-parallel group can be torch's rank 0
            candidates.sort(key=lambda worker_id: bool(by_worker.get(worker_id, 0) % partners))
        return next(filter(worker_ids.__contains__, (member.view.main if member.view else "", *candidates)))

    def in_order(self, worker_ids: Sequence[str], main_id: str) -> tuple[str, ...]:
        """By rank; but where torch has these workers as its group, the main one is its rank 0, as libraries save there.

        It changes places with the first worker, each with its partners; so all others stay beside their neighbours.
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

    def domains_of(self, worker_ids: Sequence[str]) -> tuple[str, ...]:
        view = self._member.view
        assert view is not None
        domains = dict(zip(view.worker_ids(), failure_domains(view.members), strict=True))
        return tuple(domains.get(worker_id, worker_id) for worker_id in worker_ids)

    # -- what they do together ---------------------------------------------------------------------------------

    def agree(self) -> bool:
        """Wait until all have come here; false when a member was lost before, and its part must be computed again."""
        agreements_before = self.agreements
        try:
            self.group.barrier()
            self.count_agreement()
        except PeerLost:
            self.recover()
        return self.agreements > agreements_before

    def count_agreement(self) -> None:
        """This worker has completed a collective that all have entered, and that counts as an agreement."""
        self.agreements += 1

    def run_together(self, work: Callable[[], Result]) -> Result:
        """Run `work` on all of them, and repeat it until no member was lost before all have finished."""
        while True:
            try:
                result = work()
                if self.agree():
                    return result
            except PeerLost:
                self.recover()

    def read(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Copy tensors to the host as `Mesh.read` does; if a member is lost meanwhile, continue with the others."""
        while True:
            try:
                return self._member.mesh.read(tensors)
            except PeerLost:
                self.recover()

    def gather(self, activity: str, value: Any) -> list[Any]:
        """Gather a JSON value of each; see `exchange`."""
        return self.exchange(activity, value).rows

    def gather_by_rank(self, activity: str, rank: int, value: Any) -> list[Any]:
        """For a collective of the script: pairs of rank and value, in order of rank. Raises PeerLost.

        Tensors on the model's device travel as its gradients do. An aborted collective of a device leaves arbitrary
        bytes, so neither the value nor the result may come from one that is not confirmed.
        Once a worker has begun to reduce gradients, they pass through the host: NCCL needs the same order on all.
        """
        group = self.group
        device = self._member.device
        groups = self._loop.engine.carried_groups()

        def on_device(own_bytes: torch.Tensor, all_bytes: torch.Tensor, spans: Spans) -> None:
            self.carrier.order(group, groups, device, lambda via: via(group).all_gather(own_bytes, all_bytes, spans))
            self.carrier.confirm(group)

        self.carrier.confirm(group)
        tensors = list[torch.Tensor]()
        engine = self._loop.engine
        is_reducing = engine.computes_alone and self._loop.gradients.have_begun_overlap
        skeletons, reducing = zip(
            *self.gather(activity, [states.pack([rank, value], tensors), is_reducing]), strict=True
        )
        is_carried = device != CPU and engine.is_on_device and not any(reducing)
        pairs = states.gather_packed(group, skeletons, tensors, device, on_device if is_carried else None)
        return sorted(pairs, key=itemgetter(0))

    def exchange(self, activity: str, row: Any = None, **summaries: Summary) -> Reports:
        """All must be at the same place of their scripts, which `activity` describes.

        Those that have joined later and are elsewhere raise Differs; if the oldest differ, all raise LaunchError.
        """
        with suppress(TopicsDiffer):
            return exchange(self.group, row, activity, **summaries)
        activities, joined_at = zip(*gather_json(self.group, [activity, self.agreements_at_joining]), strict=True)
        raise self._refuse_different_activities(activities, joined_at)

    def _refuse_different_activities(self, activities: Sequence[str], joined_at: Sequence[int]) -> LaunchError:
        of_oldest = {activity for activity, at in zip(activities, joined_at, strict=True) if at == min(joined_at)}
        own_activity = activities[self.group.rank]
        if len(of_oldest) == 1:
            if own_activity not in of_oldest:
                raise Differs(f"{own_activity}, but the others {of_oldest.pop()}. {DIFFERS}")
            self.group.barrier()  # until those that differ are gone
        view = self._member.view
        ranks = defaultdict[str, list[str]](list)
        for worker_id, activity in zip(self.ids, activities, strict=True):
            ranks[activity].append(str(view.rank_of(worker_id) if view else "?"))
        who_does_what = ", but ".join(f"rank {', '.join(who)} {activity}" for activity, who in sorted(ranks.items()))
        return LaunchError(f"{who_does_what}: every worker must do the same, so {remedy_for(ranks)}")

    # -- a recovery --------------------------------------------------------------------------------------------

    def recover(self, cause: str = LOST, target: View | None = None, *, within_step: bool = False) -> None:
        """Enter the next view; `within_step`: every member can go on with the batches of its step."""
        if cause == LOST and not within_step and self._loop.engine.abandon_step():
            raise PeerLost(self._member.newest_epoch())  # up to where the script calls
        recover(self._member, cause, target)

    def restore(self, times: dict[str, float]) -> RecoveryFields | None:
        """Continue with the members of a view just entered; returns None on a new member, which lacks the state."""
        world = self._member.world()
        engine = self._loop.engine
        self.bytes_received = 0
        own_report = {
            "has_state": self.has_state,
            "outlives_loss": engine.state_outlives_loss
            or self._member.training_index > 0,  # new workers begin only the first
            "agreements": self.agreements,
            "main": self._loop.main_id,
            "layout": engine.layout(),
            **self._loop.ranks.report(),
            "checks": self._loop.rechecks.referee.rulings_so_far(),
            "batches": sorted(self._loop.assignment.done),
        }
        with self._member.phase(Phase.RESTORE, times):
            reports = dict(zip(world.members, gather_json(world, own_report), strict=True))
            self._find_active(reports)
            self._continue_from_newest_agreement(reports)
            if self.has_state:
                self._loop.ranks.recover([reports[worker_id] for worker_id in self.ids])
            if self.has_state:
                engine.redistribute_state(is_new_view=True)
                report_holders(self._member, self.group)
        return self.take_recovery_fields() if self.has_state else None

    def take_recovery_fields(self) -> RecoveryFields:
        fields: RecoveryFields = {"recomputed": 0, "recomputed_share": 0.0, "bytes_moved": self.bytes_received}
        self._loop.admission.is_unreported = False
        return fields

    def _find_active(self, reports: Mapping[str, Any]) -> None:
        """Find out which members have the state; if none has, let some begin."""
        member = self._member
        loop = self._loop
        member.restart.follow_others()
        with_state = tuple(worker_id for worker_id, report in reports.items() if report["has_state"])
        self.all_begin = not any(reports[worker_id]["outlives_loss"] for worker_id in with_state)
        has_trained = member.has_committed_step or (member.training_index and not with_state)
        if self.all_begin and has_trained:
            raise Unrecoverable(f"every worker that held state is gone. {member.checkpoints.advice()}")
        active = loop.engine.founders(tuple(reports)) if self.all_begin else with_state
        loop.engine.adopt_layout(reports[active[0]]["layout"])
        if self.has_state:
            loop.ranks.adopt_mode(*max((reports[worker_id]["ranks"] for worker_id in with_state), key=itemgetter(0)))
        loop.admission.note_members(reports)
        mains = [reports[worker_id]["main"] for worker_id in with_state]
        self.regroup(self.in_order(active, self.main_among(active, *mains)))
        if self.all_begin:
            try_folders(loop, member.world())
            self.loop_index = max(gather_json(member.world(), start_training(loop) if self.has_state else 0))
        loop.admission.share_lines()

    def _continue_from_newest_agreement(self, reports: Mapping[str, Any]) -> None:
        """Batches that a member has computed before an agreement that others have passed are in the sums already."""
        newest = max(report["agreements"] for report in reports.values())
        if self.has_state:
            self.agreements = newest
            furthest = max(self.ids, key=lambda worker_id: reports[worker_id]["agreements"])
            self._loop.rechecks.referee.adopt_rulings(reports[furthest]["checks"])
        batches = {
            worker_id: reports[worker_id]["batches"] if reports[worker_id]["agreements"] == newest else None
            for worker_id in self.ids
        }
        self._loop.set_members(batches)

    def regroup(self, worker_ids: tuple[str, ...]) -> None:
        """These members have the state from now on; all members call this."""
        self.ids = worker_ids
        self.has_state = self.own_id in worker_ids
        self._member.liveness.is_last = worker_ids == (self.own_id,)
        this_worker.is_catching_up = not self.has_state
        self.make_groups()
        self._loop.admission.ready_signals = {}
        self._member.world().barrier()

    def make_groups(self) -> None:
        """Those that the engine needs; they can be used after a barrier."""
        groups = {WORLD: GroupSpec(self._member.world().members)}
        if self.has_state:
            groups |= {ACTIVE: GroupSpec(self.ids), **self._loop.engine.subgroups(self.ids)}
        self._member.mesh.regroup(groups)
