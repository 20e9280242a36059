"""The course of a counted job, inside each worker: where one fails, where one joins, and which windows are counted.

Every run takes the same path through the product, however its processes are scheduled.
The workers stand still at one point of a step while the membership changes, and go on when all know of it.
No decision depends on a measured time, and no patience runs out.
"""

import ctypes
import gc
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from support.counts_meter import Meter

from elaswave.base.clock import Deadline
from elaswave.communicator import inbox
from elaswave.core import step as core_step
from elaswave.core.member import Member
from elaswave.engines.sharded.recovery import standby_swap
from elaswave.errors import PeerLost
from elaswave.launch.worker import arrival
from elaswave.launch.worker.node_client import NodeClient
from elaswave.run.events import Phase, StepPart
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE, has_begun
from elaswave.script.loop.membership import admission
from elaswave.script.replay.budget import Budget

WORKERS = 4
FOLDER = "counts"
WANTS_WORKER, WANTS_STANDBY, HAS_STANDBY, HAS_LOSS = "wants-worker", "wants-standby", "has-standby", "has-loss"
"""Files in that folder, by which the workers and the test cue each other."""
PATIENCE_S = 150.0
LOOK_S = 0.005
PR_SET_THP_DISABLE = 41

HEALTHY_STEP = 6  # steps 1, 2, 4 and 8 have further checks, and so has the one behind each
LOST_IN, LOST_RANK = 7, 1
JOINS_AFTER = 9
SWAPPED_IN, SWAPPED_RANK = 11, 2
STEPS = 13
MOVES = {2: "non-blocking", 5: "blocking"}
"""In a job without failures: the steps after which a layer moves, and how."""

WINDOWS_AFTER = {HEALTHY_STEP - 1: "step", JOINS_AFTER: "join"}
"""Each lasts from this commit to the next."""


class Course:
    """Steers one worker, and opens and closes the windows of its meter.

    Args:
        has_failures: otherwise its script moves layers.
        adds_barriers: one to the healthy step and one to every recovery, which the gate must notice.
    """

    def __init__(self, *, has_failures: bool, adds_barriers: bool) -> None:
        run_folder = Path(os.environ[RUN_FOLDER_VARIABLE])
        self._folder = run_folder / FOLDER
        self._has_failures = has_failures
        self._adds_barriers = adds_barriers
        self._is_newcomer = has_begun(run_folder)
        self._is_standby = arrival.is_spare()
        self._meter = Meter(self._folder / f"{os.getpid()}.jsonl", (LOST_IN, SWAPPED_IN) if has_failures else ())
        self._met_in = 0

    def install(self) -> None:
        _ignore_times()
        ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, *map(ctypes.c_ulong, (1, 0, 0, 0)))  # so a fault is one small page
        for name in [name for name in sys.modules if name.startswith("support.")]:
            del sys.modules[name]  # a loop would take them for a part of its script, and inspect them
        gc.disable()  # a collection calls finalizers, in whichever window it falls
        reach, record_commit, join = Member.reach, core_step.record_commit, NodeClient.join

        def reach_on_course(member, point):
            self._on_point(member, point)
            reach(member, point)

        def commit_on_course(member, result):
            record_commit(member, result)
            self._on_commit(result.number)

        def join_on_course(client, **offer):
            self._before_joining(client)
            view = join(client, **offer)
            if self._is_newcomer:
                self._meter.open("swap, newcomer" if self._is_standby else "join, newcomer")
            return view

        Member.reach, core_step.record_commit, NodeClient.join = reach_on_course, commit_on_course, join_on_course

    def _on_commit(self, step: int) -> None:
        meter = self._meter
        if meter.window and step != SWAPPED_IN:  # the standby of a loop computes only from the next step on
            meter.close()
        if window := (WINDOWS_AFTER if self._has_failures else MOVES).get(step):
            meter.open(window)

    def _on_point(self, member: Member, point: StepPart | Phase) -> None:
        step = member.step + 1
        # All batches are computed there, and no snapshot is on its way.
        is_at_vote = point is (StepPart.VOTE if member.engine.takes_newcomers else StepPart.REDUCE)
        if self._adds_barriers and (point is Phase.RESTORE or (is_at_vote and self._meter.window == "step")):
            member.world().barrier()
        if not (self._has_failures and is_at_vote) or step == self._met_in:
            return
        self._met_in = step
        if step == LOST_IN:
            self._lose(member, LOST_RANK, "recovery", is_replaced=False)
        elif step == JOINS_AFTER:
            self._mark(WANTS_WORKER)
            _wait(lambda: len(member.client.newest_view.members) == WORKERS, member)
        elif step == SWAPPED_IN and not self._is_standby:
            self._await_standby(member)
            self._lose(member, SWAPPED_RANK, "swap", is_replaced=True)

    def _await_standby(self, member: Member) -> None:
        """That of a pipeline or of DeepSpeed offers itself at once, so that one view has the loss and the standby."""
        self._mark(WANTS_STANDBY)
        _wait((self._folder / HAS_STANDBY).exists, member)
        if member.engine.takes_newcomers:
            _wait(lambda: member.client.ready_spares > 0, member)

    def _lose(self, member: Member, rank: int, window: str, *, is_replaced: bool) -> None:
        """Kill a worker once all are here, and open the window when the others have every view that follows."""
        client = member.client
        victim = member.world().members[rank]
        self._meet(f"{window}-begins", WORKERS, member)
        if client.worker_id == victim:
            os.kill(os.getpid(), signal.SIGKILL)
        _wait(lambda: client.newest_view.member(victim) is None, member)
        if is_replaced:
            self._mark(HAS_LOSS)
        _wait(lambda: len(client.newest_view.members) == WORKERS - 1 + is_replaced, member)
        # Without polling: a message of one who goes on first would let another get further in the lost step.
        self._meet(f"{window}-is-known", WORKERS - 1)
        self._meter.open(window)

    def _before_joining(self, client: NodeClient) -> None:
        """The standby of a loop offers itself when it has a rank: keep it from sharing the view with the loss."""
        if self._is_standby and client.local_rank is not None:
            _wait((self._folder / HAS_LOSS).exists)

    def _mark(self, name: str) -> None:
        (self._folder / name).touch()

    def _meet(self, name: str, workers: int, member: Member | None = None) -> None:
        self._mark(f"{name}.{os.getpid()}")
        _wait(lambda: len([*self._folder.glob(f"{name}.*")]) == workers, member)


def _wait(is_ready: Callable[[], bool], member: Member | None = None) -> None:
    """Wait until something is so; a member receives its messages and views meanwhile."""
    deadline = Deadline(PATIENCE_S)
    while not is_ready():
        assert not deadline.passed(), f"{is_ready.__qualname__} has not come true"
        if member is None:
            time.sleep(LOOK_S)
            continue
        with suppress(PeerLost):
            member.communicator.poll(LOOK_S)


def _ignore_times() -> None:
    """Decide as on a machine that is fast enough for everything."""
    _replace(inbox, "LEFT_BEHIND_S", PATIENCE_S)
    _replace(admission, "PATIENCE_S", PATIENCE_S)
    _replace(standby_swap, "REPLAY_S", PATIENCE_S)
    _replace(standby_swap, "SHARD_BYTES_MIN", 0)  # so that tiny shards are swapped as real ones are
    _replace(Budget, "is_due", lambda budget, now_s, *, is_useful: is_useful or not budget.costs_s)


def _replace(owner: object, name: str, value: object) -> None:
    assert hasattr(owner, name), f"{owner} has no {name} any more"
    setattr(owner, name, value)
