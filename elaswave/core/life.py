"""A member's life in a job, whatever it trains: enter views, part from leaving members, and end together.

This module decides who takes part and when, in the same way on every member. The engine does the rest.
"""

import dis
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import TypeVar

import torch

from elaswave.base.clock import Deadline
from elaswave.base.topology import View, all_on_one_machine, lost_between
from elaswave.core.carrier import gather_rows
from elaswave.core.choice import Choice
from elaswave.core.engine import Engine
from elaswave.core.joining import Client, SoloClient, next_view, take_rank
from elaswave.core.member import WORLD, Member
from elaswave.core.views import PATIENCE, choose, merge, wait
from elaswave.engines.layers.planner.plan import Plan
from elaswave.errors import Damaged, Dismissed, Fenced, LaunchError, PeerLost, is_failure
from elaswave.launch import bootstrap, exit_report, seal
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.launch.exit_report import this_worker
from elaswave.links.group import Group, GroupSpec
from elaswave.links.inbox import Handle
from elaswave.run.event_fields import Error, Left, Recovered, RecoveryFields
from elaswave.run.events import BY_SCRIPT, Phase

LEFT_TAG = 0x5A05
_DROPS_ITERATOR = frozenset({"POP_TOP", "POP_ITER"})


def by_choice(frame: FrameType | None) -> bool:
    """Whether a loop, in this frame, whose iterator is being closed was left by `break` or `return`, not by an error.

    Python closes the iterator before it looks for an exception handler, so only the current instruction tells.
    """
    if frame is None or frame.f_lasti < 0:
        return False
    return dis.opname[frame.f_code.co_code[frame.f_lasti]] in _DROPS_ITERATOR


@contextmanager
def reported(member: Member) -> Iterator[None]:
    """Within this, errors end the worker right here, as Python drops those that are raised while it closes a loop.

    A process without a launcher finds the error in `broken`.
    """
    try:
        yield
    except Exception as error:
        member.broken = error
        exit_report.exit_with(error)


def status_of(client: Client) -> int:
    if isinstance(client, SoloClient):
        return client.status
    return EXIT_FENCED if client.was_signalled else 0


class Meeting:
    """Where members that have finished their steps wait for each other; `trying` is the step that the script is in."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self.trying = 0
        self._epoch = -1
        self._heard: dict[int, tuple[torch.Tensor, Handle]] = {}

    def wait(self) -> None:
        """Tell the others that this member has finished its steps, and wait until all have."""
        world = self._member.world()
        mine = torch.tensor([self._member.step])
        sent = [world.isend(mine, peer, LEFT_TAG) for peer in world.peer_ranks]
        world.wait([*sent, *(self._hear(peer)[1] for peer in world.peer_ranks)])

    def check(self, peers: Iterable[str]) -> None:
        """Called while this member waits for others in a step: raise LaunchError if one of them has left the loop."""
        member = self._member
        if self.trying != member.step + 1 or member.view is None:
            return
        world = member.world()
        for peer, worker_id in enumerate(world.members):
            if worker_id not in peers or peer == world.rank:
                continue
            step, handle = self._hear(peer)
            if handle.done and int(step) == member.step:
                left = member.view.rank_of(worker_id)
                raise LaunchError(
                    f"rank {left} has left the training loop after step {member.step}, and rank {member.rank} "
                    "goes on: decide whether to stop by a value that is the same on every worker, such as attempt.loss"
                )

    def _hear(self, peer: int) -> tuple[torch.Tensor, Handle]:
        world = self._member.world()
        if world.epoch != self._epoch:
            self._epoch = world.epoch
            self._heard = {}
        if peer not in self._heard:
            step = torch.zeros(1, dtype=torch.int64)
            self._heard[peer] = step, world.irecv(step, peer, LEFT_TAG)
        return self._heard[peer]


Step = TypeVar("Step")


Entry = tuple[View | None, View, str, Choice | None, str, Mapping[str, float]]  # see `Life.tell_recovery`


class Life:
    def __init__(self, member: Member, engine: Engine) -> None:
        self._member = member
        self._engine = engine
        member.engine = engine
        self.entry: Entry | None = None
        self.has_stopped = False  # all members have left after the same step
        self._on_one_machine = False
        self.meeting = Meeting(member)
        member.liveness.check = self.meeting.check

    def offer(self, make: Callable[[], Step]) -> Iterator[Step]:
        """Offer every step until it is committed; `ended` must be called after each attempt that `make` returns.

        A warm spare waits in here until it is needed. In a worker that leaves early, or was never needed, the process
        exits in here: code after the loop runs only on workers that have trained to the end.
        """
        member = self._member
        try:
            self._engine.prepare()
            take_rank(member)
            seal.end()
            self._engine.begin()
            self.enter("start")
            while not member.departed:
                while member.step < member.last_step and not member.departed:
                    try:
                        yield make()
                    except GeneratorExit:
                        if by_choice(sys._getframe().f_back):
                            self.leave()
                        raise
                if not member.departed and self.finish():
                    return
        except Dismissed as dismissed:
            member.departed = True
            self._engine.dismiss()
            member.recorder.emit(Left, step=member.step, reason=str(dismissed))
        # the job continues or has ended without this worker, which has no trained weights
        sys.exit(status_of(member.client))

    def begun(self) -> None:
        self.meeting.trying = self._member.step + 1

    def ended(self, error: BaseException | None) -> bool:
        """The script has ended an attempt, perhaps with an error: recover, or continue with the next step.

        Returns whether the step is offered again. False with an error means that the error is the script's own.
        """
        self.meeting.trying = 0
        if isinstance(error, PeerLost):
            self.enter()
        elif isinstance(error, Damaged):
            self.enter(str(error), self._member.view)
        elif error is None:
            self.boundary()
        return isinstance(error, PeerLost | Damaged)

    def enter(self, cause: str = "lost", target: View | None = None, *, calm: bool = False) -> None:
        """Enter the next view. Starts again whenever another member is lost on the way.

        `target` is the view to enter, if it does not interrupt a step; the current view to restore its state. `calm`:
        no member was lost and nothing is damaged; all members pass the same value. Raises Dismissed, Fenced,
        Unrecoverable, or, after too many losses in one step, LaunchError.
        """
        member = self._member
        before = member.view
        interrupted_at = member.recorder.clock.monotonic()
        member.course.settled = False
        while True:
            if target is None and cause == "lost":
                member.liveness.lost_again(member.step)
            try:
                target = self._enter_once(before, cause, interrupted_at, target, calm)
                if target is None:
                    return
            except PeerLost:
                target = None
                calm = False

    def _enter_once(
        self, before: View | None, cause: str, interrupted_at: float, target: View | None, calm: bool
    ) -> View | None:
        """Try once: detect, agree, plan, relink, restore. Returns a newer view to enter instead, if one came."""
        member = self._member
        engine = self._engine
        times = dict[str, float]()
        with member.phase(Phase.DETECT, times, since=interrupted_at):
            member.carrier.end()  # first, as sums that can't end hold memory, and allocations may wait for them
            engine.release()
        with member.phase(Phase.AGREE, times):
            same = target is not None and target.epoch == member.entered_epoch
            view = target or next_view(member)
            member.course.enter(view)
        with member.phase(Phase.PLAN, times):
            member.plan = engine.plan(before, view)
        with member.phase(Phase.RELINK, times):
            self._relink(view, member.plan, same=same)
            asks = engine.takes_newcomers and not calm
            choice, why, later = self._settle(before, view) if asks else (None, "", None)
            if later is not None:
                return later
        fields = engine.restore(times, calm=calm)
        member.course.settle()
        if before is None and member.replacements.over:
            member.last_step = member.step  # the others have left the loop, and wait for this new member at the end
        member.replacements.recovered(sum(times.values()), before, view)

        self.entry = before, view, cause, choice, why, times
        if fields is not None:
            self.tell_recovery(fields)
        self._warn_one_machine(view)
        return None

    def _warn_one_machine(self, view: View) -> None:
        member = self._member
        before = self._on_one_machine
        self._on_one_machine = all_on_one_machine(view.members) and bootstrap.EMULATED not in os.environ
        if self._on_one_machine and not before and member.world().rank == 0:
            text = "all workers are on one machine now, and the state is lost with it: start some of them on another"
            more = "" if member.config.checkpoint.every_steps else ", or set checkpoint.every_steps"
            member.recorder.emit(Error, message=text + more)

    def tell_recovery(self, fields: RecoveryFields) -> None:
        assert self.entry is not None
        member = self._member
        before, view, cause, choice, why, times = self.entry
        member.recorder.emit(
            Recovered,
            lost=[lost.rank for lost in lost_between(before, view)] if before else [],
            cause=view.reason if cause == "lost" else cause,
            phases_s=times,
            choice=choice,
            epoch=view.epoch,
            lowest_rank=view.members[0].rank,
            plan="; ".join(filter(None, (member.plan.reason, why))),
            memory=member.client.memory,
            step=member.step,
            **fields,
        )

    def _relink(self, view: View, plan: Plan, *, same: bool) -> None:
        mesh = self._member.mesh
        groups = {WORLD: GroupSpec(view.worker_ids()), **self._engine.groups(plan)}
        if same:
            mesh.regroup(groups)
        else:
            mesh.edit(view.epoch, {member.worker_id: member.address for member in view.members}, groups)

    def _settle(self, before: View | None, view: View) -> tuple[Choice | None, str, View | None]:
        """Share measurements of costs and replacements; plan again if they change the plan.

        Returns what to do about a replacement on its way, and why; and the view to enter instead, if it has arrived.
        """
        member = self._member
        engine = self._engine
        known = engine.known()
        rows = gather_rows(member.world(), [*known, *member.replacements.row(member.step)])
        seen = merge([row[len(known) :] for row in rows], member.config.training.steps)
        changed = engine.learn([row[: len(known)] for row in rows])
        if before is None and seen.over:
            member.replacements.over = True
        choice, why = choose(seen, before, view)
        if choice is Choice.WAIT and (later := wait(member, view, PATIENCE * (seen.arrival_s or 0.0))) is not None:
            return choice, why, later
        if changed:
            member.plan = engine.plan(before, view)
            self._relink(view, member.plan, same=True)
        return choice, why, None

    def boundary(self) -> bool:
        """Called after a commit: part from members that leave, or admit new ones; false if nothing has changed."""
        member = self._member
        engine = self._engine
        try:
            if member.leavers:
                members = member.world().members
                self._part({members[index] for index in member.leavers})
            elif (target := member.course.at_boundary(member.agreed_epoch)) is not None:
                engine.complete()  # all copies must be complete before the next view
                self.enter(target.reason, target)
            elif (slow := engine.slow()) is not None:
                self._part({slow}, replaced=True)
            elif (why := engine.adjust()) is not None:
                self.rearrange(why)
            else:
                return False
        except PeerLost:
            self.enter()
        return True

    def rearrange(self, cause: str) -> None:
        """Redistribute the work between two steps; every member calls this after the same one, with the same cause."""
        try:
            self._engine.complete()
            self.enter(cause, self._member.view, calm=True)
        except PeerLost:
            self.enter()

    def _part(self, leaving: Collection[str], *, replaced: bool = False) -> None:
        """Members that leave hand over their state as copies; the others continue when they are gone.

        If they are `replaced`, spares take their ranks, and the others continue when the spares are members.
        """
        member = self._member
        engine = self._engine
        view = member.view
        client = member.client
        settings = member.config.elasticity
        assert view is not None
        engine.complete()
        peers = engine.peers(member.world())
        if not replaced and set(peers.members) <= set(leaving):
            self._stop(peers)
        engine.wait_saved(settings.leave_timeout_s / 2)
        peers.barrier()
        for worker_id in leaving if replaced else ():
            engine.relieve(view.rank_of(worker_id) or 0)
        if client.worker_id in leaving:
            client.depart(replace=replaced)
            member.departed = True
            why = "made room for a spare" if replaced else "asked to leave"
            member.recorder.emit(Left, step=member.step, reason=why)
            if replaced:
                raise Fenced("this worker was slow; a spare takes its place")
            return
        deadline = Deadline(settings.leave_timeout_s, member.recorder.clock)
        while set(leaving) & set(client.newest.worker_ids()):
            client.wait_view(member.newest_epoch(), deadline)
        self.enter(client.newest.reason, member.course.at_boundary(member.newest_epoch()))

    def _stop(self, peers: Group) -> None:
        member = self._member
        self._engine.save(member.config.elasticity.leave_timeout_s / 3)
        peers.barrier()
        self.has_stopped = True
        if peers.rank == 0:
            text = f"stopped after step {member.step} of {member.config.training.steps}. {self._engine.stop_message()}"
            sys.stderr.write(f"elaswave: {text}\n")
            sys.stderr.flush()

    def end(self, error: BaseException | None) -> None:
        member = self._member
        if is_failure(error):
            member.fail(error)
        elif member.course.settled and not (member.done or member.departed or member.broken):
            self.leave()
        member.close()
        if error is None and member.broken is not None:
            raise member.broken

    def leave(self) -> None:
        """The script has left its loop: end the job after the last committed step, together with all other members."""
        member = self._member
        with reported(member):
            member.last_step = member.step
            member.replacements.over = True
            while not self.finish():
                member.last_step = member.step  # a loss may have rolled back the last step; it is not repeated

    def finish(self) -> bool:
        """Wait until all members have committed and saved the last step; false if a loss may have rolled it back."""
        member = self._member
        try:
            self.meeting.wait()
            self._engine.finish()
            member.world().barrier()
        except PeerLost:
            if not member.client.newest.finished:
                self.enter()
                return False
        except Damaged as damaged:
            self.enter(str(damaged), member.view)
            return False
        member.client.finish()
        member.done = this_worker.has_finished = True
        early = member.step < member.config.training.steps
        member.recorder.emit(Left, step=member.step, reason=BY_SCRIPT if early else "finished")
        return True
