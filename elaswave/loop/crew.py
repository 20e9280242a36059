"""How members that all have the whole state continue together when a member is lost, joins or leaves.

Agreements between members are numbered. A member that has passed an agreement tells this to members that were
interrupted before its end, so nothing that was agreed is ever rolled back.

A new worker runs the script from its start. It skips the training loops that the others have finished, waits in their
current loop, and receives the state there when the next step begins. The same goes for the trainings of a script that
has several.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import torch

from elaswave.communicator.group import Group, GroupSpec
from elaswave.communicator.inbox import Handle
from elaswave.coordination.last_words import HERE
from elaswave.coordination.node_client import NodeClient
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
from elaswave.event_fields import Left, RecoveryFields
from elaswave.events import BY_SCRIPT, Phase
from elaswave.loop import taking_over
from elaswave.loop.hints import remedy_for
from elaswave.member.carrier import Carrier, gather_json
from elaswave.member.joining import Stay, begin_stay, take_rank
from elaswave.member.life import Life, status_of
from elaswave.member.member import WORLD, Member
from elaswave.topology import View, failure_domains

if TYPE_CHECKING:
    from elaswave.loop.whole_state import WholeState

Result = TypeVar("Result")

CREW = "crew"
"""Group of the members that have the state. New members are only in the group of all until they have received it."""
Place = tuple[int, ...]  # training of the script, and training loop in it; both from 0
LATER = 1 << 30
LEAST_S = 1.0
NAMED_MAX = 3
DIFFERS = (
    "The script has changed something that a new worker does not know: give it to job.keep, or compute it from what is "
    "kept. The others go on"
)
READY_TAG = 0x5A06  # of the messages in which a new member tells that it is ready for the state


class Crew:
    """The members that have the state, as one of all members knows them.

    `agreed`: number of agreements that this worker has passed. `all_begin`: no member had a state that outlives a loss,
    so that new workers begin together with the others.
    """

    def __init__(self, member: Member, loop: "WholeState") -> None:
        self._member, self._loop, self._life = member, loop, Life(member, loop)
        self.agreed, self.has_state, self.all_begin = 0, False, False
        self.place: Place = (0, 0)  # of the members with the state
        self.worker_ids: tuple[str, ...] = ()  # of the same, in order of rank
        self._heard: dict[str, Handle] = {}
        self._since = 0
        self._at: Place = self.place
        self._seen_s = self._between_s = 0.0
        self._loops_behind, self._slack = 0, 2.0
        self._begins = self._has_begun = False
        if member.stay is not None:
            known = member.stay.known
            self.agreed, self.place, self.has_state, self.worker_ids, self._heard, self._since, self._life.entry = known

    @property
    def me(self) -> str:
        return self._member.client.worker_id

    @property
    def loop(self) -> int:
        """Loop that the members with the state are in; -1 or `LATER` if they are in another training."""
        training, loop = self.place
        return loop if training == self._member.training else LATER if training > self._member.training else -1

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
        take_rank(member)
        if member.stay is None:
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
        rows = self.gather(f"begins {training}", [self._first_loop(), self._member.identity])
        for _, identity in rows:
            if names := [name for name, value in rows[0][1].items() if identity.get(name) != value]:
                why = "workers begin it with different values; start every worker with the same"
                raise WorkersDiffer(", ".join(names[:NAMED_MAX]), training, why)
        return rows[0][0]

    def _first_loop(self) -> int:
        if self.is_first and not self._has_begun:
            self._has_begun, self.loop = True, self._loop.start()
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
        self._life.enter(cause, target)

    def _outcome(self) -> RecoveryFields:
        reason = f"{len(self.worker_ids)} workers share the batches of a step"
        self._member.plan = replace(self._member.plan, reason=reason)
        return {"recomputed": 0, "recomputed_share": 0.0, "bytes_moved": 0}

    def restore(self, times: dict[str, float]) -> RecoveryFields | None:
        """Continue with the members of a view just entered; returns None on a new member, which lacks the state."""
        world, own = self._member.world(), {"agreed": self.agreed, "place": self.place, "form": self._loop.form}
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
        if not crew and self._member.began:
            raise Unrecoverable(f"every worker that held state is gone. {self._member.checkpoints.advice()}")
        begun = crew or self._loop.begun_by(tuple(reports))
        self._loop.form = reports[begun[0]]["form"]
        self._regroup(begun)
        if not crew:
            self.loop = max(gather_json(self._member.world(), self._loop.start() if self.has_state else 0))
        elif not self.has_state:  # a member with the state may still have to begin the loop that others are in
            self.place = min(tuple(reports[worker_id]["place"]) for worker_id in crew)
        newest = max(row["agreed"] for row in reports.values())
        if self.has_state:
            self.agreed = newest
        behind = {worker_id for worker_id, row in reports.items() if row["agreed"] < newest}
        self._loop.set_members({one: None if one in behind else reports[one]["batches"] for one in self.worker_ids})

    def _regroup(self, crew: tuple[str, ...]) -> None:
        world = self._member.world()
        self.worker_ids, self.has_state = crew, self.me in crew
        self._member.liveness.is_last, HERE.behind = crew == (self.me,), not self.has_state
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
        while True:
            try:
                self._loop.recut(is_new=False)
                now = f" after step {member.step}" + (f" in training loop {self.loop + 1}" if self.loop else "")
                own = [member.newest_epoch(), member.client.leaving, self._all_wait()]
                rows = self.gather(f"{'has ended its training' if over else 'goes on'}{now}", own)
                if over:
                    self._loop.save_last()
                    if self.agree():
                        return
                    continue
                member.agreed_epoch = min(row[0] for row in rows)
                leaving = {one for one, row in zip(self.worker_ids, rows, strict=True) if row[1]}
                members = member.world().members
                member.leavers = [index for index, one in enumerate(members) if one in leaving]
                staying = tuple(one for one in self.worker_ids if one not in leaving)
                if staying and (adopt := self._loop.replace_holders(staying)) is not None:
                    if self.agree():
                        adopt()
                elif self._life.boundary():
                    if member.departed:
                        self._end_script()
                elif all(row[2] for row in rows) and len(self.worker_ids) < len(self._loop.seated(members)):
                    with member.phase(Phase.MIGRATE, {}):
                        self._welcome(self.loop)
                elif self.agree():
                    return
            except PeerLost:
                self.enter()

    def _end_script(self) -> NoReturn:
        """This worker has left. If Ctrl-C has stopped the job, its script may still save the model, which is whole."""
        member = self._member
        if self._life.has_stopped and member.client.is_interrupted and self._loop.computes_alone:
            member.done = True
            raise Interrupted(status_of(member.client))
        sys.exit(status_of(member.client))

    def _all_wait(self) -> bool:
        world, began_s = self._member.world(), self._member.recorder.clock.monotonic()
        if self.place != self._at:
            self._at, self._between_s = self.place, began_s - self._seen_s
        for peer, worker_id in enumerate(world.members):
            if worker_id not in self.worker_ids and worker_id not in self._heard:
                self._heard[worker_id] = world.irecv(torch.zeros(1, dtype=torch.int64), peer, READY_TAG)
        if self.place == (0, 0) or not (self._member.began or self._member.training):  # they have nothing to skip
            world.wait(list(self._heard.values()))
        elif self._loops_behind:
            self._wait_for_followers()
        self._seen_s = self._member.recorder.clock.monotonic()
        return all(handle.done for handle in self._heard.values())

    def _wait_for_followers(self) -> None:
        """New members have just learnt which loop this is: wait for as long as the script takes to get here.

        Otherwise they would never catch up where the code between the loops takes longer than a loop.
        """
        loops, self._loops_behind = self._loops_behind, 0
        try:
            self._member.mesh.wait(
                lambda: all(handle.done for handle in self._heard.values()),
                timeout_s=LEAST_S + self._slack * loops * self._between_s,
                what=lambda: "new workers on their way to this loop",
                needs=lambda: [worker_id for worker_id, handle in self._heard.items() if not handle.done],
            )
        except DeadlineExceeded:
            self._slack *= 2

    def _welcome(self, loop: int) -> None:
        """Give the state to the new members that are in this `loop`, and tell the others which loop that is."""
        world, here, new = self._member.world(), (self._member.training, loop), not self.has_state
        rows = gather_json(world, [here, self._member.began])
        places, began = [tuple(place) for place, _ in rows], rows[self._source()][1]
        there = places[self._source()]
        self._heard, self._loops_behind = {}, max(_loops_between(place, there) for place in places)
        if new:
            self.place = there
        if places.count(there) == len(self.worker_ids):
            return  # no new member is in this loop
        meets = here == there
        if new:
            agreed = self._loop.take(self._source(), loop=loop if meets else -1)
            self.agreed = self._since = agreed if meets else 0
        else:
            self._loop.give(self._source())
        data = gather_json(world, self._loop.batches.identity() if began and (self.is_first or (new and meets)) else "")
        joins = [place == there and one == data[self._source()] for place, one in zip(places, data, strict=True)]
        alike = [one for one, same in zip(world.members, joins, strict=True) if same or one in self.worker_ids]
        self._regroup(tuple(self._loop.seated(alike)))
        if new and meets and self.me not in alike:
            raise Differs(f"has other data in training loop {loop + 1} than the other workers. {DIFFERS}")

    def receive(self, loop: int) -> bool:
        """Wait, as a new member in this `loop`, for the state of the others; false when they are in a later one."""
        while not self.has_state and loop >= self.loop:
            try:
                world, word = self._member.world(), torch.zeros(1, dtype=torch.int64)
                crew = [peer for peer, worker_id in enumerate(world.members) if worker_id in self.worker_ids]
                world.wait([world.isend(word, peer, READY_TAG) for peer in crew])
                with self._member.phase(Phase.MIGRATE, {}):
                    self._welcome(loop)
                if self.has_state:
                    self._life.tell_recovery(self._outcome())
            except PeerLost:
                self.enter()
        return self.has_state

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
            self._stay()
        else:
            member.client.finish()
        member.done = HERE.done = True
        member.recorder.emit(Left, step=member.step, reason=BY_SCRIPT if early else "finished")

    def follow(self) -> None:
        """This worker is new, and the others are in a later training: follow them."""
        taking_over.find(self._loop, self._member.run_folder or Path())
        self._stay()
        self._member.done = True

    def _stay(self) -> None:
        member = self._member
        assert isinstance(member.client, NodeClient)
        known = self.agreed, self.place, self.has_state, self.worker_ids, self._heard, self._since, self._life.entry
        leave = None
        if self.is_first and member.run_folder is not None and self._loop.computes_alone:
            leave = taking_over.leaver(self._loop, member.run_folder)
        links = member.client, member.mesh, member.course
        successors = self._loop.main, *self.worker_ids
        begin_stay(Stay(member.training + 1, *links, known, leave, self.has_state, self.is_first, successors))
        member.stays = True


def _loops_between(place: Place, there: Place) -> int:
    """How many loops the script has to skip on its way from one to another."""
    return max(0, there[1] - place[1] if place[0] == there[0] else (there[1] + 1) * (place < there))
