"""Runs the body of a script's loop to its end for every committed step, and so the code after that loop."""

import atexit
import math
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from types import TracebackType
from typing import IO, Any, Self

import torch

from elaswave.base import omissions
from elaswave.communicator.reports import Summary, exchange, gather_json
from elaswave.core import ending
from elaswave.core.loop_body import LoopBody, Writes
from elaswave.core.main_worker import restart_with_main_worker, try_restart
from elaswave.core.member import Member
from elaswave.core.recovery import recover
from elaswave.core.shared_reads import read_once
from elaswave.core.step import change_members, exchange_reports
from elaswave.core.views import Recovery
from elaswave.core.waiting import ReplacementWait, poll_peers, poll_views, show_progress, wait_alone
from elaswave.core.wrong_results import note_left_out
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.attempt import Attempt
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.engines.pipeline_script import trainings
from elaswave.engines.pipeline_script.progress import NEW, Progress, choose_source, owes_main_work, why_restart
from elaswave.engines.pipeline_script.requests import Requests
from elaswave.engines.pipeline_script.variables import Place, Variables
from elaswave.engines.pipeline_script.weights import ScriptWeights
from elaswave.errors import ConfigError, LaunchError, PeerLost
from elaswave.launch import mailbox
from elaswave.launch.mailbox import MainWork
from elaswave.launch.worker import successor
from elaswave.launch.worker.node_client import NodeClient
from elaswave.run.event_reading import as_number
from elaswave.run.events import Kind, as_fields
from elaswave.script.variables.losses import ALL, LACKED, Loss, refuse
from elaswave.script.variables.main_values import for_checkpoint
from elaswave.script.variables.objects import attributes_of, set_attribute
from elaswave.state import states
from elaswave.state.checkpoint import saved_values

Logged = list[tuple[int, dict[str, float]]]  # steps, each with numbers that a script has logged for it
VARIABLES_FILE = "variables.pt"  # in a checkpoint
NOT_STORED = "the checkpoint lacks the script's own variables, so a resume from it needs elasticity.may_lose"
NOT_READ = "the script's own variables can't be read from the checkpoint"
LOST = Loss("all workers that had the script's own variables ({}) have failed", "Resume from an earlier checkpoint")
STORED_ANSWER = (
    "the new main worker has repeated step {step}, and may have left its work out: ask for job.is_main again after "
    "the optimizer's step()"
)
NOT_CARRIED = "the script has written into its weights, and that is only carried with its variables; leave this out"
OTHER_THREAD = "only the thread of the loop can fetch them from other workers; give others a state_dict() or a copy"
OTHERS_GONE = (
    "other workers have parts of that state, and have left the job or failed; read it in the loop's last step, or "
    "after the loop inside the job's `with` block, or take it from a checkpoint"
)


def main_id(member: Member) -> str:
    """Return the id of the main worker; it is no member while its successor is on the way."""
    view = member.entered_view
    return view.main or view.members[0].worker_id


def _main_values_for(state: dict[str, Any], source: Progress) -> dict[str, Any]:
    """Return a `MainValues.state` for a process that also gets the variables of the worker `source`.

    If that was the main worker, its variables have these values, so none is marked as still to be set.
    """
    return state | {"paths": []} if state and source.was_main else state


def _first_logged(by_member: list[Logged]) -> Logged:
    """Merge what members have logged; of several numbers with one name and step, that of the lowest rank counts."""
    merged = dict[int, dict[str, float]]()
    for step, values in chain.from_iterable(by_member):
        merged[step] = values | merged.get(step, {})
    return sorted(merged.items())


class ScriptEnd(LoopBody):
    """Lets a script read the sharded state. The job fails if its main worker dies between its end and the script's."""

    _requests: Requests
    _weights: ScriptWeights

    def __init__(self, member: Member) -> None:
        assert isinstance(member.engine, PipelineEngine)
        self._member = member
        self._engine = member.engine
        self._is_job_open = False  # after the training
        self._has_left_loop = False
        self._thread = os.getpid(), threading.get_ident()

    @property
    def _model(self) -> ModelHandle:
        assert isinstance(self._engine.model_handle, ModelHandle)
        return self._engine.model_handle

    def begin(self) -> None:
        self._engine.parts.follow_script()
        self._requests = Requests(self._engine)
        self._weights = ScriptWeights(self._engine, self._model, self._requests.entries)
        self._model.set_watch(self._weights)

    def make_attempt(self) -> Attempt:
        self._weights.resume()
        return Attempt(self._engine)

    def reach_update(self) -> None:
        if self._weights.writes.present:
            raise ConfigError("elasticity.script_state", "off", NOT_CARRIED)

    def end(self, *, has_left: bool = False) -> None:
        self._weights.pause()

    def end_loop(self) -> None:
        self._has_left_loop = True
        if self._engine.state.has_layout and not self._member.has_finished:
            self._weights.arm()

    def gather(self, kinds: Sequence[str], index: int | None = None) -> dict[str, list[torch.Tensor]]:
        member = self._member
        if member.size > 1 and self._thread != (os.getpid(), threading.get_ident()):
            raise ConfigError("model", "weights", OTHER_THREAD)
        if not (member.has_finished or self._has_left_loop):
            return self._requests.gather(kinds, index)
        if self._is_job_open or member.size == 1:
            with suppress(PeerLost):
                return self._requests.gather(kinds, index)
        raise ConfigError("model", "its weights or its optimizer's state", OTHERS_GONE)

    def writes(self, *, to_save: bool = False) -> Writes | None:
        return None if to_save else self._weights.writes.present

    def agreement(self) -> int:
        return self._weights.agreement()

    def await_readers(self) -> None:
        self._member.world().barrier()

    def _tell_launcher(self, work: MainWork) -> None:
        """Tell the launcher what this worker's death would leave undone from now on, if it is the main one."""
        is_main = main_id(self._member) == self._member.client.worker_id
        mailbox.post(mailbox.Topic.MAIN_WORK, work if is_main else MainWork.NONE)
        atexit.register(mailbox.post, mailbox.Topic.MAIN_WORK, MainWork.NONE)

    def end_training(self) -> bool:
        self._tell_launcher(MainWork.UNREPEATABLE)
        return True


class ScriptBody(ScriptEnd):
    """One worker's account of the bodies that its script has run."""

    _variables: Variables

    def __init__(self, engine: PipelineEngine, given: Iterable[object]) -> None:
        """`given` are the script's objects that belong to the job, such as its model and its data."""
        super().__init__(engine.member)
        self._given = [*given]
        self._progress = Progress()
        self._recovery: Recovery | None = None  # the last one after which the workers have compared their progress
        self._wait_for_main = ReplacementWait(engine.member, engine.member.world)
        self._attempt: ScriptAttempt | None = None  # that whose body is running
        self._due_save: Callable[[], None] | None = None
        self._earlier_of_main = dict[str, Any]()  # the main worker's values before the body that has left the loop
        self._logged = Logged()  # since the last meeting
        self._may_change_members = False
        self._has_ended = False  # the training
        self._outcome: trainings.Outcome | None = None
        self._left_out = ""  # why some code of the main worker has not run

    def begin(self) -> None:
        super().begin()
        layers = chain.from_iterable(self._engine.parts.layers.script_modules.originals.values())
        self._variables = Variables(self._member, [*self._given, *layers])

    def _note(self, **progress: Any) -> None:
        self._progress = self._progress._replace(**progress)

    @property
    def _is_main(self) -> bool:
        return not self._member.main_role.is_lacking and main_id(self._member) == self._member.client.worker_id

    # -- a body ------------------------------------------------------------------------------------------------

    def make_attempt(self) -> Attempt:
        self._variables.of_main.begin_step()
        self._variables.begin_body()
        self.is_repeating = self.is_before_update = self.is_owed
        self._attempt = attempt = ScriptAttempt(self._engine, is_repeated=self.is_repeating)
        self._weights.resume()
        return attempt

    @property
    def is_owed(self) -> bool:
        return self._progress.done < self._member.step and not (self._progress.left_in or self._has_ended)

    def reach_update(self) -> None:
        step = self._member.step
        if self._attempt is not None and self._attempt.is_cut:
            return
        if self.is_before_update:
            self.is_before_update = False
            self._weights.go_back(is_body_done=False)  # the step has been trained with these writes
            self._variables.go_forward((step, Place.UPDATE))
            self._take_over_as_main()
        self._variables.take((step if self.is_repeating else step + 1, Place.UPDATE))

    def note_logged(self, step: int, values: Mapping[str, Any]) -> None:
        self._logged.append((step, {name: value for name, value in values.items() if as_number(value) is not None}))

    def gather(self, kinds: Sequence[str], index: int | None = None) -> dict[str, list[torch.Tensor]]:
        """Gather state; outside of `with attempt:`, recover from a failure in here, and repeat the body later."""
        while True:
            try:
                return super().gather(kinds, index)
            except PeerLost:
                if (attempt := self._attempt) is None or attempt.is_open:
                    raise
            attempt.is_cut = self.is_repeating = True  # so that the rest of this body trains nothing
            with self._weights.paused():
                recover(self._member)

    def writes(self, *, to_save: bool = False) -> Writes | None:
        if not to_save:
            return super().writes()
        return self._weights.writes.after_body if self._is_settled else None

    def await_readers(self) -> None:
        """Do nothing, as all have met after their bodies."""

    def answer_is_main(self, is_done: Callable[[], bool] | None = None) -> bool | None:
        """Return whether the script is told that this is the main worker.

        In a repeated body, the answer is no until the update: the last main worker has come that far, with the weights
        of the step before. It is also no after a block that was cut short, as that body runs again.
        """
        if self._progress.done == NEW:
            return None
        if self._has_ended:
            self._outcome = self._outcome and replace(self._outcome, has_main_code=True)
            patience_s = self._member.config.elasticity.collective_timeout_s / 2
            self._await_main(0.0 if self._progress.has_passed_main else patience_s, is_done or (lambda: False))
        elif (attempt := self._attempt) is not None:
            attempt.lacks_answer = self.is_before_update and self._is_main and not self._progress.was_main
            if self.is_before_update or attempt.is_cut:
                return False
            self._variables.of_main.note_question(is_main=self._is_main)
        return self._is_main

    def end(self, *, has_left: bool = False) -> None:
        super().end()
        attempt = self._attempt
        self._attempt = None
        self.is_repeating = self.is_before_update = False
        if attempt is None:
            return
        self._variables.note_counts()
        step = self._member.step
        if has_left:
            self._note(left_in=attempt.step, has_left_cut=attempt.is_cut)
        if attempt.step == step and not attempt.is_cut:
            self._note(done=step, done_as_main=step if self._is_main else NEW)
            self._may_change_members = not (attempt.is_repeated or has_left)
            self._weights.writes.end_body()
            self._variables.end_body(step)
        elif has_left and not attempt.is_cut:
            self._variables.take((step, Place.EXIT))
        if attempt.lacks_answer:
            note_left_out(STORED_ANSWER.format(step=step))

    # -- between two bodies ------------------------------------------------------------------------------------

    def save_when_settled(self, save: Callable[[], None]) -> None:
        self._due_save = save

    def settle(self) -> bool:
        member = self._member
        try:
            if member.last_recovery is not self._recovery and not self._follow_recovery():
                return False
            if not self.is_owed and self._progress.met < member.step:
                self._meet()
        except PeerLost:
            recover(member)
            return False
        may_change_members = self._may_change_members
        self._may_change_members = False
        return not (may_change_members and change_members(member))

    def _meet(self) -> None:
        """Wait until all have finished the last step's body, and learn what they have set and logged. Collective."""
        member = self._member
        of_main = self._variables.of_main
        writes = self._weights.writes
        if self._progress.left_in == member.step:
            self._earlier_of_main = _main_values_for(of_main.state(), self._progress)
        rows, summaries = exchange(
            member.world(), [self._variables.report(), writes.report()], logged=Summary(self._logged, _first_logged)
        )
        reports, written = zip(*rows, strict=True)
        main = member.world().members.index(main_id(member))
        writes.agree(written, main)
        self._logged = []
        for step, values in summaries["logged"]:
            member.recorder.track(Kind.METRICS, step=step, **as_fields(values))
        self._variables.learn(reports, main)
        self._note(met=member.step)
        if self._due_save is not None:
            self._due_save()
            self._due_save = None
        self._variables.review(reports)

    # -- after a recovery --------------------------------------------------------------------------------------

    def _follow_recovery(self) -> bool:
        """Agree on who repeats the last step's body; return False if members may have changed again. Collective."""
        member = self._member
        step = member.step
        successor.setup.is_running = self._may_change_members = False
        self._due_save = None  # new workers don't know of it; the next step is saved in its place
        workers = self._share_progress()
        if member.main_role.is_lacking:
            restart_with_main_worker(member)
            return False
        if main_id(member) not in member.world().members:
            self._await_successor()
            return False
        self._wait_for_main.end()
        main = workers[member.world().members.index(main_id(member))]
        met = max(worker.met for worker in workers)
        if not self._left_out and (why := why_restart(workers, main, met, step)):
            try_restart(member, why)
            self._left_out = f"{why}. The job could not restart from its last step, so that work is left out"
        self._prepare_next_body(must_repeat=self._is_main and owes_main_work(main, met, step))
        self._recovery = member.last_recovery
        show_progress(member)  # the script's code follows, which may take long
        return True

    def _await_successor(self) -> None:
        """Let a worker make room for the successor of a main worker whose node is gone. Collective."""
        member = self._member
        exchange_reports(member, member.world(), [])
        if not change_members(member):
            review = self._wait_for_main.review("the main worker is gone")
            member.main_role.review_wait(is_in_vain=bool(review.why_over))
            poll_peers(member)

    def _share_progress(self) -> list[Progress]:
        """Give new workers the variables, and return how far each worker's script was before that. Collective."""
        member = self._member
        world = member.world()
        self._progress = self._progress.limited_to(member.step)
        if (self._progress.done, Place.END) not in self._variables:
            self._note(done=NEW)
        workers = [Progress(*row) for row in gather_json(world, self._progress)]
        source = choose_source(workers)
        if source is None:
            self._begin_without_survivors()
            return [self._progress] * world.size
        newcomers = [index for index, worker in enumerate(workers) if worker.done == NEW]
        if newcomers or any(worker.met < workers[source].met for worker in workers):
            self._copy_from(source, workers[source], newcomers)
        return workers

    def _copy_from(self, source: int, progress: Progress, newcomers: list[int]) -> None:
        """Give new workers all that the script of `source` has, and others the meeting they have missed. Collective."""
        member = self._member
        world = member.world()
        variables = self._variables
        last_point = member.step, Place.EXIT if progress.done == member.step else Place.UPDATE
        message = None
        if world.rank == source:
            main_values = variables.of_main.state(), self._earlier_of_main
            of_step = member.loss, self._engine.parts.loss.state(), self._weights.writes.state()
            message = variables.points_up_to(last_point), *main_values, self._held_attempts(), *of_step
        points, of_main, earlier_of_main, attempts, loss, loss_gradients, writes = states.broadcast(
            world, message, source
        )
        member.set_loss(loss)
        if world.rank in newcomers or self._progress.met < progress.met:
            self._weights.writes.load(writes)
        variables.pass_on(world, source, newcomers, [(step, place) for step, place in points] if newcomers else [])
        if world.rank in newcomers:
            variables.of_main.load(_main_values_for(of_main, progress))
            self._engine.parts.loss.load(loss_gradients)
            self._earlier_of_main = earlier_of_main
            self._note(done=progress.done)
            is_past_loop = not (self._is_main and progress.met < member.step)
            self._note(left_in=progress.left_in * is_past_loop)
            self._set_attempts(attempts)
        elif self._progress.met < progress.met:
            variables.of_main.load(of_main)
        self._note(met=progress.met)

    def _held_attempts(self) -> list[tuple[str, str, int]]:
        """Return the root, the name and the step of each variable that holds an attempt."""
        held = (
            (root, *item) for root, holder in self._variables.roots.items() for item in attributes_of(holder).items()
        )
        return [(root, name, value.step) for root, name, value in held if issubclass(type(value), Attempt)]

    def _set_attempts(self, attempts: Iterable[tuple[str, str, int]]) -> None:
        """Set another worker's `_held_attempts`, as the code after the loop may read the last attempt."""
        for root, name, step in attempts:
            attempt = Attempt(self._engine)
            attempt.step = step
            set_attribute(self._variables.roots[root], name, attempt)

    def _prepare_next_body(self, *, must_repeat: bool) -> None:
        """Set the variables to those with which this worker's next body begins, unless it is past its loop."""
        member = self._member
        variables = self._variables
        if self._progress.left_in or self._has_ended:
            member.end_at_this_step()
        else:
            if must_repeat and (member.step - 1, Place.END) in variables:
                self._note(done=member.step - 1)
            variables.go_back((self._progress.done, Place.END))
            self._weights.go_back(is_body_done=self._progress.done == member.step)
        if self.is_owed:
            self._note(was_main=self._progress.was_main and self._is_main)  # it takes over at the update
            return
        self._take_over_as_main()
        if not (self._progress.left_in or self._has_ended):
            variables.take((member.step, Place.END))

    def _take_over_as_main(self) -> None:
        """Set the last main worker's own values if this worker follows it; a snapshot must then be taken anew."""
        if self._is_main and not self._progress.was_main:
            self._variables.of_main.note_question(is_main=True)
        self._note(was_main=self._is_main)

    # -- checkpoints -------------------------------------------------------------------------------------------

    @property
    def _is_settled(self) -> bool:
        """Whether a run that resumes from the last step would go on behind its body."""
        return self._progress.met == self._member.step != self._progress.left_in

    def files(self) -> Mapping[str, Callable[[IO[bytes]], object]]:
        """Return the file with the variables. A resumed run repeats a body that was unfinished, or has left the loop.

        So a script that has stopped early decides anew, from the same values.
        """
        step = self._member.step
        has_met = self._progress.met == step
        is_settled = self._is_settled
        points = [(step, Place.END)] if is_settled else [(step - 1, Place.END), (step, Place.UPDATE)]
        with omissions.tolerated(NOT_STORED), self._weights.paused(changes_weights=False):
            snapshots = self._variables.stored([(step, int(place)) for step, place in points])
            of_main = self._earlier_of_main
            if is_settled or not has_met:
                of_main = _main_values_for(self._variables.of_main.state(), self._progress)
            state: dict[str, Any] = {
                "snapshots": snapshots,
                "loss": self._member.loss,
                "of_main": for_checkpoint(of_main),
            }
            state["loss_gradients"] = self._engine.parts.loss.state()
            return {VARIABLES_FILE: saved_values.saver(state)}
        return {VARIABLES_FILE: saved_values.saver(None)}

    def _begin_without_survivors(self) -> None:
        """Begin with the variables of the checkpoint that the job resumes from, if it has any. Collective."""
        member = self._member
        world = member.world()
        step = member.step
        state = read_once(world, self._read_variables)
        if state is None or (member.has_committed_step and step != member.checkpoints.origin_step):
            refuse(LACKED if state is None else LOST, [ALL], member.config.elasticity.may_lose)
        if state:
            self._variables.restore(state["snapshots"], tells=world.rank == 0)
            self._variables.of_main.load(state["of_main"])
            member.set_loss(state["loss"])
            self._engine.parts.loss.load(state.get("loss_gradients", ()))
            step -= (step, Place.END) not in self._variables
        else:
            self._variables.take((step, Place.END))
        self._note(done=step, met=step)

    def _read_variables(self) -> dict[str, Any] | None:
        """Return what `files` has stored, or None if that has failed; empty for a config or an earlier release."""
        checkpoints = self._member.checkpoints
        with omissions.tolerated(NOT_READ):
            if checkpoints.origin_step == self._member.step and (origin := checkpoints.origin) is not None:
                with suppress(FileNotFoundError), (origin / VARIABLES_FILE).open("rb") as file:
                    return saved_values.restored(torch.load(file, weights_only=True))
            return {}
        return None

    # -- after the loop ----------------------------------------------------------------------------------------

    def end_training(self) -> bool:
        client = self._member.client
        self._has_ended = True
        if isinstance(client, NodeClient) and self._member.is_in_with_block:
            self._is_job_open = True
            client.report_training_ended()
            with omissions.tolerated(trainings.NOT_WRITTEN):
                self._outcome = trainings.outcome_of(self._member, self._model, self._script_at_end())
        elif self._left_out:
            note_left_out(self._left_out)
        self._tell_launcher(MainWork.REPEATABLE if self._is_job_open else MainWork.UNREPEATABLE)
        return not self._is_job_open

    def _script_at_end(self) -> dict[str, Any]:
        """Return what a worker that passes this training needs for the code after the loop."""
        last_point = self._variables.points_up_to((self._member.step, Place.EXIT))[-1]
        return {"snapshots": self._variables.stored([last_point]), "attempts": self._held_attempts()}

    def is_overtaken(self) -> bool:
        return trainings.is_past(self._member)

    def pass_training(self) -> None:
        script = trainings.pass_training(self._member, self._model)
        self._variables.restore(script["snapshots"], tells=False)
        self._set_attempts(script["attempts"])

    def _await_main(self, limit_s: float, is_done: Callable[[], bool]) -> None:
        """Wait until the main worker has ended the job, or its work `is_done`; if it fails, go on with the next one."""
        member = self._member

        def is_over() -> bool:
            return member.client.newest_view.member(main_id(member)) is None or trainings.is_closed(member) or is_done()

        def pause() -> None:
            poll_views(member)
            with suppress(PeerLost):
                member.communicator.poll()
                self._requests.finish_answers()

        while self._is_job_open and not self._is_main:
            if not wait_alone(member, is_over, pause, limit_s):
                self._note(has_passed_main=True)
                return
            if trainings.is_closed(member) or is_done():
                return
            self._end_training_again()

    def _end_training_again(self) -> None:
        """Recover from the main worker's failure after the loop, and end the training with the next one."""
        member = self._member
        # The script may have loaded other weights by now, and the training's end gives it the trained ones again.
        parameters = self._engine.parts.layers.script_modules.parameters()
        weights = [(weight, weight.data, weight.detach().clone()) for weight in parameters]
        member.set_finished(False)
        ending.leave_loop(member, has_lost_member=True)
        for weight, memory, values in weights:
            weight.data = memory.copy_(values)  # a `state_dict()` of the script still refers to that memory

    def end_job(self, *, has_failed: bool) -> None:
        if not self._is_job_open:
            return
        if not has_failed:
            self._note(has_passed_main=not self._is_main)
            self._await_main(math.inf, lambda: False)
        self._is_job_open = False
        self._tell_launcher(MainWork.UNREPEATABLE)
        client = self._member.client
        if client.is_leaving and not (has_failed or self._is_main):
            client.depart()  # the job stays open for the main worker
        elif client.is_leaving or has_failed or self._outcome is None:
            client.finish()
        else:
            trainings.close(self._member, main_id(self._member), self._outcome)
            self._outcome = None
        if self._left_out and self._is_main:
            self._member.defer_error(LaunchError(self._left_out))


class ScriptAttempt(Attempt):
    """An attempt whose step may be committed already. Members change only after the whole body, with its `break`.

    Attributes:
        is_repeated: the step is committed, and only the script's code runs again.
        is_open: the script is in the block.
        is_cut: a failure has ended the block, or has come outside of it.
        lacks_answer: a new main worker was told that it is none, and has not been asked since.
    """

    def __init__(self, engine: PipelineEngine, *, is_repeated: bool) -> None:
        super().__init__(engine)
        self.step -= is_repeated
        self.is_repeated = is_repeated
        self.is_open = self.is_cut = False
        self.lacks_answer = False

    def __enter__(self) -> Self:
        self.is_open = True
        return self if self.is_repeated or self.is_cut else super().__enter__()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        self._engine.member.finish_line.leave_step()
        self.is_open = False
        has_recovered = error is not None and super().__exit__(kind, error, trace)
        self.is_cut |= has_recovered
        return has_recovered
