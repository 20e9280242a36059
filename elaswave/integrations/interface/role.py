"""Decides which worker is a framework's main process, which logs and writes, and lets another one take over.

`script/loop/main_worker/main_tasks.py` sees to it that what the main process does alone is done, also if it fails.
"""

import os
import weakref
from collections.abc import Callable, Generator
from contextlib import contextmanager

from elaswave.base.log import Notices, log
from elaswave.core.interim import interim_membership
from elaswave.core.wrong_results import note_left_out
from elaswave.integrations.ranks.ranks import supply_ranks
from elaswave.job import Job
from elaswave.launch import write_sandbox
from elaswave.launch.worker import successor
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.script.assigned import assigned
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_tasks import main_tasks


class Role:
    """The role of this process: whether it is the main worker, which logs and writes.

    `is_main_at_start` returns whether it is the main worker before its first training.
    """

    def __init__(self, is_main_at_start: Callable[[], bool]) -> None:
        """Set up the tracking of whether this is the main process, which logs and saves; a failure can change that."""
        self._is_main_at_start = is_main_at_start
        self._is_main: bool | None = None
        self._job: Callable[[], Job | None] = lambda: None
        self._on_takeover: Callable[[], Callable[[], None] | None] = lambda: None
        self._acts_as_main = False  # within `working_alone(as_main=True)`
        self._notices = Notices(log)

    def follow_job(self, job: Job, on_takeover: Callable[[], None] | None = None) -> None:
        """Let a job decide this worker's role, also after its training, and give its loop the framework's ranks.

        `on_takeover` is a method, which is called once, when this worker becomes the main one. Both arguments are held
        only weakly.
        """
        self.is_main()
        if job.member.interim_membership is not None and not job.member.has_finished:
            self._is_main = job.member.starts_as_main
        supply_ranks(job)
        self._job = weakref.ref(job)
        self._on_takeover = (lambda: None) if on_takeover is None else weakref.WeakMethod(on_takeover)

    @property
    def has_followed_job(self) -> bool:
        """Whether a framework trains, or has trained, in a job that still exists."""
        return self._job() is not None

    @property
    def job(self) -> Job | None:
        """The job from which the role is taken; None once its training is over."""
        job = self._job()
        return None if job is None or job.member.has_finished else job

    @property
    def is_in_extra_batch(self) -> bool:
        """Whether the script's loop body is running an extra time, such as for a failed worker's batch.

        What it changes in the script's variables will be restored.
        """
        return (loop := self._loop()) is not None and loop.script.will_put_back

    @property
    def is_successor(self) -> bool:
        """Whether this process was started to replace the main worker, and has run the script's setup as that."""
        return successor.is_successor()

    @property
    def is_in_setup(self) -> bool:
        """Whether the script is still in its setup, the part before the training."""
        return successor.setup.is_running

    @property
    def is_sandboxed(self) -> bool:
        """Whether this process is in the write sandbox: a standby or a replay must have no effect outside of it."""
        return write_sandbox.is_sandboxed()

    def is_script_asking(self) -> bool:
        """Return whether the script, and not a framework, is the caller that asks for the rank or role."""
        return successor.is_script_asking()

    def as_attribute(self) -> int:
        """Return `is_main` as a value for a framework's attribute, which notices when a script reads it."""
        return successor.Answer(self.is_main())

    def is_main(self) -> bool:
        """Return whether this is the main worker (rank 0, which logs and saves), without communicating.

        The answer is false in code that runs again or will be discarded, so that nothing is written twice. If the role
        has moved to this worker after a failure, the takeover callback runs here.
        """
        if self.is_in_extra_batch:
            return False  # so that these lines print and write nothing
        if (loop := self._loop()) is not None and (loop.status.step_is_abandoned or loop.status.is_silent):
            return False  # until the step is repeated; the main worker must not take over from itself then
        if (membership := interim_membership()) is not None:
            self._set_is_main(main_tasks.is_main_after(membership))
        elif loop is not None and (loop.status.main_id or loop.replay.has_replayed):
            self._set_is_main(main_tasks.is_main_in(loop))
        elif self._is_main is None:
            self._is_main = self._is_main_at_start()
        return self._is_main or self._acts_as_main

    def claim_main_task(self, *, do_all_wait: bool = True) -> bool:
        """Return whether this is the main worker, for code such as `if is_main_process: save()`.

        The other workers block here until the main worker has finished that section, so that one of them can redo it if
        the main worker fails. Without `do_all_wait`, only the worker that is next in line blocks.
        """
        self.is_main()  # for its side effect: it updates the role, and may run the takeover callback
        main_tasks.claim(do_all_wait=do_all_wait)
        is_main = self.is_main()
        if self._acts_as_main:
            return is_main
        is_main = successor.note_answer(is_main)
        return self._note_answer(is_main)

    def _note_answer(self, is_main: bool) -> bool:
        """Tell the job's loop that the script has asked whether this is the main worker, and return `is_main`."""
        engine = None if (job := self._job()) is None else job.member.engine
        return engine.note_answer(is_main) if isinstance(engine, LoopEngine) else is_main

    def pass_point(self, name: str) -> None:
        """Mark a place where the main worker's successor, if one is on its way, gets the state.

        The successor then does the tasks that follow.
        """
        main_tasks.pass_point(name)

    def end_main_tasks(self) -> None:
        """Note a place in the script that all workers pass, and that ends the main worker's tasks before it.

        This doesn't wait.
        """
        main_tasks.end_tasks()

    @contextmanager
    def working_alone(self, *, as_main: bool = False) -> Generator[None]:
        """Let this worker act without the others in this context: it counts no barriers, and waits for nobody.

        With `as_main`, it is also told that it is the main worker.
        """
        with assigned(self, _acts_as_main=self._acts_as_main or as_main), main_tasks.working_alone():
            yield

    def tell(self, text: str) -> None:
        """Warn once, on the main worker."""
        if self._notices.is_due(text) and self.is_main():
            self._notices.tell(text, text)

    def note_wrong_result(self, text: str) -> None:
        """Tell of a result that may be wrong, on any worker, and let the job finish with the status 1."""
        note_left_out(text)

    def _set_is_main(self, is_main: bool) -> None:
        """Record the role, and call the takeover callback if this worker has just become the main one."""
        was_main = self._is_main
        self._is_main = is_main
        if is_main and was_main is False:
            self._note_answer(is_main)  # callbacks read flags, and need the last main worker's values before that
        if is_main and was_main is False and hidden_variables:
            os.environ["RANK"] = "0"  # a script may save by it, and the failed worker may have no replacement
        if is_main and not was_main and (on_takeover := self._on_takeover()) is not None:
            self._on_takeover = lambda: None
            with self.working_alone():
                on_takeover()

    def _loop(self) -> Loop | None:
        """Return the loop of the job; None once its training is over."""
        engine = None if (job := self.job) is None else job.member.engine
        return engine.loop if isinstance(engine, LoopEngine) else None
