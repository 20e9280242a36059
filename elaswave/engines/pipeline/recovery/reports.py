"""Exchange, before the state is restored, what each member holds, remembers, and has computed.

Members also check that they agree on everything that decides the bits from here on: settings, corpus, plan, the samples
of a step, and its random draws.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import torch
from pydantic import TypeAdapter

from elaswave.base.splitmix import signed
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json, gather_rows
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.core.member import Member
from elaswave.core.shared_reads import read_once
from elaswave.engines.pipeline.data.sample_schedule import schedule_samples
from elaswave.engines.pipeline.execution.executor import passes_from_json, passes_to_json
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.module_copies import digest_of_tensor
from elaswave.engines.pipeline.optimizer.scheduled_options import STEPS_BEHIND_MAX
from elaswave.engines.pipeline.phases.open_step import OpenStep
from elaswave.engines.pipeline.phases.rechecks import PipelineRechecks
from elaswave.engines.pipeline.recovery.remaining_work import ComputedWork
from elaswave.engines.pipeline.registered import RegisteredOptimizer
from elaswave.engines.pipeline.replanning.online_planner import OnlinePlanner
from elaswave.engines.pipeline.shards.data_state import DataState
from elaswave.engines.pipeline.shards.gradients import StageGradients
from elaswave.engines.pipeline.shards.local_shards import report_damaged
from elaswave.engines.pipeline.shards.sharded_state import ShardedState
from elaswave.engines.pipeline.shards.weights import Weights
from elaswave.errors import ConfigError, CorruptState
from elaswave.run.events import Recorder
from elaswave.run.telling import tell_error
from elaswave.state import states
from elaswave.state.checkpoint.manifests import DataPosition
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import Digests, combine, first_difference
from elaswave.state.numerics.scales import Scales
from elaswave.state.rng_resharding import Streams
from elaswave.state.zero.interleaved_layout import Bucket
from elaswave.state.zero.optimizer import stepping_device
from elaswave.state.zero.snapshot_ring import RestorePlan, ShardOffer
from elaswave.state.zero.stepper import trial_digest
lazy from elaswave.state.checkpoint import export, tensors

# Newcomers get the buffers from members that already have them; among those, only the script changes them.


class BufferReport(NamedTuple):
    has_job_buffers: bool
    digest: str
    has_loaded_weights: bool  # the member's script has loaded weights for layers without a module


def align_weights(
    layers: Layers, of_loss: Sequence[torch.Tensor], group: Group, reports: Sequence[BufferReport]
) -> None:
    """Broadcast the first rank's initial weights: of the script's modules, of `load_state_dict`, and of the loss."""
    script_modules = layers.script_modules
    shapes = [parameter.shape for parameter in layers.parameter_table.parameters]
    if not reports[0].has_loaded_weights:
        script_modules.loaded_weights = {}
    elif not script_modules.loaded_weights:
        script_modules.loaded_weights = {
            index: torch.zeros(shapes[index], dtype=torch.float32) for index in layers.layer_spec_parameters()
        }
    initial = [script_modules.initial_values(parameter) for parameter in script_modules.parameters()]
    _broadcast_differing(group, [*initial, *script_modules.loaded_weights.values(), *of_loss], 0)


def align_buffers(layers: Layers, group: Group, reports: Sequence[BufferReport]) -> None:
    """Broadcast the modules' buffers from a worker that has trained already, or else from the first rank."""
    script_modules = layers.script_modules
    source = next((member for member, report in enumerate(reports) if report.has_job_buffers), 0)
    if any(report.digest != reports[source].digest for report in reports if not report.has_job_buffers):
        _broadcast_differing(
            group, [*script_modules.buffers().values()], source, keeps=script_modules.are_buffers_frozen
        )
    if not script_modules.are_buffers_frozen:
        script_modules.freeze_buffers()


def compare_fingerprints(layers: Layers, group: Group, fingerprints: Sequence[int]) -> None:
    """Check that all workers that built a layer from its LayerSpec got the same initial weights.

    `fingerprints` has two integers for each layer and each tied weight. Small rounding differences between kinds of
    processors are allowed, as each element is taken from one worker only.
    """
    if group.size == 1:
        return
    unit = first_difference(gather_rows(group, fingerprints))
    if unit is not None:
        name = layers.names[layers.parameter_table.layers_by_unit[unit][0]]
        why = "its LayerSpec gives other values on each worker; draw them inside build, or list the module itself"
        raise ConfigError("model", f"layer {name}", why)


def load_buffers(layers: Layers, group: Group, folder: Path) -> bool:
    """Read the buffers from the checkpoint that the job starts from, and return whether it has any."""
    buffers = layers.script_modules.buffers()
    if not buffers or export.newest(folder) is not None:  # none are read from a universal checkpoint of DeepSpeed
        return False
    if not read_once(group, lambda: tensors.read_buffers(folder, buffers)):
        return False
    _broadcast_differing(group, list(buffers.values()), 0)
    layers.script_modules.freeze_buffers()
    return True


@torch.no_grad()
def _broadcast_differing(group: Group, tensors: Sequence[torch.Tensor], source: int, *, keeps: bool = False) -> None:
    """Broadcast from `source` the tensors that differ between members; `keeps` leaves the local ones. Collective."""
    if group.size == 1 or not tensors:
        return
    by_member = gather_rows(group, [signed(int(digest_of_tensor(tensor), 16)) for tensor in tensors])
    for tensor, digests in zip(tensors, zip(*by_member, strict=True), strict=True):
        if len(set(digests)) == 1:
            continue
        data = bytes_of(tensor).clone()
        group.broadcast(data, source)
        if group.rank != source and not keeps:
            tensor.copy_(data.view(tensor.dtype).view(tensor.shape))


GENERATORS_KEY = "the layers' own random generators, each of which needs a constant seed"
DENORMALS_KEY = "what becomes of denormals"


def describe_offer(offer: ShardOffer) -> str:
    return f"{'own shard' if offer.owner else 'copy of shard'} {offer.shard} of step {offer.version}"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryReports:
    """The reports of all members on the state that they hold and the work that they have done.

    Attributes:
        layouts: by number of a layout that some member holds, its buckets.
        state_digests: by version, the digest of the whole state.
        scalars: by version, the state that is not per element.
        damaged: shards that members have found damaged and left out, in words.
        trial_digests: by worker id, the result of a trial of the optimizer; equal for workers that round alike.
        num_intact: members that have the last step with all its snapshots, and have computed nothing of the next.
    """

    offers: Mapping[str, Sequence[ShardOffer]]
    layouts: Mapping[int, tuple[Bucket, ...]]
    state_digests: Mapping[int, int]
    scalars: Mapping[int, Scalars]
    computed_work: tuple[ComputedWork, ...]
    damaged: tuple[str, ...]
    buffer_reports: tuple[BufferReport, ...]
    trial_digests: Mapping[str, int]
    num_intact: int

    def is_uncommitted_somewhere(self, version: int) -> bool:
        """Return whether some member that has state, unlike a newcomer, has not committed this step."""
        return any(
            offers and work.step < version
            for offers, work in zip(self.offers.values(), self.computed_work, strict=True)
        )


class Reporter:
    """Tells the others in a recovery what this worker has, and adopts the settings that a newcomer can't know."""

    def __init__(
        self,
        member: Member,
        layers: Layers,
        gradients: StageGradients,
        data: DataState,
        optimizer: RegisteredOptimizer,
        planner: OnlinePlanner,
        state: ShardedState,
        open_step: OpenStep,
        rechecks: PipelineRechecks,
    ) -> None:
        self._member = member
        self._layers = layers
        self._gradients = gradients
        self._data = data
        self._optimizer = optimizer
        self._planner = planner
        self._state = state
        self._open_step = open_step
        self._rechecks = rechecks

    def gather(self, layout_number: int, damaged: set[ShardOffer]) -> RecoveryReports:
        """All-gather which shards and gradients each worker has, without the `damaged` shards, for a recovery."""
        reports: list[dict[str, Any]] = gather_json(self._member.world(), self._own_report(layout_number, damaged))
        self._data.open_tasks(max(report["tasks"] for report in reports))
        self._member.set_begun(self._member.has_committed_step or any(report["began"] for report in reports))
        self._share_position([report["place"] for report in reports])
        self._share_schedules([report.get("scheduled", 0) for report in reports])
        self._planner.governor.set_supported_clocks([report["clocks"] for report in reports])
        self._rechecks.rulings_reports = [report["checks"] for report in reports]
        check_agreement([report["rank"] for report in reports], [report["same"] for report in reports])
        if denormals := next(
            (report["same"][DENORMALS_KEY] for report in reports if DENORMALS_KEY in report["same"]), None
        ):
            choose_denormals(self._member, Denormals(denormals))
        return RecoveryReports(
            offers={report["worker_id"]: [ShardOffer(**values) for values in report["offers"]] for report in reports},
            layouts={
                int(number): tuple((tuple(units), tuple(members)) for units, members in buckets)
                for report in reports
                for number, buckets in report["layouts"].items()
            },
            state_digests={int(version): total for report in reports for version, total in report["totals"].items()},
            scalars={int(version): values for report in reports for version, values in report["scalars"].items()},
            computed_work=tuple(map(_computed_work_in, reports)),
            damaged=tuple(text for report in reports for text in report["damaged"]),
            buffer_reports=tuple(BufferReport(*report["given"]) for report in reports),
            trial_digests={report["worker_id"]: report["trial"] for report in reports},
            num_intact=sum(report["is_intact"] for report in reports),
        )

    def _share_position(self, positions: Sequence[Sequence[Any]]) -> None:
        """Agree on where the job's data begins: newcomers adopt that, and a new job takes its lowest rank's seed.

        `positions` has for each member the step and seed of its sample schedule's origin, and the seed of its script.
        """
        sample_schedule = self._data.sample_schedule
        origins = [(step, seed) for step, seed, _ in positions]
        step, seed = max(origins, key=lambda origin: (origin[0], origin[1] is not None))
        origin = sample_schedule.origin
        if not step:
            is_new = seed is None and not self._member.has_committed_step
            origin = replace(origin, seed=positions[0][2] if is_new else seed)
        elif len(set(origins)) > 1:
            world = self._member.world()
            holder = origins.index((step, seed))
            values = gather_json(world, asdict(origin) if world.rank == holder else None)[holder]
            origin = TypeAdapter(DataPosition).validate_python(values)
        if (origin.step, origin.seed) != (sample_schedule.origin.step, sample_schedule.origin.seed):
            self._data.follow(schedule_samples(sample_schedule.config, sample_schedule.tasks, origin))

    def _share_schedules(self, steps: Sequence[int]) -> None:
        """Give newcomers the schedulers' states, unless they soon get there by themselves.

        `steps` tells how far each member's schedulers are.
        """
        if max(steps) - min(steps) <= STEPS_BEHIND_MAX:
            return
        world = self._member.world()
        schedules = self._optimizer.schedules
        holder = steps.index(max(steps))
        own = [schedule.state_for(self._member.step) for schedule in schedules] if world.rank == holder else None
        for schedule, state in zip(schedules, states.broadcast(world, own, holder), strict=False):
            schedule.adopt(state)

    def _values_to_compare(self, layout_number: int) -> dict[str, object]:
        """Return the values on which all members must agree, by the name that an error message gives them."""
        plan = self._planner.present_plan
        sample_schedule = self._data.sample_schedule
        step = min(max(self._member.step, sample_schedule.origin.step) + 1, sample_schedule.awaited_step - 1)
        samples = [
            sample_schedule.ids(step, micro_batch)
            for micro_batch in (0, max(0, sample_schedule.micro_batches(step) - 1))
        ]
        streams = Streams(sample_schedule.seed)
        streams.select(step, samples[0][:1])
        of_step = (
            f"step {step}"
            if sample_schedule.origin.seed is None
            else f"step {step} with the seed {sample_schedule.seed}"
        )
        generator_keys = self._layers.generator_keys
        denormals = self._member.config.training.denormals  # a newcomer does not know what the run does with them
        return {
            **({} if denormals is Denormals.AUTO else {DENORMALS_KEY: denormals}),
            "the settings or the corpus": self._member.settings_digest,
            "the number of the new layout": layout_number,
            "the names and shapes of the model's buffers": self._layers.script_modules.buffer_shapes_digest(),
            **({GENERATORS_KEY: _short_digest(generator_keys)} if any(generator_keys) else {}),
            "who computes what": _short_digest((plan.tasks, plan.speeds)),
            "who holds which layers": _short_digest((plan.worker_ids, plan.stages, plan.layers, plan.buckets)),
            f"the samples of {of_step}": samples,
            # an arbitrary dropout mask, as a sample of the random numbers
            f"the random draws of {of_step}": _short_digest(streams.mask(0, 0, (1, 256), 0.5).tolist()),
            **{
                f"the digest of step {version}": combine(digests)
                for shards in self._state.kept_shards()
                for version, digests in shards.digests.items()
            },
        }

    def _own_report(self, layout_number: int, damaged: set[ShardOffer]) -> dict[str, Any]:
        """Return what this worker tells all others in a recovery, as JSON values.

        It tells which shards the worker has, except the `damaged` ones, what it has computed of the interrupted step,
        and the values that must be equal on all members.
        """
        origin = self._data.sample_schedule.origin
        offers = [offer for shards in self._state.kept_shards() for offer in shards.offers() if offer not in damaged]
        script_modules = self._layers.script_modules
        scheduled = max((schedule.known_step(self._member.step) for schedule in self._optimizer.schedules), default=0)
        return {
            **({"scheduled": scheduled} if scheduled else {}),
            "worker_id": self._member.client.worker_id,
            "rank": self._member.rank,
            "same": self._values_to_compare(layout_number),
            "damaged": [
                f"{describe_offer(offer)} at rank {self._member.rank}" for offer in sorted(damaged, key=describe_offer)
            ],
            "given": (
                script_modules.are_buffers_frozen,
                script_modules.buffers_digest(),
                bool(script_modules.loaded_weights),
            ),
            "offers": [asdict(offer) for offer in offers],
            "layouts": {str(shards.layout_number): shards.layout.buckets for shards in self._state.kept_shards()},
            "totals": {
                str(version): combine(digests)
                for shards in self._state.kept_shards()
                for version, digests in shards.digests.items()
            },
            "step": self._member.step,
            "done": {str(micro_batch): spans for micro_batch, spans in self._gradients.spans().items()},
            "spent": passes_to_json(self._open_step.computed_passes),
            "scales": self._open_step.scales.to_scalars(),
            "began": self._member.has_committed_step,
            "place": (origin.step, origin.seed, self._data.script_seed),
            "tasks": self._data.sample_schedule.num_open_tasks,
            "is_intact": self._state.has_layout
            and self._state.shards.is_complete(self._member.step)
            and not self._gradients.summed_layers,
            "trial": self._trial_digest,
            "clocks": self._planner.governor.supported_mhz,
            "checks": self._rechecks.rulings_report(),
            "scalars": {
                str(offer.version): shards.state(offer.shard, offer.version).scalars
                for shards in self._state.kept_shards()
                for offer in shards.offers()
            },
        }

    @cached_property
    def _trial_digest(self) -> int:
        """The digest of a test step of the optimizer here; equal on workers that round alike."""
        rule = self._optimizer.rule
        return trial_digest(rule, stepping_device(rule, self._gradients.device))


def _computed_work_in(report: Mapping[str, Any]) -> ComputedWork:
    """Decode from a member's `_own_report` what it has computed of the interrupted step."""
    spans_by_micro_batch = {int(micro_batch): tuple(map(tuple, spans)) for micro_batch, spans in report["done"].items()}
    return ComputedWork(
        step=report["step"],
        gradient_spans=spans_by_micro_batch,
        computed_passes=passes_from_json(report["spent"]),
        scales=Scales.from_scalars(report["scales"]),
    )


def check_agreement(ranks: Sequence[int], reports: Sequence[Mapping[str, object]]) -> None:
    """Raise CorruptState if two ranks report different values under the same name."""
    first_values: dict[str, tuple[int, object]] = {}
    for rank, values in zip(ranks, reports, strict=True):
        for name, value in values.items():
            first, wanted = first_values.setdefault(name, (rank, value))
            if wanted != value:
                raise CorruptState(f"workers disagree about {name}: rank {first} has {wanted}, rank {rank} has {value}")


def _short_digest(value: object) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:16]


def find_damaged_shards(
    recorder: Recorder,
    state: ShardedState,
    decision: RestorePlan,
    known_damaged: set[ShardOffer],
    digests: Mapping[int, int],
) -> set[ShardOffer]:
    """Find and report this worker's shards and snapshots of the decided version whose digest is wrong.

    The `known_damaged` ones are left out. `digests` has, by shard, those that the caller has just computed.
    """
    damaged = set()
    for shards in state.kept_shards():
        recorded = shards.digests.get(decision.version)
        if shards.layout_number != decision.layout_epoch or recorded is None:
            continue
        for offer in shards.offers():
            if offer.version != decision.version or offer in known_damaged:
                continue
            if offer.owner:
                digest = digests[offer.shard] if offer.shard in digests else shards.digest(offer.shard, offer.version)
            elif offer.shard in digests and offer.shard != shards.index:
                digest = digests[offer.shard]
            else:
                digest = shards.snapshot_digest(offer.shard, offer.version)
            if digest != recorded[offer.shard]:
                damaged.add(offer)
                report_damaged(recorder, offer.shard, offer.version, is_owner=offer.owner)
                if offer.owner:  # a job's only worker has a snapshot of the same shard
                    shards.optimizer.spoil()
    return damaged


def roll_forward(member: Member, weights: Weights, state: ShardedState) -> set[ShardOffer]:
    """Complete a step in all shards and snapshots if any member knows it to be decided, or else drop it. Collective.

    A step that any member knows to be vetoed is dropped, too. Returns the states here that were found damaged.
    """
    kept = {str(shards.layout_number): shards for shards in state.kept_shards()}
    known = {number: [shards.decided, shards.vetoes()] for number, shards in kept.items()}
    reports = gather_json(member.world(), known)
    damaged = set[ShardOffer]()
    for number, shards in kept.items():
        decided, vetoes = zip(*(report[number] for report in reports if number in report), strict=True)
        shards.is_vetoed = any(vetoes)
        newest = 0 if shards.is_vetoed else max(decided)
        damaged.update(shards.roll_forward(newest, weights, member.config.snapshot))
    for offer in damaged:
        report_damaged(member.recorder, offer.shard, offer.version, is_owner=offer.owner)
    return damaged


def discard_damaged_weights(member: Member, weights: Weights, version: int, weight_digests: Sequence[int]) -> bool:
    """Discard this worker's damaged weights; returns whether any member had some.

    Everything computed with damaged weights is wrong, and in a pipeline also what other members computed from it.
    """
    wrong = weights.damaged_units(version, weight_digests, Digests(member.communicator.read))
    weights.invalidate(wrong)
    for unit in wrong:
        names = ", ".join(parameter.name for parameter in weights.table.of_unit(unit)[:1])
        text = f"weights of unit {unit} ({names}, ...) of step {version} do not match the shards; not used"
        tell_error(member.recorder, text, damaged="weights", unit=unit, step=version)
    total = torch.tensor([len(wrong)])
    member.world().all_reduce(total)
    return bool(total.item())
