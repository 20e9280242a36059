"""A process without the state on its way into the job: it waits as a standby, joins, and reports its replay."""

import sys

import torch

from elaswave.base.clock import Deadline
from elaswave.base.heap import live_instances
from elaswave.base.log import worker_log
from elaswave.base.patches import Patch
from elaswave.launch.worker import arrival, understudy
from elaswave.launch.worker.node_client import NodeClient
from elaswave.run.events import StepPart
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.loop.membership.boundaries import Boundaries
from elaswave.state.numerics import threads

STANDBY_WRITERS = Patch(
    name="standby-writers",
    reads=("gc:get_objects",),
    reason="A standby closes its TensorBoard writers, found on the heap: its fork would lack their threads.",
    tested="python",
    switch="`--spares 0`.",
)

REPORT_EVERY_S = 0.2  # how often a replay tells the others that it advances
PRINT_EVERY_S = 10.0
WRITER_MODULES = ("torch.utils.tensorboard.writer", "tensorboardX.writer")


class Newcomer:
    """Gets the journal's lines and the state for a process that lacks them, and keeps it in the job meanwhile."""

    def __init__(self, loop: LoopCore, boundaries: Boundaries) -> None:
        """Prepare a spare or a replacement to catch up with a running job: it gets the replay log, then the state."""
        self._loop = loop
        self.member = loop.member
        self._workers = loop.workers
        self._replay = loop.replay
        self._boundaries = boundaries
        self._clock = loop.member.recorder.clock
        self._report_at_s = 0.0
        self._print_at_s: float | None = None

    @property
    def is_past_safe_point(self) -> bool:
        """Whether this replacement has passed its rank's safe point, and runs the script with the true values."""
        return self._loop.ranks.is_live

    def wait(self, *, can_join: bool) -> None:
        """Take a new worker one step further towards more journal (replay log) lines, or the training state.

        It gets a survivor's events as the main worker's successor, or enters the job (after its wait as a standby), or
        asks the others to admit it. `can_join`: the script is between two steps.
        """
        member = self.member
        if member.view is None and as_successor.get_events(member, self._replay):
            return
        if member.view is None and arrival.is_spare() and isinstance(member.client, NodeClient):
            self._stand_by(member.client)
        step = member.step
        self._loop.move_to(0)  # reports and injected faults recognize a worker without the state by step 0
        if member.view is None:
            self._boundaries.begin_training()
        else:
            self._boundaries.admission.ask_to_join(can_join=can_join)
        if not self._workers.has_state or self._loop.status.is_initial_worker:
            self._loop.move_to(step)

    def keep_up(self) -> None:
        """Report the replay's progress and follow new views, between two lines of the journal.

        So no worker waits for this process for long, or takes it for hung.
        """
        member = self.member
        now_s = self._clock.monotonic()
        if member.view is None or now_s < self._report_at_s:
            return
        self._report_at_s = now_s + REPORT_EVERY_S
        self._print_progress(now_s)
        member.liveness.note_point(0, StepPart.SNAPSHOT)
        if self._replay.is_resuming:  # the others may be through with the same steps, and wait
            member.communicator.announce_progress()
            member.restart.follow_others()
        step = member.step
        self._loop.move_to(0)
        self._boundaries.admission.follow_views()  # at step 0, as a worker without the state must report
        self._loop.move_to(step)

    def _print_progress(self, now_s: float) -> None:
        """Log how far the replay has come, every `PRINT_EVERY_S` seconds; a shorter replay logs nothing."""
        replay = self._replay
        if self._print_at_s is not None and now_s < self._print_at_s:
            return
        if self._print_at_s is not None and (self._workers.is_first or not replay.is_resuming):
            who = "the resumed run" if replay.is_resuming else f"the new worker of rank {self.member.rank}"
            share = replay.journal.position / len(replay.journal)
            worker_log.info(f"{who} replays past steps: {self.member.step:,} are done ({share:.0%})")
        self._print_at_s = now_s + PRINT_EVERY_S

    def _stand_by(self, client: NodeClient) -> None:
        """Wait as a hot spare until this process gets a rank, and leave a fork behind as the next spare.

        The spare waits before the first step. Raises Dismissed.
        """
        _close_writers()
        if self._replay.is_recorded:
            self._replay.shortcuts.prepare()
        while True:
            if client.local_rank is None:
                understudy.announce_copy()
                client.stand_by()
            if not self._becomes_copy(client):
                client.wait_for_local_rank()
                return

    def _becomes_copy(self, client: NodeClient) -> bool:
        """Fork the next standby before this one takes its rank, and return whether this process is the fork."""
        member = self.member

        def let_go() -> None:
            member.communicator.close()
            client.close_in_fork()

        if not understudy.leave_copy(_prepare_fork, let_go):
            return False
        client.reconnect(Deadline(member.config.elasticity.wait_for_workers_s))
        member.communicator.open(client.worker_id)
        member.communicator.attach(client.fileno(), client.on_readable)
        member.sign_events()
        return True


def _close_writers() -> None:
    """Close all TensorBoard writers, as a fork would lack their threads.

    A closed `SummaryWriter` opens a new file when it is used again.
    """
    STANDBY_WRITERS.check()
    kinds = tuple(sys.modules[name].SummaryWriter for name in WRITER_MODULES if name in sys.modules)
    for writer in live_instances(*kinds) if kinds else ():
        writer.close()


def _prepare_fork() -> str:
    """End the thread pools for a fork, and return why this process can't be forked; an empty string if it can."""
    if torch.accelerator.current_accelerator(check_available=True) is not None:
        return "torch has an accelerator here, whose threads a fork would lack"
    return "" if threads.end_pools() else "it computes with several threads, which a fork would lack"
