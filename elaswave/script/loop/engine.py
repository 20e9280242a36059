"""What a loop of the script's own asks of its engine, and what both engines answer the core alike."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NoReturn, TypeVar

import torch

from elaswave.base.device import PendingRead
from elaswave.base.formatting import counted
from elaswave.base.topology import View
from elaswave.core.engine import Engine, StepResult
from elaswave.core.identity import job_identity
from elaswave.core.member import Member
from elaswave.errors import Dismissed, is_failure
from elaswave.links.group import Group, GroupSpec
from elaswave.run.event_fields import RecoveryFields
from elaswave.script.kept import Kept
from elaswave.script.loop import checkpoints
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_tasks import main_tasks
from elaswave.script.loop.step import SideReport, Step
from elaswave.state.numerics.digests import Digests

Result = TypeVar("Result")


class LoopEngine(Engine):
    """Decides where the state of a loop lies, and how it outlives a loss. It has the loop, which does the rest.

    An engine gives its loop `assignment`, `gradients` and `saver` when it is made.

    Attributes:
        computes_alone: this worker needs no other one to compute a batch.
        ends_unsharded: after the training the script has whole weights, which no successor of the main worker gets.
        num_shared: number of kept objects that are the same on all workers.
        on_stop: see `Job.on_stop`.
        stop_advice: how to go on, once the state was saved at a stop.
    """

    takes_newcomers = False
    saves_memory = (
        "give the loader a smaller batch_size, and job.steps as many more batches_per_step: the step stays as large"
    )
    computes_alone: bool
    ends_unsharded = False

    def __init__(self, member: Member, kept: Kept) -> None:
        self.member = member
        member.engine = self
        self.num_shared = 0
        self.on_stop: Callable[[], str] | None = None
        self.stop_advice = ""
        self.loop = Loop(member, self, kept)

    # -- for the core ------------------------------------------------------------------------------------------

    def identity(self) -> dict[str, str]:
        return job_identity(self.member.config, self.loop.compared_data, self.loop.kept.training_identity())

    @property
    def is_main(self) -> bool | None:
        return main_tasks.is_main_in(self.loop)

    def note_answer(self, is_main: bool) -> bool:
        return self.loop.note_answer(is_main)

    def agree_on_step(self) -> StepResult | None:
        return self.loop.close_step()

    def report_step(self, result: StepResult) -> None:
        self.loop.report_step(result)

    def secure_step(self) -> None:
        checkpoints.save_if_due(self.loop)
        self.loop.files.write_due()

    def note_view(self, view: View) -> None:
        if view.finished and not self.loop.workers.has_state:
            self.member.mesh.interrupt(view.epoch)  # stop waiting for a state that no member will send

    def release(self) -> None:
        """Nothing needs to be interrupted; but the job may have ended."""
        if self.member.client.newest_view.finished:
            raise Dismissed("the job was done before this worker could take part")

    def describe_plan(self) -> str:
        return f"the batches of a step are shared out to {counted(len(self.loop.workers.ids), 'worker')}"

    def restore(self, times: dict[str, float], *, is_intact: bool) -> RecoveryFields | None:
        return self.loop.regrouping.restore(times)

    def group_with_state(self, world: Group) -> Group:
        return self.loop.workers.group

    def save(self, timeout_s: float | None = None) -> None:
        """The job was told to stop: save the state, and let the script do so in its own way."""
        loop = self.loop
        checkpoints.save_last(loop)
        if self.on_stop is not None and loop.workers.is_first:
            self.stop_advice = self.on_stop()

    def wait_saved(self, timeout_s: float) -> None:
        self.loop.saver.wait()

    @property
    def loop_number(self) -> int:
        return max(1, self.loop.status.index + 1)

    def stop_message(self) -> str:
        return self.stop_advice or self.member.checkpoints.stop_message(self.member.step)

    def leave(self, member: Member, error: BaseException | None) -> None:
        try:
            if not is_failure(error):
                if member.error_at_loop_exit is not None:
                    raise member.error_at_loop_exit
                self.loop.end()
        except BaseException as late_error:
            error = late_error
            raise
        finally:
            if error is not None and not member.has_finished:
                self.loop.fallback.on_error(error)
                self.loop.late_refusal.save(error)
                member.fail(error)
            member.close()

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        """Whether the script may have raised it over invalid values; `leave` then lets all workers restart."""
        return False

    def close(self) -> None:
        self.loop.close()

    # -- for the loop: what the script keeps -------------------------------------------------------------------

    def keep(self, thing: Any, copies: int | None) -> None:
        """See `Job.keep`."""
        raise NotImplementedError

    def share_newly_kept(self) -> None:
        """Give objects that were kept since the last loop the values of the first worker."""
        raise NotImplementedError

    # -- for the loop: the state -------------------------------------------------------------------------------

    def state_to_send(self) -> dict[str, Any]:
        """What the first worker sends to new ones, within `whole_state`."""
        raise NotImplementedError

    def outdated_state(self) -> dict[str, Any]:
        """Of a new worker: parts of its own `state_to_send`, whose memory takes the state that it receives."""
        return {}

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Continue with the `state_to_send` of another worker."""
        raise NotImplementedError

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        raise NotImplementedError

    def restoring_variables(self) -> AbstractContextManager[None]:
        """In this context the script gets the variables of a checkpoint whose state is loaded."""
        return nullcontext()

    def whole_state(self) -> AbstractContextManager[None]:
        """In this context the state can be sent or written; all workers with the state enter it."""
        return nullcontext()

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this worker writes a checkpoint, or a part of it."""
        raise NotImplementedError

    def digest_weights(self) -> Digests:
        """Its `total` is the digest of all weights after the last step."""
        raise NotImplementedError

    # -- for the loop: the course of a step --------------------------------------------------------------------

    def before_loop(self) -> None:
        """The script has come to a loop, which it may have to replay."""

    def enter_loop(self, *, is_first_step: bool) -> None:
        """This worker has the state, and trains from here on; `is_first_step`: so do all others."""

    def before_step(self, step: Step) -> None:
        """The script's code of a step is about to run."""

    def before_batches(self) -> None:
        """This worker is about to compute its batches of a pass, perhaps anew; raises PeerLost."""

    def after_batch(self) -> None:
        """The script has computed a batch: raise PeerLost if a member was lost that took part in it."""

    def pending_reads(self) -> list[PendingRead]:
        """What `side_reports` need from the device; raises PeerLost."""
        return []

    def side_reports(self) -> list[SideReport]:
        """What the engine adds to the vote on the batches."""
        return []

    def confirm_results(self) -> None:
        """A vote on this worker's batches follows: raise PeerLost if an exchange in them may have failed."""

    def agree(self) -> bool:
        """All workers have exchanged reports, and go on by them; false if a member was lost, and they don't."""
        return self.loop.workers.agree()

    def after_batches(self, *, is_abandoned: bool = False) -> None:
        """The code behind a loop over batches follows; `is_abandoned`: it will run again, as the step will."""

    def compute_together(self, work: Callable[[], Result]) -> Result:
        """Run a forward pass that all workers do alike, and that has no other effect; it survives a failure."""
        return work()

    def free_gathered_weights(self) -> None:
        """A loop begins, and the script may have used its model since the last one."""

    def after_evaluation(self) -> None:
        """All workers have the results of an evaluation."""

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """An optimizer is about to step."""

    # -- for the loop: a step that is committed, but that a failure would still take back ------------------------

    @property
    def has_pending_step(self) -> bool:
        """The same on all members."""
        return False

    @property
    def num_final_lines(self) -> int:
        """Of the journal: those before that step."""
        return len(self.loop.replay.journal)

    def when_counted(self, write_events: Callable[[], None]) -> None:
        """Have the events of the last step written, once it isn't pending."""
        self.member.recorder.defer(write_events)

    def wait_for_pending_step(self) -> None:
        """Until it counts, as something else than batches follows. Collective; raises PeerLost."""

    def forget_pending_step(self) -> None:
        """For a last checkpoint after an error: let the script and the journal be as before that step."""

    # -- for the loop: members come and go ---------------------------------------------------------------------

    def note_loss(self) -> None:
        """A member was lost while the script computes, which goes on with invalid values."""

    def abandon_step(self) -> bool:
        """A member was lost: whether the present step can't go on, and will be offered again."""
        return False

    def recover_in_step(self) -> bool:
        """A member was lost while batches were computed: continue with the others; false if the step can't go on."""
        self.loop.workers.recover()
        return True

    @property
    def is_repeating_step(self) -> bool:
        """Whether the next step is offered again after a loss; new members then wait until it counts."""
        return False

    @property
    def has_vacancy(self) -> bool:
        """Whether a model-parallel group is incomplete, so that the script can't use its model. The same on all."""
        return False

    def must_wait_for_workers(self) -> bool:
        """Between two steps: whether the members are too few to compute the next. Collective."""
        return False

    @property
    def is_step_under_way(self) -> bool:
        """Whether the others wait for this new worker within the batches of the next step."""
        return False

    @property
    def state_outlives_loss(self) -> bool:
        return True

    def layout(self) -> Any:
        """How the members share a model, as a JSON value; those with the state decide."""
        return None

    def adopt_layout(self, layout: Any) -> None:
        """Follow the `layout` of the members with the state."""

    def founders(self, worker_ids: tuple[str, ...]) -> tuple[str, ...]:
        """The members that begin a job with their state; the others receive it."""
        return worker_ids[:1]

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Those of these workers that can compute together, in the same order."""
        return [*worker_ids]

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Further groups that the members with the state need."""
        return {}

    def needing_ranks(self, size: int) -> AbstractContextManager[None]:
        """For code of a script that needs the evaluation shares of all its ranks. Real ranks wait by themselves."""
        return nullcontext()

    def restart_from_snapshot(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        """Save the last step, and restart all workers from it, with so many further ones; all members call this."""
        raise NotImplementedError

    def end_at_snapshot(self, why: str) -> NoReturn:
        """Save the last step, and raise LaunchError; all members call this."""
        raise NotImplementedError

    def carried_groups(self) -> list[Group]:
        """Those for which the carrier forms process groups."""
        return [self.loop.workers.group]

    @property
    def is_on_device(self) -> bool:
        """Whether gradients are exchanged on an accelerator."""
        return any(not parameter.is_cpu for module in self.loop.kept.modules for parameter in module.parameters())

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """The members with the state may be others; all of them call this."""

    def hand_over(self, staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Where only some members hold a state, replace those that are lost, or not among `staying`.

        Returns what every member calls once all have finished, if there is anything to do.
        """
        return None
