"""The second half of a step: reduce, vote, update, gather, commit.

Two phases make a step atomic. The vote is an all-reduce to which each member contributes only when its shard of the
gradient and the copies of the previous step are complete. A member with the result knows that this holds for all. From
then on any survivor can finish the step or roll it back, until the next vote.
"""

from bisect import bisect_right
from collections.abc import Container, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np
import torch

from elaswave.base.device import CPU, Slot, bring, finish_reads, retain_freed_memory
from elaswave.base.ranges import count as num_elements
from elaswave.base.ranges import intersect
from elaswave.config import Numerics
from elaswave.core.carrier import Carrying, Via, gather_rows
from elaswave.core.engine import StepResult
from elaswave.core.step import exchange_reports
from elaswave.engines.layers import vote as max_norm
from elaswave.engines.layers.holding import Proof, collect
from elaswave.engines.layers.pipeline.table import Key
from elaswave.engines.layers.vote import Finished, Pending, Vote, ballot, count
from elaswave.links.device_group import block_of
from elaswave.links.group import Group
from elaswave.links.spans import Messages, blocks, spread
from elaswave.run import event_fields
from elaswave.run.event_fields import Ballot, Commit
from elaswave.run.events import StepPart
from elaswave.state.numerics import scales
from elaswave.state.numerics.digests import Digests
from elaswave.state.numerics.flat_sums import to_float
from elaswave.state.numerics.norm import clip_scale, limbs_of, norm_from_limbs, square_sums
from elaswave.state.zero.optimizer import DeviceOptimizer
from elaswave.state.zero.schema import MASTER

if TYPE_CHECKING:
    from elaswave.engines.layers.engine import LayersEngine


NAMED = 3  # parameters that an event names


class LayersStep:
    """The parts that `core.step` calls one after another, with what each leaves for the next."""

    def __init__(self, engine: "LayersEngine") -> None:
        self._engine = engine
        self._accepted: Pending | None = None
        self._gradient: torch.Tensor | None = None  # this member's shard of the sum
        self._gradient_scale = 1.0
        self._proof: Proof | None = None
        self._is_spoiled = False
        self._reports: list[Finished] = []
        self._speed_reports: list[Sequence[int]] = []

    def reduce(self) -> None:
        engine = self._engine
        member = engine.member
        step = member.step + 1
        gradient, vote = _reduce_and_vote(engine)
        while _misfit(engine, vote):
            _compute_again(engine)
            gradient, vote = _reduce_and_vote(engine)
        clip_norm = member.config.training.clip_norm
        is_measured = engine.stage.measures(step)
        norm, self._gradient_scale = _norm_and_scale(vote, clip_norm, _common_scale(engine), measured=is_measured)
        assert engine.optimizer is not None
        self._accepted = Pending(vote=vote, norm=norm, rates=engine.optimizer.rates(step), epoch=member.entered_epoch)
        self._gradient = gradient

    def update(self) -> None:
        engine = self._engine
        member = engine.member
        holding = engine.holding
        snapshot = member.config.snapshot
        gradient = self._gradient
        self._gradient = None
        assert gradient is not None
        assert self._accepted is not None
        with member.part(StepPart.STEP):
            renormalised = max_norm.shortened(engine.stage, holding, self._accepted.vote)
            scalars = engine.open_step.scales.to_scalars()
            exchange = _UpdateExchange(engine) if member.carrier.expects_nccl() else None
            state, digest_before, self._proof = holding.step(
                gradient, self._gradient_scale, engine.stage, snapshot, renormalised, scalars, exchange
            )
            self._is_spoiled = snapshot.verify and digest_before != holding.digests[member.step][holding.index]
            if self._is_spoiled:
                holding.optimizer.discard(member.step + 1)
        with member.part(StepPart.GATHER):
            gather_weights(engine, state, member.step + 1)

    def agree(self) -> StepResult:
        engine = self._engine
        member = engine.member
        step = member.step + 1
        assert self._proof is not None
        with member.part(StepPart.COMMIT):
            engine.holding.pool.finish()
            own_report = Finished(
                digest=self._proof.state,
                writing=engine.saver.is_busy,
                spoiled=self._is_spoiled,
                mhz=engine.governor.applied_mhz(),
                units=tuple(self._proof.units) if member.config.snapshot.verify_weights else (),
            ).to_row()
            rows = exchange_reports(member, member.world(), [*own_report, *engine.pacing.report(member, step)])
            self._reports = [Finished.from_row(row[: len(own_report)]) for row in rows]
            self._speed_reports = [row[len(own_report) :] for row in rows]
            engine.state.check_commit(member.step, self._reports)
        return self.result(step, engine.state.commit(step, self._reports))

    def result(self, step: int, digest: int) -> StepResult:
        """Of the step that the last vote has accepted."""
        open_step = self._engine.open_step
        assert self._accepted is not None
        return StepResult(
            number=step,
            loss=self._accepted.vote.loss,
            seconds=open_step.age_s(),
            is_typical=not open_step.resumed,
            digest=digest,
        )

    def report(self, result: StepResult) -> None:
        engine = self._engine
        member = engine.member
        pool = engine.holding.pool
        accepted = self._accepted
        assert accepted is not None
        member.recorder.emit(
            Commit,
            step=result.number,
            epoch=member.entered_epoch,
            voted=accepted.epoch,
            loss=result.loss,
            norm=accepted.norm,
            lr=accepted.rates[0],
            tokens=accepted.vote.targets,
            digest=f"{result.digest:016x}",
            micro_batches=sorted(engine.trainee.losses),
            counted=len(accepted.vote.losses),
            step_s=result.seconds,
            copied_bytes=pool.bytes_sent,
            **engine.governor.energy(engine.open_step.busy_s, result.seconds),
            **member.device_usage(),
            **member.carrier.event_fields(),
        )
        pool.bytes_sent = 0
        engine.stage.gradients.forget_records()
        engine.open_step.close()

    def secure(self) -> None:
        engine = self._engine
        member = engine.member
        retain_freed_memory()
        engine.set_tasks(engine.plan.tasks)
        member.reach(StepPart.SNAPSHOT)
        engine.holding.renew_copies(member.config.snapshot.mode)
        engine.saver.save_if_due(is_anyone_busy=any(report.writing for report in self._reports))
        engine.governor.compare([report.mhz for report in self._reports], member.step)
        if engine.stage.layers.listed.modules:
            engine.stage.weights.land()  # the script may read them from here on
        engine.pacing.learn(member, member.step, self._speed_reports)


def _squared(engine: "LayersEngine") -> bool:
    return engine.stage.measures(engine.member.step + 1)


def _fit(engine: "LayersEngine") -> Sequence[int] | np.ndarray:
    if engine.member.config.training.numerics is Numerics.FAST:
        return ()
    largest = engine.stage.gradients.largest
    exponents = engine.open_step.scales.of(squared=_squared(engine))
    bound = scales.bound_of(engine.member.config.micro_batches)
    num_parameters = len(engine.stage.layers.table.parameters)
    return scales.encode(largest, exponents, bound, num_parameters)


def _misfit(engine: "LayersEngine", vote: Vote) -> bool:
    if not vote.fit:
        return False
    now = engine.open_step.scales
    squared = _squared(engine)
    found = scales.decode(vote.fit, now.of(squared=squared), squared=squared)
    return scales.computes_again(*found, now.changes, engine.member.step + 1)


def _compute_again(engine: "LayersEngine") -> None:
    """Agree on scales that the gradients fit, and compute this worker's part of the whole step again.

    If a member is lost meanwhile, members that have the new scales by then share them in the recovery.
    """
    stage = engine.stage
    open_step = engine.open_step
    squared = _squared(engine)
    largest = stage.gradients.largest
    parameters = stage.layers.table.parameters
    row = [scales.top_of(largest.get(index, 0.0)) for index in range(len(parameters))]
    tops = [max(column) for column in zip(*gather_rows(engine.member.world(), row), strict=True)]
    before = open_step.scales
    after = before.changed(tops, scales.bound_of(engine.member.config.micro_batches), squared=squared)
    if engine.member.world().rank == 0:
        old = before.of(squared=squared)
        new = after.of(squared=squared)
        changed = [index for index, top in enumerate(tops) if old.get(index, 0) != new.get(index, 0)]
        names = [parameters[index].name for index in changed]
        listed = ", ".join([*names[:NAMED], *([f"{len(names) - NAMED} more"] if len(names) > NAMED else [])])
        highest = max((2.0 ** tops[index] for index in changed), default=0.0)
        text = "computed again, as gradients"
        engine.member.recorder.emit(
            event_fields.Scales,
            step=engine.member.step + 1,
            epoch=engine.member.entered_epoch,
            parameters=names,
            changes=after.changes,
            message=f"{text} of up to {highest:.2g} did not fit the scales of their sums: {listed}",
        )
    open_step.close()
    open_step.scales = after
    engine.set_tasks(engine.plan.tasks)
    open_step.begin(stage)
    engine.trainee.forward_backward(engine.open_step.micro_batches)


def _common_scale(engine: "LayersEngine") -> int:
    num_parameters = len(engine.stage.layers.table.parameters)
    return engine.open_step.scales.common(num_parameters, squared=_squared(engine))


def _scales(engine: "LayersEngine") -> list[tuple[int, int, int]]:
    exponents = engine.open_step.scales.of(squared=_squared(engine))
    held = engine.holding
    if not exponents:
        return []
    bounds = [(one.start, one.stop) for one in engine.stage.layers.table.parameters]
    found = list[tuple[int, int, int]]()
    local = 0
    stops = [stop for _, stop in bounds]
    for start, stop in intersect(held.layout.ranges(held.index), bounds):
        found.append((local, local + stop - start, exponents.get(bisect_right(stops, start), 0)))
        local += stop - start
    return found if any(exponent for *_, exponent in found) else []


def gather_weights(engine: "LayersEngine", state: Slot, version: int) -> None:
    """Gather the new weights from all members' shards, in place of those that the step was computed with."""
    held = engine.holding
    stage = engine.stage
    buckets = engine.buckets()
    places = dict(held.layout.pieces(held.index))
    weights = stage.weights
    master = state.tensors[MASTER]
    whole = {
        key: master[slice(*places[number][0])]
        for number, key, group in buckets
        if group.size == len(places[number]) == 1 and master.dtype is weights.dtype
    }
    weights.begin(whole)
    stage.bind()  # frees the old weights before the new ones are allocated
    work = partial(_bring_together, engine, state, version, set(whole))
    carrier = engine.member.carrier
    found = carrier.carry_on(engine.member.world(), stage.device, work) if carrier.is_on else work(lambda group: group)
    for key, there in found.items():
        if key in whole:
            assert isinstance(held.optimizer, DeviceOptimizer)
            stage.put(key, there, version, held.optimizer.arrival(state))
        else:
            assert stage.leaving is not None
            stage.put(key, there, version, stage.leaving.begin([(weights.flat(key), there)]))


def _bring_together(
    engine: "LayersEngine", state: Slot, version: int, whole: Container[Key], via: Via
) -> dict[Key, torch.Tensor]:
    """Gather all buckets but those that are `whole` on the host already; returns weights gathered on the device."""
    held = engine.holding
    stage = engine.stage
    found = dict[Key, torch.Tensor]()
    places = dict(held.layout.pieces(held.index))
    optimizer = held.optimizer
    dtype = stage.weights.dtype
    made = optimizer.made(state).tensors[MASTER] if isinstance(optimizer, DeviceOptimizer) else None
    for number, key, group in engine.buckets():
        carrier = via(group)
        spans = held.layout.spans(number)
        on_host = carrier.device == CPU if group.size > 1 else made is None
        if on_host:
            if key not in whole:
                _gather_here(engine, state, version, (number, key), carrier)
            stage.weights.filled(key, version)
            continue
        mine = collect(state.tensors[MASTER] if made is None else made, places[number])
        found[key] = mine = bring(mine, stage.device).to(dtype)
        if group.size > 1:
            found[key] = mine.new_empty(stage.weights.buckets.size(key))
            carrier.all_gather(mine, found[key], spans)
    return found


def _gather_here(engine: "LayersEngine", state: Slot, version: int, bucket: tuple[int, Key], carrier: Carrying) -> None:
    """Gather a bucket in host memory; for a device in blocks, whose units it gets while later ones are gathered."""
    held = engine.holding
    stage = engine.stage
    number, key = bucket
    place = dict(held.layout.pieces(held.index))[number]
    weights = stage.weights
    spans = held.layout.spans(number)
    master = state.tensors[MASTER]
    if stage.device == CPU:
        carrier.all_gather(collect(master, place).to(weights.dtype), weights.flat(key), spans)
        return
    size = block_of(carrier.size)
    optimizer = held.optimizer
    parts = blocks(spans, size)
    own = blocks([place], size)
    for index, part in enumerate(parts):
        mine = own[index][0] if index < len(own) else []
        if mine and isinstance(optimizer, DeviceOptimizer) and (arrived := optimizer.arrival(state, mine[-1][1])):
            engine.member.mesh.await_device(arrived)
        carrier.all_gather(collect(master, mine).to(weights.dtype), weights.flat(key), part)
        to_come = [start for later in parts[index + 1 : index + 2] for member in later for start, _ in member[:1]]
        there = min(to_come, default=weights.buckets.size(key))
        weights.filled([unit for unit in key if weights.buckets.of_unit(unit).stop <= there], version)
        stage.show()


BLOCK = 1 << 18
"""Elements of each member that are reduced at a time, so that sums wider than float32 need little memory."""


def _groups(engine: "LayersEngine") -> list[Group]:
    """Those that need a process group: of each bucket, and of all members if updates travel between devices."""
    groups = [group for *_, group in engine.buckets()]
    sends_updates = isinstance(engine.holding.optimizer, DeviceOptimizer) and engine.member.config.snapshot.copies > 0
    return [*groups, engine.member.world()] if sends_updates else groups


class _UpdateExchange:
    """Carries updates to the holders of copies by NCCL, and over the links while that forms."""

    def __init__(self, engine: "LayersEngine") -> None:
        self._engine = engine
        self._carrier = engine.member.carrier
        self._world = engine.member.world()

    def shift(self, sends: Messages, receives: Messages) -> None:
        engine = self._engine
        world = self._world
        self._carrier.order(world, _groups(engine), engine.stage.device, lambda via: via(world).shift(sends, receives))

    def confirm(self) -> None:
        self._carrier.confirm(self._world)


def _reduce_and_vote(engine: "LayersEngine") -> tuple[torch.Tensor, Vote]:
    held = engine.holding
    with engine.member.part(StepPart.REDUCE):
        work = partial(_add_up, engine, engine.migration.take_sums())
        gradient = engine.member.carrier.carry(engine.member.world(), _groups(engine), engine.stage.device, work)
    engine.migration.finish()
    held.pool.finish()
    engine.saver.await_arrival(engine.member.mesh.await_device)
    with engine.member.part(StepPart.VOTE):
        vote = _vote(engine, gradient)
        engine.state.check_vote(engine.member.step, vote)
    return gradient, vote


def _norm_and_scale(vote: Vote, clip_norm: float, exponent: int, *, measured: bool) -> tuple[float, float]:
    norm = norm_from_limbs(vote.limbs, exponent)
    if measured:  # squares of gradients are normalised already, and must not be clipped
        return norm, 1.0
    norm *= vote.correction
    return norm, clip_scale(norm, clip_norm) * vote.correction


def _add_up(engine: "LayersEngine", elsewhere: torch.Tensor | None, via: Via) -> torch.Tensor:
    """This member's shard of the summed gradient, flat: float32, or fixed-point sums if it is the only contributor."""
    held = engine.holding
    gradients = engine.stage.gradients
    buckets = engine.buckets()
    exponents = _scales(engine)
    on_device = isinstance(held.optimizer, DeviceOptimizer)
    if len(buckets) == 1 and buckets[0][2].size == 1 and elsewhere is None and not exponents:
        only = gradients.sums[buckets[0][1]]  # one owner: the shard is the bucket
        return only.source if on_device else only.buffer
    there = engine.stage.device if on_device else CPU
    out = torch.empty(held.optimizer.num_elements, dtype=torch.float32, device=there)
    places = dict(held.layout.pieces(held.index))
    for number, key, group in buckets:
        size = BLOCK if engine.stage.device == CPU else block_of(group.size)
        parts = blocks(held.layout.spans(number), size)
        own = blocks([places[number]], size)
        with via(group).reducing(gradients.sums[key].source, parts) as reduce_next:
            for (place,) in [*own, *[[()]] * (len(parts) - len(own))]:
                direct = gradients.dtype is out.dtype
                size = num_elements(place)
                part = collect(out, place) if direct else torch.empty(size, dtype=gradients.dtype, device=there)
                reduce_next(part)
                if elsewhere is not None:
                    part += bring(collect(elsewhere, place), there)
                if direct:
                    spread(part, place, out)
                else:
                    to_float(part, place, out, exponents or [(0, len(out), 0)])
    return out


def _vote(engine: "LayersEngine", gradient: torch.Tensor) -> Vote:
    held = engine.holding
    stage = engine.stage
    gradients = stage.gradients
    weights = stage.weights
    checked = Digests(engine.member.mesh.read)
    units = weights.digest(engine.member.step, checked) if engine.member.config.snapshot.verify_weights else []
    squares = square_sums(gradient, held.layout.ranges(held.index))
    if gradients.arriving:  # an attempt was interrupted before it read these losses
        engine.member.await_device()
        stage.take_losses(engine.member.step + 1)
    owed = [*gradients.pending_reads(), *checked.pending_reads()]  # a single wait for the device
    (squares,) = finish_reads(owed, engine.member.mesh.read, squares)
    limbs = limbs_of(squares, _common_scale(engine))
    sizes = (engine.member.config.micro_batches, stage.layers.num_layers)
    damages = (
        len(weights.differing(units, engine.state.truth, checked)),
        engine.state.damaged_copies(engine.member.step),
    )
    spans = gradients.spans()
    fit = _fit(engine)
    rows = max_norm.renormed_rows(stage)
    engine.member.recorder.emit(
        Ballot,
        step=engine.member.step + 1,
        epoch=engine.member.entered_epoch,
        losses=sorted(gradients.losses),
        gradients=[(micro_batch, *span) for micro_batch, parts in sorted(spans.items()) for span in parts],
    )
    counted = (gradients.losses, gradients.counts, spans)
    digests = {held.index: engine.state.arrived_digest}
    total = ballot(*counted, limbs, digests, *sizes, held.layout.num_shards, damages, fit, rows)
    engine.member.world().all_reduce(total)
    return count(total, *sizes, stage.loss.targets_per_step, len(fit), len(rows))
