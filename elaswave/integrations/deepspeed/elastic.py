"""A stock DeepSpeed engine whose training continues when workers die: same batch, same losses, no process restarted.

Every step copies the engine's sharded state to neighbours (`state.py`). After a loss the survivors link up in place,
build a new engine for their number, restore the state, and repeat the interrupted step.
`core/life.py` decides who takes part, and when, as in every job.
"""

import json
import struct
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from elaswave import session
from elaswave.base.topology import View
from elaswave.config import ENGINE, Config, Denormals, Numerics
from elaswave.core import speeds
from elaswave.core.carrier import gather_json, gather_rows
from elaswave.core.checkpoints import record
from elaswave.core.cost_model import Report, slowdowns
from elaswave.core.denormals import choose_denormals, denormals_of, mark_denormals
from elaswave.core.engine import Engine, replicated
from elaswave.core.joining import connect
from elaswave.core.life import Life
from elaswave.core.member import Member
from elaswave.core.profile import WHOLE
from elaswave.core.speeds import Speeds
from elaswave.engines.deepspeed import checkpoints, engine
from elaswave.engines.deepspeed.checkpoints import UniversalCheckpoints
from elaswave.engines.deepspeed.settings import SIZES, Batch, batch_of, check_engine, read
from elaswave.engines.deepspeed.state import State, layout_of
from elaswave.engines.layers.planner.plan import Plan
from elaswave.errors import Unrecoverable
from elaswave.integrations import launched
from elaswave.job import Handle
from elaswave.links.group import GroupSpec
from elaswave.run.event_fields import Ballot, Commit, RecoveryFields
from elaswave.run.events import Phase, StepPart
from elaswave.run.run_folder import current_run_folder
from elaswave.state.numerics.threads import pin_threads


class EngineSpeeds(Speeds):
    """What members know of each other's speed; an engine counts as a model of one layer."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.know(WHOLE)
        self._took_s = 0.0
        self._computed = 0

    def computed(self, seconds: float) -> None:
        self._took_s = self._took_s + seconds
        self._computed = self._computed + 1

    def report(self, job: Member, step: int) -> list[int]:
        """This worker's report for the commit of a step; empty in most steps."""
        if not self.due(step):
            return []
        took = [round(1e9 * self._took_s), self._computed]
        self._took_s = 0.0
        self._computed = 0
        return [*speeds.row(job, step), *took]

    def learn(self, job: Member, step: int, rows: Sequence[Sequence[int]]) -> None:
        self.standby = None
        if not rows[0]:
            return
        reports = [
            Report(worker_id=worker_id, rows=((0, row[-2], 0, 0, row[-1]),))
            for worker_id, row in zip(job.world().members, rows, strict=True)
        ]
        self.fold(job, step, [row[: speeds.WORDS] for row in rows], reports)

    def relieved(self, job: Member, batch: Batch) -> str | None:
        """The worker id of the slow member that a spare replaces now, if any; the same on every member."""
        members = job.world().members
        if self.standby is None:
            return None

        def step_time(slow: Mapping[str, float]) -> float:
            shares = [len(batch.share(rank, len(members))) for rank in range(len(members))]
            return max(share * slow.get(worker_id, 1.0) for worker_id, share in zip(members, shares, strict=True))

        found = self.swap(job, step_time, step_time)
        self._agreed = replace(self.agreed, considered=slowdowns(self.agreed))  # those still slow next time may go
        return found


Build = Callable[[dict[str, Any]], Any]
"""DeepSpeed's config for the current number of ranks -> the engine, the first result of `deepspeed.initialize`."""


class Training(Engine):
    """Trains an engine of DeepSpeed, which is built again for every number of ranks, with its state restored."""

    def __init__(self, settings: Mapping[str, Any], build: Build, config: Config) -> None:
        self.checkpoints = UniversalCheckpoints(
            config, current_run_folder()
        )  # raises its errors before anything is connected
        client, mesh = connect(config)
        recorder = session.open_recorder(config)
        self.member = Member(config, client, mesh, recorder, session.open_probe(recorder))
        self.settings = settings
        self.build = build
        self.engine = engine.Engine(config.training.seed, self)
        self.state = State(self.engine, config.snapshot.copies)
        self.speeds = EngineSpeeds(config)
        self.batch: Batch | None = None
        self.saved = 0
        self._voted: tuple[int, list[int]] = (0, [])
        self._step_began_s = self._micro_batch_began_s = 0.0
        self.life = Life(self.member, self)

    def identity(self) -> dict[str, str]:
        """The number of workers that the job starts with may differ."""
        found = {
            f"deepspeed.{name}": json.dumps(value, sort_keys=True, default=str) for name, value in self.settings.items()
        }
        return found | {
            f"training.{name}": str(getattr(self.member.config.training, name)) for name in ("steps", "seed")
        }

    def close(self) -> None:
        self.engine.drop()
        engine.disconnect()

    # -- called by the engine during a step --------------------------------------------------------------------

    def offer(self) -> Iterator[int]:
        """Yield this worker's micro-batches of the next step; lost members are detected in between."""
        assert self.batch is not None
        group = self.member.world()
        clock = self.member.recorder.clock
        self._step_began_s = clock.monotonic()
        share = self.batch.share(group.rank, group.size)
        for number in self.engine.offer(self.member.step + 1, share, self.batch.num_micro_batches, group.size):
            self.member.mesh.poll()
            self.member.operation = {"micro_batch": number}
            self.member.reach(StepPart.FORWARD)
            self._micro_batch_began_s = clock.monotonic()
            yield number

    def on_backward(self) -> None:
        self.member.reach(StepPart.BACKWARD)

    def on_micro_batch(self) -> None:
        clock = self.member.recorder.clock
        if self.member.drag is not None:
            self.member.drag(clock.monotonic() - self._micro_batch_began_s)
        self.speeds.computed(clock.monotonic() - self._micro_batch_began_s)

    def on_step(self) -> None:
        """Vote, let the engine take the step, commit, copy the new state to neighbours, and save it if that is due."""
        assert self.batch is not None
        member = self.member
        group = self.member.world()
        step = self.member.step + 1
        assert member.view is not None
        member.mesh.poll()
        self.state.finish()
        share = list(self.batch.share(group.rank, group.size))
        self._voted = member.entered_epoch, share
        gradients = [(number, 0, 1) for number in share]
        member.recorder.emit(Ballot, step=step, epoch=member.entered_epoch, losses=share, gradients=gradients)
        member.reach(StepPart.VOTE)
        part = struct.unpack("<q", struct.pack("<d", self.engine.loss_sum))[0]
        own = [part, member.newest_epoch(), member.client.leaving]
        rows = gather_rows(group, [*own, *self.speeds.report(member, step)])
        member.reach(StepPart.REDUCE)
        del self.state.kept[1:]  # all copies in the newest layout are complete
        losses = [struct.unpack("<d", struct.pack("<q", row[0]))[0] for row in rows]
        self.engine.reduce_and_update()
        member.reach(StepPart.COMMIT)
        loss = sum(losses) / self.batch.num_micro_batches
        samples = step * self.batch.train_batch_size
        self.commit(step, loss, self.state.keep(step, loss, samples, member.view, group))
        self.state.ship(step)
        member.agreed_epoch = min(row[1] for row in rows)
        member.leavers = [index for index, row in enumerate(rows) if row[2]]
        self.speeds.learn(member, step, [row[len(own) :] for row in rows])
        step_s = member.recorder.clock.monotonic() - self._step_began_s
        member.replacements.stepped(step_s)
        member.liveness.stepped(step_s)
        if self.checkpoints.due(step):
            self.save()
        member.reach(StepPart.SNAPSHOT)

    def commit(self, step: int, loss: float, digest: int) -> None:
        self.member.step = step
        self.member.loss = loss
        self.member.mark_begun()
        epoch, share = self._voted
        self.member.recorder.emit(
            Commit,
            step=step,
            epoch=self.member.entered_epoch,
            voted=epoch,
            loss=loss,
            digest=f"{digest:016x}",
            micro_batches=share,
            step_s=self.member.recorder.clock.monotonic() - self._step_began_s,
        )

    def save(self, timeout_s: float | None = None) -> None:
        """Save the current state, unless that was done. A full disk doesn't end the training. Every member calls it."""
        settings = self.member.config.checkpoint
        folder = self.checkpoints.folder
        if not settings.every_steps or folder is None or self.member.step == self.saved:
            return
        written = checkpoints.write(
            folder, self.engine.real, self.state.kept[0], self.member.step, self.member.world(), keep=settings.keep
        )
        self.saved = self.member.step
        record(self.member.recorder, written)

    # -- into a view -------------------------------------------------------------------------------------------

    def release(self) -> None:
        self.state.settle()

    def plan(self, before: View | None, view: View) -> Plan:
        """Every member has the whole model; a new member learns the batch sizes from the others."""
        return replicated(view, "" if self.batch is None else _shares(self.batch, len(view.members)))

    def groups(self, plan: Plan) -> Mapping[str, GroupSpec]:
        """DeepSpeed also uses groups of a single rank."""
        return {engine.ALONE: GroupSpec((self.member.client.worker_id,))}

    def known(self) -> list[int]:
        return self.speeds.known()

    def learn(self, rows: Sequence[Sequence[int]]) -> bool:
        """An engine's plan does not depend on it."""
        self.speeds.settle(self.member, rows)
        return False

    def restore(self, times: dict[str, float], *, calm: bool) -> RecoveryFields:
        group = self.member.world()
        with self.member.phase(Phase.RESTORE, times):
            if (interrupted := sys.exception()) is not None:
                traceback.clear_frames(interrupted.__traceback__)  # they hold on to the engine
            self.engine.drop()
            self.member.liveness.changed()  # the next steps may compile something
            engine.connect(self.member.mesh, group.rank, group.size)
            self._build()
            self._restore()
        with self.member.phase(Phase.RESUME, times):
            group.barrier()
        return {}

    def _build(self) -> None:
        """Build an engine for the current number of ranks. Its config keeps only the micro-batch size."""
        group = self.member.world()
        known = next(filter(None, gather_json(group, self.batch and asdict(self.batch))), None)
        self.batch = Batch(**known) if known else batch_of(self.settings, group.size)
        self.member.plan = replace(self.member.plan, reason=_shares(self.batch, group.size))
        micro = self.batch.micro_batch_size
        settings = {name: value for name, value in self.settings.items() if name != "elasticity"}
        self.engine.use(self.build(settings | dict(zip(SIZES, (micro * group.size, micro, 1), strict=True))))

    def _restore(self) -> None:
        """Restore the newest state, of the members or a checkpoint; if there is none, the engine starts as built."""
        member = self.member
        group = self.member.world()
        newcomer = not self.state.kept
        assert member.view is not None
        try:
            found = self.state.restore(member.view, group, began=member.began)
        except Unrecoverable as error:
            raise Unrecoverable(f"{error}. {self.checkpoints.advice()}") from error
        if found is not None:
            member.began = True
            if not newcomer and found.step == member.step + 1:  # a loss came between the step and its commit
                self.commit(found.step, found.loss, found.digest)
            member.step = found.step
            member.loss = found.loss
        elif (path := checkpoints.source(member, self.engine.real)) is not None:
            member.step = checkpoints.resume(path, self.engine.real, layout_of(self.engine.zero, group.size), group)
            self.saved = member.step
        else:
            choose_denormals(member, Denormals.FLUSH)
        optimizers = [self.engine.zero.optimizer]
        choose_denormals(member, denormals_of(optimizers))
        mark_denormals(optimizers, member)

    # -- between two steps -------------------------------------------------------------------------------------

    def complete(self) -> None:
        self.state.finish()

    def slow(self) -> str | None:
        assert self.batch is not None
        return self.speeds.relieved(self.member, self.batch)

    def relieve(self, rank: int) -> None:
        self.speeds.relieve(rank)

    # -- the end -----------------------------------------------------------------------------------------------

    def stop_message(self) -> str:
        return self.checkpoints.stop_message(self.member.step)

    def finish(self) -> None:
        self.complete()
        self.save()


def _shares(batch: Batch, size: int) -> str:
    shares = [len(batch.share(member, size)) for member in range(size)]
    return f"{sum(shares)} micro-batches over {size} workers: {', '.join(map(str, shares))}"


def join(settings: str | Path | Mapping[str, Any], build: Build, *, steps: int, config: Config | None = None) -> "Job":
    """Connect this process to its job; without a launcher, create a job of one process.

    Args:
        settings: DeepSpeed's config, or the path of its JSON file: ZeRO stage 1 or 2.
        build: called at the start and after every change of members.
        steps: number of steps in the run.
        config: how the job reacts to workers that join or leave, and what it saves: `elasticity`, `snapshot`,
            `checkpoint`, `run`; and `member.seed`, from which every micro-batch gets its random stream.

    Raises:
        ConfigError: DeepSpeed's config uses something that is not elastic here.
        AuthenticationError, DeadlineExceeded: see `elaswave.join`.
    """
    known = read(settings)
    check_engine(known)
    session.prepare()
    engine.warm_up()
    config = config or Config()
    batch = batch_of(known, launched.workers())
    training = {**asdict(batch), "steps": steps, "numerics": Numerics.FAST}  # for readers of the run folder
    config = config.model_copy(
        update={
            "model": config.model.model_copy(update={"name": ENGINE}),
            "training": config.training.model_copy(update=training),
        }
    )
    pin_threads(config.training.threads)
    return Job(Training(known, build, config))


class Job(Handle):
    """One worker of a job that trains a DeepSpeed engine.

    Attributes:
        engine: used like DeepSpeed's; stays valid when the real engine is rebuilt.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self.member = training.member
        self.engine = training.engine

    @property
    def batch(self) -> Batch | None:
        """Sizes of a step."""
        return self._training.batch

    def attempts(self) -> Iterator["Attempt"]:
        """Offer every step until it is committed. A warm spare waits in here until it is needed.

        The loop ends when the job is done. In a worker that leaves before, or was never needed, the process exits in
        here: code after the loop runs only on workers that have trained to the end.
        """
        return self._training.life.offer(lambda: Attempt(self._training))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._training.life.end(error)


class Attempt:
    """An attempt at a step; everything that a script does for the step belongs inside the `with`.

    Attributes:
        step: number of the step, from 1.
    """

    def __init__(self, training: Training) -> None:
        self._training = training
        self.step = training.member.step + 1

    @property
    def micro_batches(self) -> Iterator[int]:
        """Ids of this worker's micro-batches, from 0 to `num_micro_batches` over all workers."""
        return self._training.offer()

    def __enter__(self) -> Self:
        self._training.life.begun()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Recover when a member was lost; let every other exception through."""
        if error is None and not self._training.engine.complete:
            raise RuntimeError("engine.backward(loss) and engine.step() must follow every micro-batch")
        return self._training.life.ended(error)

    @property
    def loss(self) -> float:
        """Mean over the micro-batches of the committed step; the same on every worker."""
        return self._training.member.loss
