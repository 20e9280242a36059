"""What a simulated worker trains: arithmetic and bytes, in the life that every job has.

Which view is entered, when, whether a step goes forward, from which version and from whose copies, is decided by the
production code; what takes the place of its training here is that a state is the number of the step after which it was
so. Each shard and snapshot has one version, which a step overwrites.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from support.simulation.requests import Sleep, Wait
from support.simulation.scenario import Window
from support.simulation.state import Held, pieces, placed

from elaswave.communicator.reports import exchange
from elaswave.config import Config, from_mapping
from elaswave.config.readers import Reader
from elaswave.core.engine import Engine, StepResult
from elaswave.core.member import Member
from elaswave.core.ownership import CheckpointLeases
from elaswave.core.step import begin_attempt, end_attempt, exchange_reports, finish_step, offer_steps
from elaswave.engines.pipeline.recovery.reports import roll_forward
from elaswave.engines.pipeline.shards.sharded_state import GENERATION_BITS
from elaswave.errors import PeerLost, Unrecoverable
from elaswave.run.events import Recorder
from elaswave.run.run_folder import BEGAN_FILE
from elaswave.state.zero.snapshot_ring import RestorePlan, ShardOffer, choose, is_swap

if TYPE_CHECKING:
    from support.simulation.worker import SimWorker
    from support.simulation.world import World

OVERWRITE_S = 0.002  # to step a shard or a snapshot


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

    def read_text(self) -> str:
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
    payload = Arithmetic(worker)
    member.set_engine(payload)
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
        before: the one that the state came from, until the first barrier in the current one.
        sources: what the own shard of the current layout still waits for.
        pending: the current layout has not been verified since the last recovery.
    """

    held: Held | None = None
    before: Held | None = None
    sources: list[str] = field(default_factory=list)
    pending: bool = False

    def kept_shards(self) -> list[Held]:
        return [held for held in (self.held, self.before) if held is not None]


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a member tells all others in a recovery.

    Attributes:
        has_passed: it came to the recovery knowing that its open step is decided; only told to count such recoveries.
    """

    offers: list[ShardOffer]
    has_committed_step: bool
    layout_number: int
    step: int
    saved_step: int | None
    has_passed: bool


class Arithmetic(Engine):
    """The training of one worker."""

    readers = frozenset({Reader.PIPELINE})

    def __init__(self, worker: SimWorker) -> None:
        self._worker, self._member, self._state = worker, worker.member, State()
        self._communicator = worker.communicator

    @property
    def _held(self) -> Held:
        assert self._state.held is not None
        return self._state.held

    def _tell(self, what: str, row: Any = None) -> dict[str, Any]:
        return self._communicator.group("world").tell(what, row)

    def _reach(self, window: Window) -> None:
        self._worker.world.reach(self._worker, window)

    def _reach_in_next_round(self, window: Window) -> None:
        """A death in this window lets only some members complete the round."""
        self._communicator.in_next_round = partial(self._reach, window)

    def _overwrite(self, window: Window) -> None:
        self._worker.wait(Sleep(OVERWRITE_S))
        self._reach(window)

    def _await(self, what: str, shards: list[int], note: Callable[[], None]) -> None:
        """Wait for a message from the owner of each of some shards; `note` also sees a wait that has failed."""
        owners = [self._communicator.members[shard] for shard in shards]

        def missing() -> list[str]:
            return [owner for owner in owners if owner not in self._communicator.received(what)]

        try:
            self._worker.wait(Wait(lambda: not missing(), missing, what))
        except PeerLost:
            note()
            raise
        note()

    def _senders(self, what: str) -> set[int]:
        return {self._communicator.members.index(owner) for owner in self._communicator.received(what)}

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
        self._await_layout(self._held, self._member.step)
        self._reach_in_next_round(Window.VOTE)
        self._tell(f"vote {step}")
        self._mark_verified()

    def update(self) -> None:
        """Send the update, meet, and only then overwrite the shard."""
        step = self._member.step + 1
        held = self._held
        self._send_update(step)
        self._reach_in_next_round(Window.BARRIER)
        self._tell(f"barrier {step}")
        held.decided = step
        self._state.before = None
        self._reach(Window.BEFORE_UPDATE)
        held.step(partial(self._overwrite, Window.IN_UPDATE))
        self._reach(Window.AFTER_UPDATE)
        self._tell(f"gather {step}")

    def _send_update(self, step: int) -> None:
        held = self._held
        what = f"update {step}"
        held.update = step
        held.expected = dict.fromkeys(held.kept, step)
        held.arrived = set()
        for holder in held.holders[held.index]:
            self._communicator.ship(self._communicator.members[holder], what)
            self._reach(Window.SENDING)
        self._await(what, held.kept, lambda: held.arrived.update(self._senders(what)))

    def agree_on_step(self) -> StepResult:
        member, step = self._member, self._member.step + 1
        self._reach_in_next_round(Window.COMMIT)
        exchange_reports(member, member.world(), [], lambda row: exchange(member.world(), row, f"commit {step}"))
        member.set_begun(True)
        self._worker.world.began = True
        return StepResult(number=step, loss=0.0, seconds=self._worker.world.step_s)

    def report_step(self, result: StepResult) -> None:
        self._worker.world.checker.committed(self._worker, result.number)

    def secure_step(self) -> None:
        for shard in self._held.kept:
            self._held.step_copy(shard, partial(self._overwrite, Window.IN_SNAPSHOT))

    # -- into a view -------------------------------------------------------------------------------------------

    def restore(self, times: dict[str, float], *, is_intact: bool) -> Mapping[str, Any]:
        """Agree on a version and begin to bring it into the new layout, as `pipeline.restore` does."""
        worker, member, state = self._worker, self._member, self._state
        checker = worker.world.checker
        view = member.view
        assert view is not None
        newest = max((held.layout_number for held in state.kept_shards()), default=0)
        number = max(view.epoch << GENERATION_BITS, newest + 1)
        has_passed = any(held.decided > member.step for held in state.kept_shards())
        self._reach_in_next_round(Window.ASKING)
        roll_forward(member, None, state)  # type: ignore[arg-type]
        self._reach(Window.ROLLED)
        report = Report(
            offers=[offer for held in state.kept_shards() for offer in held.offers()],
            has_committed_step=member.has_committed_step,
            layout_number=number,
            step=member.step,
            saved_step=checker.saved_step(worker) if worker.world.scenario.resumes else None,
            has_passed=has_passed,
        )
        reports: dict[str, Report] = self._tell("survey", report)
        rows = reports.values()
        assert len({row.layout_number for row in rows}) == 1, "members disagree about the number of the new layout"
        member.set_begun(any(row.has_committed_step for row in rows) or worker.world.began)
        decision = choose({peer: row.offers for peer, row in reports.items()})
        saved_steps = [row.saved_step for row in rows if row.saved_step is not None]
        if not isinstance(decision, RestorePlan) and member.has_committed_step:
            checker.state_lost(worker, view, worker.world.scenario.copies)
            if not saved_steps:
                self._tell("lost")
                raise Unrecoverable(f"shards {decision.shards} of step {decision.version} are gone")
        plan = decision if isinstance(decision, RestorePlan) else None
        version = plan.version if plan else max(saved_steps, default=0)
        source = next((held for held in state.kept_shards() if plan and held.layout_number == plan.layout_epoch), None)
        self._tell("truth", version)
        self._tell("weights")
        new = self._next_layout(number, plan, source, reports)
        state.sources = self._migrate(plan, new) if plan else []
        self._reach(Window.MIGRATING)
        commits_step = any(row.offers and row.step < version for row in rows)
        if commits_step:  # only with all its snapshots
            self._await_layout(new, version, is_new=True)
            self._tell("arrived")
        self._reach_in_next_round(Window.RESUMING)
        self._tell("resume")
        checker.restored(worker, view, version, {peer: row.step for peer, row in reports.items()})
        state.before = None if source is new else source
        state.held = new
        state.pending = not commits_step
        if commits_step:
            new.is_verified = worker.world.began = True
            member.set_begun(True)
            checker.committed_by_recovery(worker, version)
        worker.world.note_recovery([row.has_passed for row in rows if row.offers], new is source)
        member.set_step(version)
        return {}

    def _next_layout(
        self, number: int, plan: RestorePlan | None, source: Held | None, reports: Mapping[str, Report]
    ) -> Held:
        """A new and empty layout, or the old one if replacements have only taken the places of lost members."""
        members = self._member.entered_view.members
        holders = placed(tuple(member.node_id for member in members), self._worker.world.scenario.copies)
        offers = [reports[member.worker_id].offers for member in members]
        if plan and len(plan.holders) == len(members) and is_swap(offers, holders, plan.layout_epoch, plan.version):
            number = plan.layout_epoch
            if source is not None and source.is_verified:
                source.holders = holders
                return source
        return Held(layout_number=number, num_shards=len(members), index=self._member.index, holders=holders)

    def _migrate(self, decision: RestorePlan, new: Held) -> list[str]:
        """Send what is served here; returns what is to come, each with its server's name at the end."""
        old, me = len(decision.servers), self._worker.worker_id
        for index, member in enumerate(self._communicator.members):
            for shard in pieces(old, new.num_shards, index):
                if decision.servers[shard] == me:
                    self._communicator.ship(member, f"shard {new.layout_number} {shard} {me}")
        wanted = pieces(old, new.num_shards, new.index)
        return [f"shard {new.layout_number} {shard} {decision.servers[shard]}" for shard in wanted]

    def _await_layout(self, held: Held, version: int, *, is_new: bool = False) -> None:
        """Wait for the own shard of an unverified layout, send it to its holders, and wait for the snapshots here."""
        if not is_new and not self._state.pending:
            return

        def missing() -> list[str]:
            return [what for what in self._state.sources if not self._communicator.received(what)]

        self._worker.wait(
            Wait(lambda: not missing(), lambda: [what.split()[-1] for what in missing()], "the own shard")
        )
        held.own = version
        what = f"copy {version}"
        for holder in held.holders[held.index]:
            self._communicator.ship(self._communicator.members[holder], what)
        self._await(what, held.kept, lambda: held.copies.update(dict.fromkeys(self._senders(what), version)))

    def _mark_verified(self) -> None:
        self._held.is_verified = True
        self._state.pending = False

    def wait_for_copies(self) -> None:
        """See a layout whole that was entered after the last step."""
        if self._state.pending:
            self._await_layout(self._held, self._member.step)
            self._tell("arrived")
            self._mark_verified()

    def finish(self) -> None:
        self.wait_for_copies()
