"""How the main worker's successor takes over at the very place where that has failed; see `launch/worker/successor.py`.

Until it has joined, the first survivor leads the job, but is not told `is_main`: it lacks what the script's setup has
opened. At the first place where the main worker is needed, it writes down its state, and waits. The successor replays
the script up to that place, loads the state, and is the main worker from there on. It has no share in the batches yet,
so it gets the state again after each step of an optimizer. Before the next step all wait, and it joins as a new worker.

So all that the main worker does alone is done at least once, with the values that the script had there.
"""

import atexit
import os
import sys
from collections import Counter
from contextlib import suppress
from typing import Any

from elaswave.base.log import Notices, worker_log
from elaswave.core.member import Member
from elaswave.core.waiting import POLL_S, poll_peers, wait_alone
from elaswave.errors import ConfigError, Differs, Fenced, PeerLost
from elaswave.launch import write_sandbox
from elaswave.launch.worker import successor
from elaswave.launch.worker.node_client import NodeClient
from elaswave.script.assigned import assigned
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.main_worker.handover import Answer, Handover, Request, ScriptPosition, SuccessorRole
from elaswave.script.replay.replay import Replay

WAITING = (
    "the others wait for a new main worker to run the script from its first line, as its setup asks which process "
    "is the main one; see docs/replacements.md#the-main-worker"
)
JOIN = Request(journal=None, events=None, state="", point=None)
MISSED = "has not come to the place of the script at which the others wait for a main worker"


class ScriptPositionCounter:
    """Names the places that the script passes, alike in a worker and in a replay."""

    def __init__(self) -> None:
        self._place = -1, -1
        self._times = Counter[str]()

    def pass_site(self, replay: Replay, site: str) -> ScriptPosition:
        """Count that the script passes a call site, and return a name for this visit that a replay gives it, too."""
        if (place := replay.place) != self._place:
            self._place = place
            self._times.clear()
        self._times[site] += 1
        return ScriptPosition(*place, site, self._times[site])


class Leader:
    """The side of the survivor that leads while there is no main worker.

    Attributes:
        has_successor_ended: the successor has run the rest of the script, so nothing is left to do for a main worker.
    """

    def __init__(self) -> None:
        """Prepare a surviving worker to hand its state to the replacement of a failed main worker."""
        self.has_successor_ended = False
        self._handover: Handover | None = None
        self._state: tuple[str, ScriptPosition] | None = (
            None  # the file and point of the state sent, while that is valid
        )
        self._answered: tuple[tuple[int, int, bool], Answer] | None = None  # the last answer's place, and that answer
        self._has_invited = False
        self._is_busy = False
        self._notices = Notices()

    def forget_state(self) -> None:
        """Forget the state that the successor has got, as what follows changes it in a way that it can't repeat."""
        self._state = None
        self._answered = None

    def hand_over(self, loop: LoopCore, point: ScriptPosition) -> Answer | None:
        """Send this survivor's state to the failed main worker's replacement, and wait while that runs main-only code.

        Returns the replacement's answer, or None if it can't take over here.
        """
        handover = self._open(loop.member)
        if handover is None or self._is_busy or not _can_hand_over(loop):
            return None
        section = *loop.replay.place, loop.member.has_finished  # the successor runs on until it needs the next event
        if self._answered is not None and self._answered[0] == section:
            return self._answered[1]
        self._has_invited = False
        try:
            with assigned(self, _is_busy=True):  # the hooks of a state may ask for the main worker
                with loop.replay.unrecorded():
                    self._state = self._state or (handover.write(_state_of(loop)), point)
                name = handover.send(Request(*loop.replay.lend(has_ended=loop.member.has_finished), *self._state))
        except (OSError, RuntimeError, ConfigError) as error:
            worker_log.warning(f"the state can't be written for the main worker's successor: {error}")
            return None
        if (answer := self._wait(loop, handover, name)) is not None:
            self._answered = section, answer
            if answer.has_ended:
                self.has_successor_ended = True
                self.close()
        return answer

    def invite(self, member: Member) -> None:
        """Ask the failed main worker's replacement to join, while all workers wait between two steps."""
        if (handover := self._open(member)) is not None and not self._has_invited:
            self.forget_state()
            with suppress(OSError, RuntimeError):  # such as a full disk; this is called again
                handover.send(JOIN)
                self._has_invited = True

    def close(self) -> None:
        """Remove the handover's folder, as the job has a main worker again."""
        if self._handover is not None:
            self._handover.remove()
            self._handover = None
            self._has_invited = False
            self.forget_state()

    def _open(self, member: Member) -> Handover | None:
        """Return the folder through which this worker talks to the main worker's successor; None if there is none.

        The user is told once that the job waits for that successor.
        """
        view = member.client.newest_view
        if view.successor is not None and self._notices.claim(view.main):
            worker_log.info(WAITING)
        handover = Handover.of(view, member.run_folder)
        if handover is not None and handover != self._handover:
            self.close()
            self._handover = handover
        return handover

    def _wait(self, loop: LoopCore, handover: Handover, name: str) -> Answer | None:
        """Wait for the successor's answer to a request, and return None if no successor is coming any more.

        This has no time limit: the successor's node ends one that takes longer than `start_timeout_s`, and the view
        tells.
        """
        member = loop.member

        def is_over() -> bool:
            return member.client.newest_view.successor is None or handover.answer_to(name) is not None

        def pause() -> None:
            try:
                poll_peers(member)
            except PeerLost:
                if not member.has_finished:
                    loop.workers.recover()

        wait_alone(member, is_over, pause)
        return handover.answer_to(name)


def _can_hand_over(loop: LoopCore) -> bool:
    """Return whether the failed main worker's replacement can take over at this place of the script.

    It can't repeat code in which workers exchange shards. Nor can it start while its device is in use.
    """
    view = loop.member.client.newest_view
    assert view.successor is not None
    gets_device = view.member(view.successor.replaces) is None or loop.engine.has_whole_state
    is_repeatable = loop.member.has_finished or (loop.engine.computes_alone and gets_device)
    return is_repeatable and loop.replay.is_recorded and not loop.engine.ends_unsharded


def _state_of(loop: LoopCore) -> dict[str, Any]:
    """Return what the main worker's successor needs to take over in the midst of a step.

    That is the script's variables and tracker runs, and for an unsharded model the kept objects and the gradients.
    """
    kept = loop.kept
    state = {"values": loop.script.stored(is_in_step=True), "main": loop.script.main_values.state()}
    if loop.engine.computes_alone:
        gradients = [parameter.grad for parameter in kept.parameters()]
        state |= {"beside": kept.extra_state(), "kept": kept.states(), "gradients": gradients}
    return state | {"trackers": loop.reports.trackers.run_ids}


class Successor(SuccessorRole):
    """The side of the successor, until it has joined.

    Attributes:
        result: the result of the `job.on_main` in which the successor waits for the others.
    """

    def __init__(self) -> None:
        """Prepare a failed main worker's replacement to get a survivor's state, and to run the main-only code."""
        self._handover: Handover | None = None
        self._name = ""  # of the last request
        self._request = Request(None, "", "", None)
        self._loaded_state = ""
        self.result: list[Any] | None = None
        self._has_joined = False
        self._pid = 0

    def is_on_its_way(self) -> bool:
        """Return whether this process is a successor of the main worker that has not joined yet."""
        return not self._has_joined and successor.is_successor()

    def get_events(self, member: Member, replay: Replay) -> bool:
        """Wait, as the main worker's replacement, for more events from the survivor's journal (replay log).

        This is called once the script has used the known events. Returns False if it is time to join the job.
        """
        client = member.client
        if not self.is_on_its_way() or not isinstance(client, NodeClient) or self._request.events is None:
            return False
        if self._loaded_state != self._request.state:
            raise Differs(MISSED) if replay.num_skipped else Fenced(f"the successor {MISSED}")
        self._answer(has_ended=False)
        self._name, self._request = self._next_request(member, client)
        if self._request.events is not None:
            replay.borrow(self._request.journal, self._request.events)
        return self._request.events is not None

    def _next_request(self, member: Member, client: NodeClient) -> tuple[str, Request]:
        """Wait for the survivor's next request and return it with its name, or `JOIN` if there is no handover.

        The node ends a successor that waits for longer than `start_timeout_s` without having taken over.
        """
        news = None
        while True:
            if client.succession is not news and (news := client.succession) is not None:
                view = news.view
                if view is None or view.successor is None or view.successor.node_id != client.node_id:
                    return "", JOIN
                self._handover = Handover.of(view, member.run_folder)
                if self._handover is None:
                    return "", JOIN
            if self._handover is not None and (received := self._handover.receive(self._name)) is not None:
                return received
            member.communicator.poll(POLL_S)

    def wait_for_state(self, replay: Replay) -> None:
        """Wait after an optimizer's step until the survivor has come here, too, and has written its state.

        This process has stepped without the real gradients.
        """
        while self.has_taken_over and self._loaded_state == self._request.state and replay.is_at_pending:
            replay.wait_for_more()

    def pass_point(self, loop: LoopCore, point: ScriptPosition) -> None:
        """Load the survivor's state and become the main worker, if the replay has reached the place where it was saved.

        The process then leaves the write sandbox, so that its files and logs are real.
        """
        if point != self._request.point or self._request.state == self._loaded_state or self._handover is None:
            return
        self._loaded_state = self._request.state
        with loop.replay.unrecorded():
            self._load(loop, self._handover.read(self._request.state))
        loop.replay.numbers.give(None)
        loop.replay.shortcuts.end()
        self._pid = os.getpid()
        self.is_main = True
        self.has_taken_over = True
        write_sandbox.end()
        loop.adapter.after_handover()

    def _load(self, loop: LoopCore, state: dict[str, Any]) -> None:
        """Load the survivor's state from `_state_of`: kept objects, gradients, variables and tracker runs."""
        if "kept" in state:
            loop.kept.load_extra_state(state["beside"])
            loop.kept.load(state["kept"])
            for parameter, gradient in zip(loop.kept.parameters(), state["gradients"], strict=True):
                parameter.grad = None if gradient is None else gradient.to(parameter.device)
        loop.script.take_over(state["values"])
        loop.reports.trackers.resume(state["trackers"], logs=True)
        if not self.has_taken_over:
            loop.script.main_values.load(state["main"])

    def _answer(self, *, has_ended: bool) -> None:
        """Tell the waiting survivor that this successor has come as far as it can, or `has_ended` the script."""
        if self._handover is not None and self._name:
            self._handover.answer(self._name, Answer(self.result, has_ended))

    def note_joined(self) -> None:
        """End the successor's special role once it has joined the job, and ask for a successor of its own."""
        if self.is_on_its_way():
            self._has_joined = True
            self.is_main = False
            self.has_taken_over = False
            successor.request_successor()

    def tell_of_end(self) -> None:
        """Tell the survivor at exit that the successor has run the script to its end.

        This runs after the script's handlers, which close its logs, as the job may end once the survivor has heard it.
        """
        # Python sets `sys.last_exc` after an uncaught exception.
        if self.is_main and self._pid == os.getpid() and not hasattr(sys, "last_exc"):
            self._answer(has_ended=True)


points = ScriptPositionCounter()
leader = Leader()
as_successor = Successor()
atexit.register(as_successor.tell_of_end)
atexit.register(leader.close)
