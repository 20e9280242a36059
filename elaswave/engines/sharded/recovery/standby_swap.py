"""Lets a standby replace a failed worker within the interrupted step, so that the shards keep their sizes.

The survivors wait in their recovery until it has replayed the past steps. It gets its shard before the step, as any new
worker does, and the script's values at the next place that all have in common: the loop over the batches if the others
are in that, and otherwise the start of the repeated step.

On CPUs, survivors with shards of 16 MB or more wait about two step times for it, which saves resharding twice. They
don't wait if the script has called a collective before the step's batches.
"""

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from types import CodeType
from typing import Any

from elaswave.base.device import CPU
from elaswave.base.user_code import is_of_product
from elaswave.communicator.reports import gather_json
from elaswave.core.replacements import PATIENCE
from elaswave.engines.sharded.core import EngineComponent
from elaswave.engines.sharded.snapshots.flat_shards import buffer_bytes
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import Unrecoverable
from elaswave.script.loop.steps.step_state import StepState

SHARD_BYTES_MIN = 16 << 20  # smaller shards are resharded twice in less time than a replay takes
ARRIVAL_S = 0.25  # a hot standby is a worker by then
REPLAY_S = 0.5  # its replay may take so much longer than `PATIENCE` steps


class StandbySwap(EngineComponent[ShardedTraining]):
    """Decides whether a standby joins the interrupted step, and brings it to where the survivors are.

    Attributes:
        has_standby_joined: the step goes on with a new worker, which has still to come to its batches.
    """

    def __init__(self, engine: ShardedTraining) -> None:
        """Begin without a standby, which is a spare worker process that can take a failed worker's rank."""
        super().__init__(engine)
        self.has_standby_joined = False
        self._num_votes_at_step_start = 0  # the workers' count of votes when the step began
        # where the script has asked for the step's first batch
        self._batch_loop_call_stack = list[tuple[CodeType, int]]()
        self._step: StepState | None = None  # during a recovery, the step that a standby could join
        self._last_waited_step = 0  # the last step in which the workers have waited for a standby
        self._was_too_slow = False  # a standby has missed its deadline, so none is waited for again

    # -- in every step -----------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Reset what tells whether a standby could catch up within this step; see `can_standby_catch_up`."""
        self._engine.collectives.has_communicated = False
        self._num_votes_at_step_start = self._loop.workers.agreements
        self._batch_loop_call_stack = []

    def before_batches(self) -> None:
        """Record where the script enters its batch loop. If a standby has joined this step, sync its variables.

        The standby has run the step's first lines with the values of its replay, so it gets the survivors' values here.
        """
        loop = self._loop
        self._batch_loop_call_stack = self._batch_loop_call_stack or self._script_call_stack()
        if not self.has_standby_joined:
            return
        lacks_values_by_rank = loop.workers.gather(
            "comes to the batches of its step", loop.boundaries.admission.lacks_values
        )
        loop.boundaries.admission.pass_values(lacks_values_by_rank)
        self._engine.broadcast_common_state(
            source=lacks_values_by_rank.index(False), loads=loop.boundaries.admission.lacks_values
        )
        loop.gradients.is_determinism_checked = True
        self.has_standby_joined = False

    @property
    def can_standby_catch_up(self) -> bool:
        """Whether a standby can run the script alone from the step's start to this worker's place in the batch loop.

        Lightning and Accelerate ask for further batches at a place that a new worker passes only after its first.
        """
        loop = self._loop
        has_communicated = (
            self._engine.collectives.has_communicated or loop.workers.agreements != self._num_votes_at_step_start
        )
        may_have_branched = bool(loop.replay.numbers.noted) or not loop.replay.is_recorded
        return not (has_communicated or may_have_branched) and self._batch_loop_call_stack == self._script_call_stack()

    def _script_call_stack(self) -> list[tuple[CodeType, int]]:
        """Return the code and line of each frame on the stack that isn't elaswave's, to tell where the script is."""
        frames = self._loop.script.frames()
        return [
            (frame.f_code, frame.f_lineno) for frame in frames if not is_of_product(frame.f_globals.get("__name__"))
        ]

    # -- in a recovery -----------------------------------------------------------------------------------------

    @contextmanager
    def possible_in(self, step: StepState | None) -> Generator[None]:
        """Let a recovery in this context wait for a standby, which then takes part in `step`, if one is given."""
        self._step = step
        try:
            yield
        finally:
            self._step = None

    @property
    def suits_job(self) -> bool:
        """Whether standbys join the interrupted steps of a job like this; all workers find the same.

        On an accelerator they don't, as they have no model yet. Model-parallel groups wait between two steps; see
        `incomplete_groups`.
        """
        shards = self._engine.shards
        if self._member.device != CPU or self._engine.grid.mp_size > 1 or not shards.have_copies:
            return False
        return shards.committed().layout.size(0) >= SHARD_BYTES_MIN

    @property
    def _is_worthwhile(self) -> bool:
        """Whether waiting for a standby within the interrupted step is possible and worth the time.

        It is tried only once in a step, as the next standby may fail, too.
        """
        member = self._member
        if self._step is None or self._step.number == self._last_waited_step or self._was_too_slow:
            return False
        if not (member.has_committed_step and self.suits_job):
            return False
        if member.client.newest_view.successor is not None:  # a new main worker joins only between two steps
            return False
        return self._engine.shards.committed().step + 1 == self._step.number

    def patience_s(self) -> float:
        """Return how many seconds to wait for the view that has the standby."""
        return ARRIVAL_S if self._is_worthwhile else 0.0

    def snapshot_sizes(self) -> list[int]:
        """Return the sizes in bytes of the buffers that a standby is about to need: for the last step and the next."""
        snapshot = self._engine.shards.committed() if self._is_worthwhile else None
        return 2 * [buffer_bytes(snapshot.tensor_infos, snapshot.grid.shards)] if snapshot else []

    def admit_standbys(self) -> None:
        """Wait until the new workers have replayed the past steps, and admit them to the interrupted step.

        This happens only if they replace all failed workers. All workers that have the state call it.
        """
        loop = self._loop
        member = self._member
        size = member.world().size
        if size == len(loop.workers.ids):
            return
        has_main = member.entered_view.main in ("", *loop.workers.ids)
        are_all_replaced = has_main and size == len(self._engine.shards.sharded_for)
        if not all(gather_json(loop.workers.group, are_all_replaced and self._is_worthwhile)):
            return
        step = self._step
        assert step is not None
        self._last_waited_step = step.number
        loop.move_to(step.number - 1, next_batch=(step.epoch, step.batches.start))
        self._was_too_slow = not loop.boundaries.admission.admit_within(PATIENCE * member.timings.step_s + REPLAY_S)

    def report(self) -> dict[str, bool]:
        """Return this worker's report for `decide`, which tells whether the interrupted step can continue.

        "new": this worker has just joined, and lacks the script's variables. "within": it is in the step's batch loop,
        or can come there. "leads": it allows a standby to join its step.
        """
        loop = self._loop
        is_new = loop.boundaries.admission.lacks_values
        is_before_step = is_new and not (loop.status.is_in_step or loop.status.step_is_abandoned)
        return {
            "new": is_new,
            "within": self._engine.failure_site.is_within_batches or is_before_step,
            "leads": self._step is not None,
        }

    def decide(self, reports: Sequence[Mapping[str, Any]]) -> bool:
        """Return whether the interrupted step goes on: all workers are within its batches, or can come there.

        `reports` has each worker's `report`. A new worker joins the step only if all survivors allow that ("leads").
        """
        survivors = [report for report in reports if not report["new"]]
        if not survivors:
            advice = self._member.checkpoints.advice()
            raise Unrecoverable(f"every worker that held the script's values is gone. {advice}")
        are_all_in_batches = all(report["within"] for report in reports)
        has_new_workers = len(survivors) < len(reports)
        self.has_standby_joined = (
            are_all_in_batches and has_new_workers and all(report["leads"] for report in survivors)
        )
        return self.has_standby_joined if has_new_workers else are_all_in_batches
