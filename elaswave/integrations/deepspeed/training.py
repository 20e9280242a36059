"""The engine that trains a stock DeepSpeed engine.

Every step copies the sharded state to neighbours (`state.py`). After a failure the survivors form a new process group,
build a new DeepSpeed engine for their number, restore the state, and repeat the interrupted step.
"""

import json
import struct
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from elaswave.base.profiler import profiled
from elaswave.base.topology import View
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.reports import gather_json
from elaswave.config import Config, Denormals
from elaswave.config.readers import Reader
from elaswave.core import speeds
from elaswave.core.cost_model import CostReport, slowdowns
from elaswave.core.denormals import choose_denormals, denormals_of, mark_denormals
from elaswave.core.ending import leave_with_block, save_before_failing
from elaswave.core.engine import Engine, StepResult
from elaswave.core.identity import structure_digest
from elaswave.core.member import Member
from elaswave.core.profile import SINGLE_LAYER
from elaswave.core.speeds import StragglerDetector
from elaswave.core.step import exchange_reports, finish_step, record_commit
from elaswave.engines.deepspeed.settings import Batch, batch_of, settings_for_ranks
from elaswave.errors import Unrecoverable, is_failure
from elaswave.integrations.deepspeed import checkpoints, engine
from elaswave.integrations.deepspeed.state import EngineState, layout_of
from elaswave.run.event_fields import Ballot, Commit, RecoveryFields
from elaswave.run.events import Phase, StepPart
from elaswave.state.zero.snapshot_ring import with_owners


class EngineSpeeds(StragglerDetector):
    """The workers' measured speeds; a DeepSpeed engine counts as a model of one layer."""

    def __init__(self, config: Config) -> None:
        """Begin to measure the time of this worker's micro-batches, by which stragglers are detected."""
        super().__init__(config)
        self.set_profile(SINGLE_LAYER)
        self._computing_s = 0.0
        self._num_computed = 0

    def note_micro_batch(self, seconds: float) -> None:
        self._computing_s += seconds
        self._num_computed += 1

    def report(self, member: Member, step: int) -> list[int]:
        """Return this worker's measured times for the commit of a step; empty in most steps."""
        if not self.due(step):
            return []
        times = [round(1e9 * self._computing_s), self._num_computed]
        self._computing_s = 0.0
        self._num_computed = 0
        return [*speeds.spares_report(member, step), *times]

    def learn(self, member: Member, step: int, rows: Sequence[Sequence[int]]) -> None:
        """Merge the times that all workers reported with a step (`rows`, by rank), to detect stragglers.

        A row is a `report`: figures about spares, then nanoseconds of computing and the number of micro-batches.
        """
        self.standby = None
        if not rows[0]:  # no times were due in this step
            return
        reports = [
            CostReport(worker_id=worker_id, rows=((0, computing_ns, 0, 0, num_computed),))
            for worker_id, (*_, computing_ns, num_computed) in zip(member.world().members, rows, strict=True)
        ]
        self.add_reports(member, step, [row[: speeds.SPARES_WORDS] for row in rows], reports)

    def worker_to_relieve(self, member: Member, batch: Batch) -> str | None:
        """Return the worker id of the straggler that a standby replaces now, if any; the same on every worker."""
        members = member.world().members
        if self.standby is None:
            return None

        def step_time(slow: Mapping[str, float]) -> float:
            shares = [len(batch.share(rank, len(members))) for rank in range(len(members))]
            return max(share * slow.get(worker_id, 1.0) for worker_id, share in zip(members, shares, strict=True))

        worker_id = self.worker_to_swap(member, step_time, step_time)
        # Only workers that are still slow at the next report may be replaced.
        self._agreed = replace(self.agreed, considered=slowdowns(self.agreed))
        return worker_id


Build = Callable[[dict[str, Any]], Any]
"""A function from DeepSpeed's config for the current number of ranks to the engine, the first result of
`deepspeed.initialize`."""


class Training(Engine):
    """Trains an engine of DeepSpeed, which is built again for every number of ranks, with its state restored."""

    readers = frozenset({Reader.ZERO_ENGINE})

    def __init__(self, member: Member, settings: Mapping[str, Any], build: Build) -> None:
        """Prepare an elastic DeepSpeed training; `build` is first called when the workers have met."""
        config = member.config
        self.member = member
        member.checkpoints.set_format(checkpoints.UNIVERSAL)
        self.settings = settings
        self.build = build
        self.engine = engine.EngineProxy(config.training.seed, self)
        self.state = EngineState(self.engine, config.snapshot.copies)
        self.speeds = EngineSpeeds(config)
        self.batch: Batch | None = None
        self._voted_epoch = 0  # the view in which the last step was computed
        self._voted_micro_batches: list[int] = []  # this worker's micro-batches in that step
        self._step_began_s = 0.0
        self._micro_batch_began_s = 0.0
        self._loss = 0.0
        self._speed_reports: list[Sequence[int]] = []

    @property
    def _global_batch(self) -> Batch:
        assert self.batch is not None, "the first recovery chooses it"
        return self.batch

    def identity(self) -> dict[str, str]:
        """Return the settings that decide the results; the number of workers is not among them, as it may differ."""
        settings = {
            f"deepspeed.{name}": json.dumps(value, sort_keys=True, default=str) for name, value in self.settings.items()
        }
        return settings | {
            f"training.{name}": str(getattr(self.member.config.training, name)) for name in ("steps", "seed")
        }

    def close(self) -> None:
        self.engine.drop_real()
        engine.disconnect()

    # -- called by the engine during a step --------------------------------------------------------------------

    def offer_micro_batches(self) -> Iterator[int]:
        """Yield this worker's micro-batches of the next step; lost workers are detected in between."""
        group = self.member.world()
        clock = self.member.recorder.clock
        self._step_began_s = clock.monotonic()
        share = self._global_batch.share(group.rank, group.size)
        step = self.member.step + 1
        for number in self.engine.offer_micro_batches(step, share, self._global_batch.num_micro_batches, group.size):
            self.member.communicator.poll()
            self.member.describe_part(micro_batch=number)
            self.member.reach(StepPart.FORWARD)
            self._micro_batch_began_s = clock.monotonic()
            yield number

    def on_backward(self) -> None:
        self.member.reach(StepPart.BACKWARD)

    def on_micro_batch(self) -> None:
        """Record how long a micro-batch took, after applying any injected slowdown; the proxy's `step` calls this."""
        clock = self.member.recorder.clock
        if self.member.slow_down is not None:
            self.member.slow_down(clock.monotonic() - self._micro_batch_began_s)
        self.speeds.note_micro_batch(clock.monotonic() - self._micro_batch_began_s)

    def on_step(self) -> None:
        finish_step(self.member)

    # -- a step ------------------------------------------------------------------------------------------------

    def reduce(self) -> None:
        """Vote on the step, and exchange the losses; DeepSpeed sums the gradients only within its own step."""
        member = self.member
        group = member.world()
        step = member.step + 1
        member.communicator.poll()
        self.state.wait_for_copies()
        share = list(self._global_batch.share(group.rank, group.size))
        self._voted_epoch = member.entered_epoch
        self._voted_micro_batches = share
        gradients = [(number, 0, 1) for number in share]  # layers 0 to 1: the model counts as one layer
        member.recorder.emit(Ballot, step=step, epoch=member.entered_epoch, losses=share, gradients=gradients)
        member.reach(StepPart.VOTE)
        (loss_bits,) = struct.unpack("<q", struct.pack("<d", self.engine.loss_sum))  # reports hold only integers
        save_status = member.checkpoints.save_report()
        with profiled(StepPart.VOTE):
            rows = exchange_reports(member, group, [*save_status, loss_bits, *self.speeds.report(member, step)]).rows
        member.checkpoints.learn(step, [row[: len(save_status)] for row in rows], informs_user=group.rank == 0)
        reports = [row[len(save_status) :] for row in rows]
        member.reach(StepPart.REDUCE)
        del self.state.layouts[1:]  # all copies in the newest layout are complete
        losses = [struct.unpack("<d", struct.pack("<q", bits))[0] for bits, *_ in reports]
        self._loss = sum(losses) / self._global_batch.num_micro_batches
        self._speed_reports = [speed_report for _, *speed_report in reports]

    def update(self) -> None:
        with profiled(StepPart.STEP):
            self.engine.reduce_and_update()

    def agree_on_step(self) -> StepResult:
        """Copy the updated state for a recovery, and commit the step by exchanging its digest with all workers."""
        member = self.member
        step = member.step + 1
        member.reach(StepPart.COMMIT)
        with profiled(StepPart.COMMIT):
            digest = self.state.commit(
                step, self._loss, step * self._global_batch.train_batch_size, member.entered_view, member.world()
            )
        return StepResult(number=step, loss=self._loss, seconds=self._step_age_s(), digest=digest)

    def _step_age_s(self) -> float:
        return self.member.recorder.clock.monotonic() - self._step_began_s

    def report_step(self, result: StepResult) -> None:
        """Write the event of a committed step, with its loss, digest and duration."""
        self.member.recorder.emit(
            Commit,
            step=result.number,
            epoch=self.member.entered_epoch,
            voted=self._voted_epoch,
            loss=result.loss,
            digest=f"{result.digest:016x}",
            micro_batches=self._voted_micro_batches,
            step_s=result.seconds,
        )

    def secure_step(self) -> None:
        """Start to send the committed shard to the holders of its snapshots, and write a checkpoint if one is due."""
        member = self.member
        self.state.send_copies(member.step)
        self.speeds.learn(member, member.step, self._speed_reports)
        if member.checkpoints.is_due(member.step):
            checkpoints.save(member, self.engine.real, self.state.layouts[0])
            member.checkpoints.finish_saves(member.world())
        member.reach(StepPart.SNAPSHOT)

    def save(self) -> None:
        self.member.checkpoints.keep_last_step()
        self._write()

    def _write(self) -> None:
        """Save the last step, unless that was done. Every worker calls it."""
        member = self.member
        if member.checkpoints.is_unsaved(member.step, member.world()):
            write = partial(checkpoints.save, member, self.engine.real, self.state.layouts[0])
            member.checkpoints.write_last(member, write, member.world())

    # -- into a view -------------------------------------------------------------------------------------------

    def release(self) -> None:
        """Stop waiting for the transfers of snapshots, as a recovery begins."""
        self.state.stop_transfers()

    def make_plan(self, before: View | None, view: View) -> Mapping[str, GroupSpec]:
        """Return the one extra group that DeepSpeed uses, of this worker alone. Every worker has the whole model."""
        return {engine.ALONE: GroupSpec((self.member.client.worker_id,))}

    def describe_plan(self) -> str:
        return _describe_shares(self._global_batch, self.member.size)

    def costs_version(self) -> list[int]:
        return self.speeds.version()

    def share_costs(self, versions: Sequence[Sequence[int]]) -> bool:
        """Give all workers the newest speeds, and return False, as the plan doesn't depend on costs."""
        self.speeds.share_newest(self.member, versions)
        return False

    def restore(self, times: dict[str, float], *, is_intact: bool) -> RecoveryFields:
        """Replace DeepSpeed's engine by one for the present workers, and load the newest state into it. Collective.

        The durations of the recovery's phases are added to `times`.
        """
        group = self.member.world()
        with self.member.phase(Phase.RESTORE, times):
            if (interrupted := sys.exception()) is not None:
                traceback.clear_frames(interrupted.__traceback__)  # they hold on to the engine
            self.engine.drop_real()
            self.member.liveness.forget_step_times()  # the next steps may compile something
            engine.connect(self.member.communicator, group.rank, group.size, self.member.device)
            self._build_engine()
            self._restore_state()
        with self.member.phase(Phase.RESUME, times):
            group.barrier()
        return {}

    def _build_engine(self) -> None:
        """Build an engine for the current number of ranks. Its config keeps only the micro-batch size."""
        group = self.member.world()
        batches = gather_json(group, None if self.batch is None else asdict(self.batch))
        job_batch = next(filter(None, batches), None)  # newcomers take over the batch that the job began with
        self.batch = Batch(**job_batch) if job_batch else batch_of(self.settings, group.size)
        self.engine.set_real(self.build(settings_for_ranks(self.settings, self.batch, group.size)))
        self.member.checkpoints.note_structure(structure_digest([self.engine.real.module]))

    def _restore_state(self) -> None:
        """Restore the newest state, of the workers or a checkpoint; if there is none, the engine starts as built."""
        member = self.member
        group = self.member.world()
        is_newcomer = not self.state.layouts
        try:
            restored = self.state.restore(member.entered_view, group, has_begun=member.has_committed_step)
        except Unrecoverable as error:
            raise Unrecoverable(f"{error}. {self.member.checkpoints.advice()}") from error
        if restored is not None:
            member.set_begun(True)
            if not is_newcomer and restored.number == member.step + 1:  # a failure came just before its commit
                record_commit(member, replace(restored, seconds=self._step_age_s()))
            member.set_step(restored.number)
            member.set_loss(restored.loss)
        elif (path := checkpoints.find_origin(member, self.engine.real)) is not None:
            origin, step = checkpoints.resume(path, self.engine.real, layout_of(self.engine.zero, group.size), group)
            member.set_step(step)
            if not member.restart.checkpoint:
                member.checkpoints.set_origin(origin, step)
            member.checkpoints.set_saved_step(step)
        else:
            choose_denormals(member, Denormals.AUTO)
        optimizers = [self.engine.zero.optimizer]
        choose_denormals(member, denormals_of(optimizers))
        mark_denormals(optimizers, member)

    # -- between two steps -------------------------------------------------------------------------------------

    def wait_for_copies(self) -> None:
        self.state.wait_for_copies()

    def holders_of_state(self) -> list[list[str]]:
        """Return for each shard the ids of the workers that have it: its owner, and those with a snapshot."""
        return (
            with_owners(self.member.world().members, self.state.layouts[0].exchange.holders)
            if self.state.layouts
            else []
        )

    def worker_to_relieve(self) -> str | None:
        return self.speeds.worker_to_relieve(self.member, self._global_batch)

    def note_relieved(self, rank: int) -> None:
        """Note that a standby replaces the straggler of this rank."""
        self.speeds.relieve(rank)

    # -- the end -----------------------------------------------------------------------------------------------

    def stop_message(self) -> str:
        return self.member.checkpoints.stop_message(self.member.step)

    def finish(self) -> None:
        self.wait_for_copies()
        self._write()

    def leave_job(self, error: BaseException | None) -> None:
        """Close the member when the script leaves the job; if an error ends the training, save the last step first."""
        if is_failure(error):
            self._save_before_failing(error)
        leave_with_block(self.member, error)

    def save_alone(self) -> None:
        self._save_before_failing(None)

    def _save_before_failing(self, error: BaseException | None) -> None:
        """Write this worker's parts of the last committed step, unless a recovery has left it without an engine."""

        def write() -> None:
            self.state.reset_buffers(self.member.step)
            checkpoints.save_before_failing(self.member, self.engine.real, self.state.layouts[0])

        has_step = (
            self.engine.real is not None and self.state.layouts and self.member.step in self.state.layouts[0].digests
        )
        save_before_failing(self.member, error, write if has_step else None)


def _describe_shares(batch: Batch, size: int) -> str:
    shares = [len(batch.share(rank, size)) for rank in range(size)]
    return f"{sum(shares)} micro-batches over {size} workers: {', '.join(map(str, shares))}"
