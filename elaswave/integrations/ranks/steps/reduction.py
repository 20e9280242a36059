"""The end of a pass for a framework's ranks: it checks the guesses of their collectives, and is a safe point."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from elaswave.base.device_copies import PendingRead
from elaswave.integrations.ranks.collectives.batch_collectives import RoundPosition, have_all_results
from elaswave.integrations.ranks.collectives.passes import KnownResults
from elaswave.integrations.ranks.rank_snapshots import Meeting
from elaswave.integrations.ranks.steps.rank_gradients import HeldGradients
from elaswave.integrations.ranks.waiting import WaitingRanks
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.engine_hooks import SideReport
from elaswave.script.loop.steps.pass_state import PassState
from elaswave.script.loop.steps.reduction import Reduction, Report
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.variables.capture.records import Capture
from elaswave.state.numerics.sums import Sums

RESCALED = (
    "the loop's body runs again for step {step}, as the gradients are too large or too small for the scales of their "
    "exact sums. What it counts is undone, but what it prints appears twice; see docs/differences.md"
)


class RankReduction(Reduction):
    """One attempt to combine the results of a pass, with the ranks' variables and collectives."""

    def __init__(
        self,
        loop: CheckedLoop,
        step: StepState,
        state: PassState,
        own_collected: Mapping[int, Any],
        ranks: WaitingRanks,
        held: HeldGradients,
        guess_again: Callable[[Sums, Mapping[RoundPosition, KnownResults]], None],
    ) -> None:
        """Prepare the attempt. `guess_again` begins the pass anew, with what is known of its collectives' results."""
        super().__init__(loop, step, state, own_collected)
        self._ranks = ranks
        self._held = held
        self._guess_again = guess_again
        self._capture: Capture | None = None
        self._of_collectives = list[Any]()  # each worker's report

    def _pending_reads(self, sums: Sums) -> list[PendingRead]:
        self._capture = capture = self._ranks.snapshots.capture() if self._ranks.are_several else None
        return [*(capture.pending_reads() if capture else ()), *super()._pending_reads(sums)]

    def _side_reports(self) -> list[SideReport]:
        """Add the collectives that the batches have called, the ranks' variables, and their wish for `StepCopies`."""
        ranks = self._ranks
        snapshots = ranks.snapshots
        side_reports = [SideReport(ranks.collectives.report, self._of_collectives.extend)]
        if self._capture is not None:
            side_reports.append(
                SideReport(lambda: snapshots.offer(Meeting.REDUCTION, self._capture), snapshots.receive)
            )
        if ranks.whole > 1:
            side_reports.append(SideReport(lambda: snapshots.wants_copies, ranks.step_copies.learn))
        return side_reports + super()._side_reports()

    def _must_recompute(
        self, sums: Sums, reports: Sequence[Report], rechecks: Sequence[Report], largest: Sequence[float]
    ) -> bool:
        """Decide as for any loop, and free the held gradients unless they may be needed again."""
        if not (must_recompute := super()._must_recompute(sums, reports, rechecks, largest)):
            self._held.release(sums)
        return must_recompute

    def _are_batches_wrong(self, sums: Sums, rechecks: Sequence[Report], *, had_results: bool = True) -> bool:
        """Begin the pass anew if a collective's guessed result was wrong; otherwise compare the rechecked batches."""
        if (knowledge := self._ranks.collectives.review(self._of_collectives)) is None:
            return super()._are_batches_wrong(sums, rechecks, had_results=have_all_results(self._of_collectives))
        if self._loop.workers.agree():
            self._guess_again(sums, knowledge)
        return True

    def _sum_again(self, sums: Sums, *, is_stale: bool) -> bool:
        """Sum the retained gradients again, if any; otherwise tell the script's author why its lines run twice."""
        if self._held.are_retained and not is_stale:
            self._held.sum_again(sums)
            return True
        were_kept = super()._sum_again(sums, is_stale=is_stale)
        if not were_kept and (self._ranks.sharded.are_complete or (self._ranks.are_real and not is_stale)):
            self._loop.checks.hints.tell_any_script("rescaled", RESCALED.format(step=self._step.number))
        return were_kept

    def _agree(self) -> bool:
        """Agree on the pass, whose end then becomes the safe point."""
        if has_agreed := super()._agree():
            self._ranks.is_pass_void = False
            if self._ranks.size:
                self._ranks.snapshots.commit()
        return has_agreed
