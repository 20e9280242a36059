"""If no successor of the main worker can join, all workers restart from the last step, and one as the main worker.

No survivor has run what the script sets up under `if is_main`, so none is told that it is the main worker meanwhile.
So it is outside of the steps of a sharded model, where a successor can't repeat what the others have done.

A survivor acts without the setup only where a restart would lose the state or the result that all wait for, and a
message says so: in `job.on_main`, when the job is told to stop, if the state can't be saved, and after a sharded
model's job has ended. Then, and if work is left out, the job finishes its training, but ends with status 1.
"""

from typing import NoReturn

from elaswave.base.log import worker_log
from elaswave.base.topology import View
from elaswave.communicator.reports import gather_json
from elaswave.errors import LaunchError
from elaswave.launch.worker import successor
from elaswave.launch.worker.successor import NO_SUCCESSOR
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.main_worker.handover import Handover

OUTSIDE_OF_STEPS = (
    "the main worker has failed outside of the steps of a sharded model, and no other worker has run the script's "
    "setup as the main one"
)
BEHIND_LOOP = ", with what the script has changed since its last loop, although those lines will run again"


class MainRestart:
    """Restarts all workers from the last step when nothing else gives the job a main worker with its setup.

    Attributes:
        has_unfinished_main_work: this worker leads, and has left a task of the main worker to the restart, which runs
            those lines again.
    """

    def __init__(self) -> None:
        self.has_unfinished_main_work = False
        self._is_impossible = False  # no restart can work, as the state can't be saved; a survivor stands in

    def lacks_setup(self, view: View) -> bool:
        """Return whether the job has no worker that has run the script's `if is_main` setup, and none is coming.

        It is False if this worker can stand in: it has skipped no such setup, or a restart is impossible.
        """
        return self.has_skipped_setup and not view.main

    @property
    def has_skipped_setup(self) -> bool:
        """Whether this worker has left out setup that only the main worker runs, and a restart could make up for it."""
        return successor.setup.has_skipped and not (successor.has_main_setup() or self._is_impossible)

    def can_repeat_task(self, loop: CheckedLoop) -> bool:
        """Return whether the `if is_main:` work at this line can be left to a restart, which runs the line again.

        That is so outside of the steps of a sharded model, if this worker acts for a failed main worker without having
        run its `if is_main:` setup, and a restart loses nothing.
        """
        member = loop.member
        if loop.engine.computes_alone or loop.status.is_in_step or not (loop.is_main and self.has_skipped_setup):
            return False
        view = member.client.newest_view
        if not member.restart.is_possible or member.client.is_leaving:
            return False
        return not view.main or Handover.of(view, member.run_folder) is not None  # the nodes can save together

    def is_due(self, loop: CheckedLoop) -> bool:
        """Return whether all workers must restart, as the main one has failed and none has run its `if is_main:` setup.

        A worker that is told to stop doesn't restart for that, as it may still have to save the model.
        """
        member = loop.member
        if self.has_unfinished_main_work:
            return True
        if not self.has_skipped_setup or member.view is None or member.has_finished or member.client.is_leaving:
            return False
        return member.restart.is_possible and self.lacks_setup(member.client.newest_view)

    def between_steps(self, loop: CheckedLoop) -> None:
        """Restart all workers if the job needs that to get a main worker; between steps, or at a training's end.

        Collective; raises PeerLost.
        """
        if not any(gather_json(loop.workers.group, loop.is_main and self.is_due(loop))):
            return
        loop.ranks.collect_for_restart()
        self.restart(loop, BEHIND_LOOP if loop.status.is_ending else "")

    def before_collective(self, loop: CheckedLoop, activity: str) -> None:
        """Restart all workers before a barrier or collective, if a failed main worker's `if is_main:` work is undone.

        The script may rely on that task from there on. `activity` describes the call. Raises PeerLost.
        """
        if loop.engine.computes_alone or loop.status.is_in_step or (view := loop.member.view) is None:
            return
        may_lack_main = view.successor is not None or loop.ranks.lack_workers  # the same on all
        if may_lack_main and any(loop.workers.gather(activity, self.has_unfinished_main_work)):
            self._restart_sharded(loop)

    def after_training(self, loop: CheckedLoop) -> None:
        """Save and raise LaunchError if the main worker fails after the training, and no other has run its setup.

        A finished job can't restart. Returns if the state can't be saved.
        """
        member = loop.member
        if loop.engine.has_whole_state and not member.leaving.has_job_stopped:
            loop.checkpointing.late_refusal.write_checkpoint()
            if member.restart.finds_last_step:
                error = error_of(loop, BEHIND_LOOP)
                worker_log.error(str(error))  # the agent of a finished job names only its first failure
                raise error
        self._is_impossible = True

    def restart(self, loop: CheckedLoop, caveat: str) -> None:
        """Save the last step, and restart all workers from it. Collective.

        Returns if no worker finds that checkpoint, and raises LaunchError if only some do. `caveat` is a clause for the
        message, on how the saved state differs from that at the step's end.
        """
        member = loop.member
        group = loop.workers.group
        if not loop.engine.computes_alone:
            self._restart_sharded(loop)
        if loop.workers.is_first and member.step:
            loop.saver.save()
        num_coming = member.restart.agree_on_coming(group)  # also waits for the checkpoint
        finds_checkpoint = gather_json(group, member.restart.finds_last_step)
        if not any(finds_checkpoint):
            self._is_impossible = True
            return
        if not all(finds_checkpoint):  # the workers of another node would begin at step 1
            raise error_of(loop, caveat)
        loop.workers.waiting.end()
        if loop.is_main:
            successor.request_successor()
        why = f"{NO_SUCCESSOR}; step {member.step} is saved{caveat}" if caveat else NO_SUCCESSOR
        member.restart.go_back(why, error_of(loop, caveat), num_coming=num_coming)

    def _restart_sharded(self, loop: CheckedLoop) -> NoReturn:
        """Restart all workers of a sharded model from the last step's snapshot, one as the main worker. Collective."""
        group = loop.workers.group
        client = loop.member.client
        view = client.newest_view
        # A node retires the rank a moment before the view says that it starts no successor.
        is_coming = view.successor is not None and bool(client.coming_ranks or view.successor.replaces != view.main)
        is_coming = all(gather_json(group, is_coming))
        if loop.is_main and not is_coming:
            successor.request_successor()
        why = OUTSIDE_OF_STEPS if is_coming else NO_SUCCESSOR
        loop.engine.save_and_restart(why, loop.member.restart.agree_on_coming(group), needs_all=False)


def error_of(loop: CheckedLoop, caveat: str) -> LaunchError:
    member = loop.member
    return LaunchError(f"{NO_SUCCESSOR}. The job ends after step {member.step}{caveat}. {member.checkpoints.advice()}")


main_restart = MainRestart()
