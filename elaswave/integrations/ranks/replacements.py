"""The meetings at which the survivors take the replacements of failed ranks through their catch-up, on both sides."""

from collections.abc import Sequence
from typing import Any

from elaswave.errors import Differs
from elaswave.integrations.ranks.catch_up import AWAITED_STAGES, FETCHING_STAGES
from elaswave.integrations.ranks.waiting import WaitingRanks
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.membership.admission import MemberProgress
from elaswave.script.loop.membership.workers import DIFFERS
from elaswave.state import states


class Replacements:
    """The part of `Admission` for new workers whose ranks the others wait for."""

    def __init__(self, loop: Loop, ranks: WaitingRanks) -> None:
        """Prepare for meetings with replacements, which all members attend."""
        self._loop = loop
        self._member = loop.member
        self._workers = loop.workers
        self._admission = loop.boundaries.admission
        self._ranks = ranks

    def meet(self, progress: Sequence[MemberProgress]) -> None:
        """Take the replacements of failed ranks through the next stage of their catch-up; see `RankCatchUp`.

        They synchronize with the survivors up to three times: for the events to replay, for the weights and their
        ranks' last snapshot of variables (the safe point), and to join.
        """
        catch_up = self._ranks.catch_up
        world = self._member.world()
        is_first = self._workers.is_first
        own_news = [self._ranks.admissible(world.members), catch_up.announcement(), self._admission.progress_of_step()]
        wanted, announcement, of_step = states.broadcast(
            world, own_news if is_first else None, self._admission.source()
        )
        peers = [peer for peer in self._admission.new_members() if world.members[peer] in wanted]
        if world.rank in peers:
            catch_up.note_announcement(*announcement)
        if not all(progress[peer].catch_up_stage in AWAITED_STAGES for peer in peers):
            return
        if at_safe_point := [peer for peer in peers if progress[peer].catch_up_stage in FETCHING_STAGES]:
            self._send_state_before_join(at_safe_point)
        elif all(progress[peer].can_join for peer in peers):
            self._admit_replacements(peers, of_step)
        elif world.rank in peers and not progress[world.rank].can_join:
            raise Differs(f"has not come to the place of its script where the others wait. {DIFFERS}")

    def _pass_rank_values(self, peers: Sequence[int], *, are_at_same_place: bool) -> Any:
        """Send replacements the variables of their ranks, and those that all ranks have in common.

        On the replacements, it returns the ranks' variables and the place in the script where the survivors wait.
        """
        loop = self._loop
        ranks = self._ranks
        workers = self._workers
        world = self._member.world()
        package = ranks.snapshots.for_replacements(ranks.missing) if workers.has_state else None
        own_values = [package, ranks.catch_up.place_of_wait()] if workers.is_first else None
        sent = states.broadcast(world, own_values, self._admission.source(), self._member.device)
        survivors = [world.members.index(worker_id) for worker_id in workers.ids]
        own_paths = ranks.catch_up.paths_of_own(sent[0]) if world.rank in peers else ()
        if loop.status.kind.is_of_framework and not are_at_same_place:  # the survivors' framework has counted on
            own_paths = None
        has_been_main = ranks.catch_up.is_past_safe_point and ranks.own == 0
        loop.script.compare(
            world,
            survivors,
            peers,
            self._member.device,
            own_paths,
            large_paths=ranks.large_paths,
            has_been_main=has_been_main,
        )
        return sent

    def _send_state_before_join(self, peers: Sequence[int]) -> None:
        """Send the model and optimizer state and the ranks' variables to replacements that have not joined yet.

        Their replay has reached the safe point, where all ranks last sent a snapshot of their variables to their
        neighbours. The replacements run on from there without the others.
        """
        kept = self._loop.kept
        world = self._member.world()
        if self._workers.is_first:
            own_states = kept.large_states() if self._loop.status.kind.is_of_framework else kept.states()
            states.send_to(world, {"beside": kept.extra_state(), "kept": own_states}, self._admission.source(), peers)
        elif world.rank in peers:
            state = states.send_to(world, self._loop.engine.outdated_state(), self._admission.source(), peers)
            kept.load_extra_state(state["beside"])
            for kept_object, sent_state in zip(kept.objects, state["kept"], strict=True):
                if sent_state is not None:
                    kept.load_one(kept_object, sent_state)
        sent = self._pass_rank_values(peers, are_at_same_place=False)
        if world.rank in peers:
            with self._loop.replay.unrecorded():
                self._ranks.catch_up.go_live(*sent)

    def _admit_replacements(self, peers: Sequence[int], of_step: Sequence[Any]) -> None:
        """Give the present state to replacements that have come to where the survivors wait, and make them active."""
        loop = self._loop
        world = self._member.world()
        with self._ranks.catch_up.keeping_own_values():
            self._admission.pass_state(peers)
        self._admission.pass_checks(peers, is_late=True)
        sent = self._pass_rank_values(peers, are_at_same_place=True)
        try:
            if world.rank in peers:
                self._admission.adopt_progress(of_step)
            self._admission.regroup(peers, compares_data=True)
        finally:
            if world.rank in peers and self._workers.has_state:  # also if a failure has interrupted the last barrier
                with loop.replay.unrecorded():
                    self._ranks.catch_up.note_joined(*sent)
        if self._workers.has_state:
            self._ranks.snapshots.share_again()
