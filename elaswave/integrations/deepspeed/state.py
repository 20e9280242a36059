"""The sharded state of a DeepSpeed engine (ZeRO stage 1 or 2): copied after every step, here and to neighbours."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import torch

from elaswave.base.splitmix import signed, unsigned
from elaswave.base.tensor_blocks import ShardSlot, TensorBlock
from elaswave.base.topology import View, failure_domains
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json, gather_rows
from elaswave.config import ZeroLayout
from elaswave.core.engine import StepResult
from elaswave.errors import ConfigError, CorruptState, Unrecoverable
from elaswave.integrations.deepspeed.engine import EngineProxy
from elaswave.state.numerics.digests import combine, digest
from elaswave.state.zero import snapshot_ring
from elaswave.state.zero.interleaved_layout import Layout, route
from elaswave.state.zero.remap import Part, Remap
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshots import ShardSnapshot, Snapshots

# `zero_optimizer` is always DeepSpeed's ZeRO optimizer. It concatenates the parameters of a group, pads them, and
# splits them into equal parts, one per rank.


def layout_of(zero_optimizer: Any, num_ranks: int) -> Layout:
    """Return the layout that says which rank owns which elements of a ZeRO optimizer.

    Its units are the parameter groups, without the padding at their ends.
    """
    sizes = [
        offsets[-1] + shapes[-1].numel()
        for offsets, shapes in zip(
            zero_optimizer.round_robin_bit16_offsets, zero_optimizer.round_robin_bit16_meta, strict=True
        )
    ]
    shards: list[list[tuple[int, int]]] = [[] for _ in range(num_ranks)]
    start = 0
    for size, partition_size in zip(sizes, zero_optimizer.partition_size, strict=True):
        for rank, ranges in enumerate(shards):
            first = min(rank * partition_size, size)
            last = min((rank + 1) * partition_size, size)
            if first < last:
                ranges.append((start + first, start + last))
        start += size
    return layout_from(sizes, shards)


def layout_from(unit_sizes: Sequence[int], shards: Sequence[Sequence[Sequence[int]]]) -> Layout:
    """Return a layout with a single bucket, in which each rank owns the ranges that `shards` lists for it."""
    return Layout(
        unit_sizes=tuple(unit_sizes),
        num_shards=len(shards),
        kind=ZeroLayout.CONTIGUOUS,
        chunk=1,
        buckets=((tuple(range(len(unit_sizes))), tuple(range(len(shards)))),),
        shards=tuple(tuple((start, stop) for start, stop in ranges) for ranges in shards),
    )


def parameters_of(zero_optimizer: Any) -> list[tuple[str, tuple[int, ...], int]]:
    """Return the name, shape and first element of every parameter, in the flat order of `layout_of`."""
    parameters = []
    start = 0
    for group, offsets, shapes in zip(
        zero_optimizer.round_robin_bit16_groups,
        zero_optimizer.round_robin_bit16_offsets,
        zero_optimizer.round_robin_bit16_meta,
        strict=True,
    ):
        for parameter, offset, meta in zip(group, offsets, shapes, strict=True):
            parameters.append((zero_optimizer.param_names[parameter], tuple(meta.shape), start + offset))
        start += offsets[-1] + shapes[-1].numel()
    return parameters


def state_dtypes_of(zero_optimizer: Any) -> dict[str, torch.dtype]:
    """Return the dtypes of all state that is kept per element, the weights first.

    Before the first step there are only the weights.
    """
    master = zero_optimizer.single_partition_of_fp32_groups[0]
    kinds = {MASTER: master.dtype}
    for name, value in _optimizer_state(zero_optimizer, 0).items():
        if isinstance(value, torch.Tensor) and value.shape == master.shape:
            kinds[name] = value.dtype
        elif isinstance(value, torch.Tensor) and value.dim():
            why = f"its state {name!r} is neither one number nor one per element; use an elementwise optimizer"
            raise ConfigError("optimizer.type", type(zero_optimizer.optimizer).__name__, why)
    return kinds


def copy_from_engine(zero_optimizer: Any, layout: Layout, rank: int, target: TensorBlock) -> None:
    """Copy a rank's master weights and optimizer state from DeepSpeed's optimizer `zero_optimizer` into `target`.

    `target` has a flat tensor for each entry of `state_dtypes_of`.
    """
    weights = zero_optimizer.single_partition_of_fp32_groups
    for group, first, last in _group_spans(layout, rank):
        for name, tensor in target.tensors.items():
            source = weights[group] if name == MASTER else _optimizer_state(zero_optimizer, group)[name]
            tensor[first:last].copy_(source.detach()[: last - first])


def copy_into_engine(zero_optimizer: Any, layout: Layout, rank: int, source: TensorBlock) -> None:
    """Copy a rank's part of the state from a block into the engine, creating missing optimizer state.

    This is the inverse of `copy_from_engine`. The weights must be gathered afterwards.
    """
    with torch.no_grad():
        for group, first, last in _group_spans(layout, rank):
            weights = zero_optimizer.single_partition_of_fp32_groups[group]
            for name, values in source.tensors.items():
                if name == MASTER:
                    tensor = weights
                else:
                    zeros = torch.zeros_like(weights, dtype=values.dtype)
                    tensor = _optimizer_state(zero_optimizer, group).setdefault(name, zeros)
                tensor[: last - first].copy_(values[first:last])


def scalars_of(zero_optimizer: Any) -> list[dict[str, Any]]:
    """Return the settings and the scalar state of each parameter group as JSON values; they are equal on all ranks."""
    by_group = []
    for number, group in enumerate(zero_optimizer.optimizer.param_groups):
        settings = {name: value for name, value in group.items() if _is_json(value)}
        by_group.append({"settings": settings, "state": scalar_state(_optimizer_state(zero_optimizer, number))})
    return by_group


def scalar_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the optimizer state that is not per element, with tensors of one number as [dtype, number]."""
    return {
        name: [str(value.dtype).removeprefix("torch."), value.item()] if isinstance(value, torch.Tensor) else value
        for name, value in state.items()
        if not isinstance(value, torch.Tensor) or value.dim() == 0
    }


def set_scalars(zero_optimizer: Any, scalars: Sequence[Mapping[str, Any]]) -> None:
    """Restore each parameter group's settings and step counters in the optimizer; the inverse of `scalars_of`."""
    for number, (group, stored) in enumerate(zip(zero_optimizer.optimizer.param_groups, scalars, strict=True)):
        for name, value in stored["settings"].items():
            group[name] = tuple(value) if isinstance(group.get(name), tuple) else value
        for name, value in stored["state"].items():
            if isinstance(value, list):  # a tensor, see `scalar_state`
                dtype, item = value
                is_on_device = group.get("fused") or group.get("capturable")  # as torch places its counters
                device = group["params"][0].device if is_on_device else None
                value = torch.tensor(item, dtype=getattr(torch, dtype), device=device)
            _optimizer_state(zero_optimizer, number)[name] = value


def _group_spans(layout: Layout, rank: int) -> list[tuple[int, int, int]]:
    """Return (group number, start, stop in the shard) for each parameter group of which a rank owns a part."""
    spans = []
    local = 0
    ends = [sum(layout.unit_sizes[: number + 1]) for number in range(len(layout.unit_sizes))]
    for start, stop in layout.ranges(rank):
        group = next(number for number, end in enumerate(ends) if start < end)
        spans.append((group, local, local + stop - start))
        local += stop - start
    return spans


def _optimizer_state(zero_optimizer: Any, group: int) -> dict[str, Any]:
    """Return the inner optimizer's state for this rank's flat partition of a parameter group."""
    return zero_optimizer.optimizer.state[zero_optimizer.single_partition_of_fp32_groups[group]]


def _is_json(value: Any) -> bool:
    """Return whether a value survives a round trip through JSON, except that tuples become lists."""
    if isinstance(value, tuple | list):
        return all(map(_is_json, value))
    return value is None or isinstance(value, bool | int | float | str)


@dataclass(slots=True, kw_only=True)
class LayoutSnapshots:
    """The last two versions of this worker's part of the state in one layout, and copies of others' parts.

    Attributes:
        epoch: the number of the view that the layout was made for.
        owners: the worker id of each shard's owner.
        scalars: by version, the state that is not per element, as JSON values; equal on all workers.
        digests: by version, the digest of the whole state; missing if a failure came before all workers had sent their
            part.
    """

    layout: Layout
    epoch: int
    rank: int
    owners: Sequence[str] = ()
    own_shard: ShardSnapshot
    exchange: Snapshots
    scalars: dict[int, Any] = field(default_factory=dict)
    digests: dict[int, int] = field(default_factory=dict)

    def offers(self) -> tuple[snapshot_ring.ShardOffer, ...]:
        """Return an offer for every complete shard that this worker can serve: its own, and its snapshots of others."""
        return self.exchange.offers([version for version in self.own_shard.versions if version in self.scalars])

    def part(self, shard: int, version: int) -> Part:
        """Return a version of a shard as the source of a transfer: this worker's own shard, or a snapshot here."""
        copy = self.own_shard if shard == self.rank else self.exchange.copies[shard]
        return Part(ranges=self.layout.ranges(shard), tensors=copy.state(version).tensors)

    def total_digest(self, slot: ShardSlot, group: Group) -> int:
        """Return the digest of the whole state, of which `slot` holds this worker's shard. Collective."""
        rows = gather_rows(group, [signed(digest(self.layout.ranges(self.rank), slot.tensors))])
        return combine(unsigned(row[0]) for row in rows)


@dataclass(frozen=True, slots=True, kw_only=True)
class NewestState:
    """The newest state that the workers have together.

    Attributes:
        epoch: the epoch of the layout that has this version.
        holders: per shard of that layout, the workers that have it; owners first.
        digest: the digest of the whole state; None when no worker knows it.
    """

    version: int
    epoch: int
    holders: Sequence[Sequence[str]]
    layout: Layout
    kinds: Mapping[str, torch.dtype]
    scalars: Any
    digest: int | None


def find_newest_state(snapshots: Sequence[LayoutSnapshots], group: Group, has_begun: bool) -> NewestState | None:
    """Find the newest step of which the workers together have every shard, to restore it. Collective.

    Returns None if the training has not begun on any worker; if it has and shards are lost, raises Unrecoverable.

    Args:
        snapshots: this worker's shards and snapshots, in each layout that it still has.
        has_begun: whether this worker knows that the job has had a state.
    """
    offers_by_rank = gather_json(
        group, [has_begun, [asdict(offer) for layout_snapshots in snapshots for offer in layout_snapshots.offers()]]
    )
    offers = {
        worker: [snapshot_ring.ShardOffer(**fields) for fields in offered]
        for worker, (_, offered) in zip(group.members, offers_by_rank, strict=True)
    }
    decision = snapshot_ring.choose(offers)
    if isinstance(decision, snapshot_ring.LostState):
        if not any(member_has_begun for member_has_begun, _ in offers_by_rank):
            return None
        raise Unrecoverable(f"shards {decision.shards} of the engine's state are lost: no surviving worker has them")
    own_layout = next((candidate for candidate in snapshots if candidate.epoch == decision.layout_epoch), None)
    reports = gather_json(group, None if own_layout is None else _describe_version(own_layout, decision.version))
    first = next(report for report in reports if report is not None)
    digests = [report["digest"] for report in reports if report is not None and report["digest"] is not None]
    layout = own_layout.layout if own_layout is not None else layout_from(*first["layout"])
    return NewestState(
        version=decision.version,
        epoch=decision.layout_epoch,
        holders=decision.holders,
        layout=layout,
        kinds={name: getattr(torch, dtype) for name, dtype in first["kinds"]},
        scalars=first["numbers"],
        digest=int(digests[0]) if digests else None,
    )


def fetch_shard(
    newest: NewestState, snapshots: Sequence[LayoutSnapshots], new: LayoutSnapshots, group: Group
) -> ShardSlot:
    """Fill this worker's part of a new layout with the version that `find_newest_state` found; every worker calls it.

    If a worker is lost meanwhile, the snapshots are unchanged.
    """
    plan = route(newest.layout, new.layout, newest.holders, group.members)
    old = next((candidate for candidate in snapshots if candidate.epoch == newest.epoch), None)
    sources = {}
    if old is not None:
        shards = {offer.shard for offer in old.offers() if offer.version == newest.version}
        sources = {shard: old.part(shard, newest.version) for shard in shards}
    slot = new.own_shard.other_slot
    target = Part(ranges=new.layout.ranges(new.rank), tensors=slot.tensors)
    Remap(group, plan, sources, target, kinds=newest.kinds).start().finish()
    total = new.total_digest(slot, group)
    if newest.digest not in (None, total):
        raise CorruptState(
            f"step {newest.version} was committed with digest {newest.digest}, but restored with {total}"
        )
    new.own_shard.accept(newest.version, {})
    new.scalars[newest.version] = newest.scalars
    new.digests[newest.version] = total
    return slot


def _describe_version(snapshots: LayoutSnapshots, version: int) -> dict[str, Any] | None:
    """Describe a snapshot in JSON values, so that workers without this layout can restore it; None if unknown."""
    if version not in snapshots.scalars:
        return None
    return {
        "layout": [snapshots.layout.unit_sizes, snapshots.layout.shards],
        "kinds": [[name, str(dtype).removeprefix("torch.")] for name, dtype in snapshots.own_shard.kinds.items()],
        "numbers": snapshots.scalars[version],
        "digest": None if version not in snapshots.digests else str(snapshots.digests[version]),
    }


COUNTERS = ("global_steps", "global_samples", "skipped_steps", "micro_steps")


class EngineState:
    """The last two versions of this worker's part of the state, copies of others' parts, and state that all share."""

    def __init__(self, engine: EngineProxy, copies: int) -> None:
        """Begin without snapshots of the ZeRO state; `copies` is the number of peers that back up each shard."""
        self._engine = engine
        self._num_copies = copies
        self.layouts: list[LayoutSnapshots] = []  # the newest layout first
        self._buffers: dict[int, list[torch.Tensor]] = {}  # the model's buffers, by step

    def wait_for_copies(self) -> None:
        """Wait until the copies of the last step are complete."""
        if self.layouts:
            self.layouts[0].exchange.finish()

    def stop_transfers(self) -> None:
        """Stop waiting for snapshots after a worker has failed; those that have arrived count."""
        for snapshots in self.layouts:
            snapshots.exchange.stop_transfer()

    def commit(self, step: int, loss: float, samples: int, view: View, group: Group) -> int:
        """Copy the engine's state after a step, and return its digest; the step is then committed on all workers.

        If a worker is lost meanwhile, `restore` finds out whether the step counts.
        """
        zero_optimizer = self._engine.zero
        is_first = not self.layouts
        if is_first:
            self.layouts = [self._new_layout(state_dtypes_of(zero_optimizer), view, group)]
        snapshots = self.layouts[0]
        slot = snapshots.own_shard.other_slot
        slot.version = None  # invalid while it is overwritten
        copy_from_engine(zero_optimizer, snapshots.layout, snapshots.rank, slot)
        self._engine.real.global_samples = samples
        snapshots.scalars[step] = {"loss": loss, **self._scalars()}
        snapshots.own_shard.accept(step, {})
        self._buffers[step] = self._copy_buffers()
        if is_first:  # there is no earlier version to go back to, so the step counts only with its snapshots
            self.send_copies(step)
            self.wait_for_copies()
        snapshots.digests[step] = snapshots.total_digest(slot, group)
        for stored in (snapshots.scalars, snapshots.digests, self._buffers):
            stored.pop(step - 2, None)  # only the last two steps are kept
        return snapshots.digests[step]

    def send_copies(self, step: int) -> None:
        """Start to send this worker's part to its holders, during the next step."""
        snapshots = self.layouts[0]
        snapshots.exchange.start_state(snapshots.own_shard.state(step))

    def restore(self, view: View, group: Group, *, has_begun: bool) -> StepResult | None:
        """Restore the newest complete state into a new engine; every worker calls it. None when there is no state yet.

        The result is that state's step, without its duration. If another worker is lost meanwhile, the snapshots are
        unchanged.
        """
        newest = find_newest_state(self.layouts, group, bool(self.layouts) or has_begun)
        if newest is None:
            return None
        zero_optimizer = self._engine.zero
        new = self._new_layout(newest.kinds, view, group)
        slot = fetch_shard(newest, self.layouts, new, group)
        copy_into_engine(zero_optimizer, new.layout, new.rank, slot)
        zero_optimizer.update_lp_params()
        self._restore_buffers(newest, group)
        self._set_scalars(newest.scalars)
        older = {version: buffers for version, buffers in self._buffers.items() if version < newest.version}
        self._buffers = older | {newest.version: self._copy_buffers()}
        # The old layout stays until the snapshots in the new one are complete.
        self.layouts = [new, *(source for source in self.layouts if source.epoch == newest.epoch)]
        new.exchange.start_state(slot)
        return StepResult(
            number=newest.version,
            loss=newest.scalars["loss"],
            seconds=0.0,
            is_typical=False,
            digest=new.digests[newest.version],
        )

    def _new_layout(self, kinds: Any, view: View, group: Group) -> LayoutSnapshots:
        """Allocate this worker's shard and snapshots for a membership view; `kinds` is as from `state_dtypes_of`."""
        layout = layout_of(self._engine.zero, group.size)

        def make_snapshot(shard: int) -> ShardSnapshot:
            return ShardSnapshot(layout.ranges(shard), kinds)

        holders = snapshot_ring.holders(failure_domains(view.members), self._num_copies)
        snapshots = Snapshots(group, layout_epoch=view.epoch, holders=holders, make_snapshot=make_snapshot)
        return LayoutSnapshots(
            layout=layout,
            epoch=view.epoch,
            rank=group.rank,
            owners=group.members,
            own_shard=make_snapshot(group.rank),
            exchange=snapshots,
        )

    def _scalars(self) -> dict[str, Any]:
        """Return the unsharded state that a rebuilt engine needs: group settings, counters and the scheduler."""
        real = self._engine.real
        return {
            "groups": scalars_of(real.optimizer),
            "counters": [getattr(real, name) for name in COUNTERS],
            "scheduler": None if real.lr_scheduler is None else real.lr_scheduler.state_dict(),
        }

    def _set_scalars(self, scalars: Any) -> None:
        """Restore the param groups' settings, the step counters and the scheduler in a rebuilt DeepSpeed engine."""
        real = self._engine.real
        set_scalars(real.optimizer, scalars["groups"])
        for name, value in zip(COUNTERS, scalars["counters"], strict=True):
            setattr(real, name, value)
        if real.lr_scheduler is not None and scalars["scheduler"] is not None:
            real.lr_scheduler.load_state_dict(scalars["scheduler"])

    def reset_buffers(self, step: int) -> None:
        """Undo what the passes of an unfinished step have done to the model's buffers since the committed `step`."""
        for buffer, stored in zip(self._engine.real.module.buffers(), self._buffers.get(step, ()), strict=False):
            buffer.copy_(stored)

    def _copy_buffers(self) -> list[torch.Tensor]:
        return [buffer.clone() for buffer in self._engine.real.module.buffers()]

    def _restore_buffers(self, newest: NewestState, group: Group) -> None:
        """Give all workers the model's buffers of the restored step, from the first worker that has shard 0."""
        source = group.members.index(newest.holders[0][0])
        stored = self._buffers.get(newest.version, [])
        for number, buffer in enumerate(self._engine.real.module.buffers()):
            on_host = (stored[number] if group.rank == source else buffer).cpu()
            group.broadcast(on_host, source)
            buffer.copy_(on_host)
