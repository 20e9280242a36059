"""The interface through which a loop serves a framework's ranks. A loop of the script's own has none.

A framework's script sees a fixed number of ranks, each with batches and variables of its own. The add-on supplies them,
as subclasses of the two classes here and of `Step`; see `Loop.adopt_ranks`. The defaults describe a loop without ranks.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any

import torch

from elaswave.base.device_copies import PendingRead
from elaswave.errors import ConfigError
from elaswave.script.data.batches import Batches
from elaswave.script.loop.kind import LoopKind


class RanksOfShards:
    """What the sharded engine asks of the ranks, whose variables count together with the snapshot of a step.

    Attributes:
        interruption: the last step that a failure has hit, with the reason, if the script can't repeat it.
        is_script_ahead: the script is beyond the place from which the job's last checkpoint is to go on.
    """

    interruption: Any = None
    is_script_ahead = False

    @property
    def size(self) -> int:
        """The world size that the script of a sharded model sees, until its next loop; 0 for any other loop."""
        return 0

    @property
    def are_complete(self) -> bool:
        """Whether this is a sharded loop with exactly one worker for each rank."""
        return False

    def capture_behind_step(self) -> None:
        """Capture this rank's variables after the code of the present step."""

    def pending_reads(self) -> list[PendingRead]:
        return []

    def offer(self) -> Any:
        """Return that capture as a JSON value for all workers, once the pending reads are finished."""

    def receive(self, rows: Sequence[Any]) -> None:
        """Take the `offer` of each worker. Collective; raises PeerLost."""

    def note_interruption(self, step: int, *, was_left: bool) -> bool:
        """Return whether the script can repeat a step whose code has run, but which a failure may roll back."""
        return True

    def review_interruptions(self, reports: Sequence[Any]) -> None:
        """Act on the `interruption` of each survivor, once they have their last snapshot. Collective."""

    def collect_before_end(self) -> None:
        """Gather all ranks' variables for a checkpoint, as the job ends or restarts in mid-script. Collective."""


_NO_SHARDS = RanksOfShards()


class Ranks:
    """What a loop asks of the ranks that its script sees, and the places at which it lets them act.

    Ranks are *real* while each has one worker, and otherwise imitated. The survivors of a failure may wait for a real
    rank's replacement, which goes on from a *safe point*, where the ranks have left their variables with each other.

    Attributes:
        size: `LoopKind.data_ranks` in an unsharded loop of a framework's script; 0 in any other loop.
        why_unshrinkable: why the script's loop can't compute the batches of other ranks; None if it can.
        advances_iterators: a framework's batches advance an iterator of the script, which no replacement repeats.
        is_waiting: this worker waits for replacements, which it admits where it is.
    """

    size = 0
    why_unshrinkable: ConfigError | None = None
    advances_iterators = False
    is_waiting = False

    # -- who is there ------------------------------------------------------------------------------------------

    @property
    def sharded(self) -> RanksOfShards:
        return _NO_SHARDS

    @property
    def main_rank(self) -> int | None:
        """The rank in the view of the worker that is the script's rank 0; None unless the ranks are real."""
        return None

    @property
    def are_real(self) -> bool:
        """Whether each worker computes the batches of its own rank, and no others; in a replay, whether it did."""
        return False

    @property
    def are_several(self) -> bool:
        """Whether the ranks are real, and there is more than one."""
        return self.size > 1 and self.are_real

    @property
    def are_own(self) -> bool:
        """Whether each worker computes the batches of its own rank, also of a sharded model, and repeats none."""
        return self.are_real or self.sharded.are_complete

    @property
    def whole(self) -> int:
        """The `size` if a rank's batches of a step stay together, and add up their gradients as floats; otherwise 0."""
        return 0

    @property
    def own(self) -> int:
        """The rank that this worker is for the script."""
        return 0

    @property
    def missing(self) -> list[int]:
        """The real ranks that have no worker; empty while ranks are imitated, or this worker lacks the state."""
        return []

    @property
    def lack_workers(self) -> bool:
        """Whether the job has fewer workers than the script's world size, although it was started with enough."""
        return False

    @property
    def awaits_main(self) -> bool:
        """Whether the main worker's tasks are left to the replacement of rank 0."""
        return False

    def first_rank_among(self, worker_ids: Sequence[str]) -> list[str]:
        """Return the one of these workers that must be the main one as it is rank 0, if there is such a one."""
        return []

    def admissible(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of these workers that are active, or may join."""
        return [*worker_ids]

    # -- loops and steps ---------------------------------------------------------------------------------------

    def batches_of(self, loader: Any) -> type[Batches]:
        """Return the class that reads a loader. It is another one if each rank has a loader of its own."""
        return Batches

    def begin_loop(self, kind: LoopKind) -> None:
        """Prepare for a new loop of this kind."""

    def require_all(self, refusal: ConfigError) -> None:
        """Let no step run without a worker for each rank; raise the `refusal` if that can't be ensured."""
        raise refusal

    def begin_step(self) -> None:
        """Prepare for a new step. Saves and raises LaunchError if it can't do without a missing rank."""

    @property
    def row_size(self) -> int:
        """The number of consecutive micro-batches of which only one may change the script's variables."""
        return 1

    @property
    def call_collectives(self) -> bool:
        """Whether all workers know that batches call collectives."""
        return False

    @property
    def may_repeat_batches(self) -> bool:
        """Whether batches may be computed a second time to detect silent data corruption."""
        return True

    def note_update(self) -> None:
        """Record that an optimizer is about to step, outside of a replay."""

    # -- between two steps: these are collective, and raise PeerLost ---------------------------------------------

    def before_meeting(self) -> None:
        """Wait for missing ranks before the workers exchange their reports, and decide whether the ranks are real."""

    def report_at_boundary(self, *, has_own_values: bool) -> Any:
        """Return this worker's JSON value for `learn` and `review`. `has_own_values`: no repeated step follows."""

    def learn(self, reports: Sequence[Any]) -> bool:
        """Take each worker's report at once, and return whether the ranks have evaluated since the last step."""
        return False

    def review(self, reports: Sequence[Any]) -> None:
        """Act on those reports, once new workers have the variables that all have in common."""

    def before_inspection(self) -> None:
        """Make this place a safe point, as a replay may skip all that lies before."""

    def must_wait(self) -> bool:
        """Return whether the next step must wait for ranks. Saves and raises LaunchError if that was in vain."""
        return False

    def keep_last_step(self) -> None:
        """Keep what a later checkpoint of the last step needs, as the training ends."""

    def end_training(self) -> None:
        """Tell of the ranks without which the training has ended."""

    # -- a rank is missing -------------------------------------------------------------------------------------

    def report(self) -> dict[str, Any]:
        """Return the entries that the ranks add to this worker's report in a recovery."""
        return {}

    def adopt_newest(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Take the newest decision in the survivors' reports on whether the ranks are real."""

    def recover(self, reports: Sequence[Mapping[str, Any]]) -> None:
        """Bring all survivors to the newest safe point in their reports. Collective; raises PeerLost."""

    def wait(self) -> None:
        """Block until all failed ranks are replaced, or the job decides to go on without them."""

    def wait_for_main(self) -> None:
        """Wait until it is known whether a replacement of rank 0 does the task that the script has asked about."""

    def noting_shrinking(self) -> AbstractContextManager[None]:
        """Return a context after which the journal has whether the job has given up ranks in it."""
        return nullcontext()

    # -- a new worker ------------------------------------------------------------------------------------------

    @property
    def catch_up_stage(self) -> int:
        """How far a rank's replacement has come, as the add-on counts; 0 in a worker for which nobody waits."""
        return 0

    @property
    def is_live(self) -> bool:
        """Whether this replacement runs the script with true values and real effects, but has not joined yet."""
        return False

    @property
    def large_paths(self) -> set[str]:
        """The paths of this rank's changed values that are too large to be left with the others."""
        return set()

    def lines_to_share(self, num_lines: int) -> int:
        """Return how many of the journal's first lines a new worker may get ahead, and not pass a safe point."""
        return num_lines

    def follow_journal(self, main_rank: int | None = None, had_all_shards: bool | None = None) -> None:
        """Make the ranks real or imitated in a replay, as the journal has recorded."""

    def pass_boundary(self) -> None:
        """Fetch this rank's state, if the place between two steps that the replay has reached is the safe point."""

    def replay_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Give a replacement what the survivors had after this optimizer's step, which a replay leaves out."""

    def join_here(self) -> bool:
        """Join the job if the others wait at this place of the script, and return whether this process has joined."""
        return False

    def enter_awaited_step(self) -> bool:
        """Return whether the others wait within the next step, so that this replacement begins it without a meeting."""
        return False

    def abandon_catch_up(self) -> None:
        """Go on like any new worker, as the others wait for no rank."""

    def state(self) -> Any:
        """Return what a joining worker must know about the ranks, for its `load`."""

    def load(self, state: Any) -> None:
        """Adopt the `state` of the first worker."""

    # -- checkpoints -------------------------------------------------------------------------------------------

    def training_state(self) -> dict[str, Any]:
        """Return the entries that the ranks add to the state of a loop."""
        return {}

    def load_training_state(self, state: Mapping[str, Any]) -> None:
        """Continue with the `training_state` in the state of a loop."""

    def keep_values(self) -> None:
        """Keep the ranks' variables for later checkpoints, as a resumed run repeats the code that follows."""

    def collect(self) -> None:
        """Give the first worker the variables of all ranks, for a checkpoint of the last step. Collective."""

    def collect_for_restart(self) -> None:
        """Do so for a checkpoint from which all workers restart at once. Collective."""

    def collect_through_files(self, run_folder: Path, patience_s: float) -> None:
        """Do so as an error ends the job: each worker calls this at its own time, and waits for up to `patience_s`."""

    @property
    def are_collected(self) -> bool:
        """Whether this worker has the variables of the ranks for a checkpoint."""
        return False

    def before_last_checkpoint(self) -> str:
        """Let the next checkpoint have those variables, and return what it lacks, as a message's clause."""
        return ""

    def save_last_step(self, save: Callable[[], None]) -> None:
        """Call `save` for the job's last checkpoint, with the weights that the training has left."""
        save()

    def checkpoint_of(self, state: dict[str, Any], script_state: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the content of an unsharded model's checkpoint, given the present state of the loop and the script."""
        return state | script_state()

    def stored_variables(self, values: Any, *, at_safe_point: bool) -> dict[str, Any]:
        """Return a checkpoint's entries with the script's `values`, and with those of each rank."""
        return {"values": values}

    def restore_variables(self, inherited: Mapping[str, Any]) -> None:
        """Give this rank its variables among those entries, in a resumed run."""

    def stored_paths(self) -> Collection[str]:
        """Return the paths of the variables that the run's checkpoint has for each rank."""
        return ()

    def restore_stored(self) -> None:
        """Give this rank its values of them, in a worker that has got the checkpoint from another one."""
