"""The whole state of a loop: what new workers receive, checkpoints contain, and a job continues from."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from elaswave.base.topology import View
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.core.engine import Engine
from elaswave.core.identity import everything
from elaswave.core.member import Member
from elaswave.engines.loop.checkpoints import Checkpoints
from elaswave.engines.loop.crew import Crew
from elaswave.engines.loop.holders import Holders, steps_alone
from elaswave.engines.loop.reports import Trackers
from elaswave.errors import Dismissed
from elaswave.launch import seal
from elaswave.links.group import Group, GroupSpec
from elaswave.run.event_fields import RecoveryFields
from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import SEEDS, Place, Shares, Wanted
from elaswave.script.kept import Gradients, Kept
from elaswave.script.replay.replay import Replay
from elaswave.script.variables.changes import Changes
from elaswave.script.variables.script import Script
from elaswave.state import states
from elaswave.state.numerics.digests import Digests
from elaswave.state.rng import key_of


class WholeState(Engine):
    """One worker's state of the training loops of a script.

    Attributes:
        index: number of the loop that the script is in, from 0.
        together: number of kept objects that are the same on all workers.
        before: number of the last step before the loop.
        restored: the state of a checkpoint, until the loop has begun that it belongs to.
        inherited: what that checkpoint has of the script's own values, for as long.
        lasting: what outlasts the trainings of the script.
        is_new: no worker had a state when this one began.
        main: worker id of the one that prints for all; it keeps this role until it is lost.
        weighed: has the digest of all weights after the last step, if they were compared.
        place: of the next batch; None until the loop has begun.
        old_per_step: batches of a step in a checkpoint that has no `place`; 0 if that is unknown.
    """

    takes_newcomers = False
    computes_alone = True  # this worker needs no other one to compute a batch
    gives_up = False  # a member was lost in this step, which will be offered again; nothing counts until then
    form: Any = None  # how the members share a model; a JSON value, which those with the state decide
    saves_memory = (
        "give the loader a smaller batch_size, and job.steps as many more batches_per_step: the step stays as large"
    )
    batches: Batches
    wanted: Wanted

    def __init__(self, member: Member, kept: Kept | None = None) -> None:
        self.member, self.crew = member, Crew(member, self)
        self.kept = kept or Kept()
        self.shares = Shares(self.crew)
        self.trackers = Trackers()
        self.gradients = Gradients(self.kept, member.config.training.numerics)
        self.checkpoints = Checkpoints(member, self.kept, self.stored)
        wanted = member.config.elasticity.script_state
        self.lasting = (Replay(wanted), Changes(wanted)) if member.stay is None else member.stay.lasting
        self.replay: Replay = self.lasting[0]
        self.script = Script(wanted, self.lasting[1], self.kept)
        self.inherited: Mapping[str, Any] = {}
        self._holders: list[Holders] = []
        self.index = -1
        self.before = 0
        self.together = 0
        self.restored: Mapping[str, Any] | None = None
        self.is_new = False
        self.seed = member.config.training.seed
        self.script_seed = SEEDS
        self.place: Place | None = None
        self.old_per_step = 0
        self.main = ""
        self.weighed = Digests()
        self.on_stop: Callable[[], str] | None = None
        self._advice = ""

    @property
    def data_seed(self) -> int:
        """Seed for the order of the data; loops that continue each other's epochs have the same."""
        return key_of(self.seed, self.index) if self.index and self.wanted.epoch is None else self.seed

    @property
    def weights(self) -> str:
        """Digest of all weights after the last step, if known; waits until a device has computed it."""
        return f"{self.weighed.total:016x}" if self.weighed.results() else ""

    @property
    def behind(self) -> bool:
        """Whether this worker runs through code that the others, or an earlier run, have finished."""
        return not self.crew.has_state or self.replay.is_on or self.index < self.crew.loop

    @property
    def is_main(self) -> bool:
        if not self.main:  # the training has not begun
            return self.member.starts_as_main and not self.replay.has_run
        return self.crew.has_state and self.main == self.crew.me and not self.replay.has_run

    def note_answer(self, is_main: bool) -> bool:
        is_between_steps = self.main and not (self.behind or self.member.done)
        return self.script.answered(is_main) if is_between_steps else is_main

    def keep(self, thing: Any, copies: int | None) -> None:
        is_new = self.kept.add(thing)
        if copies is not None and is_new and isinstance(thing, torch.optim.Optimizer) and steps_alone(thing):
            self._holders.append(Holders(self.crew, thing, copies))

    def share_new(self) -> None:
        """Copy objects that were kept since the last loop from the first worker to all."""
        crew = self.crew
        things = len(self.kept.things)
        place = f"begins training loop {self.index + 1}, with {things} kept objects and data {self.batches.identity()}"
        if things > self.together:
            self.gradients.proven = False

        def begin() -> None:
            crew.gather(place, None)
            if things > self.together:
                mine = [self.kept.beside(), self.kept.states(self.together)] if crew.is_first else None
                beside, kept = states.broadcast(crew.group, mine, 0)
                if not crew.is_first:
                    self.kept.load_beside(beside)
                    self.kept.load(kept, self.together)

        crew.together(begin)

    # -- for engines whose members have only a part of the state -------------------------------------------------

    def give_up(self) -> bool:
        """A member was lost: whether the present step can't go on, and will be offered again."""
        return False

    def stay_in_step(self) -> bool:
        """A member was lost while batches were computed: continue with the others; false if the step can't go on."""
        self.crew.enter()
        return True

    def leave_batches(self, *, is_lost: bool = False) -> None:
        """The code behind the loop over a step's batches follows; `is_lost`: it will run again, as the step will."""

    def check_members(self) -> None:
        """The script has computed a batch: raise PeerLost if a member was lost that took part in it."""

    @property
    def lasts(self) -> bool:
        """Whether the state outlives the loss of a member."""
        return True

    def begun_by(self, members: tuple[str, ...]) -> tuple[str, ...]:
        """The members that begin a job with their state; the others receive it."""
        return members[:1]

    def seated(self, workers: Sequence[str]) -> list[str]:
        """Those of these workers that can compute together, in the same order."""
        return [*workers]

    def subgroups(self, crew: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Further groups that the members with the state need."""
        return {}

    def recut(self, *, is_new: bool) -> None:
        """The members with the state may be others; all of them call this. `is_new`: they have entered a view."""

    def identity(self) -> dict[str, str]:
        return everything(self.member.config, self.member.corpus, self.kept.training_identity())

    def note_view(self, view: View) -> None:
        if view.finished and not self.crew.has_state:
            self.member.mesh.interrupt(view.epoch)  # stop waiting for a state that no member will send

    def group_with_state(self, world: Group) -> Group:
        return self.crew.group

    def release(self) -> None:
        """Nothing needs to be interrupted; but the job may have ended."""
        if self.member.client.newest.finished:
            raise Dismissed("the job was done before this worker could take part")

    def describe_plan(self) -> str:
        return f"{len(self.crew.worker_ids)} workers share the batches of a step"

    def restore(self, times: dict[str, float], *, calm: bool) -> RecoveryFields | None:
        return self.crew.restore(times)

    def set_members(self, reports: Mapping[str, Any]) -> None:
        """Continue with these members; `reports` has the batches of each by worker id, None for one that is behind."""
        self.shares.redistribute(reports)
        if self.main not in self.crew.worker_ids:
            before = self.main
            self.main = self.crew.worker_ids[0]
            if before and self.is_main:
                seal.move_to_ends()
                self.trackers.take_over()
        self.replay.write()

    def replace_holders(self, staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Where only some members hold a state, replace those that are lost, or not among `staying`.

        Returns what every member calls once all have finished, if there is anything to do.
        """
        found = [*filter(None, (one.replace(self.crew.worker_ids, staying) for one in self._holders))]

        def adopt() -> None:
            for one in found:
                one()

        return adopt if found else None

    def evaluated(self) -> None:
        """Replace lost holders of optimizer state, as evaluations may take long, and may be many."""
        if self._holders:
            adopt = self.crew.together(lambda: self.replace_holders(self.crew.worker_ids))
            if adopt is not None:
                adopt()

    @contextmanager
    def whole(self) -> Iterator[None]:
        """In this context the first worker has the whole state of optimizers; all workers with the state enter it."""
        with ExitStack() as stack:
            for one in self._holders:
                stack.enter_context(one.whole())
            yield

    def state(self) -> dict[str, Any]:
        """Everything that a new worker or a later run needs to continue."""
        return {
            "step": self.member.step,
            "agreed": self.crew.agreed,
            "main": self.main,
            "loop": self.crew.loop,
            "before": self.before,
            "place": self.place,
            "seed": [self.seed, self.script_seed],
            "exponents": self.gradients.exponents,
            "denormals": self.member.config.training.denormals.value,
            "saved": self.checkpoints.newest,
            "stream": self.batches.stream and self.batches.stream.known,
            "order": self.batches.order(),
            "trackers": self.trackers.known,
            "holders": [one.state_dict() for one in self._holders],
            "beside": self.kept.beside(),
            "kept": self.kept.states(),
        }

    def stored(self) -> dict[str, Any]:
        return {**self.state(), **self.stored_script()}

    def stored_script(self) -> dict[str, Any]:
        return {"journal": self.replay.stored(), "values": self.script.stored()}

    def inherit(self, checkpoint: Mapping[str, Any]) -> None:
        """The training goes on from a checkpoint, of which this has at least what it says of the script."""
        self.inherited = {name: checkpoint.get(name) for name in ("journal", "values", "changes")}
        self.replay.inherit(self.inherited["journal"])

    def restore_script(self) -> None:
        """The script of a resumed run has come to the place of its checkpoint."""
        inherited = self.inherited
        self.inherited = {}
        self.script.restore(inherited.get("values"), tells=self.is_main)
        self.script.restore_older(inherited.get("changes"), tells=self.is_main)

    def give(self, source: int) -> None:
        """Send the state to all members that lack it, which call `take`. `source` is the sender."""
        with self.whole():
            states.broadcast(self.member.world(), self.state() if self.crew.is_first else None, source)

    def take(self, source: int, *, joins: bool) -> int:
        """Receive the state, and load it if this worker `joins`; returns the number of agreements before it."""
        state = states.broadcast(self.member.world(), None, source)
        choose_denormals(self.member, Denormals(state["denormals"]))
        if joins:
            self._join(state)
        return state["agreed"]

    def share(self) -> None:
        """All members with the state begin a training together: send that of the first one to the others."""
        state = states.broadcast(self.crew.group, self.state() if self.crew.is_first else None, 0)
        if not self.crew.is_first:
            self._join(state)

    def _join(self, state: Mapping[str, Any]) -> None:
        self.load(state)
        self.checkpoints.newest = state["saved"]
        self.main = state["main"]
        for one, holders in zip(self._holders, state["holders"], strict=True):
            one.load_state_dict(holders)

    def load(self, state: Mapping[str, Any]) -> None:
        choose_denormals(self.member, Denormals(state.get("denormals", Denormals.KEEP)))
        self.seed, self.script_seed = state.get("seed", (self.member.config.training.seed, self.script_seed))
        self.batches.reseed(self.data_seed)
        self.place = state.get("place")
        self.old_per_step = state.get("per_step", 0)
        self.kept.load_beside(state.get("beside"))
        self.kept.load(state["kept"])
        self.gradients.resume(state["exponents"])
        self.batches.resume(state)
        self.trackers.resume(state.get("trackers", {}), logs=self.is_main)
        self.weighed = Digests()
        self.member.step = state["step"]
        self.before = state["before"]
        self.together = len(self.kept.things)

    def start(self) -> int:
        """No member has the state, and this is the first one: load a checkpoint, or keep the script's initial state.

        Returns the loop that the state belongs to.
        """
        self.restored = self.checkpoints.resume(self.script_seed)
        self.is_new = True
        if "seed" not in self.member.config.training.model_fields_set and self.script_seed < SEEDS:
            self.seed = key_of(self.member.config.training.seed, self.script_seed)
            self.batches.reseed(self.data_seed)
        if self.restored is None:
            return self.index
        self.inherit(self.restored)
        return self.restored["loop"]

    def save_last(self) -> None:
        """No further step follows: save the state on the first member, if checkpoints are on and it is not saved."""
        if self.checkpoints.due(self.crew.group):
            self._save(self.checkpoints.save)
            self.checkpoints.newest = self.member.step

    def save(self, timeout_s: float | None = None) -> None:
        """The job was told to stop: save the state on the first member, and let the script do so in its own way."""
        self.save_last()
        if self.on_stop is not None and self.crew.is_first:
            self._advice = self.on_stop()

    def wait_saved(self, timeout_s: float) -> None:
        self.checkpoints.settle()

    def stop_message(self) -> str:
        return self._advice or self.member.checkpoints.stop_message(self.member.step)

    def save_if_due(self) -> None:
        if not self.member.checkpoints.due(self.member.step):
            return
        if self.checkpoints.in_background:
            self.crew.together(lambda: self._save(lambda: self.checkpoints.begin(self.weights)))
        else:
            self.crew.together(lambda: self._save(self.checkpoints.save))
            self.checkpoints.newest = self.member.step

    def _save(self, write: Callable[[], None]) -> None:
        with self.whole():
            if self.crew.is_first:
                write()
