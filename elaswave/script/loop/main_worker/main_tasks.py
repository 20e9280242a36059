"""What the main worker does alone is done at least once, also if it fails in the midst of it.

Scripts write `if is_main: save()`. A worker that is told "no" runs past these lines, and can't come back if the main
worker dies in them. So it gets its answer only when the main worker is past them, too: when that has reached the next
barrier, a place that all workers pass, such as a step, an evaluation, or the end of the script. If the main worker
fails before, the first survivor is told "yes", or lets a successor do the task: see `succession`, and
`main_restart` if none comes.

The main worker never waits for this. It tells the others how far it is and what it has changed, and answers those that
it would keep waiting while it waits for them. So a script in which only some workers ask, or pass a barrier, can't
deadlock. `main_progress` carries these questions and answers.

If its task needs the others, as it does for the weights of a sharded model, those that wait take part: `JointTask`.

Further barriers are a batch, an optimizer's step, `wait_for_everyone` and the next training. The worker next in line
always waits. With most frameworks, and after any training, all workers wait, so they can read what
the main worker has written. The wait ends after half of `elasticity.collective_timeout_s`.
"""

import itertools
import json
import os
import struct
import sys
import threading
import weakref
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.base.topology import View
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.mesh import POLL_MAX_S
from elaswave.communicator.reports import read_row
from elaswave.core.interim import InterimMembership, interim_membership
from elaswave.core.replacements import make_room_if_chosen
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import DeadlineExceeded, ElasWaveError, PeerLost
from elaswave.launch.bootstrap import is_worker_itself
from elaswave.launch.worker import successor
from elaswave.script.assigned import assigned
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.main_worker.handover import Answer
from elaswave.script.loop.main_worker.main_progress import (
    JOINT_TAG,
    REACHED_TAG,
    VALUES_TAG,
    Announcer,
    Route,
    Wait,
    relay,
    route_to,
)
from elaswave.script.loop.main_worker.main_restart import main_restart
from elaswave.script.loop.main_worker.succession import as_successor, leader, points
from elaswave.script.loop.membership.post_training_collectives import PostTrainingCollectives
from elaswave.script.loop.steps.shared_batches import has_process_group
from elaswave.script.replay.scalar_reads import call_site_of

# A section is the part of the script between two agreements of the workers. A position is a section and the number of
# barriers passed in it. As bytes, positions compare like numbers.
SECTION = struct.Struct(">QQQ")  # training of the script, agreements that the workers have passed, meetings before it
BARRIERS = struct.Struct(">Q")
POSITION_BYTES = SECTION.size + BARRIERS.size

PATIENCE_SHARE = 0.5
"""Longest wait for the main worker, as a share of `collective_timeout_s`, after which it gives up on this one."""
LEFT_OUT = "what only the main worker does in step {step} is left out, as its successor can't repeat that step here"
UNDONE = "what only the main worker does in step {step} is left out, as no successor can join"


_task_numbers = itertools.count()


@dataclass(frozen=True)
class JointTask:
    """A call that needs all workers, although a script may make it on the main one alone.

    All workers create these objects in the same order.

    Attributes:
        name: the name of the call, for messages.
        assist: the function that the other workers run if only the main worker makes the call.
    """

    name: str
    assist: Callable[[], object]
    number: int = field(default_factory=_task_numbers.__next__)

    def __post_init__(self) -> None:
        _joint_tasks[self.number] = self


_joint_tasks = weakref.WeakValueDictionary[int, JointTask]()


class MainTasks:
    """Decides whether this process is told that it is the main worker, and makes it wait for that worker's tasks.

    The object outlasts the trainings of its script.

    Attributes:
        is_alone: this worker is within `working_alone`.
    """

    def __init__(self) -> None:
        """Track the script's `if is_main:` sections, so that another worker can run one if the main worker fails."""
        self.last_loop: Callable[[], CheckedLoop | None] = lambda: None
        self._pid = 0  # of the worker; its children inherit this object
        self._section = b""
        self._barriers_passed = 0
        self._last_claim_position = b""
        self._do_all_wait = False  # all workers wait at that position, and not only the one that would take over
        self.is_alone = False
        self._leads_after_training = 0  # how many trainings had ended when this worker took the lead; 0: never
        self._stands_in_for = ""  # a main worker whose tasks this one does, although a successor is coming
        self._is_standing_in = False
        self._assisted = list[int]()  # joint tasks, by number, while this worker waited at `_last_claim_position`
        self._meetings: PostTrainingCollectives | None = None  # since the last training
        self._announcer = Announcer()
        # The agreement count and the number of workers before the last recovery during a wait for the main worker.
        self._before_recovery = -1, 0

    def follow(self, loop: CheckedLoop) -> None:
        """Attach to the loop of a training that begins, without keeping that loop in memory."""
        self.last_loop = weakref.ref(loop)
        self._pid = os.getpid()
        loop.member.communicator.call_while_waiting(partial(self._on_wait, loop.member.communicator))

    # -- the answer ----------------------------------------------------------------------------------------------

    def is_main_in(self, loop: CheckedLoop) -> bool:
        """Return what `is_main` tells the script in this process during a training.

        It is False on all workers while a step is repeated silently, or while a failed main worker's work is left to
        its replacement (successor) or to a restart.
        """
        if loop.status.is_silent:
            return False
        if as_successor.is_main:
            return not loop.status.is_computing
        if main_restart.is_due(loop) and not self._is_standing_in:
            return False
        if loop.ranks.is_live:
            return loop.ranks.own == 0
        if loop.ranks.awaits_main and not loop.member.has_finished:
            return False
        if loop.member.has_finished and (membership := interim_membership()) is not None:
            return self.is_main_after(membership)
        return loop.is_main and not (loop.member.view is not None and self._defers(loop.member.client.newest_view))

    def is_main_after(self, membership: InterimMembership) -> bool:
        """Return whether the script is told that this is the main worker, after a training."""
        if not membership.has_state:
            return as_successor.is_main
        return self._leads(membership) and not self._defers(membership.client.newest_view)

    def takes_lead(self, membership: InterimMembership) -> bool:
        """Return whether this worker acts as the main one after a training; it does once all before it are gone."""
        client = membership.client
        if next(filter(client.newest_view.member, membership.successors), None) == client.worker_id:
            self._leads_after_training = membership.training_index
        return self._leads(membership)

    def _leads(self, membership: InterimMembership) -> bool:
        """Return whether this worker was the main one when the last training ended, or has taken over since."""
        was_main = membership.successors[0] == membership.client.worker_id
        return was_main or self._leads_after_training == membership.training_index

    def _defers(self, view: View) -> bool:
        """Return whether another process does the main worker's tasks, or will."""
        is_another = view.main not in ("", self._stands_in_for) and not successor.has_main_setup()
        return is_another or leader.has_successor_ended

    def claim(self, *, do_all_wait: bool) -> None:
        """Wait, when code asks `is_main`, until the main worker has done the task that follows, or this one must do it.

        So a task such as `if is_main: save()` is done even if the main worker fails in it.

        Args:
            do_all_wait: what follows may depend on the task; otherwise only the worker that would take over waits.
        """
        if (loop := self._loop()) is not None and loop.status.is_silent:
            return
        self._wait_for_main(do_all_wait=do_all_wait)
        if self._position() is not None and (loop := self._loop()) is not None:
            loop.ranks.wait_for_main()
        if not self._may_hand_over_here():
            return
        if not successor.setup.is_explicit:
            successor.MAIN_WORKER_QUESTIONS.check()
            if self.pass_point(call_site_of(sys._getframe(2))) is not None:  # the frame that has asked `is_main`
                return
        if self._position() is not None and (loop := self._loop()) is not None:
            if main_restart.can_repeat_task(loop) and successor.is_script_asking():
                main_restart.has_unfinished_main_work = True
            if main_restart.has_unfinished_main_work:
                return
        if (view := self._view_without_main()) is not None:
            if (loop := self._loop()) is not None and loop.status.is_in_step:
                note_left_out(LEFT_OUT.format(step=loop.member.step + 1))
            else:
                self._stands_in_for = view.main  # this may be the last chance to save the model
        if (loop := self.last_loop()) is not None:
            self._check_main_setup(loop, is_of_script=loop.member.has_finished and successor.is_script_asking())

    def _wait_for_main(self, *, do_all_wait: bool) -> None:
        """Wait until the main worker is past the present position, unless this worker has waited here already.

        The wait ends without an error when its time is up.
        """
        position = self._position()
        if position is None or (position == self._last_claim_position and self._do_all_wait >= do_all_wait):
            return
        self._last_claim_position = position
        self._do_all_wait = do_all_wait
        self._assisted.clear()
        with suppress(DeadlineExceeded):
            if (membership := interim_membership()) is not None:
                self._wait_after_training(membership, position)
            elif (loop := self._loop()) is not None and (do_all_wait or _is_next_in_line(loop)):
                self._wait_in_training(loop, position)
        if (loop := self._loop()) is not None and not loop.is_main and _has_one_copy_of_values(loop):
            loop.script.main_values.learn_of_task(self._changes_of_task(loop.member.communicator))

    def _changes_of_task(self, communicator: Communicator) -> Any:
        """Return the main worker's `report_task` for the last claim; None unless it has told that it is past that."""
        reached = communicator.newest_note(REACHED_TAG)
        if reached <= self._last_claim_position or len(reached) != POSITION_BYTES:  # a longer one only ends the wait
            return None
        note = communicator.newest_note(VALUES_TAG)
        return read_row(note[POSITION_BYTES:]) if note[:POSITION_BYTES] > self._last_claim_position else {}

    # -- tasks for which the main worker needs the others ---------------------------------------------------------

    def do_jointly(self, task: JointTask, work: Callable[[], object]) -> None:
        """Run `work`, a call that needs all workers (such as gathering sharded weights), but that only one may make.

        It is skipped if this worker has already taken part while it waited for the main worker.
        """
        loop = self._loop()
        position = self._position()
        is_claimed = position == self._last_claim_position
        if loop is None or loop.status.index < 0 or loop.status.is_computing:
            work()
        elif is_claimed and not loop.is_main and task.number in self._assisted:
            self._assisted.remove(task.number)
        else:
            self._take_part(loop, task, work)
            if is_claimed and loop.is_main:  # the others still wait, in another section
                self._last_claim_position = self._position() or b""

    def _take_part(self, loop: CheckedLoop, task: JointTask, work: Callable[[], object]) -> None:
        """Run a collective call that the main worker has begun, such as gathering weights, between two barriers.

        A replay leaves it out, as a new worker doesn't come to a call that only the main one makes.
        """
        communicator = loop.member.communicator
        position = self._position()

        def meet() -> None:
            if loop.is_main and position is not None:
                self._announcer.announce(
                    communicator, [*communicator.links], JOINT_TAG, position + task.number.to_bytes(8)
                )
            loop.workers.gather(f"calls {task.name}", None)

        def agree_on(action: Callable[[], None]) -> None:
            if not loop.is_catching_up:
                with suppress(PeerLost):  # the step will be repeated, and the call with it
                    loop.workers.run_together(action)

        agree_on(meet)
        loop.close_left_step()
        if not loop.is_catching_up:
            with loop.replay.unrecorded():
                work()
        agree_on(lambda: None)  # a main worker that still waits in `work` would release those that wait for it again

    # -- while the main worker's successor is on its way ---------------------------------------------------------

    def pass_point(self, site: str) -> Answer | None:
        """Mark a place with main-worker-only work; if that worker has failed, wait while its replacement does the work.

        `site` names the place, the same in all processes. Returns the replacement's answer, or None if nothing was
        handed over.
        """
        loop = self.last_loop()
        if loop is None or not self._may_hand_over_here():
            return None
        point = points.pass_site(loop.replay, site)
        if as_successor.is_on_its_way():
            as_successor.pass_point(loop, point)
        elif self._view_without_main() is not None:
            return leader.hand_over(loop, point)
        return None

    def end_training(self) -> None:
        """Let a coming successor of the main worker run the code after the training, and wait for it.

        That code may need the successor even if it doesn't ask for the main worker, so nobody must end the job before.
        """
        membership = interim_membership()
        if membership is not None and membership.has_state and membership.client.newest_view.successor is not None:
            self._wait_for_main(do_all_wait=True)
        self.pass_point("the end of the training")

    def _may_hand_over_here(self) -> bool:
        """Return whether a failed main worker's `if is_main:` work could be handed to its replacement at this place.

        That is so only outside of batches, and only if the script has main-only setup, which a replacement must run.
        """
        loop = self.last_loop()
        view = self._newest_view()
        has_other_main = view is not None and view.main != "" and not successor.setup.needs_successor
        if not (successor.setup.has_skipped or has_other_main or as_successor.is_on_its_way()):
            return False
        return (
            not (self.is_alone or (loop is not None and loop.status.is_computing)) and self._is_main_thread_of_worker()
        )

    def _newest_view(self) -> View | None:
        """Return the newest membership view that this process knows, in or between trainings; None without one."""
        if (membership := interim_membership()) is not None:
            return membership.client.view
        loop = self._loop()
        return None if loop is None or loop.member.view is None else loop.member.client.newest_view

    def _view_without_main(self) -> View | None:
        """Return the newest membership view if this worker leads, but leaves `if is_main:` work to a replacement.

        Returns None otherwise, as when the main worker has not failed.
        """
        view = self._newest_view()
        if view is None or self._position() is None or leader.has_successor_ended or not self._defers(view):
            return None
        if (membership := interim_membership()) is not None:
            return view if self._leads(membership) and not membership.client.is_leaving else None
        loop = self._loop()
        if loop is None or loop.ranks.awaits_main:
            return None
        return view if loop.is_main and not loop.member.client.is_leaving else None

    def awaits_successor(self, loop: CheckedLoop) -> bool:
        """Return whether the workers must wait between two steps for the failed main worker's replacement.

        They don't if the model-parallel layout has no place for it; this worker then does the main worker's work.
        """
        member = loop.member
        main = member.client.newest_view.main
        members = member.world().members
        has_no_place = main in members and main not in loop.engine.able_to_compute(members)
        self._stands_in_for = main if has_no_place else ""
        if main and main not in loop.workers.ids and not has_no_place:
            return True
        leader.close()
        return loop.is_main and main_restart.is_due(loop) and not loop.status.is_recomputing

    @contextmanager
    def standing_in(self) -> Generator[None]:
        """Let the leading worker count as the main one in this context, although it may lack that one's setup.

        This is for a task that no successor has done, and that all wait for.
        """
        view = self._newest_view()
        with assigned(self, _is_standing_in=True, _stands_in_for=view.main if view else ""):
            yield

    def _check_main_setup(self, loop: CheckedLoop, *, is_of_script: bool) -> None:
        """Warn if `if is_main:` work falls to a survivor that has skipped the main-only setup, or is left undone.

        `is_of_script`: the script's own code asks after the training; this may then save and raise LaunchError.
        """
        if not successor.setup.has_skipped or successor.setup.is_running:
            return
        member = loop.member
        is_first_rank = loop.is_main or (loop.ranks.is_live and loop.ranks.own == 0)
        if self.is_main_in(loop):
            if is_of_script and main_restart.lacks_setup(member.client.newest_view):
                main_restart.after_training(loop)
            note_left_out(successor.WITHOUT_SETUP.format(rank=member.rank))
        elif (
            is_first_rank and main_restart.is_due(loop) and loop.status.is_in_step
        ):  # a restart repeats what follows it
            note_left_out(UNDONE.format(step=member.step + 1))

    # -- barriers ------------------------------------------------------------------------------------------------

    def end_tasks(self, *, ends_step: bool = False) -> None:
        """Record, without blocking, that this worker has reached a place of the script that all workers pass.

        The main worker's `if is_main:` work before that place is done, so it notifies the workers that wait for it.
        The one that would take over gets what that work has changed. `ends_step`: the workers meet next.
        """
        before = self._position()
        if before is None:
            return
        self._barriers_passed += 1
        if before != self._last_claim_position:
            return
        reached = self._section + BARRIERS.pack(self._barriers_passed)
        if (membership := interim_membership()) is not None:
            communicator = membership.communicator
            waiting = [*communicator.links] if self._leads(membership) else []
        else:
            loop = self._loop()
            assert loop is not None
            communicator = loop.member.communicator
            waiting = [] if not loop.is_main else [*communicator.links] if self._do_all_wait else _in_line(loop)[:1]
            is_followed = waiting and _in_line(loop) and _has_one_copy_of_values(loop)
            if is_followed and (changes := loop.script.main_values.report_task(ends_step=ends_step)):
                communicator.send_note(_in_line(loop)[0], VALUES_TAG, reached + json.dumps(changes).encode())
        if waiting:
            self._announcer.announce(communicator, waiting, REACHED_TAG, reached)

    def before_update(self) -> None:
        """Mark the main worker's rank-0-only work so far as done, as batches or an optimizer's step follow.

        A replacement of the main worker can't repeat what follows before it joins, so its copy of the state is
        outdated.
        """
        self.end_tasks()
        leader.forget_state()
        as_successor.is_main = False

    def meetings(self, membership: InterimMembership) -> PostTrainingCollectives:
        """Return the `PostTrainingCollectives` since the last training: gathers, and barriers that do wait."""
        if self._meetings is None or self._meetings.membership is not membership:
            self._meetings = PostTrainingCollectives(membership, meanwhile=partial(self._on_meeting, membership))
        return self._meetings

    def _on_meeting(self, membership: InterimMembership) -> None:
        """Release the workers that wait for the main worker, as it now waits for them in a barrier or gather."""
        route = _route_after(membership)
        if route.main_id == membership.client.worker_id:
            section = self._section_after(membership)
            self._announcer.announce(membership.communicator, [*membership.communicator.links], REACHED_TAG, section)
        relay(membership.communicator, route)

    def _section_after(self, membership: InterimMembership) -> bytes:
        """Return the encoded section of the script that this worker is in after a training.

        Each barrier or gather of all workers begins a new section.
        """
        return SECTION.pack(membership.training_index, 0, self.meetings(membership).count)

    def working_alone(self) -> AbstractContextManager[None]:
        """Let this worker act without the others in this context: it counts no barriers, and waits for nobody."""
        return assigned(self, is_alone=True)

    def _loop(self) -> CheckedLoop | None:
        """Return the loop of the present training; None outside of a training."""
        loop = self.last_loop()
        return None if loop is None or loop.member.has_finished else loop

    def _is_main_thread_of_worker(self) -> bool:
        is_child = os.getpid() != self._pid and not is_worker_itself()  # the copy of a spare is a worker itself
        return not is_child and threading.current_thread() is threading.main_thread()

    def _position(self) -> bytes | None:
        """Return this worker's progress in the script, as bytes that compare in order across workers.

        It consists of the synchronizations of all workers so far (the section), and the non-blocking barriers since.
        Returns None where workers don't run the same lines: in a batch, in a new worker, in another thread.
        """
        if self.is_alone or not self._is_main_thread_of_worker():
            return None
        membership = interim_membership()
        loop = self._loop()
        if membership is not None and membership.has_state:
            section = self._section_after(membership)
        elif loop is not None and loop.is_between_batches and not (loop.is_catching_up or loop.member.has_left):
            section = SECTION.pack(loop.member.training_index, loop.workers.agreements, 0)
        else:
            return None
        if section != self._section:
            self._section = section
            self._barriers_passed = 0
        return section + BARRIERS.pack(self._barriers_passed)

    # -- waiting for the main worker -----------------------------------------------------------------------------

    def _wait_in_training(self, loop: CheckedLoop, position: bytes) -> None:
        """Wait until the main worker has passed a `position` in the script, or has failed and this worker takes over.

        Meanwhile this worker takes part in collective calls that the main worker begins, such as gathering weights.
        """
        while not loop.is_main:
            try:
                task = self._await_answer(loop, position)
            except PeerLost:
                if loop.engine.abandon_step():  # it will be repeated, and the question with it
                    return
                self._before_recovery = loop.workers.agreements, self.workers_at_this_place(loop)
                loop.workers.recover()
                continue
            if task is None:
                return
            self._take_part(loop, task, task.assist)
            self._assisted.append(task.number)
            position = self._last_claim_position = self._position() or b""
            if not position:  # the step is abandoned
                return

    def workers_at_this_place(self, loop: CheckedLoop) -> int:
        """Return the number of workers, as every one of them knows it at this place in the script.

        One that has waited for the main worker may know of a failure of which the others learn only at a later place.
        """
        agreements, before = self._before_recovery
        present = len(loop.workers.ids)
        return before if agreements == loop.workers.agreements and present > 1 else present

    def _await_answer(self, loop: CheckedLoop, position: bytes) -> JointTask | None:
        """Wait until the main worker has passed a `position` in the script, or begins a collective call there.

        Returns that call, or None. Raises PeerLost.
        """
        communicator = loop.member.communicator
        wait = Wait(communicator, position)
        route = _route_in(loop) if self._do_all_wait else Route(loop.status.main_id, upstream=loop.status.main_id)
        communicator.wait(
            partial(wait.is_answered, route),
            timeout_s=PATIENCE_SHARE * communicator.timeout_s,
            what=lambda: "what the main process does alone",
            needs=lambda: [wait.asked],
        )
        return None if (number := wait.joint_task()) is None else _joint_tasks.get(number)

    def _wait_after_training(self, membership: InterimMembership, position: bytes) -> None:
        """Wait after a training until the acting main worker is past a `position`, or this one takes over.

        No view is entered until the next training, so each worker finds the one that leads by itself.
        """
        communicator = membership.communicator
        client = membership.client
        deadline = Deadline(PATIENCE_SHARE * communicator.timeout_s)
        wait = Wait(communicator, position)
        for candidate_id in membership.successors:
            if candidate_id == client.worker_id:
                self._leads_after_training = membership.training_index
                return
            while not (is_answered := wait.is_answered(_route_after(membership))):
                if not client.newest_view.member(candidate_id):
                    break
                self.meetings(membership).release_neighbours()
                if client.newest_view.successor is not None:  # the job must not end before it has
                    deadline = Deadline(deadline.timeout_s)
                    make_room_if_chosen(client, is_last=False, at_once=True)
                has_next_training_begun = communicator.inbox.newest_peer_epoch > communicator.epoch
                if deadline.passed() or client.is_leaving or has_next_training_begun:
                    return
                try:
                    communicator.poll(POLL_MAX_S)
                except PeerLost:
                    continue
                except ElasWaveError:  # the job is over for this worker, and its launcher tells why
                    return
            if is_answered or _has_finished(client.newest_view, candidate_id):
                return

    def _on_wait(self, communicator: Communicator) -> None:
        """Release the workers that wait for this one whenever it blocks in communication, to avoid a deadlock.

        Workers that are one synchronization ahead go on waiting.
        """
        loop = self._loop()
        if loop is None:
            self._announcer.release(communicator, before=None)
            return
        member = loop.member
        self._announcer.release(
            communicator, before=SECTION.pack(member.training_index, loop.workers.agreements + 1, 0)
        )
        if loop.workers.has_state:
            relay(communicator, _route_in(loop))
        if member.views.is_recovered:
            make_room_if_chosen(member.client, is_last=member.liveness.is_last, at_once=loop.engine.has_whole_state)


def _in_line(loop: CheckedLoop) -> list[str]:
    """Return those of the first two workers that aren't the main one. The first of them would take over."""
    return [worker_id for worker_id in loop.workers.ids[:2] if worker_id != loop.status.main_id]


def _has_one_copy_of_values(loop: CheckedLoop) -> bool:
    """Return whether only `MainValues` carries the main worker's variables; a rank's replacement repeats its lines."""
    return not (loop.ranks.are_several or loop.ranks.sharded.size)


def _is_next_in_line(loop: CheckedLoop) -> bool:
    """Return whether this worker would take over from the main one, and may wait for it.

    Nobody waits where the main worker may block in a collective of torch's, and so can't release it.
    """
    return _in_line(loop)[:1] == [loop.workers.own_id] and loop.engine.computes_alone and not has_process_group()


def _route_in(loop: CheckedLoop) -> Route:
    return route_to(loop.status.main_id, loop.workers.own_id, loop.workers.ids)


def _route_after(membership: InterimMembership) -> Route:
    """Return this worker's route for asking how far the main worker is, between trainings.

    The main worker is then the first in the order of succession that is still there.
    """
    gone = membership.gone()
    main_id = next(worker_id for worker_id in membership.successors if worker_id and worker_id not in gone)
    return route_to(main_id, membership.client.worker_id, membership.worker_ids, gone)


def _has_finished(view: View, worker_id: str) -> bool:
    """Return whether a worker has come to the end of its script."""
    return view.finished and worker_id in view.departed


main_tasks = MainTasks()
