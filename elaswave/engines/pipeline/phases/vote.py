"""The vote at the end of a step, which verifies that every gradient counts exactly once.

The vote is a sum of integers, which also shows the norm of the gradients, and any damage.

Gradients are counted by micro-batch and by layer, as several workers may share a micro-batch's layers. Every
micro-batch has entries for the bits of its loss, for the number of its targets that count, and for the bits of their
weight. Exactly one worker fills them, so the sum over all workers is that worker's value, bit for bit, in any order of
addition.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch

from elaswave.base.ranges import Range
from elaswave.base.splitmix import signed, unsigned
from elaswave.engines.pipeline.losses.loss import TargetCount
from elaswave.engines.pipeline.shards.migration import MigrationState
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.errors import CorruptState
from elaswave.state.numerics.norm import LIMBS

SLOTS_PER_MICRO_BATCH = 5
ROWS_PER_WORD = 4  # rows in one integer of a vote: 16 bits count the members that have renormalised a row
DAMAGE_SLOTS = 6  # for units of weights, snapshots, values that are not finite, and the three digests of scripts


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """Result of the vote, known to all members.

    Attributes:
        losses: sum of the losses of each micro-batch, divided by the nominal number of targets of the step.
        correction: factor from a sum divided by the nominal number to a mean over all targets that count: exactly 1 if
            the numbers are equal, and 0 when no target counts.
        limbs: fixed-point sum of the squares of the whole gradient, as it was summed.
        digests: the digest of every shard as it arrived in a new layout, in [0, 2**64); 0 once that is verified.
        damaged_weights: the number of damaged units among the weights that all members have used in the step.
        damaged_snapshots: the number of damaged snapshots on all members.
        not_finite: the number of members that have met a loss or a gradient that is not finite.
        fit: how gradients fit the scales of their sums, see `numerics.scales.encode`.
        renormalized_rows: the rows that embeddings with `max_norm` have renormalised, see `encode_renormalized_rows`.
        expert_loads: tokens per expert, of all routers with a bias that is updated.
        auxiliary_losses: the part of `loss` that each auxiliary loss has.
        without_gradient: the indices of the parameters that no member has a gradient for.
        options, writes: the sums of the members' digests of the optimizer's options, and of what their scripts have
            written into weights.
        changes: the sum of their digests of what the scripts have changed in layers, see `execution.following`.
    """

    losses: tuple[float, ...]
    correction: float
    targets: int
    limbs: tuple[int, ...]
    digests: tuple[int, ...]
    damaged_weights: int = 0
    damaged_snapshots: int = 0
    not_finite: int = 0
    fit: tuple[int, ...] = ()
    renormalized_rows: tuple[int, ...] = ()
    expert_loads: tuple[int, ...] = ()
    auxiliary_losses: tuple[float, ...] = ()
    without_gradient: tuple[int, ...] = ()
    options: int = 0
    writes: int = 0
    changes: int = 0

    @property
    def loss(self) -> float:
        """Mean loss per target that counts in the global batch, added in order of micro-batch."""
        total = 0.0
        for loss in self.losses:
            total += loss
        return total * self.correction


class Skip(NamedTuple):
    """The decision to skip a step: its `kind` for the ledger, the state's new `IN_A_ROW`, and `why` for the user."""

    kind: str
    in_a_row: int
    why: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AcceptedStep:
    """A step that the members of a view (`epoch`) have accepted, until it is committed."""

    vote: Vote
    norm: float | None
    rates: tuple[float, ...]
    epoch: int
    skip: Skip | None = None


class CommitReport(NamedTuple):
    """A member's report after it has computed its new shard; the reports of all members commit the step.

    Attributes:
        is_spoiled: the member has no new shard, as the old one was damaged or its optimizer has failed.
        vetoes: the holders of its snapshots can't make the new shard either.
    """

    is_writing: bool
    is_spoiled: bool
    vetoes: bool
    mhz: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Ballot:
    """One worker's part of the vote; the attributes that `Vote` has, too, are described there.

    Attributes:
        losses, counts: the loss and the target count of each micro-batch whose last layer this worker has computed.
        gradient_spans: per micro-batch, the (start, stop) layer ranges whose gradients are in this worker's sums.
        digests: the digest of this worker's shard as it arrived, by its index; it may be signed or unsigned.
        with_gradient: the indices of the parameters for which this worker has summed a gradient, even one of zeros.
    """

    losses: Mapping[int, float]
    counts: Mapping[int, TargetCount]
    gradient_spans: Mapping[int, Collection[Range]]
    limbs: Sequence[int]
    digests: Mapping[int, int]
    damaged_weights: int = 0
    damaged_snapshots: int = 0
    not_finite: int = 0
    fit: Sequence[int] | np.ndarray = ()
    renormalized_rows: Sequence[int] | np.ndarray = ()
    expert_loads: Sequence[int] | np.ndarray = ()
    with_gradient: Collection[int] = ()
    options: int = 0
    writes: int = 0
    changes: int = 0


class VoteSize(NamedTuple):
    """The counts that decide the lengths of a vote's sections; the same on all members."""

    num_micro_batches: int
    num_layers: int
    num_shards: int
    num_fits: int = 0
    num_row_words: int = 0
    num_experts: int = 0
    num_parameters: int = 0
    num_auxiliary_losses: int = 0


class _Sections:
    """The int64 values of a vote, zeros by default, with a view of each section."""

    def __init__(self, size: VoteSize, values: np.ndarray | None = None) -> None:
        lengths = [size.num_micro_batches] * SLOTS_PER_MICRO_BATCH
        lengths += [size.num_layers, LIMBS, DAMAGE_SLOTS, size.num_fits]
        lengths += [size.num_row_words, size.num_experts, size.num_micro_batches * size.num_auxiliary_losses]
        lengths += [math.ceil(size.num_parameters / ROWS_PER_WORD), size.num_shards]
        self.values = np.zeros(sum(lengths), np.int64) if values is None else values
        (
            self.num_losses,
            self.loss_bits,
            self.targets,
            self.weight_bits,
            self.layers_by_micro_batch,
            self.micro_batches_by_layer,
            self.limbs,
            self.damages,
            self.fit,
            self.renormalized_rows,
            self.expert_loads,
            self.auxiliary_bits,
            self.with_gradient,
            self.digests,
        ) = np.split(self.values, np.cumsum(lengths[:-1]))


def encode_ballot(ballot: Ballot, size: VoteSize) -> torch.Tensor:
    """Encode this worker's losses, counts and checksums as int64 values, whose sum wraps around on overflow."""
    sections = _Sections(size)
    ids = np.fromiter(ballot.losses, np.int64, len(ballot.losses))
    counts = [ballot.counts[micro_batch] for micro_batch in ballot.losses]
    sections.num_losses[ids] = 1
    sections.loss_bits[ids] = np.array([*ballot.losses.values()], np.float64).view(np.int64)
    sections.targets[ids] = [count.targets for count in counts]
    sections.weight_bits[ids] = np.array([count.weight for count in counts], np.float64).view(np.int64)
    if size.num_auxiliary_losses and counts:
        sums = np.array([np.asarray(count.auxiliary_sums) for count in counts])
        sections.auxiliary_bits.reshape(size.num_micro_batches, -1)[ids] = sums.view(np.int64)
    all_spans = [(micro_batch, *span) for micro_batch, spans in ballot.gradient_spans.items() for span in spans]
    span_ids, starts, stops = np.array(all_spans, np.int64).reshape(-1, 3).T
    np.add.at(sections.layers_by_micro_batch, span_ids, stops - starts)
    # Count the spans that cover each layer: +1 where one starts, -1 where it stops, then a running sum.
    edges = np.bincount(starts, minlength=size.num_layers + 1) - np.bincount(stops, minlength=size.num_layers + 1)
    sections.micro_batches_by_layer[:] = np.cumsum(edges)[: size.num_layers]
    sections.limbs[:] = ballot.limbs
    damages = ballot.damaged_weights, ballot.damaged_snapshots, ballot.not_finite
    sections.damages[:] = *damages, ballot.options, ballot.writes, ballot.changes
    sections.fit[:] = ballot.fit
    sections.renormalized_rows[:] = ballot.renormalized_rows
    sections.expert_loads[:] = ballot.expert_loads
    sections.with_gradient.view(np.uint16)[list(ballot.with_gradient)] = 1  # 16 bits count the members
    for shard, digest in ballot.digests.items():
        sections.digests[shard] = signed(unsigned(digest))
    return torch.from_numpy(sections.values)


def count_ballots(total: torch.Tensor, size: VoteSize, targets_per_step: float) -> Vote:
    """Decode the all-reduced records of a step; raise CorruptState unless each loss and gradient counts once."""
    sections = _Sections(size, total.numpy())
    _check_counted_once(sections, size)
    weight = math.fsum(sections.weight_bits.copy().view(np.float64).tolist())
    damaged_weights, damaged_snapshots, not_finite, options, writes, changes = sections.damages.tolist()
    members_with_gradient = sections.with_gradient.view(np.uint16)[: size.num_parameters]
    targets = int(sections.targets.sum())
    auxiliary_sums = (
        sections.auxiliary_bits.view(np.float64).reshape(size.num_micro_batches, size.num_auxiliary_losses).sum(0)
    )
    return Vote(
        losses=tuple(sections.loss_bits.copy().view(np.float64).tolist()),
        correction=targets_per_step / weight if weight else 0.0,
        targets=targets,
        limbs=tuple(sections.limbs.tolist()),
        digests=tuple(map(unsigned, sections.digests.tolist())),
        damaged_weights=damaged_weights,
        damaged_snapshots=damaged_snapshots,
        not_finite=not_finite,
        fit=tuple(sections.fit.tolist()),
        renormalized_rows=tuple(sections.renormalized_rows.tolist()),
        expert_loads=tuple(sections.expert_loads.tolist()),
        auxiliary_losses=tuple((auxiliary_sums / max(1, targets)).tolist()),
        without_gradient=tuple(np.flatnonzero(members_with_gradient == 0).tolist()),
        options=options,
        writes=writes,
        changes=changes,
    )


def _check_counted_once(sections: _Sections, size: VoteSize) -> None:
    """Raise CorruptState unless the workers together have each micro-batch's loss and gradients exactly once."""
    problems = list[str]()

    def check(counts: np.ndarray, wanted: int, rule: str) -> None:
        if wrong := {int(index): int(counts[index]) for index in np.flatnonzero(counts != wanted)}:
            problems.append(f"{rule} {wrong}")

    check(sections.num_losses, 1, "losses of micro-batches must be there once each, but (id: times)")
    rule = f"micro-batches must pass {size.num_layers} layers each, but (id: layers)"
    check(sections.layers_by_micro_batch, size.num_layers, rule)
    rule = f"layers must see {size.num_micro_batches} micro-batches each, but (layer: micro-batches)"
    check(sections.micro_batches_by_layer, size.num_micro_batches, rule)
    if problems:
        raise CorruptState("; ".join(problems))


def check_vote(state: ShardedState, step: int, vote: Vote) -> None:
    """Raise if the workers' vote shows corrupted weights, snapshots or migrated shards of the committed `step`."""
    if state.migration.state is not MigrationState.VERIFIED:
        state.check_arrived(step, vote.digests)
    if vote.damaged_weights:
        raise state.damage_error(step, f"{vote.damaged_weights} units of the weights of step {step} are damaged")
    if vote.damaged_snapshots:
        raise state.damage_error(step, f"snapshots of step {step} are damaged: {vote.damaged_snapshots}")


def check_commit(state: ShardedState, step: int, reports: Sequence[CommitReport]) -> None:
    """Check that every member has made its new version, from an undamaged shard of `step`, the last committed."""
    if vetoing := [shard for shard, report in enumerate(reports) if report.vetoes]:
        state.shards.is_vetoed = True
        raise state.damage_error(step, f"shards {vetoing} could not be updated in step {step + 1}")
    if wrong := [shard for shard, report in enumerate(reports) if report.is_spoiled]:
        raise state.damage_error(step, f"the live state of shards {wrong} of step {step} is not what was committed")
