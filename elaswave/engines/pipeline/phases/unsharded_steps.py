"""Runs optimizers that need whole matrices, as Muon does, although ZeRO and tensor parallelism have cut them up.

Before a step is decided, the owners of such a weight (a `Whole`) send their `Piece`s of its gradient, values and state
to one member, its *stepper*. That steps this copy with the user's optimizer, and returns the results. They become
*rows* of the `Update`: flat tensors over the same elements, one each for gradient, values or a kind of state. Owners
and holders of snapshots only copy them. No shard is overwritten here, so a failure needs no care.

The stepper is the member that has most of the weight, unless it has its share of the work already. So most elements
stay where they are. The others travel in a few *rounds*, each with one message for a pair of members, there and back.
"""

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import accumulate, product
from typing import NamedTuple

import torch

from elaswave.base.allocation import scratch
from elaswave.base.device import is_lack_of_memory
from elaswave.base.grouping import grouped
from elaswave.base.ranges import intersect
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.reports import gather_json
from elaswave.core.collective_backend import Carrying, Via
from elaswave.core.member import Member
from elaswave.core.recheck.machine import describe_machine
from elaswave.core.recheck.messages import Finding, Subject
from elaswave.core.recheck.verdict import Divergence, RecomputeReport, Strikes, judge
from elaswave.engines.pipeline.planner.memory import ROUND_ELEMENTS
from elaswave.errors import ConfigError, PeerLost
from elaswave.state.numerics.digests import digest_of_all
from elaswave.state.zero.interleaved_layout import Layout
from elaswave.state.zero.optimizer import DeviceOptimizer, ShardedOptimizer
from elaswave.state.zero.schema import MASTER, UpdateRule, Whole
from elaswave.state.zero.stepper import Stepper, Tensors, Update, as_float, step_unsharded

Rows = Sequence[torch.Tensor]  # flat, for the same elements

SLACK = 1.05  # a member may get so many times its share of the work, if that saves sending a weight
DISTANCES = range(3)  # a check has a weight stepped by the members so many places after its stepper


class Piece(NamedTuple):
    """The elements of a weight that one member owns, with their place in one of `Whole.spans` and in the shard."""

    owner: int
    span: int
    in_span: slice
    in_shard: slice

    @property
    def size(self) -> int:
        return self.in_span.stop - self.in_span.start


class Assignment(NamedTuple):
    whole: Whole
    stepper: int
    pieces: Sequence[Piece]


def cost_of(shape: Sequence[int]) -> float:
    """Return a number proportional to the arithmetic of Newton-Schulz steps on a weight."""
    short, long = sorted((1, *shape)[-2:])
    return math.prod(shape) * short * (2 + short / long)


def assign(wholes: Sequence[Whole], layout: Layout) -> list[list[Assignment]]:
    """Choose each weight's stepper among the members that hold its layer, and return the assignments by round."""
    shard_ranges = sorted(
        (start, stop, owner, local)
        for owner, ranges in enumerate(layout.shards)
        for (start, stop), local in zip(ranges, accumulate((b - a for a, b in ranges), initial=0), strict=False)
    )
    unit_starts = [*accumulate(layout.unit_sizes, initial=0)]
    holders = {unit: members for units, members in layout.buckets for unit in units}

    def candidates_for(whole: Whole) -> tuple[int, ...]:
        units = (bisect_right(unit_starts, start) - 1 for (start, _), _ in whole.spans)
        return tuple(sorted({member for unit in units for member in holders[unit]}))

    costly_first = [(whole, candidates_for(whole)) for whole in sorted(wholes, key=lambda w: -cost_of(w.shape))]
    spare_work = [0.0] * layout.num_shards  # how much more each member may take
    for candidates, costs in grouped((candidates, cost_of(whole.shape)) for whole, candidates in costly_first).items():
        share = SLACK * sum(costs) / len(candidates)
        for member in candidates:
            spare_work[member] += share
    assignments = []
    for whole, candidates in costly_first:
        pieces = [*_pieces_of(whole, shard_ranges)]
        owned = Counter[int]()
        for piece in pieces:
            owned[piece.owner] += piece.size
        with_capacity = (owner for owner, _ in owned.most_common() if spare_work[owner] >= cost_of(whole.shape))
        if (stepper := next(with_capacity, None)) is None:
            stepper = max(candidates, key=spare_work.__getitem__)
        spare_work[stepper] -= cost_of(whole.shape)
        assignments.append(Assignment(whole, stepper, pieces))
    by_stepper = grouped((assignment.stepper, assignment) for assignment in assignments).values()
    most_elements = max(sum(math.prod(whole.shape) for whole, *_ in stepped) for stepped in by_stepper)
    num_rounds = min(math.ceil(most_elements / ROUND_ELEMENTS), max(map(len, by_stepper)))
    return [[each for stepped in by_stepper for each in stepped[first::num_rounds]] for first in range(num_rounds)]


def _pieces_of(whole: Whole, shard_ranges: Sequence[tuple[int, int, int, int]]) -> Iterator[Piece]:
    """Yield a weight's pieces; `shard_ranges` has the start, stop, owner and place in the shard of all, ascending."""
    for span, ((start, stop), _) in enumerate(whole.spans):
        overlapping = slice(bisect_right(shard_ranges, (start, math.inf)) - 1, bisect_right(shard_ranges, (stop,)))
        for low, high, owner, local in shard_ranges[overlapping]:
            first, last = max(low, start), min(high, stop)
            yield Piece(owner, span, slice(first - start, last - start), slice(local + first - low, local + last - low))


class UnshardedSteps:
    """This member's part in the unsharded steps of one layout."""

    def __init__(self, member: Member, rule: UpdateRule, layout: Layout, device: torch.device) -> None:
        self.layout = layout
        self._member = member
        self._device = device
        self._rounds = [
            [each for each in assignments if any(member.index in route for route in self._routes_of(each))]
            for assignments in assign(rule.wholes, layout)
        ]

    def _routes_of(self, assignment: Assignment) -> Iterator[tuple[int, int]]:
        """Yield (owner, stepper) for each piece of a weight, also for the other steppers that a check uses."""
        for piece, distance in product(assignment.pieces, DISTANCES):
            yield piece.owner, (assignment.stepper + distance) % self.layout.num_shards

    def routes(self) -> set[tuple[int, int]]:
        """Return pairs of an owner and a member that may step its elements; at least those with this member."""
        return {route for assignments in self._rounds for each in assignments for route in self._routes_of(each)}

    def run(self, optimizer: ShardedOptimizer, update: Update) -> Update:
        """Step all whole weights, and return the shard's update with their results. Collective.

        If the optimizer fails on any member, all raise, and so all save: that one its error, the others ConfigError.
        """
        return self._run(optimizer, update, None).update

    def run_checked(self, optimizer: ShardedOptimizer, update: Update, strikes: Strikes) -> Update | Finding:
        """Do what `run` does, but step each weight on two members; if they differ, return who is wrong. Collective.

        For that, up to three members step each weight twice more. `strikes` are the earlier mismatches of workers.
        """
        member = self._member
        world = member.world()

        def results_of(run: UpdateBuilder) -> dict[str, tuple[str, int]]:
            """Gather, by the name of each weight, the worker that has stepped it and the digest of its result."""
            by_worker = zip(world.members, gather_json(world, run.digests), strict=True)
            return {name: (worker_id, digest) for worker_id, digests in by_worker for name, digest in digests.items()}

        checks = results_of(self._run(optimizer, update, 1))
        results = results_of(run := self._run(optimizer, update, 0))
        disputed = next((name for name, (_, digest) in results.items() if digest != checks[name][1]), None)
        if disputed is None:
            return run.update
        del run  # the next ones need its memory
        earlier = grouped([results[disputed], checks[disputed]])
        repeated = grouped(results_of(self._run(optimizer, update, n))[disputed] for n in (*DISTANCES, *DISTANCES))
        machines = dict(zip(world.members, gather_json(world, describe_machine(member.device)), strict=True))
        report = partial(RecomputeReport, divergence=Divergence.RESULT)  # as all had the same arguments
        reports = [
            report(worker_id=worker, machine=machines[worker], earlier=earlier.get(worker, ()), repeated=digests)
            for worker, digests in repeated.items()
        ]
        verdict = judge(reports, strikes)
        assert verdict is not None
        return Finding(verdict=verdict, subject=Subject.WEIGHTS, step=update.version, parameter=disputed.split("\n")[0])

    def _run(self, optimizer: ShardedOptimizer, update: Update, distance: int | None) -> UpdateBuilder:
        """Step all whole weights; in a check, each on the member `distance` places after its stepper."""
        member = self._member
        world = member.world()

        def work(backend_of: Via) -> UpdateBuilder:
            """Run all rounds, with each stepper moved on by `distance`."""
            run = UpdateBuilder(optimizer, update, backend_of(world), self._device, is_check=distance is not None)
            for assignments in self._rounds:
                run.step_round(
                    [each._replace(stepper=(each.stepper + (distance or 0)) % world.size) for each in assignments]
                )
            return run

        run = member.collective_backend.carry_on(world, self._device, work)
        num_failed = torch.tensor([int(run.error is not None)])
        world.all_reduce(num_failed)
        if not num_failed.item():
            return run
        texts = gather_json(
            world, run.error and f"fails on rank {member.rank}: {type(run.error).__name__}: {run.error}"
        )
        with suppress(PeerLost):  # no member exits before all know of the error
            world.barrier()
        raise run.error or ConfigError("optimizer", f"step {update.version}", next(filter(None, texts)))


class UpdateBuilder:
    """Fills the rows of a shard's `update` with the results of unsharded steps, which it computes on `device`.

    Attributes:
        digests: in a check, those of the weights that were stepped here, by two lines: the name and the place.
        error: the first one that the optimizer has raised here.
    """

    def __init__(
        self, optimizer: ShardedOptimizer, update: Update, backend: Carrying, device: torch.device, *, is_check: bool
    ) -> None:
        """Copy `update` into new memory, as its gradient may be the gradient sums, which a recovery needs."""
        self._rule = optimizer.rule
        self._backend = backend
        self._device = device
        self._is_check = is_check
        shard = optimizer.on_device() if isinstance(optimizer, DeviceOptimizer) else optimizer.state()
        gradient = as_float(update.rows[0]).clone()
        rows = [gradient, *(scratch(len(gradient), device=gradient.device) for _ in range(1, self._rule.num_rows))]
        has_start = len(update.rows) > 1  # the update brings adjusted weights to start from
        self._state = shard.tensors | ({MASTER: rows[1].copy_(update.rows[1])} if has_start else {})
        self._cohorts, _ = Stepper(self._rule, ()).cohorts(shard.scalars, update.skipped)
        self.update = replace(update, rows=rows, has_start=has_start)
        self.digests = dict[str, int]()
        self.error: Exception | None = None

    @torch.no_grad()
    def step_round(self, assignments: Sequence[Assignment]) -> None:
        """Send the pieces of the weights that have a gradient to their steppers, step them, and return the results."""
        rank = self._backend.rank
        due = [each for each in assignments if self._scalars_of(each.whole) is not None]
        moved = [
            (whole, stepper, piece) for whole, stepper, pieces in due for piece in pieces if piece.owner != stepper
        ]
        # `lent` are this member's pieces that others step; each travels as its gradient, values and state.
        lent = [(whole, stepper, piece) for whole, stepper, piece in moved if piece.owner == rank]
        arrived = self._exchange_pieces(
            [(stepper, self._rows_of(whole, piece)) for whole, stepper, piece in lent],
            [
                (piece.owner, 1 + self._num_results(whole), piece.size)
                for whole, stepper, piece in moved
                if stepper == rank
            ],
        )
        returning = list[tuple[int, Rows]]()
        for whole, _, pieces in (each for each in due if each.stepper == rank):
            parts = [
                self._rows_of(whole, piece) if piece.owner == rank else next(arrived[piece.owner]) for piece in pieces
            ]
            tensors = self._step(whole, *_joined(whole, parts, self._device))
            for piece, results in zip(pieces, _divided(whole, pieces, tensors), strict=True):
                if piece.owner == rank:
                    self._store_results(piece, results)
                else:
                    returning.append((piece.owner, results))
        returned = self._exchange_pieces(
            returning, [(stepper, self._num_results(whole), piece.size) for whole, stepper, piece in lent]
        )
        for _, stepper, piece in lent:
            self._store_results(piece, next(returned[stepper]))

    def _scalars_of(self, whole: Whole) -> Scalars | None:
        """Return a weight's scalar state, such as its step count; None if the step skips it."""
        ranges = [span for span, _ in whole.spans]
        return next((cohort.scalars for cohort in self._cohorts if intersect(cohort.ranges, ranges)), None)

    def _num_results(self, whole: Whole) -> int:
        """Return how many tensors a weight's step gives: its values, and each kind of its optimizer state."""
        return len(self._rule.group_schemas[whole.group].kinds)

    def _rows_of(self, whole: Whole, piece: Piece) -> Rows:
        """Return the gradient, the values and the state of a piece in this member's shard."""
        kinds = self._rule.group_schemas[whole.group].stored_as.values()
        return [row[piece.in_shard] for row in (self.update.rows[0], *map(self._state.__getitem__, kinds))]

    def _store_results(self, piece: Piece, results: Rows) -> None:
        """Write a piece's `results`, its new values and then its optimizer state, into the update's rows.

        Row 1 takes the values, and row 0 the first state, as the gradient there is spent. The update has the rows of
        the group with the most state, so some may be left over.
        """
        gradient, values, *others = self.update.rows
        for row, result in zip((values, gradient, *others), results, strict=False):
            row[piece.in_shard] = result

    def _step(self, whole: Whole, gradient: torch.Tensor, *state: torch.Tensor) -> Tensors:
        """Step one weight, and return its values and state. An error is only noted, as others wait for messages."""
        rule = self._rule
        kinds = rule.group_schemas[whole.group].kinds
        tensors = {name: tensor.to(kinds[name]) for name, tensor in zip(kinds, state, strict=True)}
        options = rule.options(self.update.version)
        try:
            step_unsharded(
                rule, whole, tensors, gradient.mul_(self.update.scale), options, self._scalars_of(whole) or {}
            )
        except Exception as error:
            if is_lack_of_memory(error):  # no fault of the optimizer
                raise
            self.error = self.error or error
        if self._is_check:
            self.digests[f"{whole.name}\n{whole.spans[0]}"] = digest_of_all(tensors)
        return tensors

    def _exchange_pieces(
        self, outgoing: Sequence[tuple[int, Rows]], incoming: Sequence[tuple[int, int, int]]
    ) -> Mapping[int, Iterator[Rows]]:
        """Exchange pieces as float32, in one message for each member; return those that have come from each, in order.

        `outgoing` has the receiver and the rows of each piece, and `incoming` the sender, their number and size.
        """
        rows = grouped((rank, row.to(self._device, torch.float32)) for rank, piece in outgoing for row in piece)
        shapes = grouped((rank, (num_rows, size)) for rank, num_rows, size in incoming)
        sizes = {rank: [*map(math.prod, of_rank)] for rank, of_rank in shapes.items()}
        receives = {rank: scratch(sum(of_rank), device=self._device) for rank, of_rank in sizes.items()}
        self._backend.shift([(rank, torch.cat(of_rank)) for rank, of_rank in rows.items()], [*receives.items()])
        return {
            rank: map(torch.unbind, map(torch.Tensor.view, message.split(sizes[rank]), shapes[rank], strict=True))
            for rank, message in receives.items()
        }


def _joined(whole: Whole, parts: Sequence[Rows], device: torch.device) -> Iterator[torch.Tensor]:
    """Assemble a weight's pieces: yield its gradient, values and each state as a new float32 tensor in its shape."""
    for of_row in zip(*parts, strict=True):
        flat = torch.cat([part.to(device, torch.float32) for part in of_row])
        if len(whole.spans) == 1:
            yield flat.view(whole.shape)
            continue
        joined = flat.new_empty(whole.shape)
        views = _views_of_spans(whole, joined)
        for view, values in zip(views, flat.split([view.numel() for view in views]), strict=True):
            view.copy_(values.view(view.shape))
        yield joined


def _divided(whole: Whole, pieces: Sequence[Piece], tensors: Tensors) -> list[Rows]:
    """Split a weight's values and state into its pieces again; the inverse of `_joined`."""
    by_span = [[view.reshape(-1) for view in _views_of_spans(whole, tensor)] for tensor in tensors.values()]
    return [[spans[piece.span][piece.in_span] for spans in by_span] for piece in pieces]


def _views_of_spans(whole: Whole, tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the views of a whole weight's tensor that its tensor-parallel shards cover; itself if it has none."""
    return [tensor if part is None else part.view_in(tensor) for _, part in whole.spans]
