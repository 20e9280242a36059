"""A framework's evaluation in rounds, each of which has one batch for every rank.

While each rank has a worker, that computes its batch, and collectives are exchanged as they come. Otherwise the workers
compute the round in `passes`, which give the same values. Outside of a training each does that alone.
"""

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol

import torch
from torch.utils.data import DataLoader

from elaswave.errors import PeerLost
from elaswave.integrations.interface import model_parallel
from elaswave.integrations.interface.evaluation.rounds_outside import OutsideRanks
from elaswave.integrations.interface.exchange import check_storable
from elaswave.integrations.interface.launched import loading_as_rank, world
from elaswave.integrations.interface.places import ImitatedRank
from elaswave.integrations.ranks.collectives.passes import Call, KnownResults, Report, SpeculativeBatch, after_pass
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.job import Job, loop_of
from elaswave.run.events import StepPart
from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import BatchPosition
from elaswave.script.data.seeds import DATA, EVALUATION, seed_all
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.steps.evaluation import share_list
from elaswave.state import rng_resharding

BeforeWork = Callable[[], AbstractContextManager[None]]
"""A function that returns the context for collectives that precede a batch's work, whose results aren't guessed."""


class Round(Protocol):
    """The work of one round of an evaluation, which a worker can do for any rank."""

    def compute(self, rank: int, before_work: BeforeWork) -> Any:
        """Compute a rank's batch, and return its result. This may be called again for the same rank."""

    def mark(self) -> Callable[[], None]:
        """Return a function that undoes the side effects of later calls of `compute`."""


class Rounds:
    """The rounds of one evaluation, computed one after another for all ranks.

    Args:
        job: the job whose workers share the rounds. With None, this worker computes all ranks, except within
            `shared_outside`.
        as_sent: converts a value that a rank gives to a collective into the value that all ranks get.

    Attributes:
        ranks: the number of ranks that get different batches. A model-parallel group counts as one here, but not in
            collectives and results.
        seed: the seed of this evaluation. Outside of a training it is drawn at random, so it tells whether the
            generators of two workers are alike.
    """

    def __init__(self, job: Job | None, as_sent: Callable[[Any], Any] = lambda value: value) -> None:
        """Set up the ranks of an evaluation, and seed it: in a training from the step, and otherwise at random."""
        self._as_sent = as_sent
        self._loop = loop = None if job is None else loop_of(job)
        self._partners = 1 if loop is None else loop.assignment.partners
        self._world_size = world.job_size
        self.ranks = self._world_size // self._partners
        self._outside = OutsideRanks()
        self._number = -1  # of the present round, from 0
        self._present: SpeculativeBatch | None = None
        if loop is None:
            self.seed = int(torch.empty((), dtype=torch.int64).random_())  # as a loader draws it
        else:
            loop.status.num_evaluations += 1
            self.seed = rng_resharding.key_of(
                loop.cursor.seed, loop.member.step, EVALUATION, loop.status.num_evaluations
            )
            loop.seed_generators(self.seed, DATA)  # a stream or sampler must draw the same on all workers

    @contextmanager
    def shared_outside(self, *, data: Any = None, model: torch.nn.Module | None = None) -> Generator[None]:
        """Let the workers share the rounds in this context, before or after a training; see `OutsideRanks.meet`."""
        if self._loop is None:
            self.seed = self._outside.meet(self.seed, data, model)
        yield
        self._outside.leave()

    # -- data --------------------------------------------------------------------------------------------------

    @property
    def are_shared(self) -> bool:
        """Whether all workers go through these rounds together, so that they can meet between two of them."""
        return self._loop is not None or self._outside.are_real

    @property
    def own_rank(self) -> int:
        """This worker's own rank. Only the side effects of that rank's batches are kept."""
        return (self._outside.rank if self._loop is None else self._loop.assignment.turn) % self.ranks

    @property
    def own_ranks(self) -> Sequence[int]:
        """The ranks whose batches this worker computes, unless another worker fails."""
        if self._loop is None:
            return [self.own_rank] if self._outside.are_real else range(self.ranks)
        return range(self.own_rank, self.ranks, len(self._loop.workers.ids) // self._partners)

    @contextmanager
    def loading(self, loader: DataLoader, ranks: Callable[[], Sequence[int]]) -> Generator[Callable[[int], Any]]:
        """Yield a function that loads a batch by its number, with the same random draws on every worker.

        The batches of the ranks that `ranks` returns are prefetched.
        """

        def upcoming(position: BatchPosition) -> Iterator[BatchPosition]:
            return ((0, number) for number in range(position[1] + 1, len(loader)) if number % self.ranks in ranks())

        def load(number: int) -> Any:
            with world.alone(), rng_resharding.restoring(rng_resharding.GLOBAL_GENERATORS):
                return batches.get((0, number))

        as_rank = partial(loading_as_rank, group_size=self._partners)
        with closing(Batches(loader, self.seed, upcoming, as_rank=as_rank)) as batches:
            yield load

    # -- a round -----------------------------------------------------------------------------------------------

    @property
    def may_be_abandoned(self) -> bool:
        """Whether a failure would abandon the step with this evaluation, as it does with a sharded model."""
        return self._loop is not None and not self._loop.engine.computes_alone

    @property
    def has_guessed(self) -> bool:
        """Whether a collective in the present batch may have returned a guess in place of the other ranks' values.

        The batch may then be computed again, so its results aren't final.
        """
        return self._present is not None and bool(self._present.calls)

    def note_progress(self) -> None:
        """Report progress within a long batch, so that the workers that wait for this one don't take it for hung."""
        if self._loop is not None:
            member = self._loop.member
            member.liveness.note_point(member.step, StepPart.SNAPSHOT)
            member.communicator.announce_progress()

    def compute_next(self, work: Round) -> list[Any] | None:
        """Compute the next evaluation batch of every rank (a round), and return the results by rank.

        If a worker computes several ranks in turn, their collectives first return guessed values. The round is then
        undone and repeated with what is known, until the results are final. Returns None if a worker of a sharded model
        has failed, and the step is abandoned.
        """
        self._number += 1
        self._outside.find_main()  # before the mark, as a new main worker loads another state here
        undo = work.mark()
        knowledge = KnownResults()
        while True:
            if self._loop is None:
                with self._outside.unrecorded():
                    reports = self._try_round_outside_training(work, knowledge)
            else:
                with ExitStack() as on_error:
                    on_error.callback(undo)  # the evaluation begins again if a rank is missing
                    reports = self._try_round_in_training(self._loop, work, knowledge)
                    on_error.pop_all()
                if self._loop.status.step_is_abandoned:
                    return None
            if reports and (knowledge := after_pass(reports)).is_final:
                return [report.result for report in reports]
            undo()
            self._outside.find_main()

    def compute_own(self, work: Round) -> None:
        """Compute only this worker's batch of the next round, for its side effects; collectives return guesses."""
        self._number += 1
        self._attempt(work, self.own_rank, KnownResults())

    def _global_rank_of(self, rank: int) -> int:
        """Return the rank that the script sees while this worker computes the batch of a data-parallel rank."""
        return rank if self._loop is None else model_parallel.rank_for(self._loop, rank)

    def _attempt(self, work: Round, rank: int, knowledge: KnownResults) -> Report:
        """Compute a rank's batch without the other workers, and return its result and its calls of collectives.

        The collectives are answered from `knowledge`, which has the certain or guessed results of earlier passes. The
        batch's side effects are undone unless it belongs to this worker's own rank.
        """
        attempt = self._present = SpeculativeBatch(self._global_rank_of(rank), self._world_size, knowledge)
        undo = work.mark() if rank != self.own_rank else lambda: None
        with self._as_rank(rank, attempt.gather):
            report = attempt.run(partial(work.compute, rank, attempt.without_guesses))
        undo()
        return report

    @contextmanager
    def _as_rank(self, rank: int, gather: Callable[[str, Any], list[Any]]) -> Generator[None]:
        """Act as a rank in this context: with its random seed, and with `gather` serving its collectives."""
        position = self.seed, EVALUATION, self._number, rank
        imitated = ImitatedRank(self._global_rank_of(rank), lambda name, value: gather(name, self._as_sent(value)))
        rank_context = world.as_rank(imitated) if self._world_size > 1 else world.alone()
        if self._loop is None:
            with rng_resharding.restoring(rng_resharding.GLOBAL_GENERATORS), rank_context:
                seed_all(*position)
                yield
        else:
            self._loop.seed_generators(*position)
            with self._loop.generators.seeded(*position), rank_context:
                yield

    def _try_round_outside_training(self, work: Round, knowledge: KnownResults) -> list[Report]:
        """Try once to compute an evaluation batch of every rank, outside of a training; return the ranks' reports.

        If each rank has a worker, this one computes only its own batch, and otherwise all in turn. The list is empty if
        the workers have given up sharing the evaluation meanwhile.
        """
        outside = self._outside
        if not outside.are_real:
            return [self._attempt(work, rank, knowledge) for rank in range(self.ranks)]
        report = self._compute_with_real_collectives(work, self.own_rank, outside.exchange)
        return [Report((), True, result) for result in outside.exchange("the end of a round", report.result) or ()]

    def _try_round_in_training(self, loop: Loop, work: Round, knowledge: KnownResults) -> list[Report]:
        """Try once to compute an evaluation batch of every rank, divided among the workers; return the ranks' reports.

        While every rank has a worker, collectives in the batches are real. Otherwise they are answered from
        `knowledge`, the values of earlier tries. The list is empty if a failure has left some ranks with exchanged
        values, and others without.
        """
        complete_view = self._view_with_all_ranks(loop)
        shared_ranks = share_list(loop, range(self.ranks))
        for rank in shared_ranks:
            is_exchanged = complete_view is not None and loop.member.view is complete_view
            if is_exchanged:
                report = self._compute_with_real_collectives(
                    work, rank, partial(_exchange, loop, self._global_rank_of(rank))
                )
            else:
                report = self._attempt(work, rank, knowledge)
            shared_ranks.collect([is_exchanged, [[*call] for call in report.calls], report.finished, report.result])
        tensor_ranks = range(self._partners // loop.assignment.pieces)  # these have equal results, reported once
        entries = [entry for entry in shared_ranks.collected for _ in tensor_ranks]
        reports = [Report([*map(Call._make, calls)], *rest) for _, calls, *rest in entries]
        exchanged = [is_exchanged and finished for is_exchanged, _, finished, _ in shared_ranks.collected]
        return reports if all(exchanged) or not any(entry[0] for entry in shared_ranks.collected) else []

    def _view_with_all_ranks(self, loop: Loop) -> object | None:
        """Return the current membership view if every rank has a worker in it; otherwise None.

        The workers agree on it, as after a recovery some may have left their batches already.
        """
        with suppress(PeerLost):  # the step is abandoned
            view, workers = loop.workers.run_together(lambda: (loop.member.view, len(loop.workers.ids)))
            return view if workers == self._world_size else None
        return None

    def _compute_with_real_collectives(
        self, work: Round, rank: int, exchange: Callable[[str, Any], list[Any] | None]
    ) -> Report:
        """Compute a rank's batch, and exchange the values of its collectives with the other workers as they come.

        After a failure the batch runs to its end with guesses, as it may have swapped weights, or gathered shards.
        """
        attempt = self._present = SpeculativeBatch(self._global_rank_of(rank), self._world_size, KnownResults())

        def gather(name: str, value: Any) -> list[Any]:
            """Gather a value from all ranks; once a peer has failed, return guessed values instead."""
            # Connections reuse their buffers outside of inference mode.
            with torch.inference_mode(False), torch.no_grad():
                values = None if attempt.calls else exchange(name, value)
            if values is None:
                return attempt.gather(name, value)
            return [
                value if other == self._global_rank_of(rank) else values[other] for other in range(self._world_size)
            ]

        with self._as_rank(rank, gather):
            report = attempt.run(partial(work.compute, rank, nullcontext))
        return Report((), False) if report.calls else report


def _exchange(loop: Loop, rank: int, name: str, value: Any) -> list[Any] | None:
    """Gather a collective's value from all ranks; None if a worker has failed.

    The job notices that failure after the batch.
    """
    check_storable(name, value)
    if not loop.status.step_is_abandoned:
        with suppress(PeerLost):
            return [part for _, part in ranks_of(loop).gather_by_rank(f"calls {name} in an evaluation", rank, value)]
    return None
