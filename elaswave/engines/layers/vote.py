"""Every gradient counts once in a step: the vote at its end proves it, and after a fault only the rest is computed.

The vote is a sum of integers, which also shows the norm of the gradients, and any damage.

Gradients are counted by micro-batch and by layer, as several workers may share a micro-batch's layers. Every
micro-batch has slots for the bits of its loss, for the number of its targets that count, and for the bits of their
weight. Exactly one worker fills them, so the sum over all workers is that worker's value, bit for bit, in any order of
addition.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, compress
from typing import TYPE_CHECKING, Self

import numpy as np
import torch

from elaswave.base.ranges import Range
from elaswave.core.carrier import signed, unsigned
from elaswave.engines.layers.pipeline.counting import Count
from elaswave.engines.layers.pipeline.executor import Passes, again, everything
from elaswave.engines.layers.pipeline.stage import Stage
from elaswave.engines.layers.planner.dataflow import retask
from elaswave.engines.layers.planner.plan import PASSES, Plan, Task
from elaswave.errors import CorruptState
from elaswave.state.max_norm import renormalize_in_shard
from elaswave.state.numerics.norm import LIMBS
from elaswave.state.numerics.scales import FIRST, Scales
from elaswave.state.zero.schema import MASTER

if TYPE_CHECKING:
    from elaswave.engines.layers.holding import Holding

PER_MICRO_BATCH = 5  # slots of each micro-batch
DAMAGES = 2  # slots for damage: units of weights, and copies of shards


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """Result of the vote, known to all members.

    Attributes:
        losses: sum of the losses of each micro-batch, divided by the nominal number of targets of the step.
        correction: factor from a sum divided by the nominal number to a mean over all targets that count: exactly 1 if
            the numbers are equal, and 0 when no target counts.
        limbs: fixed-point sum of the squares of the whole gradient, as it was summed.
        digests: of every shard as it arrived in a new layout, in [0, 2**64); 0 once the layout is proved complete.
        damaged_weights, damaged_copies: units of the weights used in the step, and copies of shards, of all members.
        fit: how gradients fit the scales of their sums, see `numerics.scales.encode`.
        shortened: rows that micro-batches have renormalised, see `renormed_rows`.
    """

    losses: tuple[float, ...]
    correction: float
    targets: int
    limbs: tuple[int, ...]
    digests: tuple[int, ...]
    damaged_weights: int = 0
    damaged_copies: int = 0
    fit: tuple[int, ...] = ()
    shortened: tuple[int, ...] = ()

    @property
    def loss(self) -> float:
        """Mean loss per target that counts in the global batch, added in order of micro-batch."""
        total = 0.0
        for loss in self.losses:
            total += loss
        return total * self.correction


@dataclass(frozen=True, slots=True, kw_only=True)
class Pending:
    """A step that the members of a view (`epoch`) have accepted, until it is committed."""

    vote: Vote
    norm: float
    rates: tuple[float, ...]
    epoch: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Finished:
    """What a member reports when it has made its new shard; with the reports of all members the step is committed.

    Attributes:
        spoiled: its shard was damaged before the step, so it has discarded the new one.
        units: per unit, its part of the digest of the new weights; empty if these are not verified.
    """

    digest: int
    writing: bool
    spoiled: bool
    mhz: int
    units: tuple[int, ...] = ()

    def to_row(self) -> list[int]:
        head = [signed(self.digest), self.writing, self.spoiled, self.mhz]
        return [*head, *map(signed, self.units)]

    @classmethod
    def from_row(cls, row: Sequence[int]) -> Self:
        digest, writing, spoiled, mhz, *units = row
        return cls(
            digest=unsigned(digest),
            writing=bool(writing),
            spoiled=bool(spoiled),
            mhz=mhz,
            units=tuple(map(unsigned, units)),
        )


def ballot(
    losses: Mapping[int, float],
    counted: Mapping[int, Count],
    contributions: Mapping[int, Collection[tuple[int, int]]],
    limbs: Sequence[int],
    digests: Mapping[int, int],
    num_micro_batches: int,
    num_layers: int,
    num_shards: int,
    damages: Sequence[int] = (0,) * DAMAGES,
    fit: Sequence[int] | np.ndarray = (),
    shortened: Sequence[int] | np.ndarray = (),
) -> torch.Tensor:
    """This worker's part of the sum: int64 values, see `_sections`. Overflow wraps around, which is right for bits.

    Args:
        counted: number and weight of the targets of micro-batches whose last layer this worker computed.
        contributions: per micro-batch, the (start, stop) layer ranges whose gradients are in this worker's sums.
        digests: of this worker's shard as it arrived, by its index; signed or unsigned, only the 64 bits matter.
    """
    fixed = PER_MICRO_BATCH * num_micro_batches + num_layers + LIMBS + DAMAGES
    values = np.zeros(fixed + len(fit) + len(shortened) + num_shards, np.int64)
    times, bits, targets, weights, layers, micro_batches, squares, hurt, fits, short, arrived = _sections(
        values, num_micro_batches, num_layers, len(fit), len(shortened)
    )
    ids = np.fromiter(losses, np.int64, len(losses))
    times[ids] = 1
    bits[ids] = np.fromiter(losses.values(), np.float64, len(losses)).view(np.int64)
    targets[ids] = [counted[micro_batch].targets for micro_batch in losses]
    weights[ids] = np.array([counted[micro_batch].weight for micro_batch in losses], np.float64).view(np.int64)
    rows = [(micro_batch, *part) for micro_batch, parts in contributions.items() for part in parts]
    ids, starts, stops = np.array(rows, np.int64).reshape(-1, 3).T
    np.add.at(layers, ids, stops - starts)
    edges = np.bincount(starts, minlength=num_layers + 1) - np.bincount(stops, minlength=num_layers + 1)
    micro_batches[:] = np.cumsum(edges)[:num_layers]
    squares[:] = limbs
    hurt[:] = damages
    fits[:] = fit
    short[:] = shortened
    for shard, digest in digests.items():
        arrived[shard] = signed(unsigned(digest))
    return torch.from_numpy(values)


def count(
    total: torch.Tensor,
    num_micro_batches: int,
    num_layers: int,
    targets_per_step: float,
    num_fits: int = 0,
    num_shortened: int = 0,
) -> Vote:
    """Decode the sum of all ballots; raises CorruptState if a loss or gradient is missing, or there more than once."""
    times, bits, targets, weights, layers, micro_batches, limbs, hurt, fits, short, arrived = _sections(
        total.numpy(), num_micro_batches, num_layers, num_fits, num_shortened
    )
    rules = {
        "losses of micro-batches must be there once each, but (id: times)": (times, 1),
        f"micro-batches must pass {num_layers} layers each, but (id: layers)": (layers, num_layers),
        f"layers must see {num_micro_batches} micro-batches each, but (layer: micro-batches)": (
            micro_batches,
            num_micro_batches,
        ),
    }
    wrong = []
    for rule, (found, wanted) in rules.items():
        if bad := {int(index): int(found[index]) for index in np.flatnonzero(found != wanted)}:
            wrong.append(f"{rule} {bad}")
    if wrong:
        raise CorruptState("; ".join(wrong))
    weight = math.fsum(weights.copy().view(np.float64).tolist())
    return Vote(
        losses=tuple(bits.copy().view(np.float64).tolist()),
        correction=targets_per_step / weight if weight else 0.0,
        targets=int(targets.sum()),
        limbs=tuple(limbs.tolist()),
        digests=tuple(map(unsigned, arrived.tolist())),
        damaged_weights=int(hurt[0]),
        damaged_copies=int(hurt[1]),
        fit=tuple(fits.tolist()),
        shortened=tuple(short.tolist()),
    )


def _sections(
    values: np.ndarray, num_micro_batches: int, num_layers: int, num_fits: int, num_shortened: int
) -> list[np.ndarray]:
    """Views of `values`: per micro-batch the number of losses, bits of the loss, number of targets, bits of their
    weight, and number of layers; per layer the number of micro-batches; limbs; damages; fit; renormalised rows;
    digests.
    """
    sizes = [*[num_micro_batches] * PER_MICRO_BATCH, num_layers, LIMBS, DAMAGES, num_fits, num_shortened]
    return np.split(values, np.cumsum(sizes))


# Embeddings with `max_norm` renormalise rows while they compute; updates start from the renormalised weights.

PER_WORD = 4  # rows in one integer of a vote: 16 bits count the members that have renormalised a row


def renormed_rows(stage: Stage) -> Sequence[int] | np.ndarray:
    """Renormalised rows, as this member's part of the vote; empty for models without such embeddings."""
    limits = sorted(stage.layers.limits)
    found = stage.gradients.shortened
    parameters = stage.layers.table.parameters
    if not limits:
        return ()
    counts = np.zeros(-(-sum(parameters[index].shape[0] for index in limits) // PER_WORD) * PER_WORD, np.uint16)
    at = 0
    for index in limits:
        size = parameters[index].shape[0]
        if index in found:
            counts[at : at + size] = found[index].numpy()
        at += size
    return counts.view(np.int64)


def shortened(stage: Stage, held: "Holding", vote: Vote) -> torch.Tensor | None:
    """This member's shard of the weights with rows renormalised; None if no row was in the whole step."""
    if not any(vote.shortened):
        return None
    limits = stage.layers.limits
    table = stage.layers.table
    ranges = held.layout.ranges(held.index)
    counts = np.array(vote.shortened, np.int64).view(np.uint16)
    at = 0
    master = held.optimizer.state().tensors[MASTER].clone()
    for index in sorted(limits):
        parameter = table.parameters[index]
        rows = torch.from_numpy(np.flatnonzero(counts[at : at + parameter.shape[0]]))
        at += parameter.shape[0]
        weights = stage.weights.parameter(index) if parameter.unit in stage.weights.buckets.units else None
        if len(rows) and weights is not None:
            renormalize_in_shard(master, ranges, (parameter.start, parameter.stop), weights, rows, limits[index])
    return master


# After a fault, gradients that some member still has are kept; all others are computed again.


@dataclass(frozen=True, slots=True, kw_only=True)
class Done:
    """What one member has computed of the step after its last committed one.

    Attributes:
        spans: by micro-batch, the ranges of layers whose gradients are in its sums.
        spent: what it, and lost members, have computed of the step, kept or lost.
    """

    step: int
    spans: Mapping[int, tuple[Range, ...]]
    spent: Passes
    scales: Scales = FIRST


@dataclass(frozen=True, slots=True, kw_only=True)
class Salvage:
    """What is left to do of the step after the restored version.

    Attributes:
        forget: discard this worker's gradient sums: they belong to a step that is rolled back or over.
        recomputed_share: work that is repeated, as a share of a step's work. All tasks of lost members count as
            repeated, as their progress is unknown.
    """

    tasks: tuple[Task, ...]
    forget: bool
    recomputed: int
    recomputed_share: float
    spent: Passes
    scales: Scales = FIRST


def salvage(
    plan: Plan,
    member: int,
    reports: Sequence[Done],
    version: int,
    *,
    costs: Sequence[float],
    speeds: Sequence[float] | None,
    spoiled: bool,
    scales: Scales = FIRST,
) -> Salvage:
    """Distribute the part of the step for which no survivor has gradient sums.

    `spoiled`: it was computed with damaged weights, so nothing of it is kept. `scales` are those of the restored
    version. A member may have newer ones, if the step was about to be computed again with them; only sums in the newest
    scales are kept.
    """
    num_layers = len(costs)
    kept: dict[int, set[int]] = {task.micro_batch: set() for task in plan.tasks}
    known = [done.scales for done in reports if done.step == version and not spoiled]
    scales = max([scales, *known], key=lambda one: one.changes)
    counts = [done.step == version and not spoiled and done.scales == scales for done in reports]
    for done in compress(reports, counts):
        for micro_batch, spans in done.spans.items():
            layers = set(chain.from_iterable(range(start, stop) for start, stop in spans))
            if kept[micro_batch] & layers:
                raise CorruptState(f"layers {sorted(kept[micro_batch] & layers)} of {micro_batch} are held twice")
            kept[micro_batch] |= layers
    whole = set(range(num_layers))
    missing = {micro_batch: whole - layers for micro_batch, layers in kept.items() if layers != whole}
    tasks = retask(plan, missing, costs, speeds) if any(kept.values()) else plan.tasks
    spent = Passes().union(*(done.spent for done in reports if done.step == version))
    ahead = Passes().union(*(done.spent for done in reports if done.step > version))
    twice = 0.0
    if any(done.step > version for done in reports):
        spent = everything(kept, num_layers)  # a whole step is rolled back, and the work on the next one is lost
        twice = sum(again(plan.tasks, ahead, costs).values())
    rows = again(tasks, spent, costs)
    return Salvage(
        tasks=tasks,
        forget=not counts[member] or not any(reports[member].spans.values()),
        recomputed=sum(task.legs[0].member == member for task in tasks if task.micro_batch in rows),
        recomputed_share=(twice + sum(rows.values())) / (PASSES * sum(costs) * len(plan.tasks)),
        spent=spent,
        scales=scales,
    )
