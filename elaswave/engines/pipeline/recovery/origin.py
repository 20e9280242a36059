"""Chooses the version of the state that a recovery restores, and finds where it is."""

import contextlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain

import torch

from elaswave.base.ranges import Range
from elaswave.base.splitmix import signed, unsigned
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.group import Group
from elaswave.config import Config, Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.core.member import Member
from elaswave.engines.pipeline.layers.initial_pieces import initial_pieces
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.losses.loss import Loss
from elaswave.engines.pipeline.planner.plan import Plan
from elaswave.engines.pipeline.recovery.reports import (
    RecoveryReports,
    Reporter,
    align_buffers,
    align_weights,
    compare_fingerprints,
    find_damaged_shards,
    load_buffers,
    roll_forward,
)
from elaswave.engines.pipeline.registered import RegisteredOptimizer
from elaswave.engines.pipeline.shards.data_state import DataState
from elaswave.engines.pipeline.shards.loader import ShardLoader
from elaswave.engines.pipeline.shards.local_shards import LocalShards, ShardDigests, digest_part
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.errors import CorruptState, PeerLost, Unrecoverable
from elaswave.state.numerics.digests import combine, fingerprint
from elaswave.state.zero.interleaved_layout import Layout, cut
from elaswave.state.zero.optimizer import make_shard
from elaswave.state.zero.parameter_table import ParameterTable
from elaswave.state.zero.remap import Part
from elaswave.state.zero.schema import MASTER, UpdateRule
from elaswave.state.zero.snapshot_ring import LostState, RestorePlan, ShardOffer, choose
from elaswave.state.zero.snapshots import ShardSnapshot, Snapshots


@dataclass(frozen=True, slots=True, kw_only=True)
class Origin:
    """The place from which the state of a step (`version`) is restored.

    Attributes:
        holders, servers: per shard, the workers that have it, owners first; and the one that reports its digest.
        source: this worker's part of the layout, if it has one.
        announced_digest: digest of the whole state at its commit; None until it is known.
        filled: this worker's part of the new layout, if that is filled already.
        is_intact: no member was lost and nothing is damaged: all members are at this version, and have all weights of
            the layout.
    """

    version: int
    layout_number: int
    layout: Layout
    holders: Sequence[Sequence[str]]
    servers: Sequence[str]
    parts: Mapping[int, Part]
    scalars: Scalars
    source: LocalShards | None = None
    announced_digest: int | None = None
    name: str = "the members"
    filled: LocalShards | None = None
    is_intact: bool = False

    def served_by(self, worker_id: str) -> dict[int, Part]:
        """Return the shards for which this worker was chosen among their holders."""
        return {shard: self.parts[shard] for shard, server in enumerate(self.servers) if server == worker_id}


class OriginChooser:
    """Chooses the state that one recovery restores, with all members of its `plan`."""

    def __init__(
        self,
        member: Member,
        layers: Layers,
        weights: Weights,
        loss: Loss,
        data: DataState,
        optimizer: RegisteredOptimizer,
        plan: Plan,
        state: ShardedState,
        reporter: Reporter,
    ) -> None:
        self._member = member
        self._layers = layers
        self._weights = weights
        self._loss = loss
        self._data = data
        self._optimizer = optimizer
        self._plan = plan
        self._state = state
        self._reporter = reporter

    def choose(self, new_number: int, is_intact: bool) -> tuple[RecoveryReports, Origin, tuple[int, ...]]:
        """Choose the newest state that the workers' shards and snapshots cover, without those found corrupted.

        Returns the workers' reports, where that state is, and the digest that each unit of weights (a layer's, or a
        tied weight) must have.

        When all is intact nothing is digested: the digests announced at the last commit are trusted. Raises
        CorruptState if the state differs from its announced digest, and no single part is known to be wrong.
        """
        # 1. Complete the interrupted step everywhere, or nowhere. Otherwise no version might have all its shards.
        known_damaged = roll_forward(self._member, self._weights, self._state)
        while True:
            # 2. Every member gets the same offers, and so comes to the same decision without a leader.
            reports = self._reporter.gather(new_number, known_damaged)
            damaged = set[ShardOffer]()
            decision = choose(reports.offers)
            if is_intact and reports.num_intact == len(reports.offers):
                assert isinstance(decision, RestorePlan)
                origin = replace(self._origin_in_members(decision, reports), is_intact=True)
                return reports, origin, self._state.weight_digests
            # 3. Find the parts of that state. Only a job that has not trained yet may begin anew without one.
            if isinstance(decision, LostState):
                origin = self._origin_of_new_job(new_number, decision, reports)
            else:
                align_buffers(self._layers, self._member.world(), reports.buffer_reports)
                origin = self._origin_in_members(decision, reports)
            # 4. Digest them before anything is built from them. The digests of parts add up, so one sum tells the
            #    state's, and what each unit of weights must have.
            served = _served_digests(self._weights, self._member.client.worker_id, origin)
            if isinstance(decision, RestorePlan) and self._member.config.snapshot.verify:
                state_digests = {shard: digests.state for shard, digests in served.items()}
                damaged = find_damaged_shards(
                    self._member.recorder, self._state, decision, known_damaged, state_digests
                )
            sums = torch.tensor([len(damaged), *_combined(self._weights, served.values())], dtype=torch.int64)
            self._member.world().all_reduce(sums)
            num_damaged, total, *weight_digests = sums.tolist()
            # 5. Choose again without the damaged parts. Each round has fewer offers, so the rounds end.
            if num_damaged:
                known_damaged |= damaged
                continue
            if origin.announced_digest not in (None, unsigned(total)):
                raise CorruptState(
                    f"the state of step {origin.version} to restore from {origin.name} has digest "
                    f"{unsigned(total):016x}, but {origin.announced_digest:016x} was announced"
                )
            return reports, replace(origin, announced_digest=unsigned(total)), tuple(map(unsigned, weight_digests))

    def _origin_of_new_job(self, number: int, lost: LostState, reports: RecoveryReports) -> Origin:
        """Fill new shards from the initial weights or a checkpoint, as the members have no complete state.

        Raises Unrecoverable instead if the job has committed a step.
        """
        if lost.layout_epoch is not None and self._member.has_committed_step:
            with contextlib.suppress(PeerLost):  # no member exits before all have come to the same conclusion
                self._member.world().barrier()
            copies = self._member.config.snapshot.copies
            why = f"more workers failed at once than snapshot.copies = {copies} can make up for"
            if reports.damaged:
                why = f"and damaged: {', '.join(reports.damaged)}"
            raise Unrecoverable(
                f"shards {list(lost.shards)} of step {lost.version} are gone with all their snapshots; {why}. "
                f"{self._member.checkpoints.advice()}"
            )
        if self._member.has_committed_step:
            raise Unrecoverable(f"every worker that held state is gone. {self._member.checkpoints.advice()}")
        shards = make_empty_shards(self._member, self._weights.table, self._optimizer.rule, self._plan, number)
        version = 0
        total = None
        name = "the initial weights"
        layers = self._layers
        self._member.folder_trial.run(self._member.world(), writes=True)
        loader = ShardLoader(self._member, layers, self._optimizer, self._data)
        if (folder := loader.find()) is not None:
            version, total = loader.load(shards, folder)
        elif self._member.config.checkpoint.init:
            folder, version, total = loader.load_init(shards)
        if folder is not None:
            name = f"checkpoint {folder}"
            if not load_buffers(layers, self._member.world(), folder):
                align_buffers(layers, self._member.world(), reports.buffer_reports)
        else:
            loader.begin_anew()
            choose_denormals(self._member, Denormals.AUTO)
            align_buffers(layers, self._member.world(), reports.buffer_reports)
            align_weights(layers.whole, self._loss.own_parameters(), self._member.world(), reports.buffer_reports)
            shards.optimizer.initialise(
                _initial_weights(layers, self._member.world(), shards.layout.ranges(shards.index))
            )
            self._optimizer.put_state_into(shards.optimizer)
        self._compute_with_master_weights(shards, version)
        return Origin(
            version=version,
            layout_number=number,
            layout=shards.layout,
            holders=[(worker_id,) for worker_id in self._plan.worker_ids],
            servers=self._plan.worker_ids,
            parts={shards.index: shards.part(shards.index, version)},
            scalars=shards.optimizer.state(version).scalars,
            announced_digest=total,
            name=name,
            filled=shards,
        )

    def _compute_with_master_weights(self, shards: LocalShards, version: int) -> None:
        """Give the layers that no other worker holds views of the master weights, as `gather_weights` does later."""
        master = shards.optimizer.state(version).tensors[MASTER]
        sizes = shards.layout.unit_sizes
        for number, pieces in shards.layout.pieces(shards.index):
            units, members = shards.layout.buckets[number]
            if len(members) == len(pieces) == 1 and master.dtype is self._weights.dtype:
                views = master[slice(*pieces[0])].split([sizes[unit] for unit in units])
                for unit, view in zip(units, views, strict=True):
                    self._weights.put(unit, view, version)

    def _origin_in_members(self, decision: RestorePlan, reports: RecoveryReports) -> Origin:
        """Describe where the state to restore lies among the survivors, with the shards of it that this worker has."""
        kept = self._state.kept_shards()
        source = next((shards for shards in kept if shards.layout_number == decision.layout_epoch), None)
        parts: dict[int, Part] = {}
        if source is None:
            layout = cut(
                self._layers.parameter_table.unit_sizes(),
                len(decision.holders),
                self._member.config.parallelism.zero_layout,
                buckets=reports.layouts[decision.layout_epoch],
            )
        else:
            layout = source.layout
            offered = {offer.shard for offer in source.offers() if offer.version == decision.version}
            parts = {shard: source.part(shard, decision.version) for shard in offered}
        return Origin(
            version=decision.version,
            layout_number=decision.layout_epoch,
            layout=layout,
            holders=decision.holders,
            servers=decision.servers,
            parts=parts,
            scalars=reports.scalars[decision.version],
            source=source,
            announced_digest=reports.state_digests.get(decision.version),
        )


def _initial_weights(layers: Layers, group: Group, ranges: Sequence[Range]) -> Iterator[torch.Tensor]:
    """Yield the initial values of this worker's shard piece by piece, and compare them with the others'. Collective."""
    fingerprints = [(0, 0)] * len(layers.parameter_table.layers_by_unit)
    for unit, pieces, sample in initial_pieces(layers, ranges):
        yield from pieces
        fingerprints[unit] = fingerprint(sample)
    compare_fingerprints(layers, group, [*chain.from_iterable(fingerprints)])


def _served_digests(weights: Weights, worker_id: str, origin: Origin) -> dict[int, ShardDigests]:
    """Digest the shards of the state to restore that this worker was chosen to verify; return them by shard."""
    bounds = weights.table.unit_bounds
    return {shard: digest_part(part, bounds, weights.dtype) for shard, part in origin.served_by(worker_id).items()}


def _combined(weights: Weights, part_digests: Collection[ShardDigests]) -> list[int]:
    """Return this worker's part of the checksums that verify a state before it is restored.

    First comes the checksum of its shards, then that of their weights in each unit (a layer's weights, or a tied
    weight). The sum over all workers is the checksum of the whole state.
    """
    bounds = weights.table.unit_bounds
    units = [combine(digests.units[unit] for digests in part_digests) for unit in range(len(bounds))]
    return [signed(value) for value in (combine(digests.state for digests in part_digests), *units)]


def planned_layout(config: Config, table: ParameterTable, plan: Plan) -> Layout:
    """Return which elements of the optimizer state each member owns under a plan."""
    return plan.shard_layout(table.unit_sizes(), config.parallelism.zero_layout)


def make_empty_shards(member: Member, table: ParameterTable, rule: UpdateRule, plan: Plan, number: int) -> LocalShards:
    """Allocate this worker's shard and snapshots for a plan, unfilled; `number` identifies the layout."""
    config = member.config
    index = member.index
    layout = planned_layout(config, table, plan)
    optimizer = make_shard(rule, layout.ranges(index), member.device)

    def make_snapshot(shard: int) -> ShardSnapshot:
        return ShardSnapshot(layout.ranges(shard), rule.schema.kinds, rule, optimizer.device)

    return LocalShards(
        layout_number=number,
        index=index,
        layout=layout,
        optimizer=optimizer,
        snapshots=Snapshots(
            member.world(),
            layout_epoch=number,
            holders=plan.holders(config.snapshot.copies),
            make_snapshot=make_snapshot,
        ),
        owners=plan.worker_ids,
    )
