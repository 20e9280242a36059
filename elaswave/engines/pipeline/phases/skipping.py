"""Decides whether a step is skipped: as the user has named it, or as its loss or a gradient is not finite.

A skipped step has its number and its samples, and is committed like any other, so a recovery needs to know nothing of
it. Its update has no gradient, and changes only the count of such steps in a row, a scalar of the state. A named
step loads and computes nothing. A value that is not finite passes through all stages, and the vote tells all of it.
"""

from typing import NoReturn

from elaswave.communicator.reports import gather_json
from elaswave.core.ending import save_step
from elaswave.core.member import Member
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.microbatch import in_dataset
from elaswave.engines.pipeline.losses.loss import describe_micro_batch
from elaswave.engines.pipeline.phases.rechecks import PipelineRechecks
from elaswave.engines.pipeline.phases.vote import Skip
from elaswave.engines.pipeline.shards.gradients import IN_GRADIENT, NotFinite
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.errors import NumericsError
from elaswave.state.zero.skipping import IN_A_ROW


def skip_of_named(state: ShardedState) -> Skip:
    """Return the decision to skip a step in `training.iterations_to_skip`; the count of bad steps stays as it is."""
    return Skip("named", _in_a_row(state), "training.iterations_to_skip names it")


def skip_of_not_finite(
    member: Member, batches: MicroBatches, state: ShardedState, rechecks: PipelineRechecks, not_finite: NotFinite | None
) -> Skip:
    """Return the decision to skip a step in which some member's loss or gradient was not finite. Collective.

    Raises Damaged, which repeats the step, if a recomputation is finite, as the data aren't to blame then. Raises
    NumericsError, after saving the last step, if no further step may be skipped.
    """
    step = member.step + 1
    reports = gather_json(member.world(), not_finite)
    place, micro_batch, cause = min(NotFinite(*report) for report in reports if report)
    if micro_batch is not None and not rechecks.confirms_not_finite(micro_batch):
        raise state.damage_error(member.step, f"micro-batch {micro_batch} of step {step} was not finite by a fault")
    if micro_batch is not None and place == IN_GRADIENT:
        cause += f". {describe_micro_batch(in_dataset(batches.ids(step, micro_batch)))}".removesuffix(".")
    in_a_row = _in_a_row(state) + 1
    limit = member.config.training.max_consecutive_nans
    if in_a_row > limit:
        _stop(member, cause, in_a_row)
    return Skip("not finite", in_a_row, f"{cause}. That makes {in_a_row} of at most {limit} in a row")


def _in_a_row(state: ShardedState) -> int:
    """Return how many consecutive steps were skipped as not finite; the count is a scalar of the optimizer state."""
    return int(state.shards.optimizer.host_slot()[0].scalars.get(IN_A_ROW) or 0)


def _stop(member: Member, cause: str, in_a_row: int) -> NoReturn:
    """Save the last step unless the run began from it, and raise the error that tells how to go on. Collective."""
    checkpoints = member.checkpoints
    step = member.step + 1
    checkpoints.choose_run_folder()
    if member.step > max(gather_json(member.world(), checkpoints.origin_step)):  # a newcomer doesn't know that step
        save_step(member)
    member.world().barrier()
    named = ",".join(map(str, (*member.config.training.iterations_to_skip, step)))
    checkpoints.require_setting("training.iterations_to_skip", named)
    raise NumericsError(
        f"step {step}: {cause}. --training.iterations_to_skip={named} passes over this step, and "
        f"--training.max_consecutive_nans={in_a_row} skips so many such steps in a row. {checkpoints.advice()}"
    )
