"""How the members that have the state of a loop continue together when one of them is lost.

An agreement is a numbered barrier. A member that has passed one tells this to members that were interrupted before
its end, so nothing that was agreed is ever rolled back.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch

from elaswave.base.grouping import grouped
from elaswave.base.topology import View, failure_domains
from elaswave.communicator.group import Group
from elaswave.communicator.reports import Reports, Summary, TopicsDiffer, exchange, gather_json
from elaswave.core.collective_backend import CollectiveBackend
from elaswave.core.member import Member
from elaswave.core.recovery import LOST, recover
from elaswave.core.restart import Restart
from elaswave.core.waiting import ReplacementWait
from elaswave.errors import Differs, LaunchError, PeerLost
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

ACTIVE = "crew"
"""Group of the members that have the state. New members are only in the group of all until they have received it."""
CALLS = "calls "  # begins the activity of a worker that is in a call of the script, such as job.save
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
        ids: the worker ids of these members, see `in_order`.
        has_state: this worker is one of them.
        agreements: the number of agreements that this worker has passed.
        agreements_at_joining: the number of agreements that the others had passed when this member got the state.
        all_begin: no member had a state that outlives a failure, so that new workers begin together with the others.
        bytes_received: bytes of state received since this worker has entered its view.
        waiting: their wait for the replacements of missing ranks.
    """

    def __init__(self, member: Member, known: KnownWorkers, abandon_step: Callable[[], bool]) -> None:
        """Track which workers hold the training state, starting from what was `known` after the last training."""
        self._member = member
        self.after_recovery: Callable[[], None] = lambda: None
        self._abandon_step = abandon_step
        self.ids = known.ids
        self.has_state = self.own_id in known.ids
        self.agreements = known.agreements  # how many barriers this worker has completed; see `agree`
        self.agreements_at_joining = known.agreements_at_joining
        self.all_begin = False
        self.bytes_received = 0
        self.waiting = ReplacementWait(member, lambda: self.group)
        # The indices of the training and of the loop that the active workers are in.
        self._training_and_loop = known.training_and_loop

    def as_known_workers(self) -> KnownWorkers:
        """Return the workers' ids and barrier counts, which carry over to the script's next training."""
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
        """The index of the loop that the active workers are in; -1 if they have not begun this training."""
        training, loop_index = self._training_and_loop
        return loop_index if training == self._member.training_index else -1

    @loop_index.setter
    def loop_index(self, loop_index: int) -> None:
        self._training_and_loop = self._member.training_index, loop_index

    @property
    def group(self) -> Group:
        return self._member.communicator.group(ACTIVE)

    @property
    def collective_backend(self) -> CollectiveBackend:
        return self._member.collective_backend

    @property
    def restart(self) -> Restart:
        return self._member.restart

    @property
    def is_first(self) -> bool:
        """Whether this is the first active worker, which does what only one must do, such as sending the state."""
        return self.has_state and self.ids[0] == self.own_id

    def domains_of(self, worker_ids: Sequence[str]) -> tuple[str, ...]:
        """Return the failure domain of each of these workers."""
        view = self._member.entered_view
        domains = dict(zip(view.worker_ids(), failure_domains(view.members), strict=True))
        return tuple(domains.get(worker_id, worker_id) for worker_id in worker_ids)

    # -- what they do together ---------------------------------------------------------------------------------

    def agree(self) -> bool:
        """Wait until all active workers have come here, and return whether they have.

        Returns False, after the recovery, if a member has failed before and its part must be computed again.
        """
        agreements_before = self.agreements
        try:
            self.group.barrier()
            self.count_agreement()
        except PeerLost:
            self.recover()
        return self.agreements > agreements_before  # a recovery raises the count if any member passed the barrier

    def count_agreement(self) -> None:
        """Count an agreement, after this worker has completed a collective that all have entered."""
        self.agreements += 1

    def run_together[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` on all active workers, and repeat it until no member fails before all have finished."""
        while True:
            try:
                result = work()
                if self.agree():
                    return result
            except PeerLost:
                self.recover()

    def read(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Copy tensors to the host as `Communicator.read` does; after a failure, continue with the survivors."""
        while True:
            try:
                return self._member.communicator.read(tensors)
            except PeerLost:
                self.recover()

    def gather(self, activity: str, value: Any) -> list[Any]:
        """Gather a JSON value of each active worker, on all of them; see `exchange`."""
        return self.exchange(activity, value).rows

    def exchange(self, activity: str, row: Any = None, **summaries: Summary) -> Reports:
        """All-gather a JSON value (`row`) and reduce the `summaries` among the active workers.

        All must be at the same place of their scripts, which `activity` describes. Workers that have joined later and
        are elsewhere raise Differs; if the oldest differ, all raise LaunchError.
        """
        with suppress(TopicsDiffer):
            return exchange(self.group, row, activity, **summaries)
        activities, joined_at = zip(*gather_json(self.group, [activity, self.agreements_at_joining]), strict=True)
        raise self._refuse_different_activities(activities, joined_at)

    def _refuse_different_activities(self, activities: Sequence[str], joined_at: Sequence[int]) -> LaunchError:
        """Return the error that says which ranks do what, for workers at different places of their scripts.

        If the oldest members agree, later ones that differ raise Differs, and the others wait until those are gone.
        """
        of_oldest = {activity for activity, at in zip(activities, joined_at, strict=True) if at == min(joined_at)}
        own_activity = activities[self.group.rank]
        if len(of_oldest) == 1:
            if own_activity not in of_oldest:
                raise Differs(f"{own_activity}, but the others {of_oldest.pop()}. {DIFFERS}")
            self.group.barrier()  # until those that differ are gone
        view = self._member.view
        ranks = grouped(
            (activity, str(view.rank_of(worker_id) if view else "?"))
            for worker_id, activity in zip(self.ids, activities, strict=True)
        )
        who_does_what = ", but ".join(f"rank {', '.join(who)} {activity}" for activity, who in sorted(ranks.items()))
        return LaunchError(f"{who_does_what}: every worker must do the same, so {_remedy_for(ranks)}")

    # -- a recovery --------------------------------------------------------------------------------------------

    def recover(self, cause: str = LOST, target: View | None = None, *, within_step: bool = False) -> None:
        """Recover from a membership change by entering the next view; raise PeerLost if the step must be abandoned.

        `within_step`: every member can go on with the batches of its step, so it isn't abandoned.
        """
        if cause == LOST and not within_step and self._abandon_step():
            raise PeerLost(self._member.newest_epoch())  # unwinds to the script's call into the job
        with restoring(GLOBAL_GENERATORS):  # a failure must not change what the script draws next
            recover(self._member, cause, target)
        self.after_recovery()


def _remedy_for(activities: Iterable[str]) -> str:
    """Return advice for workers that do different things in their script, as `ActiveWorkers.gather` names them."""
    for activity in activities:
        if activity.startswith(CALLS):
            call = activity.split()[1]
            return f"call {call} on all of them, not under `if job.is_main:` or a condition that differs between them"
    return (
        'decide by a value that is the same on all, such as step["loss"]. For a clock, or a file that may appear, let '
        "one worker decide: `if job.on_main(lambda: time.time() > deadline): break`"
    )
