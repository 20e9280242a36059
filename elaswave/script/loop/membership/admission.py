"""How a new worker joins a running training loop, and gets the model and optimizer state.

It replays steps that the others have done, see `replay`. It gets most lines of the journal with its first view. Between
two steps it gets those that it lacks, and the state when it has replayed all.

New members signal along a tree whose root is the first worker: at the start of a job, all others are new.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch.utils._pytree import tree_leaves

from elaswave.base.clock import Deadline
from elaswave.base.plugins import add_on_part
from elaswave.communicator import tree
from elaswave.communicator.inbox import PendingMessage
from elaswave.communicator.reports import gather_json
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.core.recovery import report_recovery
from elaswave.errors import DeadlineExceeded, Differs, PeerLost
from elaswave.run.event_fields import RecoveryFields
from elaswave.run.events import Phase
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.membership.regrouping import Regrouping
from elaswave.script.loop.membership.workers import DIFFERS
from elaswave.state import states
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

PATIENCE_S = 0.5  # the members wait so long for new ones that are about to catch up; twice as long if it was in vain
POLL_S = 0.02
READY_TAG = 0x5A06  # of the messages in which a new member tells that it has replayed all it knows
MEET_TAG = 0x5A09  # of the answer, that the members are ready for it


class MemberProgress(NamedTuple):
    """What each worker reports of its progress when new workers ask to join."""

    journal_lines: int
    can_join: bool
    has_replayed: bool
    has_job_begun: bool
    is_recovering: bool  # the member has not completed its recovery from a failure
    waits_for_ranks: bool
    catch_up_stage: int  # see `Ranks`


class Admission:
    """Sends new workers the replay log (journal) and the training state, and makes them active. Both sides use it.

    Attributes:
        ready_signals: by worker id, the receipt of a child's message that its subtree has replayed all it knows.
        lacks_values: this worker has joined while the others' scripts were in the midst of a step; see `pass_values`.
        is_unreported: this worker has joined, and has not yet written the event for that.
    """

    def __init__(self, loop: CheckedLoop, regrouping: Regrouping, ready_signals: dict[str, PendingMessage]) -> None:
        """Set up the protocol by which new workers join a running job: they replay its steps, and then get its state.

        `ready_signals` has the pending receives, by worker id, of the messages that new workers have caught up.
        """
        self._loop = loop
        self._regrouping = regrouping
        self._member = loop.member
        self._workers = loop.workers
        self.ready_signals = ready_signals
        self.lacks_values = False
        self.is_unreported = False
        self._sends: list[PendingMessage] = []  # kept until they are complete
        self._patience_s = PATIENCE_S
        self._expects_signals = False  # new members have just come, or have just got the lines that they lacked
        self._member_ids = frozenset[str]()  # of the last view

    def note_members(self, worker_ids: Collection[str]) -> None:
        """Record the workers after a membership change, and expect the new ones to signal when they have caught up."""
        self._expects_signals = not self._member_ids.issuperset(worker_ids)
        self._member_ids = frozenset(worker_ids)
        self.ready_signals = {}

    def new_members(self) -> list[int]:
        """Return the ranks of the workers that lack the training state, in the group of all workers."""
        members = self._member.world().members
        with_state = {*self._workers.ids}
        return [peer for peer, worker_id in enumerate(members) if worker_id not in with_state]

    def source(self) -> int:
        """Return the rank of the worker that sends new ones the replay log and the state, among all workers."""
        return self._member.world().members.index(self._workers.ids[0])

    def _neighbours(self) -> tuple[int | None, list[int]]:
        """Return this worker's parent and children, as ranks, in the tree along which new workers signal readiness.

        Only the source and the new members are in that tree.
        """
        peers = [self.source(), *self.new_members()]
        position = tree.position_of(peers.index(self._member.world().rank), len(peers))
        return None if position.parent is None else peers[position.parent], [peers[at] for at in position.children]

    # -- the side of the members with the state ----------------------------------------------------------------

    def are_all_ready(self) -> bool:
        """Return whether all new workers have replayed the steps that they were sent, perhaps after a wait.

        They tell only the first worker, so the answer is True on all others.
        """
        self._listen_for_signals()
        if not (self._member.has_committed_step or self._member.training_index):  # the job starts, so wait for all
            self._member.world().wait(list(self.ready_signals.values()))
        elif self._expects_signals and not self._wait_for_signals(self._patience_s):
            self._patience_s = min(2 * self._patience_s, self._member.communicator.timeout_s / 2)
        return not self._not_ready()

    def admit_within(self, limit_s: float) -> bool:
        """During a recovery, wait until all new members have replayed all steps, and admit them.

        Returns False if they haven't within the limit.
        """
        # Half of the timeout, so that the members that wait for this one don't give up.
        deadline = Deadline(min(limit_s, self._member.communicator.timeout_s / 2), self._member.recorder.clock)
        while self.new_members():
            if not self.welcome_within(deadline.left_s()):
                return False
        return True

    def welcome_within(self, limit_s: float) -> bool:
        """Send new workers more steps or the state if all are ready in time; return whether they were. Collective."""
        self._listen_for_signals()
        if are_ready := all(gather_json(self._workers.group, self._wait_for_signals(limit_s))):
            self.welcome()
        return are_ready

    def _listen_for_signals(self) -> None:
        """On the first worker, post receives for the messages by which new workers tell that they have caught up."""
        world = self._member.world()
        if not self._workers.is_first or world.size == len(self._workers.ids):
            return
        for peer in self._neighbours()[1]:
            if world.members[peer] not in self.ready_signals:
                self.ready_signals[world.members[peer]] = world.irecv(_signal(), peer, READY_TAG)

    def _not_ready(self) -> list[str]:
        return [worker_id for worker_id, receipt in self.ready_signals.items() if not receipt.done]

    def _wait_for_signals(self, timeout_s: float) -> bool:
        """Wait up to the timeout for the new members' ready signals, and return whether all have come.

        New members are a few steps behind at most. If the others never waited, they would stay behind forever.
        """
        self._expects_signals = False
        with suppress(DeadlineExceeded):
            self._member.communicator.wait(
                lambda: not self._not_ready(),
                timeout_s=timeout_s,
                what=lambda: "new workers that replay the last steps",
                needs=self._not_ready,
            )
        return not self._not_ready()

    def welcome(self) -> None:
        """Signal the new workers, and send them the journal (replay log) lines that they lack, or else the state.

        The active workers call this once all new ones have signalled that they are ready. Collective.
        """
        # A new worker must not change what the script draws next.
        with self._member.phase(Phase.MIGRATE, {}), restoring(GLOBAL_GENERATORS):
            if self._workers.is_first:
                world = self._member.world()
                self._sends = [world.isend(_signal(), peer, MEET_TAG) for peer in self._neighbours()[1]]
            self._meet(can_join=False)

    # -- the side of a new member ------------------------------------------------------------------------------

    def ask_to_join(self, *, can_join: bool) -> None:
        """Signal that this new worker has finished its replay, and get more to replay or else the training state.

        `can_join`: its script is between two steps, too.
        """
        member = self._member
        workers = self._workers
        world = member.world()
        parent, children = self._neighbours()
        assert parent is not None
        if can_join and self._loop.cursor.next_batch is not None:
            with restoring(GLOBAL_GENERATORS):
                self._loop.data.batches.shuffle_ahead(self._loop.cursor.next_batch[0])
        try:
            self._await_signals(children, READY_TAG, "new workers that replay the last steps")
            self._sends = [world.isend(_signal(), parent, READY_TAG)]
            self._await_signals([parent], MEET_TAG, "the other workers to end their step")
            self._sends = [world.isend(_signal(), child, MEET_TAG) for child in children]
            with member.phase(Phase.MIGRATE, {}), restoring(GLOBAL_GENERATORS):
                self._meet(can_join=can_join)
            self.is_unreported = workers.has_state
            self.report_arrival()
        except PeerLost:
            workers.recover()

    def _await_signals(self, peers: Sequence[int], tag: int, what: str) -> None:
        """Wait for a signal from each of the peers.

        Raises PeerLost if the others have entered another view meanwhile.
        """
        world = self._member.world()
        receipts = [world.irecv(_signal(), peer, tag) for peer in peers]

        def missing() -> list[str]:
            return [receipt.peer for receipt in receipts if not receipt.done]

        world.communicator.wait(
            lambda: not missing() or self._is_left_behind, what=lambda: what, needs=missing, poll_s=POLL_S
        )
        if missing():
            raise PeerLost(world.communicator.inbox.newest_peer_epoch)

    def report_arrival(self) -> None:
        """Write the event of this new worker's recovery, once it has all its state.

        A shard comes only with the next step.
        """
        if self.is_unreported and self._loop.engine.state_outlives_loss:
            report_recovery(self._member, self.take_recovery_fields())

    def take_recovery_fields(self) -> RecoveryFields:
        """Return the fields for the event of a recovery, and count this worker's arrival as reported."""
        self.is_unreported = False
        return {"recomputed": 0, "recomputed_share": 0.0, "bytes_moved": self._workers.bytes_received}

    def follow_views(self) -> None:
        """Enter the newest membership view, if the members have changed during this new worker's replay."""
        try:
            self._member.communicator.poll()
            if self._is_left_behind:
                raise PeerLost(self._member.communicator.inbox.newest_peer_epoch)
        except PeerLost:
            self._workers.recover()

    @property
    def _is_left_behind(self) -> bool:
        """Whether the others are in a newer membership view. One that only adds a member raises no PeerLost."""
        return self._member.communicator.inbox.newest_peer_epoch > self._member.entered_epoch

    # -- both sides --------------------------------------------------------------------------------------------

    def _meet(self, *, can_join: bool) -> None:
        """Send new workers the journal (replay log) lines that they lack, or the training state if they lack none.

        Collective. `can_join`: this is a new worker whose script is at a place where it can load the state.
        """
        replay = self._loop.replay
        ranks = self._loop.ranks
        world = self._member.world()
        own_progress = MemberProgress(
            replay.journal.position,
            can_join,
            replay.has_replayed or replay.was_resumed,
            self._member.has_committed_step,
            not self._member.views.is_recovered,
            ranks.is_waiting,
            ranks.catch_up_stage,
        )
        progress = [MemberProgress(*row) for row in gather_json(world, own_progress)]
        of_source = progress[self.source()]
        fewest_lines = min(progress[peer].journal_lines for peer in self.new_members())
        self.ready_signals = {}
        self._expects_signals = fewest_lines < of_source.journal_lines
        if self._expects_signals:
            self._pass_lines(fewest_lines, len(replay.journal))
        if of_source.waits_for_ranks:  # a new worker may still replay code that has no ranks
            add_on_part("ranks").meet_replacements(self._loop, progress)
            return
        was_awaited = bool(ranks.catch_up_stage)
        ranks.abandon_catch_up()
        up_to_date = [peer for peer in self.new_members() if progress[peer].journal_lines == of_source.journal_lines]
        joining = [peer for peer in up_to_date if progress[peer].can_join]
        has_all_lines = replay.journal.position >= of_source.journal_lines
        if not self._workers.has_state and has_all_lines and world.rank not in joining and not was_awaited:
            raise Differs(f"is not between two steps of a training loop, where the others are. {DIFFERS}")
        if joining:
            self.lacks_values |= of_source.is_recovering and world.rank in joining
            has_any_replayed = of_source.has_replayed or any(progress[peer].has_replayed for peer in joining)
            compares_scripts = has_any_replayed and not of_source.is_recovering
            self._admit(joining, compares_scripts=compares_scripts, compares_data=of_source.has_job_begun)

    def _pass_lines(self, first_line: int, stop_line: int, *, is_resuming: bool = False) -> None:
        """Broadcast a range of the replay log's lines from the first worker to the new workers.

        `is_resuming`: the lines are those of the checkpoint that the run resumes from.
        """
        replay = self._loop.replay
        own_excerpt = replay.journal.excerpt(first_line, stop_line) if self._workers.is_first else None
        excerpt = states.broadcast(self._member.world(), own_excerpt, self.source())
        if not self._workers.has_state:
            replay.receive(first_line, excerpt, is_resuming=is_resuming)

    def share_lines(self) -> None:
        """Send the journal (replay log) to new workers in a recovery, so that they replay while the others train on.

        Lines that may yet turn out to be skippable are held back.
        """
        if not self.new_members():
            return
        loop = self._loop
        replay = loop.replay
        is_resuming = replay.is_resuming and replay.has_inherited
        own_lines = len(replay.journal)
        if self._workers.has_state and not is_resuming:
            own_lines = loop.replayed.inspector.num_settled_lines if self._member.has_committed_step else 0
            own_lines = loop.ranks.lines_to_share(own_lines)
        lines, resuming = zip(*gather_json(self._member.world(), [own_lines, is_resuming]), strict=True)
        fewest_lines = min(lines[peer] for peer in self.new_members())
        source = self.source()
        if fewest_lines < lines[source]:
            self._pass_lines(fewest_lines, lines[source], is_resuming=resuming[source])

    def _admit(self, joining: Sequence[int], *, compares_scripts: bool, compares_data: bool) -> None:
        """Send the training state to new workers that have replayed all steps, and make them active. Collective.

        `joining` has their numbers in the group of all members. With `compares_scripts` they also get the script's
        variables that differ from the others'. With `compares_data`, one that has other data isn't admitted.
        """
        loop = self._loop
        workers = self._workers
        world = self._member.world()
        joins = world.rank in joining
        self.pass_state(joining)
        self.pass_checks(joining, is_late=compares_data)
        progress = states.broadcast(world, self.progress_of_step() if workers.is_first else None, self.source())
        if joins:
            self.adopt_progress(progress)
        if compares_scripts:
            survivors = [world.members.index(worker_id) for worker_id in workers.ids]
            is_resumed = joins and not compares_data
            own_paths = loop.ranks.stored_paths() if is_resumed else ()
            loop.script.compare(
                world, survivors, joining, self._member.device, own_paths, large_paths=loop.ranks.large_paths
            )
            if is_resumed:
                loop.ranks.restore_stored()
            elif joins and loop.status.first_index:
                loop.script.note_unmade()
        self.regroup(joining, compares_data=compares_data)

    def progress_of_step(self) -> list[Any]:
        """Return the counts that a joining worker continues besides the state, and what it must know of the ranks."""
        loop = self._loop
        return [loop.status.num_evaluations, loop.reports.voted_epoch, loop.ranks.state()]

    def adopt_progress(self, progress: Sequence[Any]) -> None:
        loop = self._loop
        loop.status.num_evaluations, loop.reports.voted_epoch, of_ranks = progress
        loop.ranks.load(of_ranks)

    def regroup(self, joining: Sequence[int], *, compares_data: bool) -> None:
        """Add the joining members that have the same data as the others to the active workers. Collective.

        One with other data raises Differs.
        """
        loop = self._loop
        workers = self._workers
        world = self._member.world()
        source = self.source()
        joins = world.rank in joining
        own_data = loop.data.batches.identity() if compares_data and (workers.is_first or joins) else ""
        data = gather_json(world, own_data)
        admitted = {world.members[peer] for peer in joining if data[peer] == data[source]}
        with_state = [worker_id for worker_id in world.members if worker_id in (*workers.ids, *admitted)]
        # A new member stays inactive until its model-parallel group is complete.
        staying = {*workers.ids, *loop.engine.able_to_compute(with_state)}
        active = [*filter(staying.__contains__, with_state)]
        regrouping = self._regrouping
        regrouping.regroup(regrouping.in_order(active, regrouping.main_among(active, workers.ids[0])))
        regrouping.choose_main()
        workers.loop_index = loop.status.index
        self._patience_s = PATIENCE_S
        if joins and workers.own_id not in admitted:
            raise Differs(f"has other data in training loop {loop.status.index + 1} than the other workers. {DIFFERS}")

    def pass_values(self, lacking: Sequence[bool]) -> None:
        """Send the script's variables to the workers that have joined without them, in the midst of a step.

        All workers with the state are at the same place of their scripts. `lacking` has the `lacks_values` of each.
        """
        survivors = [peer for peer, lacks in enumerate(lacking) if not lacks]
        newcomers = [peer for peer, lacks in enumerate(lacking) if lacks]
        loop = self._loop
        loop.script.compare(
            loop.workers.group, survivors, newcomers, loop.member.device, large_paths=loop.ranks.large_paths
        )

    def pass_state(self, joining: Sequence[int]) -> None:
        """Send the training state from the first worker to the joining ones. The others have it, or aren't ready."""
        engine = self._loop.engine
        workers = self._workers
        world = self._member.world()
        source = self.source()
        denormals = states.broadcast(world, self._member.config.training.denormals.value, source)
        if workers.has_state:
            with engine.whole_state():
                if workers.is_first:
                    states.send_to(world, engine.state_to_send(), source, joining)
            return
        choose_denormals(self._member, Denormals(denormals))
        agreements = 0  # the job's count of completed agreement rounds, which a joining member continues
        if world.rank in joining:
            state = states.send_to(world, engine.outdated_state(), source, joining)
            workers.bytes_received += sum(leaf.nbytes for leaf in tree_leaves(state) if _is_dense(leaf))
            engine.adopt_state(state)
            agreements = state["agreed"]
        workers.agreements = agreements
        workers.agreements_at_joining = agreements

    def pass_checks(self, joining: Sequence[int], *, is_late: bool) -> None:
        """Send joining workers the state of the checks for silent data corruption and for a wrong replay.

        `is_late`: they join a job that has committed steps already. Others check the first batches of such workers, so
        these needn't compute one twice if they can compute alone.
        """
        loop = self._loop
        referee = loop.checks.rechecks.referee
        world = self._member.world()
        if is_late and self._workers.has_state:
            # Such a step has begun without a check of the new workers.
            has_begun = loop.status.kind.is_of_framework and loop.ranks.is_waiting and loop.status.is_in_step
            referee.note_newcomers([world.members[peer] for peer in joining], self._member.step + 1 + has_begun)
        own_state = [referee.state(), loop.replayed.verification.reference, loop.replayed.inspector.causes]
        sent = own_state if self._workers.is_first else None
        state, reference, causes = states.broadcast(world, sent, self.source())
        if world.rank in joining:
            loop.replayed.verification.reference = reference
            loop.replayed.inspector.causes = causes
            referee.join(state, is_late=is_late)
            loop.gradients.is_determinism_checked |= is_late and loop.engine.computes_alone and referee.checks_newcomers


def _is_dense(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.layout is torch.strided


def _signal() -> torch.Tensor:
    """Return a dummy payload for a message of which only the arrival matters."""
    return torch.zeros(1, dtype=torch.int64)
