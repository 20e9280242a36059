"""What a simulated worker trains: arithmetic and bytes, in the life that every job has.

Which view is entered, when, from which version and from whose copies, is decided by the production code; what takes
the place of its training here is that a state is the number of the step after which it was so.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any

from support.simulation.requests import Sleep, Wait
from support.simulation.state import Held, pieces, placed

from elaswave.communicator.reports import exchange
from elaswave.config import Config, from_mapping
from elaswave.core.engine import Engine, StepResult
from elaswave.core.member import Member
from elaswave.core.ownership import CheckpointLeases
from elaswave.core.step import begin_attempt, end_attempt, exchange_reports, finish_step, offer_steps
from elaswave.engines.pipeline.sharded_state import GENERATION_BITS
from elaswave.errors import PeerLost, Unrecoverable
from elaswave.run.events import Recorder
from elaswave.run.run_folder import BEGAN_FILE
from elaswave.state.zero.snapshot_ring import RestorePlan, choose

if TYPE_CHECKING:
    from support.simulation.worker import SimWorker
    from support.simulation.world import World


class Clock:
    """That of a worker's host."""

    def __init__(self, worker: SimWorker) -> None:
        self.monotonic = self.wall = worker.now


class Marker:
    """The run folder, of which only the file counts that says that a step was committed."""

    name = "simulated"

    def __init__(self, world: World, file: str = "") -> None:
        self._world = world
        self._file = file

    def __truediv__(self, name: str) -> Marker:
        return Marker(self._world, name)

    @property
    def parent(self) -> Marker:
        return self

    def is_dir(self) -> bool:
        return False

    def unlink(self) -> None:
        raise FileNotFoundError

    def exists(self) -> bool:
        return self._world.began

    def stat(self) -> None:
        if self._file != BEGAN_FILE or not self._world.began:
            raise FileNotFoundError


@cache
def config_of(steps: int, wait_for_workers_s: float, *, resumes: bool) -> Config:
    """Settings of a job."""
    checkpoint = {"every_steps": 1, "resume": "auto", "folder": "simulated"} if resumes else {}
    elasticity = {"wait_for_workers_s": wait_for_workers_s}
    return from_mapping({"training": {"steps": steps}, "elasticity": elasticity, "checkpoint": checkpoint})


def member_of(worker: SimWorker) -> Member:
    """A worker as the production code knows it."""
    world: Any = worker.world
    agent: Any = worker.agent
    communicator: Any = worker.communicator
    config = config_of(world.steps, world.timeouts.wait_for_workers_s, resumes=world.scenario.resumes)
    member = Member(config, agent, communicator, Recorder(clock=Clock(worker)))
    marker: Any = Marker(world)
    member.run_folder, member.identity = marker, {}
    member.ownership = CheckpointLeases(agent, "simulated")  # of no folder: a lease has real files, threads and time
    return member


def live(worker: SimWorker) -> None:
    """From the first word to the node to the last."""
    worker.wait(Sleep(0.01 + 0.1 * worker.engine.random.random()))
    member = worker.member
    member.engine = payload = Arithmetic(worker)
    for _ in offer_steps(member, lambda: None):
        begin_attempt(member)
        lost = None
        try:
            payload.compute()
            finish_step(member)
        except PeerLost as error:
            lost = error
        end_attempt(member, lost)


@dataclass(slots=True)
class State:
    """What a worker keeps between steps.

    Attributes:
        held: the current layout.
        before: the last one that was whole, until the first commit in the current one.
        sources: what the own shard of the current layout still waits for.
    """

    held: Held | None = None
    before: Held | None = None
    sources: list[str] = field(default_factory=list)
    pending: bool = False

    def holdings(self) -> list[Held]:
        return [held for held in (self.held, self.before) if held is not None]


class Arithmetic(Engine):
    """The training of one worker."""

    def __init__(self, worker: SimWorker) -> None:
        self._worker, self._member, self._state = worker, worker.member, State()
        self._communicator = worker.communicator

    @property
    def _held(self) -> Held:
        assert self._state.held is not None
        return self._state.held

    def _tell(self, what: str, row: Any = None) -> dict[str, Any]:
        return self._communicator.group("world").tell(what, row)

    # -- a step ------------------------------------------------------------------------------------------------

    def compute(self) -> None:
        worker = self._worker
        for _ in range(2):
            worker.wait(Sleep(worker.world.step_s * (0.5 + worker.engine.random.random()) / 2))
            worker.look_up()

    def reduce(self) -> None:
        """This and the next parts exchange what those of `pipeline.step` do."""
        step = self._member.step + 1
        self._tell(f"reduce {step}")
        self._finish_migration()
        self.wait_for_copies()
        self._tell(f"vote {step}")

    def update(self) -> None:
        step, held = self._member.step + 1, self._held
        held.whole, self._state.pending = True, False
        held.own = [held.own[-1], step] if held.own[-1] != step else held.own
        self._tell(f"gather {step}")

    def agree_on_step(self) -> StepResult:
        member, step = self._member, self._member.step + 1
        exchange_reports(member, member.world(), [], lambda row: exchange(member.world(), row, f"commit {step}"))
        self._state.before = None
        member.has_committed_step = self._worker.world.began = True
        return StepResult(number=step, loss=0.0, seconds=self._worker.world.step_s)

    def report_step(self, result: StepResult) -> None:
        self._worker.world.checker.committed(self._worker, result.number)

    def secure_step(self) -> None:
        self._ship_copies(self._member.step)

    # -- copies ------------------------------------------------------------------------------------------------

    def _ship_copies(self, version: int) -> None:
        held = self._held
        held.begin_copies(version)
        for member in held.holders[held.index]:
            self._communicator.ship(self._communicator.members[member], f"copy {version}")

    def _copied(self, shard: int) -> bool:
        return self._communicator.members[shard] in self._communicator.received(f"copy {self._held.coming}")

    def wait_for_copies(self) -> None:
        """All copies are here."""
        held = self._held
        if held.coming is None:
            return
        self._worker.wait(
            Wait(
                lambda: all(self._copied(shard) for shard in held.kept),
                lambda: [self._communicator.members[shard] for shard in held.kept if not self._copied(shard)],
                f"copies of {held.coming}",
            )
        )
        self.release()

    def release(self) -> None:
        """Copies that have arrived count."""
        held = self._state.held
        if held is None or held.coming is None:
            return
        for shard in held.kept:
            if self._copied(shard):
                held.copied(shard)
        held.coming = None

    # -- into a view -------------------------------------------------------------------------------------------

    def restore(self, times: dict[str, float], *, is_intact: bool) -> Mapping[str, Any]:
        """Agree on a version and begin to bring it into the new layout, as `pipeline.restore` does."""
        worker, member, state = self._worker, self._member, self._state
        view = member.view
        assert view is not None
        members = view.worker_ids()
        number = max(view.epoch << GENERATION_BITS, max((held.number for held in state.holdings()), default=0) + 1)
        row = (
            [offer for held in state.holdings() for offer in held.offers()],
            member.has_committed_step,
            number,
            member.step,
            worker.world.checker.saved_step(worker) if worker.world.scenario.resumes else None,
        )
        rows = self._tell("survey", row)
        assert len({row[2] for row in rows.values()}) == 1, "members disagree about the number of the new layout"
        member.has_committed_step = (
            member.has_committed_step or any(row[1] for row in rows.values()) or worker.world.began
        )
        decision = choose({peer: row[0] for peer, row in rows.items()})
        saved_steps = [row[4] for row in rows.values() if row[4] is not None]
        if not isinstance(decision, RestorePlan) and member.has_committed_step and not saved_steps:
            self._tell("lost")
            raise Unrecoverable(f"shards {decision.shards} of step {decision.version} are gone")
        version = decision.version if isinstance(decision, RestorePlan) else max(saved_steps, default=0)
        self._tell("truth", version)
        self._tell("weights")
        domains = tuple(member.node_id for member in view.members)
        new = Held(
            number=number,
            num_shards=len(members),
            index=members.index(worker.worker_id),
            holders=placed(domains, worker.world.scenario.copies),
        )
        sources = self._migrate(decision, new) if isinstance(decision, RestorePlan) else []
        self._tell("resume")
        worker.world.checker.restored(worker, view, version, {peer: row[3] for peer, row in rows.items()})
        if state.held is not None and state.held.whole:
            state.before = state.held
        state.held, state.pending, state.sources = new, True, sources
        member.set_step(version)
        if not isinstance(decision, RestorePlan):
            new.own = [version]
            self._ship_copies(version)
        return {}

    def _migrate(self, decision: RestorePlan, new: Held) -> list[str]:
        """Send what is served here; returns what is to come, each with its server's name at the end."""
        old, me = len(decision.servers), self._worker.worker_id
        for index, member in enumerate(self._communicator.members):
            for shard in pieces(old, new.num_shards, index):
                if decision.servers[shard] == me:
                    self._communicator.ship(member, f"shard {new.number} {shard} {me}")
        wanted = pieces(old, new.num_shards, new.index)
        return [f"shard {new.number} {shard} {decision.servers[shard]}" for shard in wanted]

    def _finish_migration(self) -> None:
        """The own shard is here; then its copies are made for the first time."""
        state, held = self._state, self._held
        if not state.pending or held.own:
            return

        def missing() -> list[str]:
            return [what for what in state.sources if not self._communicator.received(what)]

        self._worker.wait(
            Wait(lambda: not missing(), lambda: [what.split()[-1] for what in missing()], "the own shard")
        )
        held.own = [self._member.step]
        self._ship_copies(self._member.step)

    def finish(self) -> None:
        """See a layout whole that was entered after the last step."""
        self._finish_migration()
        if self._state.pending:
            self._tell("settle")
            self._held.whole, self._state.pending = True, False
        self.wait_for_copies()
