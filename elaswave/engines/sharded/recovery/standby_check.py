"""Checks that a standby computes correctly, by comparing the gradients of the interrupted step that it repeats.

That takes no further batch. After the first round of a pass, the exact gradient sums have one batch of every worker,
and all workers learn a digest of them. A standby that repeats the step computes the failed worker's batch. So the
digest is the same again only if its gradients are, in every shard.

As in `single_worker_recheck`, a difference only makes all workers recompute another worker's batch; see `Rechecks`.
"""

from elaswave.communicator.reports import digest_sums
from elaswave.engines.sharded.core import EngineComponent
from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.state.numerics.digests import combine


class StandbyCheck(EngineComponent[ShardedTraining]):
    """Digests the sums after the first round of each pass, and compares them when a new worker repeats that pass."""

    def __init__(self, engine: ShardedTraining, standby_swap: StandbySwap) -> None:
        """Begin without digests; they are recorded anew in each step."""
        super().__init__(engine)
        self._standby_swap = standby_swap
        self._step = 0
        # digests of the gradient sums in `_step`, by pass, number of workers and scales
        self._recorded_digests = dict[tuple[int, ...], int]()
        self._pass_key: tuple[int, ...] | None = None  # the current pass's key, until its first round is digested
        self._expected_digest: int | None = None  # the digest from before a failure, which a new worker must reproduce

    def before_batches(self) -> None:
        """Decide whether to checksum the gradient sums after each worker's first batch. Raises PeerLost.

        Without new workers, the checksum is recorded. If a standby repeats a step that has such a record, the two
        checksums are compared. That verifies the standby's hardware without an extra batch.
        """
        loop = self._loop
        rechecks = loop.checks.rechecks
        step = loop.status.present_step
        assert step is not None
        self._pass_key = self._expected_digest = None
        if step.number != self._step:
            self._step = step.number
            self._recorded_digests = {}
        if not self._can_check_standby:
            return
        key = step.passes, len(loop.workers.ids), *loop.gradients.open().exponents
        if not rechecks.referee.check_state.newcomers_in(step.number):  # an unchecked worker's sums are no reference
            self._pass_key = key
        elif rechecks.checker is not None and rechecks.pending:
            recorded_digests = {*loop.workers.gather("looks for earlier sums", self._recorded_digests.get(key))} - {
                None
            }
            if len(recorded_digests) == 1:
                self._pass_key = key
                (self._expected_digest,) = recorded_digests
                rechecks.rely_on_sums()

    @property
    def _can_check_standby(self) -> bool:
        """Whether a standby could repeat this step, and the sums would have all gradients of its first batch."""
        engine = self._engine
        loop = self._loop
        if not (
            self._standby_swap.suits_job and engine.member.is_exact and loop.checks.rechecks.referee.checks_newcomers
        ):
            return False
        all_have_batches = 1 < len(loop.workers.ids) <= len(loop.assignment.all_batches)
        return all_have_batches and loop.checks.rechecks.allows_single_checker() and loop.gradients.open().is_reduced

    def after_batch(self) -> None:
        """After each worker's first batch, checksum the gradient sums of all shards. Raises PeerLost.

        The checksum is recorded; or, if a standby repeats the step, it is compared with the one from before the
        failure.
        """
        engine = self._engine
        key = self._pass_key
        if key is None or engine.rounds.is_recheck or engine.gradients.is_first_of_two:
            return
        self._pass_key = None
        sums = engine.gradients.sharded_sums
        assert sums is not None
        engine.confirm_results()
        sum_digests = sorted(sums.start_digests(engine.member.communicator.read).results().items())
        # Digests are linear, so errors in two shards or parameters could cancel in a plain sum.
        own_digest = combine(
            [hash((engine.registered.rank, engine.batch_weight() or 0.0, *sums.touched, *sum_digests))]
        )
        reports = self._loop.workers.exchange("has computed its first batch", sums=digest_sums([own_digest]))
        (digest,) = reports.summaries["sums"]
        if self._expected_digest is None:
            self._recorded_digests[key] = digest
        elif digest == self._expected_digest:
            self._loop.checks.rechecks.confirm_sums()

    def after_batches(self) -> None:
        self._pass_key = None
