"""How members that all have the whole state continue together when a member is lost, joins or leaves.

Agreements between members are numbered. A member that has passed an agreement tells this to members that were
interrupted before its end, so nothing that was agreed is ever rolled back.

A new worker lives through the steps that the others have done, see `replay`. Between two steps it gets the lines of the
journal that it lacks, and the state when it has lived through all.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import torch

from elaswave.base.topology import View, failure_domains
from elaswave.core.carrier import Carrier, gather_json
from elaswave.core.ending import exit_status, note_finished
from elaswave.core.joining import Stay, begin_stay, take_rank
from elaswave.core.member import WORLD, Member
from elaswave.core.recovery import recover, report_recovery
from elaswave.core.step import change_members, exchange_reports
from elaswave.errors import (
    DeadlineExceeded,
    Differs,
    Dismissed,
    Interrupted,
    LaunchError,
    PeerLost,
    Unrecoverable,
    WorkersDiffer,
)
from elaswave.launch.exit_report import this_worker
from elaswave.launch.node_client import NodeClient
from elaswave.links.group import Group, GroupSpec
from elaswave.links.inbox import Handle
from elaswave.run.event_fields import RecoveryFields
from elaswave.run.events import Phase
from elaswave.script.hints import remedy_for
from elaswave.script.replay import journal
from elaswave.state import states

if TYPE_CHECKING:
    from elaswave.engines.loop.whole_state import WholeState

Result = TypeVar("Result")

CREW = "crew"
"""Group of the members that have the state. New members are only in the group of all until they have received it."""
Place = tuple[int, ...]  # training of the script, and training loop in it; both from 0
PATIENCE_S = 0.5  # the members wait so long for new ones that are about to catch up; twice as long if it was in vain
LINES_BYTES_MAX = 16 << 20  # of the journal that are sent at once
LOOK_S = 0.02
NAMED_MAX = 3
DIFFERS = "Its script has come to something else than theirs in the steps before. The others go on"
READY_TAG = 0x5A06  # of the messages in which a new member tells that it has lived through all it knows
MEET_TAG = 0x5A09  # of the answer, that the members are ready for it


class Crew:
    """The members that have the state, as one of all members knows them.

    `agreed`: number of agreements that this worker has passed. `all_begin`: no member had a state that outlives a loss,
    so that new workers begin together with the others.
    """

    def __init__(self, member: Member, loop: "WholeState") -> None:
        self._member = member
        self._loop = loop
        member.engine = loop
        self.agreed = 0
        self.has_state = False
        self.all_begin = False
        self.place: Place = (0, 0)  # of the members with the state
        self.worker_ids: tuple[str, ...] = ()  # of the same, in order of rank
        self._heard: dict[str, Handle] = {}
        self._since = 0
        self._signals: list[Handle] = []
        self._patience_s = PATIENCE_S
        self._expects_news = False  # new members have just come, or have just got the lines that they lacked
        self._members = frozenset[str]()  # of the last view
        self._begins = self._has_begun = False
        if member.stay is not None:
            known = member.stay.known
            self.agreed, self.place, self.has_state, self.worker_ids, self._heard, self._since = known

    @property
    def me(self) -> str:
        return self._member.client.worker_id

    @property
    def loop(self) -> int:
        """Loop that the members with the state are in; -1 if they have not begun this training."""
        training, loop = self.place
        return loop if training == self._member.training else -1

    @loop.setter
    def loop(self, loop: int) -> None:
        self.place = self._member.training, loop

    @property
    def group(self) -> Group:
        return self._member.mesh.group(CREW)

    @property
    def carrier(self) -> Carrier:
        return self._member.carrier

    @property
    def is_first(self) -> bool:
        """Whether this is the member that does single tasks for all."""
        return self.has_state and self.worker_ids[0] == self.me

    @property
    def is_first_of_node(self) -> bool:
        """Whether this member writes the journal of its node; the main one does, as it knows the most numbers."""
        neighbours = self._of_my_node((self._loop.main, *self.worker_ids))
        return self.has_state and neighbours[:1] == [self.me]

    def _of_my_node(self, workers: Sequence[str]) -> list[str]:
        view = self._member.view
        node = self._member.client.node_id
        return [worker for worker in workers if view and (member := view.member(worker)) and member.node_id == node]

    @property
    def since(self) -> int:
        """Agreements that the others had passed when this member got the state."""
        return self._since

    @property
    def turn(self) -> int:
        """This member's place in the order of all: the main one is first, so it prints losses of the same batches."""
        ids = self.worker_ids
        return (ids.index(self.me) - ids.index(self._loop.main)) % len(ids)

    def domains_of(self, crew: Sequence[str]) -> tuple[str, ...]:
        view = self._member.view
        assert view is not None
        domains = dict(zip(view.worker_ids(), failure_domains(view.members), strict=True))
        return tuple(domains.get(worker, worker) for worker in crew)

    def begin(self) -> None:
        """Join the job; or, if this script has trained before, begin the next training together with the others."""
        member = self._member
        is_new = member.view is None
        take_rank(member)
        if is_new:
            self.enter("start")
        elif self.has_state:
            self._loop.set_members(dict.fromkeys(self.worker_ids))
            try:
                self.loop = self.together(self._meet)
            except Dismissed:
                raise LaunchError(
                    f"other workers have ended their scripts, and that of rank {member.rank} begins training "
                    f"{member.training + 1}: the number of trainings must be the same on every worker"
                ) from None
            self._begins = True

    def _meet(self) -> int:
        """All members with the state begin a training; returns the loop that it goes on from."""
        training = f"training {self._member.training + 1}"
        rows = self.gather(
            f"begins {training}", [self._first_loop(), self._member.identity, bool(self._loop.inherited)]
        )
        for _, identity, _ in rows:
            if names := [name for name, value in rows[0][1].items() if identity.get(name) != value]:
                why = "workers begin it with different values; start every worker with the same"
                raise WorkersDiffer(", ".join(names[:NAMED_MAX]), training, why)
        if rows[0][2]:
            self._loop.inherit(states.broadcast(self.group, self._loop.inherited if self.is_first else None, 0))
        return rows[0][0]

    def _first_loop(self) -> int:
        if self.is_first and not self._has_begun:
            self._has_begun = True
            self.loop = self._loop.start()
        return self.loop

    def share(self, begin: Callable[[], None]) -> None:
        """Begin the present loop; in a later training only the first worker does so, and the others get its state."""
        if not self._begins:
            begin()
            return
        todo = [begin]

        def work() -> None:
            if self.is_first and todo:
                self._first_loop()
                begin()
                todo.clear()  # only now, as a loss in between lets it begin again
            self._loop.share()

        self.together(work)
        self._begins = False

    def enter(self, cause: str = "lost", target: View | None = None, *, within_step: bool = False) -> None:
        """Enter the next view; `within_step`: every member can go on with the batches of its step."""
        if cause == "lost" and not within_step and self._loop.give_up():
            raise PeerLost(self._member.newest_epoch())  # up to where the script calls
        recover(self._member, cause, target)

    def _outcome(self) -> RecoveryFields:
        return {"recomputed": 0, "recomputed_share": 0.0, "bytes_moved": 0}

    def restore(self, times: dict[str, float]) -> RecoveryFields | None:
        """Continue with the members of a view just entered; returns None on a new member, which lacks the state."""
        world = self._member.world()
        own = {"agreed": self.agreed, "form": self._loop.form}
        row = {**own, "has_state": self.has_state, "lasts": self._loop.lasts}
        with self._member.phase(Phase.RESTORE, times):
            rows = gather_json(world, {**row, "batches": sorted(self._loop.shares.done)})
            self._set_members(dict(zip(world.members, rows, strict=True)))
            if self.has_state:
                self._loop.recut(is_new=True)
        return self._outcome() if self.has_state else None

    def _set_members(self, reports: Mapping[str, Any]) -> None:
        """Find out which members have the state, and which agreements they have passed."""
        crew = tuple(worker_id for worker_id, row in reports.items() if row["has_state"])
        self.all_begin = not any(reports[worker_id]["lasts"] for worker_id in crew)
        if self.all_begin:
            crew = ()
        has_trained = self._member.began or (
            self._member.training and not any(row["has_state"] for row in reports.values())
        )
        if not crew and has_trained:
            raise Unrecoverable(f"every worker that held state is gone. {self._member.checkpoints.advice()}")
        begun = crew or self._loop.begun_by(tuple(reports))
        self._loop.form = reports[begun[0]]["form"]
        self._expects_news = not self._members.issuperset(reports)
        self._members = frozenset(reports)
        self._regroup(begun)
        if not crew:
            self.loop = max(gather_json(self._member.world(), self._loop.start() if self.has_state else 0))
        newest = max(row["agreed"] for row in reports.values())
        if self.has_state:
            self.agreed = newest
        behind = {worker_id for worker_id, row in reports.items() if row["agreed"] < newest}
        self._loop.set_members({one: None if one in behind else reports[one]["batches"] for one in self.worker_ids})

    def _regroup(self, crew: tuple[str, ...]) -> None:
        world = self._member.world()
        self.worker_ids = crew
        self.has_state = self.me in crew
        self._member.liveness.is_last = crew == (self.me,)
        this_worker.is_catching_up = not self.has_state
        groups = {WORLD: GroupSpec(world.members)}
        if self.has_state:
            groups |= {CREW: GroupSpec(crew), **self._loop.subgroups(crew)}
        self._member.mesh.regroup(groups)
        self._heard = {}
        world.barrier()

    def agree(self) -> bool:
        """Wait until all have come here; false when a member was lost before, and its part must be computed again."""
        before = self.agreed
        try:
            self.group.barrier()
            self.agreed += 1
        except PeerLost:
            self.enter()
        return self.agreed > before

    def together(self, work: Callable[[], Result]) -> Result:
        """Run `work` on all members with the state, and repeat it until no member was lost before all have finished."""
        while True:
            try:
                found = work()
                if self.agree():
                    return found
            except PeerLost:
                self.enter()

    def read(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Copy tensors to the host as `Mesh.read` does; if a member is lost meanwhile, continue with the others."""
        while True:
            try:
                return self._member.mesh.read(tensors)
            except PeerLost:
                self.enter()

    def gather(self, place: str, row: Any) -> list[Any]:
        """Gather the JSON rows of all members with the state, which must all be at the same place of their scripts.

        Those that have joined later and are elsewhere raise Differs; if the oldest differ, all raise LaunchError.
        """
        rows = gather_json(self.group, [place, self._since, row])
        ranks = dict[str, list[str]]()
        for worker_id, (one, _, _) in zip(self.worker_ids, rows, strict=True):
            ranks.setdefault(one, []).append(str(self._member.view.rank_of(worker_id) if self._member.view else "?"))
        oldest = min(since for _, since, _ in rows)
        settled = {one for one, since, _ in rows if since == oldest}
        if len(ranks) > len(settled) == 1:
            if place not in settled:
                raise Differs(f"{place}, but the others {settled.pop()}. {DIFFERS}")
            self.group.barrier()  # until those that differ are gone
        if len(ranks) > 1:
            places = ", but ".join(f"rank {', '.join(who)} {one}" for one, who in sorted(ranks.items()))
            raise LaunchError(f"{places}: every worker must do the same, so {remedy_for(ranks)}")
        return [one for _, _, one in rows]

    def boundary(self, *, over: bool) -> None:
        """Between two steps: let members leave and join, and go on together; or agree that the training is `over`."""
        member = self._member
        of_main = self._loop.script.of_main
        while True:
            try:
                self._loop.recut(is_new=False)
                now = f" after step {member.step}" + (f" in training loop {self.loop + 1}" if self.loop else "")
                changed = of_main.report()
                place = f"{'has ended its training' if over else 'goes on'}{now}"
                report = [self._all_wait(), self._loop.main == self.me and changed]
                rows = exchange_reports(member, self.group, report, partial(self.gather, place))
                of_main.learn(rows[self.worker_ids.index(self._loop.main)][1])
                if over:
                    self._loop.save_last()
                    if self.agree():
                        return
                    continue
                members = member.world().members
                staying = tuple(one for one in self.worker_ids if one not in member.leavers)
                if staying and (adopt := self._loop.replace_holders(staying)) is not None:
                    if self.agree():
                        adopt()
                elif change_members(member):
                    if member.departed:
                        self._end_script()
                elif all(row[0] for row in rows) and len(self.worker_ids) < len(self._loop.seated(members)):
                    with member.phase(Phase.MIGRATE, {}):
                        self._call_new_members()
                        self._welcome(can_join=False)
                elif self.agree():
                    return
            except PeerLost:
                self.enter()

    def _end_script(self) -> NoReturn:
        """This worker has left. If Ctrl-C has stopped the job, its script may still save the model, which is whole."""
        member = self._member
        if member.has_stopped and member.client.is_interrupted and self._loop.computes_alone:
            member.done = True
            raise Interrupted(exit_status(member))
        sys.exit(exit_status(member))

    def _all_wait(self) -> bool:
        """Whether all new members have lived through what they know of the journal."""
        world = self._member.world()
        for peer, worker_id in enumerate(world.members):
            if worker_id not in self.worker_ids and worker_id not in self._heard:
                self._heard[worker_id] = world.irecv(torch.zeros(1, dtype=torch.int64), peer, READY_TAG)
        if not (self._member.began or self._member.training):  # all begin together
            world.wait(list(self._heard.values()))
        elif self._expects_news:
            self._wait_for_new_members()
        return all(handle.done for handle in self._heard.values())

    def _wait_for_new_members(self) -> None:
        """They lack a few steps at most. Without a wait they would lack further ones each time."""
        self._expects_news = False
        try:
            self._member.mesh.wait(
                lambda: all(handle.done for handle in self._heard.values()),
                timeout_s=self._patience_s,
                what=lambda: "new workers that live through the last steps",
                needs=lambda: [worker_id for worker_id, handle in self._heard.items() if not handle.done],
            )
        except DeadlineExceeded:
            self._patience_s = min(2 * self._patience_s, self._member.mesh.timeout_s / 2)

    def _new_members(self) -> list[int]:
        """Their numbers in the group of all."""
        return [peer for peer, worker_id in enumerate(self._member.world().members) if worker_id not in self.worker_ids]

    def _call_new_members(self) -> None:
        if self.is_first:
            world = self._member.world()
            word = torch.zeros(1, dtype=torch.int64)
            self._signals = [world.isend(word, peer, MEET_TAG) for peer in self._new_members()]

    def _welcome(self, *, can_join: bool) -> None:
        """Give new members the lines that they lack, or the state if they lack none; all members call this."""
        member = self._member
        replay = self._loop.replay
        world = self._member.world()
        rows = gather_json(world, [replay.journal.count, can_join, replay.has_run or replay.was_resumed, member.began])
        count, _, was_resumed, began = rows[self._source()]
        oldest = min(rows[peer][0] for peer in self._new_members())
        self._heard = {}
        self._expects_news = oldest < count
        if oldest < count:
            self._pass_lines(oldest)
        joining = [peer for peer in self._new_members() if rows[peer][:2] == [count, True]]
        if not self.has_state and replay.journal.count >= count and world.rank not in joining:
            raise Differs(f"is not between two steps of a training loop, where the others are. {DIFFERS}")
        if joining:
            self._admit(joining, compares=was_resumed or any(rows[peer][2] for peer in joining), checks_data=began)

    def _pass_lines(self, oldest: int) -> None:
        world = self._member.world()
        own_journal = self._loop.replay.journal
        data = None
        if self.is_first:
            lines = own_journal.lines_from(oldest, LINES_BYTES_MAX)
            data = torch.frombuffer(bytearray(b"\n" + journal.encoded(lines)), dtype=torch.uint8)
        data = states.broadcast(world, data, self._source())
        if self.has_state:
            return
        lines = journal.in_order(journal.decoded(data.numpy().tobytes()), own_journal.count)
        if not lines and own_journal.count == oldest:
            raise Differs(
                "can't live through the steps, as the journal lacks some; was the disk for temporary files full?"
            )
        own_journal.accept(lines)
        if not own_journal.is_shared or self._of_my_node((*self.worker_ids, *world.members))[0] == self.me:
            own_journal.append(lines)

    def _admit(self, joining: Sequence[int], *, compares: bool, checks_data: bool) -> None:
        """Give the state to new members that have lived through all steps; `compares`: their scripts' values, too."""
        world = self._member.world()
        source = self._source()
        loop = self._loop
        joins = world.rank in joining
        if self.has_state:
            loop.give(source)
        else:
            agreed = loop.take(source, joins=joins)
            self.agreed = self._since = agreed if joins else 0
        if compares:
            loop.script.compare(
                world, [world.members.index(worker_id) for worker_id in self.worker_ids], joining, self._member.device
            )
        data = gather_json(world, loop.batches.identity() if checks_data and (self.is_first or joins) else "")
        admitted = {world.members[peer] for peer in joining if data[peer] == data[source]}
        self._regroup(
            tuple(loop.seated([worker for worker in world.members if worker in (*self.worker_ids, *admitted)]))
        )
        self.loop = loop.index
        self._patience_s = PATIENCE_S
        if joins and self.me not in admitted:
            raise Differs(f"has other data in training loop {loop.index + 1} than the other workers. {DIFFERS}")

    def receive(self, *, can_join: bool) -> None:
        """As a new member that has lived through all it knows: meet the others between two of their steps.

        `can_join`: its script is between two steps, too.
        """
        mesh = self._member.mesh
        world = self._member.world()
        try:
            word = torch.zeros(1, dtype=torch.int64)
            self._signals = [world.isend(word, world.members.index(worker), READY_TAG) for worker in self.worker_ids]
            answer = world.irecv(torch.zeros(1, dtype=torch.int64), self._source(), MEET_TAG)
            mesh.wait(
                lambda: answer.done or self._is_left_behind,
                what=lambda: "the other workers to end their step",
                needs=lambda: self.worker_ids[:1],
                look_s=LOOK_S,
            )
            if not answer.done:
                raise PeerLost(mesh.inbox.ahead)
            with self._member.phase(Phase.MIGRATE, {}):
                self._welcome(can_join=can_join)
            if self.has_state:
                report_recovery(self._member, self._outcome())
        except PeerLost:
            self.enter()

    @property
    def _is_left_behind(self) -> bool:
        """Whether the others have entered a view that has interrupted nothing, as one with a further member."""
        return self._member.mesh.inbox.ahead > self._member.entered_epoch

    def poll(self) -> None:
        """As a new member, while it lives through steps: raise PeerLost if the others wait for it in another view."""
        self._member.mesh.poll()
        if self._is_left_behind:
            raise PeerLost(self._member.mesh.inbox.ahead)

    def _source(self) -> int:
        return self._member.world().members.index(self.worker_ids[0])

    def finish(self, *, early: bool) -> None:
        """End the job together with all others. `early`: the script has left its loop before the last step."""
        member = self._member
        try:
            self.boundary(over=True)
        except Dismissed:
            pass  # the others have finished and left already
        if isinstance(member.client, NodeClient):
            self.stay()
        else:
            member.client.finish()
        note_finished(member, is_early=early)

    def stay(self) -> None:
        """The training is over, and this process stays in the job for a further one."""
        member = self._member
        assert isinstance(member.client, NodeClient)
        known = self.agreed, self.place, self.has_state, self.worker_ids, self._heard, self._since
        stay = Stay(
            training=member.training + 1,
            client=member.client,
            mesh=member.mesh,
            course=member.course,
            offer=member.prepare_offer(),
            last_recovery=member.last_recovery,
            known=known,
            lasting=self._loop.lasting,
            has_state=self.has_state,
            is_main=self.is_first,
            successors=(self._loop.main, *self.worker_ids),
        )
        begin_stay(stay)
        member.stays = member.done = True
