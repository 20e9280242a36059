"""What a loop of the script's own asks of its engine, and what both engines answer the core alike."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, NoReturn, TypeVar

import torch

from elaswave.base.device_copies import PendingRead
from elaswave.base.formatting import counted
from elaswave.base.topology import View
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.group import Group
from elaswave.core.ending import error_after_saving
from elaswave.core.engine import Engine, StepResult
from elaswave.core.identity import job_identity, structure_digest
from elaswave.core.member import Member
from elaswave.errors import Dismissed, PeerLost, is_failure
from elaswave.run.event_fields import RecoveryFields
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.steps.reduction import SideReport
from elaswave.script.loop.steps.step import Step
from elaswave.state.numerics.digests import Digests

Result = TypeVar("Result")


class LoopEngine(Engine):
    """The base of the engines for a script's own loop, which decide where the state lies and how it survives a failure.

    An engine has the loop, which does the rest.

    An engine gives its loop `assignment`, `gradients` and `checkpointing.saver` when it is made.

    Attributes:
        computes_alone: this worker needs no other one to compute a batch.
        ends_unsharded: after the training the script has unsharded weights, which no successor of the main worker gets.
        num_shared: number of kept objects that are the same on all workers.
        on_stop: the script's function that saves at a stop; see `Job.on_stop`.
        stop_advice: how to go on, once the state was saved at a stop.
    """

    takes_newcomers = False
    saves_memory = (
        "give the loader a smaller batch_size, and job.steps as many more batches_per_step: the step stays as large"
    )
    computes_alone: bool
    ends_unsharded = False

    def __init__(self, member: Member, kept: KeptObjects) -> None:
        """Attach this engine to the worker, and create the training loop over the registered (`kept`) objects."""
        self.member = member
        member.set_engine(self)
        self.num_shared = 0
        self.on_stop: Callable[[], str] | None = None
        self.stop_advice = ""
        self.loop = Loop(member, self, kept)

    # -- for the core ------------------------------------------------------------------------------------------

    def identity(self) -> dict[str, str]:
        return job_identity(self.member.config, self.loop.data.digest, self.loop.kept.training_identity())

    def structure(self) -> str:
        return structure_digest(self.loop.kept.modules)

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
        self.loop.checkpointing.save_if_due()
        self.loop.files.write_due()

    def note_view(self, view: View) -> None:
        """Interrupt a new worker's wait for the state if this new view says that the job has finished."""
        if view.finished and not self.loop.workers.has_state:
            self.member.communicator.interrupt(view.epoch)  # stop waiting for a state that no member will send

    def release(self) -> None:
        """Raise Dismissed if the job has ended. Nothing needs to be interrupted in a loop."""
        if self.member.client.newest_view.finished:
            raise Dismissed("the job was done before this worker could take part")

    def describe_plan(self) -> str:
        return f"the batches of a step are shared out to {counted(len(self.loop.workers.ids), 'worker')}"

    def restore(self, times: dict[str, float], *, is_intact: bool) -> RecoveryFields | None:
        return self.loop.boundaries.regrouping.restore(times)

    def group_with_state(self, world: Group) -> Group:
        return self.loop.workers.group

    def save(self, timeout_s: float | None = None) -> None:
        """Save the state when the job is told to stop, and let the script do so in its own way with `on_stop`."""
        loop = self.loop
        if self.on_stop is None:
            self.member.checkpoints.keep_last_step()
        loop.checkpointing.save_last()
        if self.on_stop is not None and loop.workers.is_first:
            self.stop_advice = self.on_stop()

    def wait_saved(self, timeout_s: float) -> None:
        self.loop.checkpointing.saver.wait()

    @property
    def loop_number(self) -> int:
        return max(1, self.loop.status.index + 1)

    def stop_message(self) -> str:
        return self.stop_advice or self.member.checkpoints.stop_message(self.member.step)

    def leave_job(self, error: BaseException | None) -> None:
        """End the job if the script has ended normally, or else report its error, and close the member."""
        member = self.member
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
                self.loop.replayed.fallback.on_error(error)
                self.loop.checkpointing.late_refusal.save(error)
                member.fail(error)
            member.close()

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        """Return whether the script may have raised this error over the invalid values that a failure has left.

        `leave` then lets all workers restart.
        """
        return False

    def close(self) -> None:
        self.loop.close()

    # -- for the loop: what the script keeps -------------------------------------------------------------------

    def keep(self, thing: Any, copies: int | None) -> None:
        """Add an object to the state of the job; see `Job.keep`."""
        raise NotImplementedError

    def share_newly_kept(self) -> None:
        """Give objects that were kept since the last loop the values of the first worker."""
        raise NotImplementedError

    # -- for the loop: the state -------------------------------------------------------------------------------

    def state_to_send(self) -> dict[str, Any]:
        """Return the state that the first worker sends to new ones. It is called within `whole_state`."""
        raise NotImplementedError

    def outdated_state(self) -> dict[str, Any]:
        """Return the parts of a new worker's own state whose memory can be reused for the state that it receives.

        They have the layout of `state_to_send`.
        """
        return {}

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Continue with the `state_to_send` of another worker."""
        raise NotImplementedError

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        raise NotImplementedError

    def restoring_variables(self) -> AbstractContextManager[None]:
        """Return the context in which the script gets the variables of a checkpoint whose state is loaded."""
        return nullcontext()

    def whole_state(self) -> AbstractContextManager[None]:
        """Return a context in which the state can be sent or written. All workers with the state enter it."""
        return nullcontext()

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this worker writes a checkpoint, or a part of it."""
        raise NotImplementedError

    def digest_weights(self) -> Digests:
        """Return digests whose `total` is the digest of all weights after the last step."""
        raise NotImplementedError

    # -- for the loop: the course of a step --------------------------------------------------------------------

    def before_loop(self) -> None:
        """Prepare for a loop that the script has come to, and that it may have to replay."""

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Begin to train in a loop, once this worker has the state. `is_first_step`: all others begin here, too."""

    def before_step(self, step: Step) -> None:
        """Prepare for the script's code of a step, which is about to run."""

    def before_batches(self) -> None:
        """Prepare to compute this worker's batches of a pass, perhaps anew. Raises PeerLost."""

    def after_batch(self) -> None:
        """Raise PeerLost if a member has failed that took part in the batch that the script has just computed."""

    def pending_reads(self) -> list[PendingRead]:
        """Return what `side_reports` need to have read from the device. Raises PeerLost."""
        return []

    def side_reports(self) -> list[SideReport]:
        """Return what the engine adds to the reports that the workers exchange after their batches."""
        return []

    def confirm_results(self) -> None:
        """Raise PeerLost if an exchange in this worker's batches may have failed, before it reports their results."""

    def agree(self) -> bool:
        """Confirm with all workers that each has received the exchanged reports and will act on them.

        Returns False if a member has failed first, in which case no worker acts on them.
        """
        return self.loop.workers.agree()

    def after_batches(self, *, is_abandoned: bool = False) -> None:
        """Prepare for the script's code after a loop over batches.

        `is_abandoned`: that code will run again, as the step will.
        """

    def compute_together(self, work: Callable[[], Result]) -> Result:
        """Run a forward pass that all workers do alike, and that has no other effect; it survives a failure."""
        return work()

    def free_gathered_weights(self) -> None:
        """Free the unsharded weights before a loop, as the script may have used its model since the last one."""

    def after_evaluation(self) -> None:
        """Do the engine's work at the end of an evaluation, once all workers have its results."""

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare for an optimizer's step, which is about to run."""

    # -- for the loop: a step that is committed, but that a failure would still take back ------------------------

    @property
    def has_pending_step(self) -> bool:
        """Whether the last step is committed, but a failure would still take it back.

        All members have the same answer.
        """
        return False

    @property
    def num_final_lines(self) -> int:
        """The number of the journal's lines that no failure can take back: those before a pending step."""
        return len(self.loop.replay.journal)

    def when_counted(self, write_events: Callable[[], None]) -> None:
        """Have `write_events` called for the last step, once no failure can take that step back."""
        self.member.recorder.defer(write_events)

    def wait_for_pending_step(self) -> None:
        """Wait until the pending step counts, as something other than batches follows. Collective; raises PeerLost."""

    def forget_pending_step(self) -> None:
        """Set the script and the journal back to before the pending step, for a last checkpoint after an error."""

    # -- for the loop: members come and go ---------------------------------------------------------------------

    def note_loss(self) -> None:
        """Record that a member has failed while the script computes. The script goes on with invalid values."""

    def abandon_step(self) -> bool:
        """Abandon the present step if it can't go on after a failure, and return whether it is abandoned.

        Such a step will be offered again.
        """
        return False

    def recover_in_step(self) -> bool:
        """Recover from a failure that came while batches were computed, and return whether the step can go on."""
        self.loop.workers.recover()
        return True

    @property
    def is_repeating_step(self) -> bool:
        """Whether the next step is offered again after a failure; new members then wait until it counts."""
        return False

    @property
    def has_incomplete_group(self) -> bool:
        """Whether a model-parallel group is incomplete, so that the script can't use its model. The same on all."""
        return False

    def must_wait_for_workers(self) -> bool:
        """Return whether the members are too few to compute the next step. Collective, between two steps."""
        return False

    @property
    def is_step_under_way(self) -> bool:
        """Whether the others wait for this new worker within the batches of the next step."""
        return False

    @property
    def state_outlives_loss(self) -> bool:
        """Whether the state would survive the failure of a worker, as a shard does only once it has a snapshot."""
        return True

    def layout(self) -> Any:
        """Return how the members share a model, as a JSON value. The members with the state decide."""
        return None

    def adopt_layout(self, layout: Any) -> None:
        """Follow the `layout` of the members with the state."""

    def initial_members(self, worker_ids: tuple[str, ...]) -> tuple[str, ...]:
        """Return the initial workers, which begin a job with their own state. The other members receive it."""
        return worker_ids[:1]

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of these workers that can compute together, in the same order."""
        return [*worker_ids]

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Return the further groups that the members with the state need, by name."""
        return {}

    def needing_ranks(self, size: int) -> AbstractContextManager[None]:
        """Return a context for script code that needs every rank to compute its part of an evaluation.

        By default it does nothing, as workers that each act as one rank already wait for a missing one.
        """
        return nullcontext()

    def save_and_restart(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        """Save the last step, and restart all workers from it; all members call this.

        The restart includes `num_coming` replacements that are no members yet. `needs_all`: the script can't go on with
        fewer workers.
        """
        raise NotImplementedError

    def save_and_end(self, why: str) -> NoReturn:
        """Save the last step and raise LaunchError, as the job can't go on without a missing worker. Collective."""
        caveat = self.save_before_end()
        raise error_after_saving(self.member, why, caveat=caveat)

    def save_before_end(self) -> str:
        """Write a last checkpoint before the job ends, and return what it lacks, as a message's clause. Collective."""
        loop = self.loop
        caveat = loop.checkpointing.late_refusal.close_open_step() or loop.ranks.lost_changes
        # So that the checkpoint has the ranks' values that were collected, and not the present ones.
        loop.ranks.is_waiting = bool(loop.ranks.size and loop.ranks.snapshots.for_checkpoint)
        if loop.workers.is_first and self.has_whole_state and self.member.step:
            loop.checkpointing.late_refusal.write_checkpoint()
        with suppress(PeerLost):
            loop.workers.group.barrier()  # wait for the checkpoint, as the first worker to exit ends the others
        return caveat

    def backend_groups(self) -> list[Group]:
        """Return the groups for which the collective backend forms process groups."""
        return [self.loop.workers.group]

    @property
    def is_on_device(self) -> bool:
        """Whether gradients are exchanged on an accelerator."""
        return any(not parameter.is_cpu for module in self.loop.kept.modules for parameter in module.parameters())

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """Divide the state anew if the members that hold it have changed. All of them call this."""

    def hand_over(self, staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Replace the holders of a state that have failed or are not among `staying`, where only some members hold it.

        Returns what every member calls once all have finished, if there is anything to do.
        """
        return None
