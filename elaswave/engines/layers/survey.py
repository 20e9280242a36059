"""Exchange, before the state is restored, what each member holds, remembers, and has computed.

Members also check that they agree on everything that decides the bits from here on: settings, corpus, plan, the samples
of a step, and its random draws.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from elaswave.base.device import Scalars
from elaswave.config import Denormals
from elaswave.core.carrier import gather_json, gather_rows, signed
from elaswave.core.denormals import choose_denormals
from elaswave.engines.layers.pipeline.copies import as_bytes, digest_of_tensor
from elaswave.engines.layers.pipeline.executor import passes_from_json, passes_to_json
from elaswave.engines.layers.pipeline.layers import Layers
from elaswave.engines.layers.salvage import ComputedWork
from elaswave.errors import ConfigError, CorruptState
from elaswave.links.group import Group
from elaswave.run.event_fields import Error
from elaswave.state.numerics.digests import Digests, combine, first_difference
from elaswave.state.numerics.scales import Scales
from elaswave.state.rng import Streams
from elaswave.state.zero.layout import Bucket
from elaswave.state.zero.ring import RestorePlan, ShardOffer

if TYPE_CHECKING:
    from elaswave.engines.layers.engine import LayersEngine

# Buffers never change during the job, so newcomers get them from members that already have them.

BufferReport = tuple[bool, str, bool]
"""Whether a member has the buffers of the job; the digest of its buffers; whether its script has loaded weights for
layers without a module."""


def align_weights(layers: Layers, group: Group, members: Sequence[BufferReport]) -> None:
    """Give all members the lowest rank's weights before the first step: those of listed modules, and loaded ones."""
    listed = layers.listed
    shapes = [parameter.shape for parameter in layers.table.parameters]
    if not members[0][2]:
        listed.loaded_weights = {}
    elif not listed.loaded_weights:
        listed.loaded_weights = {
            index: torch.zeros(shapes[index], dtype=torch.float32) for index in layers.unlisted_parameters()
        }
    initial = [listed.initial_values(parameter) for parameter in listed.parameters()]
    _broadcast_differing(group, [*initial, *listed.loaded_weights.values()], 0)


def align_buffers(layers: Layers, group: Group, members: Sequence[BufferReport]) -> None:
    """Copy the job's buffers to all members; or the lowest rank's, when no member has the job's yet."""
    listed = layers.listed
    source = next((member for member, (is_frozen, *_) in enumerate(members) if is_frozen), 0)
    if any(digest != members[source][1] for _, digest, _ in members):
        _broadcast_differing(group, list(listed.buffers().values()), source)
    if not listed.are_buffers_frozen:
        listed.freeze_buffers()


def compare_impressions(layers: Layers, group: Group, impressions: Sequence[int]) -> None:
    """Check that all members that built a layer from its LayerSpec got the same values; `own` has two words per unit.

    Small rounding differences between kinds of processors are allowed: each element is taken from one member only.
    """
    if group.size == 1:
        return
    unit = first_difference(gather_rows(group, impressions))
    if unit is not None:
        name = layers.names[layers.table.users[unit][0]]
        why = "its LayerSpec gives other values on each worker; draw them inside build, or list the module itself"
        raise ConfigError("model", f"layer {name}", why)


def load_buffers(layers: Layers, folder: Path) -> bool:
    """Read the buffers from the checkpoint that the job starts from; false when it has none."""
    from elaswave.state.checkpoint import export, tensors

    buffers = layers.listed.buffers()
    if not buffers or export.newest(folder) is not None or not tensors.read_buffers(folder, buffers):
        return False
    layers.listed.freeze_buffers()
    return True


@torch.no_grad()
def _broadcast_differing(group: Group, tensors: Sequence[torch.Tensor], source: int) -> None:
    if group.size == 1 or not tensors:
        return
    rows = gather_rows(group, [signed(int(digest_of_tensor(tensor), 16)) for tensor in tensors])
    for tensor, digests in zip(tensors, zip(*rows, strict=True), strict=True):
        if len(set(digests)) == 1:
            continue
        data = as_bytes(tensor).clone()
        group.broadcast(data, source)
        if group.rank != source:
            tensor.copy_(data.view(tensor.dtype).view(tensor.shape))


DENORMALS = "what becomes of denormals"


def describe_offer(offer: ShardOffer) -> str:
    return f"{'own shard' if offer.owner else 'copy of shard'} {offer.shard} of step {offer.version}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Survey:
    """Reports of all members.

    Attributes:
        layouts: by number of a layout that some member holds, its buckets.
        totals, scalars: digest of the whole state, and state that is not per element, at each version that is known.
        damaged: shards that members have found damaged and left out, in words.
        is_intact: all members have the last step completely, with all copies, and have computed nothing of the next.
    """

    offers: Mapping[str, Sequence[ShardOffer]]
    layouts: Mapping[int, tuple[Bucket, ...]]
    totals: Mapping[int, int]
    scalars: Mapping[int, Scalars]
    done: tuple[ComputedWork, ...]
    damaged: tuple[str, ...]
    buffer_reports: tuple[BufferReport, ...]
    is_intact: bool

    def lags_behind(self, version: int) -> bool:
        """Whether a member that has state, unlike a newcomer, has not committed this step."""
        return any(offers and done.step < version for offers, done in zip(self.offers.values(), self.done, strict=True))


def gather_survey(engine: "LayersEngine", layout: int, bad: set[ShardOffer]) -> Survey:
    """Report what this worker holds, except known bad shards, and gather the same from all."""
    rows: list[dict[str, Any]] = gather_json(engine.member.world(), _own_report(engine, layout, bad))
    engine.member.has_committed_step = engine.member.has_committed_step or any(row["began"] for row in rows)
    engine.governor.set_offers([row["clocks"] for row in rows])
    check_agreement([row["rank"] for row in rows], [row["same"] for row in rows])
    if denormals := next((row["same"][DENORMALS] for row in rows if DENORMALS in row["same"]), None):
        choose_denormals(engine.member, Denormals(denormals))
    totals = {int(version): total for row in rows for version, total in row["totals"].items()}
    return Survey(
        offers={row["worker_id"]: [ShardOffer(**values) for values in row["offers"]] for row in rows},
        layouts={
            int(number): tuple((tuple(units), tuple(members)) for units, members in buckets)
            for row in rows
            for number, buckets in row["layouts"].items()
        },
        totals=totals,
        scalars={int(version): values for row in rows for version, values in row["scalars"].items()},
        done=tuple(
            ComputedWork(
                step=row["step"],
                spans={
                    int(micro_batch): tuple((start, stop) for start, stop in spans)
                    for micro_batch, spans in row["done"].items()
                },
                spent=passes_from_json(row["spent"]),
                scales=Scales.from_scalars(row["scales"]),
            )
            for row in rows
        ),
        damaged=tuple(text for row in rows for text in row["damaged"]),
        buffer_reports=tuple(
            (is_frozen, digest, loaded) for is_frozen, digest, loaded in (row["given"] for row in rows)
        ),
        is_intact=all(row["is_intact"] for row in rows),
    )


def check_agreement(ranks: Sequence[int], reports: Sequence[Mapping[str, object]]) -> None:
    first_values: dict[str, tuple[int, object]] = {}
    for rank, values in zip(ranks, reports, strict=True):
        for name, value in values.items():
            first, wanted = first_values.setdefault(name, (rank, value))
            if wanted != value:
                raise CorruptState(f"members disagree about {name}: rank {first} has {wanted}, rank {rank} has {value}")


def _values_to_compare(engine: "LayersEngine", layout: int) -> dict[str, object]:
    plan = engine.plan
    stage = engine.stage
    step = engine.member.step + 1
    samples = [stage.samples(step, micro_batch) for micro_batch in (0, engine.member.config.micro_batches - 1)]
    streams = Streams(engine.member.config.training.seed)
    streams.at(step, samples[0][:1])
    denormals = engine.member.config.training.denormals  # a newcomer does not know what the run does with them
    return {
        **({} if denormals is Denormals.AUTO else {DENORMALS: denormals}),
        "the settings or the corpus": engine.member.settings_digest,
        "the number of the new layout": layout,
        "the names and shapes of the model's buffers": stage.layers.listed.buffer_shapes_digest(),
        "who computes what": _short_digest(plan.tasks),
        "who holds which layers": _short_digest((plan.worker_ids, plan.stages, plan.layers, plan.buckets)),
        f"the samples of step {step}": samples,
        f"the random draws of step {step}": _short_digest(streams.mask(0, 0, (1, 256), 0.5).tolist()),
        **{
            f"the digest of step {version}": combine(digests)
            for holding in engine.state.holdings()
            for version, digests in holding.digests.items()
        },
    }


def _short_digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def _own_report(engine: "LayersEngine", layout: int, bad: set[ShardOffer]) -> dict[str, Any]:
    offers = [offer for holding in engine.state.holdings() for offer in holding.holdings() if offer not in bad]
    listed = engine.stage.layers.listed
    return {
        "worker_id": engine.member.client.worker_id,
        "rank": engine.member.rank,
        "same": _values_to_compare(engine, layout),
        "damaged": [
            f"{describe_offer(offer)} at rank {engine.member.rank}" for offer in sorted(bad, key=describe_offer)
        ],
        "given": (listed.are_buffers_frozen, listed.buffers_digest(), bool(listed.loaded_weights)),
        "offers": [asdict(offer) for offer in offers],
        "layouts": {str(holding.number): holding.layout.buckets for holding in engine.state.holdings()},
        "totals": {
            str(version): combine(digests)
            for holding in engine.state.holdings()
            for version, digests in holding.digests.items()
        },
        "step": engine.member.step,
        "done": {str(micro_batch): spans for micro_batch, spans in engine.stage.gradients.spans().items()},
        "spent": passes_to_json(engine.open_step.spent),
        "scales": engine.open_step.scales.to_scalars(),
        "began": engine.member.has_committed_step,
        "is_intact": engine.state.entered
        and engine.state.holding.is_complete(engine.member.step)
        and not engine.stage.gradients.layers,
        "clocks": engine.governor.offer(),
        "scalars": {
            str(offer.version): holding.state(offer.shard, offer.version).scalars
            for holding in engine.state.holdings()
            for offer in holding.holdings()
        },
    }


def damaged_holdings(engine: "LayersEngine", decision: RestorePlan, known_bad: set[ShardOffer]) -> set[ShardOffer]:
    """This worker's shards and copies at the decided version whose digest is wrong, except the `known_bad`."""
    bad = set()
    for holding in engine.state.holdings():
        recorded = holding.digests.get(decision.version)
        if holding.number != decision.layout_epoch or recorded is None:
            continue
        for offer in holding.holdings():
            if offer.version != decision.version or offer in known_bad:
                continue
            if holding.digest(offer.shard, offer.version) != recorded[offer.shard]:
                bad.add(offer)
                kind = "own shard" if offer.owner else "copy of shard"
                text = f"{describe_offer(offer)} does not have the announced digest; not used"
                engine.member.recorder.emit(Error, message=text, damaged=kind, shard=offer.shard, step=offer.version)
    return bad


def discard_damaged_weights(engine: "LayersEngine", version: int, truth: Sequence[int]) -> bool:
    """Discard this worker's damaged weights; returns whether any member had some.

    Everything computed with damaged weights is wrong, and in a pipeline also what other members computed from it.
    """
    weights = engine.stage.weights
    wrong = weights.damaged_units(version, truth, Digests(engine.member.mesh.read))
    weights.invalidate(wrong)
    for unit in wrong:
        names = ", ".join(parameter.name for parameter in engine.stage.layers.table.of_unit(unit)[:1])
        text = f"weights of unit {unit} ({names}, ...) of step {version} do not match the shards; not used"
        engine.member.recorder.emit(Error, message=text, damaged="weights", unit=unit, step=version)
    total = torch.tensor([len(wrong)])
    engine.member.world().all_reduce(total)
    return bool(total.item())
