"""Evaluations between two steps, whose batches the workers share."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

import torch

from elaswave.base.device_copies import finish_reads
from elaswave.errors import ConfigError, PeerLost
from elaswave.run.events import StepPart
from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.seeds import AFTER_BATCHES, EVALUATION
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.steps.shared_batches import SharedBatches, batch_totals, exchange_collected, pending_logs
from elaswave.script.replay.replay import ReplayKind
from elaswave.state.rng_resharding import key_of, restoring


class Evaluation(SharedBatches):
    """What `job.share` returns: every batch of a loader, each on one worker.

    `for batch in evaluation` yields this worker's batches, and after a failure some of the failed worker's. `weigh`,
    `log`, `collect` and `total` are those of a step.
    """

    def __init__(
        self,
        loop: CheckedLoop,
        size: int,
        get_batch: Callable[[int], Any],
        first_batch: Callable[[], Any],
        on_end: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare an evaluation of `size` batches.

        Args:
            get_batch: loads a batch by its number.
            first_batch: loads the one batch that a replay computes.
            on_end: called when this worker's loop over its share ends, to close the loader.
        """
        super().__init__(loop.assignment, loop.replay, lambda: loop.is_catching_up)
        self._loop = loop
        self._size = size
        self._get_batch = get_batch
        self._first_batch = first_batch
        self._on_end = on_end
        self._number = loop.status.num_evaluations

    def __len__(self) -> int:
        return self._size

    @property
    def batch_number(self) -> int:
        """The index of the current batch, from 0, within the loop over batches."""
        return self._loop.assignment.current

    def __iter__(self) -> Iterator[Any]:
        """Yield this worker's share of the evaluation's batches, and log the results for workers that join later.

        A worker that replays that log computes only the first batch, and takes the logged results.
        """
        loop = self._loop
        if loop.replay.is_following:
            yield from self._replayed()
        elif not loop.is_catching_up:
            loop.replay.pause()
            yield from self._shared_out()
            running = loop.running.results()
            loop.running.end()
            loop.replay.record(ReplayKind.EVALUATION, lambda: [*self._journal_results(), *running])
            loop.replay.resume()

    def _replayed(self) -> Iterator[Any]:
        """Replay an evaluation in a worker that catches up: yield only its first batch, then load the recorded results.

        That batch is computed so that the script's variables exist.
        """
        loop = self._loop
        replay = self._loop.replay
        is_missed = replay.replays_exit and not replay.expect(ReplayKind.EVALUATION)  # an error has come before it
        if is_missed:
            replay.numbers.on_guess()
        if is_missed or replay.expect(ReplayKind.EVALUATION):
            batch = self._first_batch()
            replay.shortcuts.begin()
            with restoring(loop.generators.keys), loop.running.replaying_batches():
                yield batch
            self._take_journal_results(results := replay.take(ReplayKind.EVALUATION))
            loop.running.take_results((results or [])[3:])
        loop.seed_generators(loop.member.step, EVALUATION, self._number, AFTER_BATCHES)
        replay.resume()

    def _shared_out(self) -> Iterator[Any]:
        """Yield this worker's batches and exchange the results, until each batch counts or the step is abandoned."""
        loop = self._loop
        workers = self._loop.workers
        if loop.status.is_computing:
            why = "must come after the loop over the step's batches, where all workers have the same weights"
            raise ConfigError("job.share", f"step {loop.member.step + 1}", why)
        activity = f"shares out {self._size} batches of an evaluation"
        try:
            with suppress(PeerLost):  # then the step is given up
                loop.checks.comparison.equalize_buffers("calls job.share")
            loop.assignment.begin(self._size, is_of_step=False)
            loop.buffers.begin()
            loop.running.begin(is_of_step=False)
            while not loop.status.step_is_abandoned:
                try:
                    yield from self._compute()
                    loop.member.reach(StepPart.SNAPSHOT)
                    finish_reads(pending_logs(loop.assignment.done), loop.member.communicator.read)
                    loop.engine.confirm_results()
                    tensors = list[torch.Tensor]()
                    own_row = [bool(self._own_collected), loop.running.report(tensors)]
                    rows, summaries = workers.exchange(
                        activity, own_row, batches=batch_totals(loop.assignment, self._size)
                    )
                    collects, records = zip(*rows, strict=True)
                    if not loop.running.combine(records, tensors):
                        continue
                    collected = (
                        exchange_collected(workers.group, loop.assignment, self._own_collected, loop.member.device)
                        if any(collects)
                        else []
                    )
                    if workers.agree():
                        break
                except PeerLost:
                    if not loop.engine.abandon_step():
                        workers.recover()
            else:
                return
            summaries["batches"].check(self._size)
            summaries["batches"].store_in(self)
            self.collected = collected
        finally:
            self._on_end()
            loop.assignment.end()
            loop.seed_generators(loop.member.step, EVALUATION, self._number, AFTER_BATCHES)
        loop.engine.after_evaluation()

    def _compute(self) -> Iterator[Any]:
        """Yield this worker's remaining batches with seeded generators, and keep the weight and log of each."""
        loop = self._loop
        yield from loop.running.settle(self._compute_batch)
        for _ in loop.assignment.own_batches():
            number = loop.assignment.current
            yield from self._compute_batch(number)
            if loop.assignment.counts:
                loop.assignment.done[number] = self._end_batch()

    def _compute_batch(self, number: int) -> Iterator[Any]:
        """Yield one batch, with generators that its number has seeded."""
        loop = self._loop
        loop.member.communicator.poll()
        loop.member.keep_pace()
        batch = self._get_batch(number)
        self._begin_batch()
        position = loop.member.step, EVALUATION, self._number, number
        loop.seed_generators(*position)
        with loop.generators.seeded(loop.cursor.seed, *position), loop.running.recording(number):
            yield batch
        loop.engine.after_batch()
        loop.buffers.end_batch(None)  # undoes changes to the statistics of a model that is in train() mode


def share(loop: CheckedLoop, loader: Any) -> Evaluation:
    """Return an evaluation that divides a loader's batches among the workers; see `Job.share`."""
    if loop.status.index < 0 or loop.member.has_finished:
        why = (
            "workers share batches from the first step to the end of `with ew.join() as job:`; "
            "elsewhere, loop over the loader on every worker"
        )
        raise ConfigError("job.share", "before job.steps" if loop.status.index < 0 else "after the job's end", why)
    loop.close_left_step()
    main_tasks.end_tasks()
    loop.status.num_evaluations += 1

    def upcoming(position: BatchPosition) -> Iterator[BatchPosition]:
        # A position is (epoch, batch number), and an evaluation has only epoch 0.
        return ((0, number) for number in loop.assignment.missing() if number > position[1])

    batches = Batches(
        loader, key_of(loop.cursor.seed, loop.member.step, EVALUATION, loop.status.num_evaluations), upcoming
    )
    if (size := batches.exact_size()) is None:
        why = "is iterable or endless, and has no known length, so it can't be shared out; loop over it on every worker"
        raise ConfigError("job.share", type(batches).__name__, why)
    return Evaluation(
        loop,
        size,
        lambda number: batches.get((0, number)),
        lambda: batches.get_without_processes((0, 0)),
        batches.close,
    )


def share_list(loop: CheckedLoop, batches: Sequence[Any]) -> Evaluation:
    """Return an evaluation that divides a list of batches among the workers."""
    loop.close_left_step()
    return Evaluation(loop, len(batches), batches.__getitem__, lambda: batches[0])
