"""The end of a pass: the workers exchange their reports, check them, and reduce gradients and buffers."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from elaswave.base.device import CPU
from elaswave.base.device_copies import PendingRead, finish_reads
from elaswave.communicator.reports import Reports, maxima, sparse_rows
from elaswave.core.recheck.checker import CorruptionResponse
from elaswave.launch.worker.status import this_worker
from elaswave.run.events import StepPart
from elaswave.run.telling import tell_warning
from elaswave.script.loop.buffers.buffers import FirstBatch
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.engine_hooks import SideReport
from elaswave.script.loop.steps.pass_state import PassState
from elaswave.script.loop.steps.shared_batches import BatchTotals, batch_totals, exchange_collected, pending_logs
from elaswave.script.loop.steps.step_state import StepState
from elaswave.state import states
from elaswave.state.numerics.audit import SumDigests
from elaswave.state.numerics.sums import Sums

STALE = -1.0  # in place of a divisor: a script has changed gradients after their reduction began
Report = dict[str, Any]  # what a worker tells the others when it has computed its batches


class Reduction:
    """One attempt to combine what all workers have computed in a pass over a step's batches."""

    def __init__(self, loop: CheckedLoop, step: StepState, state: PassState, own_collected: Mapping[int, Any]) -> None:
        """Prepare one attempt to reduce all workers' gradients, buffers and collected values after a step's batches."""
        self._loop = loop
        self._step = step
        self._pass = state
        self._own_collected = own_collected

    def run(self, sums: Sums) -> bool:
        """Exchange and reduce the results of all workers, and set the gradients and buffers of the step.

        Returns False if batches are still to be computed, here or elsewhere.
        """
        loop = self._loop
        tensors = list[torch.Tensor]()
        reports, summaries = self._exchange_reports(sums, tensors)
        largest = summaries["largest"]
        rechecks = summaries["rechecks"]
        if self._must_recompute(sums, reports, rechecks, largest):
            return False
        totals: BatchTotals = summaries["batches"]
        totals.check(len(self._step.batches))
        if not loop.running.combine([report.get("running") for report in reports], tensors):
            if not loop.engine.computes_alone:  # the sums of shards can't be kept through a further batch
                self._step._begin_pass_anew(sums)
            return False
        is_audited = loop.checks.rechecks.audits_sums(rechecks)
        divisor = (totals.weight or 1.0) / self._pass.summed_rounds
        sum_digests = self._reduce_gradients(sums, reports, divisor, is_audited=is_audited)
        if self._is_overruled(sums, loop.checks.rechecks.review_sums(sum_digests)):
            return False
        used_rows = self._pass.sparse.exchange(loop.workers.group, [report["sparse"] for report in reports])
        statistics, of_first_batch = self._reduce_buffers(reports)
        has_collected = any(report["collects"] for report in reports)
        collected = (
            exchange_collected(loop.workers.group, loop.assignment, self._own_collected, loop.member.device)
            if has_collected
            else []
        )
        self._pass.once_samples = loop.once.exchange([report["once"] for report in reports])
        loop.reports.record_ballot(self._step, [] if loop.assignment.piece else sorted(loop.assignment.done))
        if not self._agree():
            return False

        sums.set_gradients(summaries["touched"], largest)
        self._pass.sparse.make_sparse(used_rows)
        self._step.has_finite_gradients = math.inf not in largest
        totals.store_in(self._step)
        if not self._step._is_finite:
            self._step._earlier_buffers = loop.buffers.start_values()
        sums.rescale(largest)
        loop.buffers.commit(statistics, len(self._step.batches) * loop.assignment.pieces, of_first_batch)
        loop.checks.rechecks.note_agreed(rechecks)
        self._step.collected = collected
        return True

    def _agree(self) -> bool:
        """Return whether the pass counts. It doesn't if a worker was lost meanwhile: its batches come to the others."""
        return self._loop.engine.agree()

    def _pending_reads(self, sums: Sums) -> list[PendingRead]:
        """Return what this worker's report needs to have read from the device."""
        loop = self._loop
        return [
            *pending_logs(loop.assignment.done),
            *sums.pending_reads(),
            *loop.buffers.pending_reads(),
            *loop.gradients.pending_reads(),
            *loop.checks.comparison.pending_reads(),
            *loop.checks.rechecks.pending_reads(),
            *loop.engine.pending_reads(),
        ]

    def _side_reports(self) -> list[SideReport]:
        """Return what other components, such as trackers and checkpoints, add to the reports of each pass."""
        loop = self._loop
        side_reports = [
            SideReport(lambda: loop.reports.trackers.report() if loop.is_main else None, loop.reports.trackers.learn),
            SideReport(
                loop.saver.report, lambda reports: loop.saver.learn(reports, informs_user=loop.workers.is_first)
            ),
            *loop.engine.side_reports(),
        ]
        if this_worker.is_unedited:
            side_reports.append(SideReport(loop.kernels.report, loop.kernels.learn))
        if stream := loop.data.batches.stream:
            side_reports.append(SideReport(lambda: stream.report(is_first=loop.workers.is_first), stream.learn))
        return side_reports

    def _exchange_reports(self, sums: Sums, tensors: list[torch.Tensor]) -> Reports:
        """Exchange which batches each worker has, how large their gradients are, and what else has changed.

        `tensors` gets those that the records of running values refer to.
        """
        loop = self._loop
        overlaps = loop.engine.computes_alone
        overlapped_divisor = sums.overlap_remaining(self._pass.gradient_group(sums)) if overlaps else None
        finish_reads(self._pending_reads(sums), loop.member.communicator.read)  # the step's one wait for the device
        loop.engine.confirm_results()
        side_reports = self._side_reports()
        own_report = {
            "overlapped_divisor": STALE if overlaps and sums.has_stale_overlap else overlapped_divisor,
            "sparse": self._pass.sparse.report(),
            "statistics_moved": loop.buffers.has_moved,
            "of_first_batch": bool(loop.buffers.of_first_batch.buffers),
            "state": loop.checks.comparison.report(),
            "failed_check": self._pass.repeated_batch if loop.gradients.has_failed_determinism_check else None,
            "is_noisy": loop.gradients.is_noisy,
            "collects": bool(self._own_collected),
            "once": loop.once.report(),
            "side": [side_report.make() for side_report in side_reports],
        }
        if running := loop.running.report(tensors):
            own_report["running"] = running
        loop.member.reach(StepPart.REDUCE)
        activity = f"has computed its batches of step {self._step.number} (pass {self._step.passes})"
        reports, summaries = loop.workers.exchange(
            activity,
            own_report,
            batches=batch_totals(loop.assignment, len(self._step.batches)),
            largest=maxima(sums.largest),
            touched=maxima(sums.touched, bool),
            rechecks=sparse_rows(loop.workers.group, loop.checks.rechecks.report()),
        )
        if not loop.checks.rechecks.doubts_processor([report["failed_check"] for report in reports]):
            is_known = any(report["is_noisy"] for report in reports)
            if loop.member.device != CPU and (
                is_known or any(report["failed_check"] is not None for report in reports)
            ):
                self._tolerate_noise(is_news=not is_known)
            loop.gradients.refuse_if_nondeterministic()  # only now, as a failed exchange leaves worthless gradients
        for index, side_report in enumerate(side_reports):
            side_report.learn([report["side"][index] for report in reports])
        return Reports(reports, summaries)

    def _tolerate_noise(self, *, is_news: bool) -> None:
        """Go on although a batch doesn't repeat its gradients, and report that if it `is_news`.

        On a device, kernels that add atomically are common, and torch's strict mode doesn't see those of other
        libraries.
        """
        loop = self._loop
        if is_news and loop.workers.is_first:
            tell_warning(loop.member.recorder, loop.gradients.describe_noise(self._step.number))
        if is_news:
            loop.gradients.is_determinism_checked = (
                False  # the next check is recorded, and tells noise from carried state
            )
        loop.checks.rechecks.note_noise()
        loop.gradients.tolerate_noise()

    def _must_recompute(
        self, sums: Sums, reports: Sequence[Report], rechecks: Sequence[Report], largest: Sequence[float]
    ) -> bool:
        """Return whether the step's gradients must be computed or summed again, after correcting the cause.

        They must if the workers' results or buffers differed, a collective's guessed result was wrong, the fixed-point
        scales did not fit, or the script changed gradients after their reduction began.
        """
        loop = self._loop
        states_of_workers = [report["state"] for report in reports]
        if self._is_overruled(sums, loop.checks.rechecks.review_weights(states_of_workers)):
            return True
        if not loop.checks.comparison.check(states_of_workers):
            loop.checks.comparison.equalize_buffers()
            if not (loop.ranks.are_own and loop.ranks.why_unshrinkable):  # such a loop can't repeat its batches
                self._step._begin_pass_anew(sums)
            return True
        if self._is_overruled(
            sums, loop.checks.rechecks.review_determinism([report["failed_check"] for report in reports])
        ):
            return True
        if self._are_batches_wrong(sums, rechecks):
            return True
        is_stale = any(report["overlapped_divisor"] == STALE for report in reports)
        if not (is_stale or sums.needs_rescaling(largest)):
            return False
        if loop.workers.agree():
            if not is_stale:
                sums.rescale(largest)
            if not self._sum_again(sums, is_stale=is_stale):
                self._step._begin_pass_anew(sums)
        return True

    def _are_batches_wrong(self, sums: Sums, rechecks: Sequence[Report], *, had_results: bool = True) -> bool:
        """Compare the batches that two workers have computed, and act if they differ; see `Rechecks.review_batches`."""
        return self._is_overruled(sums, self._loop.checks.rechecks.review_batches(rechecks, had_results=had_results))

    def _sum_again(self, sums: Sums, *, is_stale: bool) -> bool:
        """Add the batches' gradients to the sums once more, and return False if they were not kept."""
        return self._loop.gradients.sum_again()

    def _is_overruled(self, sums: Sums, ruling: CorruptionResponse | None) -> bool:
        """Act on a decision (ruling) of the checks for data corruption, and restart the step's batches.

        Returns False if there is no such decision. If a worker fails before all know it, the others decide again.
        """
        if ruling is None:
            return False
        loop = self._loop
        if loop.workers.agree():
            loop.checks.rechecks.referee.enforce(loop.workers, ruling)
            loop.gradients.forget_determinism_check()
            self._step._begin_pass_anew(sums)
        return True

    def _reduce_gradients(
        self, sums: Sums, reports: Sequence[Report], total_weight: float, *, is_audited: bool
    ) -> SumDigests | None:
        """Reduce the gradient sums of all workers, and return their digests if they are checked in this step."""
        if len({report["overlapped_divisor"] for report in reports}) > 1:
            sums.discard_overlapped()  # workers have divided by different weights
        workers = self._loop.workers
        group = workers.group
        reduce = sums.reduce_audited if is_audited else sums.reduce
        if sums.is_reduced:
            return reduce(group, total_weight)
        return workers.collective_backend.carry(
            group, [group], sums.device, lambda via: reduce(via(group), total_weight)
        )

    def _reduce_buffers(self, reports: Sequence[Report]) -> tuple[torch.Tensor | None, FirstBatch]:
        """Return the sum of all workers' statistics, and the other buffers after the step's first batch. Collective.

        The sum is None if no statistics have moved.
        """
        buffers = self._loop.buffers
        group = self._loop.workers.group
        statistics = None
        if any(report["statistics_moved"] for report in reports):
            statistics = buffers.own_sums()
            group.all_reduce(statistics)
        source = next((member for member, report in enumerate(reports) if report["of_first_batch"]), None)
        if source is None:
            return statistics, buffers.of_first_batch
        sent = states.broadcast(group, [*buffers.of_first_batch], source, self._loop.member.device)
        return statistics, FirstBatch(*sent)
