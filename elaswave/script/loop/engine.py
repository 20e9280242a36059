"""The base of the engines of a script's own loop: what both answer the core and their loop alike."""

from contextlib import suppress
from typing import NoReturn

from elaswave.base.formatting import counted
from elaswave.base.topology import View
from elaswave.communicator.group import Group
from elaswave.core.ending import error_after_saving
from elaswave.core.engine import StepResult
from elaswave.core.identity import job_identity, structure_digest
from elaswave.core.member import Member
from elaswave.errors import Dismissed, PeerLost, is_failure
from elaswave.run.event_fields import RecoveryFields
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.engine_hooks import EngineHooks
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks


class LoopEngine(EngineHooks):
    """The base of the engines for a script's own loop, which decide where the state lies and how it survives a failure.

    An engine has the loop, which does the rest. When it is made, it sets `assignment`, `gradients` and `saver` there.
    """

    takes_newcomers = False
    saves_memory = (
        "give the loader a smaller batch_size, and job.steps as many more batches_per_step: the step stays as large"
    )

    def __init__(self, member: Member, kept: KeptObjects) -> None:
        """Attach this engine to the worker, and create the training loop over the registered (`kept`) objects."""
        self.member = member
        member.set_engine(self)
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
        return self.loop.boundaries.recovery.restore(times)

    def group_with_state(self, world: Group) -> Group:
        return self.loop.workers.group

    def save(self) -> None:
        """Save the state when the job is told to stop, and let the script do so in its own way with `on_stop`."""
        loop = self.loop
        if self.on_stop is None:
            self.member.checkpoints.keep_last_step()
        loop.checkpointing.save_last()
        if self.on_stop is not None and loop.workers.is_first:
            self.stop_advice = self.on_stop()

    def save_alone(self) -> None:
        self.loop.checkpointing.late_refusal.save_in_recovery()

    def wait_saved(self, timeout_s: float | None = None) -> None:
        self.loop.saver.wait(timeout_s)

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

    def close(self) -> None:
        self.loop.close()

    # -- for the loop ------------------------------------------------------------------------------------------

    def agree(self) -> bool:
        return self.loop.workers.agree()

    @property
    def num_final_lines(self) -> int:
        return len(self.loop.replay.journal)

    def recover_in_step(self) -> bool:
        """Recover from a failure that came while batches were computed, and return whether the step can go on."""
        self.loop.workers.recover()
        return True

    def save_and_end(self, why: str) -> NoReturn:
        """Save the last step and raise LaunchError, as the job can't go on without a missing worker. Collective."""
        caveat = self.save_before_end()
        raise error_after_saving(self.member, why, caveat=caveat)

    def save_before_end(self) -> str:
        """Write a last checkpoint before the job ends, and return what it lacks, as a message's clause. Collective."""
        loop = self.loop
        lost_changes = loop.ranks.before_last_checkpoint()
        caveat = loop.checkpointing.late_refusal.close_open_step() or lost_changes
        if loop.workers.is_first and self.has_whole_state and self.member.step:
            loop.checkpointing.late_refusal.write_checkpoint()
        with suppress(PeerLost):
            loop.workers.group.barrier()  # wait for the checkpoint, as the first worker to exit ends the others
        return caveat

    def backend_groups(self) -> list[Group]:
        return [self.loop.workers.group]

    @property
    def is_on_device(self) -> bool:
        return any(not parameter.is_cpu for module in self.loop.kept.modules for parameter in module.parameters())
