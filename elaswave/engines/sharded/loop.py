"""The engine for training loops whose model FSDP2 has sharded.

A layer needs the rows of all workers, so all compute at the same time, in rounds of one batch each. When a worker is
lost, the script must not see an error within its step: the rest of the step goes on with worthless values and counts as
nothing. Then the others restore the state after the last step, cut for one worker less, and the step is offered again.
"""

import gc
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor

from elaswave.config import Numerics
from elaswave.core.carrier import gather_json
from elaswave.core.joining import SoloClient
from elaswave.core.member import Member
from elaswave.core.views import wait
from elaswave.engines.loop.holders import steps_by_row
from elaswave.engines.loop.loop import Loop
from elaswave.engines.loop.step import Step
from elaswave.engines.sharded import torch_fsdp, torch_patches
from elaswave.engines.sharded.checkpoints import CutCheckpoints, read_rows
from elaswave.engines.sharded.grid import ALL, ALONG, Grid, complete, fitted
from elaswave.engines.sharded.guards import Unkept
from elaswave.engines.sharded.kept import CutGradients, CutKept, Rounds
from elaswave.engines.sharded.process_group import JobGroup
from elaswave.engines.sharded.shards import Held, apart, copy_to_neighbours, holders, layout, newest, packed, unpacked
from elaswave.engines.sharded.sums import Reduce
from elaswave.engines.sharded.torch_fsdp import Unit
from elaswave.engines.sharded.whole_tensors import Gather, WholeTensors
from elaswave.errors import ConfigError, Fenced, LaunchError, PeerLost, Unrecoverable
from elaswave.links.group import Group, GroupSpec
from elaswave.run.event_fields import Left
from elaswave.run.run_folder import began
from elaswave.script.kept import Gradients, is_cut
from elaswave.state import states
from elaswave.state.numerics.collectives import Collectives
from elaswave.state.numerics.digests import Digests
from elaswave.state.states import Leaf, marked_leaves, replace_marks
from elaswave.state.zero import ring
from elaswave.state.zero.layout import supply
from elaswave.state.zero.remap import Part, Remap

Result = TypeVar("Result")


class ShardedLoop(Loop):
    """One worker's part of the training loops of a script whose model is sharded.

    Attributes:
        has_begun: the first loop has begun, so there are others.
        is_lost: a member was lost, and what the script computes now is worthless.
    """

    computes_alone = False

    def __init__(self, member: Member) -> None:
        self._cut = CutKept()
        super().__init__(member, self._cut)
        self._sums = CutGradients(self, lambda: self._cut.units)
        self.shares: Rounds = Rounds(self.crew)  # pyrefly: ignore [bad-override]
        self.gradients: Gradients = self._sums
        self.has_begun = self.is_lost = False
        self.whole_tensors = WholeTensors(self, self._cut)
        self._unkept = Unkept(self._cut, lambda: self.is_in_step and self.is_live)
        self.checkpoints = CutCheckpoints(member, self._cut, self._committed, self.stored_script, lambda: self.weights)
        self._held: Held | None = None
        self._next: Held | None = None
        self._crew_of_cut: tuple[str, ...] = ()
        self._wished = self.grid = Grid()
        self._meshes = torch_fsdp.Meshes()
        self._kinds = dict[int | None, Any]()
        self._copies = member.config.snapshot.copies
        self._asked = list[tuple[Any, int | None]]()
        self._within = self._is_restored = self._ends = False
        self._is_stranded = False  # a member was lost in something that can't be repeated
        self._versions: list[tuple[torch.Tensor, int]] = []  # of the sharded tensors that `_held` has the rows of
        self._digests: list[int] = []  # each worker's part of the digest of the weights after the last step
        self._first_step = 0  # of this worker in the present loop
        member.client.wait_for_local_rank(
            until=lambda: began(member.run_folder)
        )  # until then, the rows of a spare must be the right ones
        rank, size = (int(torch_fsdp.launched(name)) for name in ("RANK", "WORLD_SIZE"))
        torch_fsdp.make_group(JobGroup(self, rank, size))
        if member.training == 0 and not isinstance(member.client, SoloClient):
            gc.freeze()  # a recovery looks for sharded tensors among all objects, most of which are of imports
        torch_patches.distribute_alone()
        torch_patches.draw_as_one()
        torch_patches.copy_by_row()
        torch_patches.replace_reductions(self.whole_tensors)
        torch_patches.replace_gathers(self.whole_tensors)

    def keep(self, thing: Any, copies: int | None) -> None:
        self._copies = copies or self._copies
        self._asked.append((thing, copies))
        groups = thing.param_groups if isinstance(thing, torch.optim.Optimizer) else ()
        exactly = self.member.config.training.numerics is not Numerics.FAST
        if any(is_cut(one) for group in groups for one in group["params"]) and not steps_by_row(thing, exactly=exactly):
            why = (
                "would have other results on another number of workers, as it needs whole parameters, or rounds by "
                "position (on a CPU: fused=True, SGD on bfloat16): use an elementwise optimizer, such as AdamW"
            )
            raise ConfigError("job.keep", type(thing).__name__, why)
        super().keep(thing, None)

    def mesh(self, partners: int) -> DeviceMesh:
        units, rest = divmod(dist.get_world_size(), max(1, partners))
        if rest or partners < 1:
            why = f"can't divide {dist.get_world_size()} workers; give one of their divisors"
            raise ConfigError("job.mesh", f"tp={partners}", why)
        device = torch.accelerator.current_accelerator() or torch.device("cpu")
        return init_device_mesh(device.type, (units, partners), mesh_dim_names=("dp", "tp"))

    def gives_way(self) -> bool:
        if self.kept.things:
            return False
        torch_fsdp.leave_group()
        self._cut.by_row.close()
        return True

    def for_models(self) -> Loop:
        if self.has_begun or torch_fsdp.units_of(self.kept.modules):
            return self
        torch_fsdp.leave_group()
        self._cut.by_row.close()
        plain = Loop(self.member)
        plain.kept.buffer_rules = self.kept.buffer_rules
        for thing, copies in self._asked:
            plain.keep(thing, copies)
        return plain

    @property
    def behind(self) -> bool:
        return self.gives_up or super().behind

    @property
    def is_main(self) -> bool | None:  # pyrefly: ignore [bad-override]
        return super().is_main and not self.gives_up if self.kept.things else None

    @property
    def is_live(self) -> bool:
        """Whether the others compute the same now."""
        return self.has_begun and not self.is_lost and not self.behind and not self.member.done

    @property
    def is_in_step(self) -> bool:
        return self._open is not None and not self._left

    # -- while the script computes -----------------------------------------------------------------------------

    def group_along(self, axes: str) -> Group:
        everyone = self.grid.stride(axes)[0] == self.grid.size
        return self.crew.group if everyone else self.member.mesh.group(axes)

    def carry(self, device: torch.device, work: Callable[[Collectives], object], axes: str = "replicas shards") -> bool:
        """Run an operation that all workers do, each with those along some axes; false if that is in vain."""

        def run() -> None:
            group = self.group_along(axes)
            every = [self.group_along(one) for one in ("shards", "replicas shards")]
            self.member.carrier.carry(self.crew.group, every, device, lambda via: work(via(group)))

        self.check_not_ended("its forward")
        self.exchange(run)
        return self.is_live

    def exchange(self, work: Callable[[], Result]) -> Result | None:
        """Communicate on behalf of the script, which must not see a loss; None if the others can't answer."""
        if self.is_live:
            try:
                return work()
            except PeerLost:
                self.lose()
        return None

    def meet(self, place: str) -> None:
        """Outside of loops over batches, check that all workers have come to something that needs them all."""
        if not self.shares.open:
            self.exchange(lambda: self.crew.gather(place, None))

    def check_not_ended(self, what: str) -> None:
        if self.member.done and self.grid.size > 1:
            why = "needs the other workers, but the job has ended: do it within `with ew.join() as job:`"
            raise ConfigError("a sharded model", what, why)

    def lose(self) -> None:
        """A member was lost while the script computes; raises LaunchError if that can't be repeated."""
        self.is_lost = True
        if not (self.give_up() or self.shares.open or self.whole_tensors.repeats):
            self._is_stranded = True
            self.crew.enter()

    def weight(self) -> float | None:
        """That of the batch that the script computes; None if another worker counts it."""
        return self._open[0]._weight if self._open and self.shares.sums else None

    def give_up(self) -> bool:
        self.gives_up |= self.is_in_step
        return self.is_in_step

    def stay_in_step(self) -> bool:
        """Restore the rows, and compute all batches of the step again.

        The step is given up if the script has changed the rows since the last step, as in a second pass; if it holds
        further rows, which it may have made for this step; or if others have passed its batches.
        """
        _, tensors, leaves = self._apart()
        if self._has_changed(tensors, leaves) or self._unkept.find(tensors):
            return not self.give_up()
        assert self._open is not None
        self.buffers.fold(-1)  # undoes what the interrupted batch has changed
        self._within = True
        try:
            self.crew.enter(within_step=True)
        finally:
            self._within = False
        if not self.gives_up:
            self._open[0]._begin_anew(self.gradients.open())
        return not self.gives_up

    def check_members(self) -> None:
        if self._sums.cut is not None:
            self._sums.cut.shown.end_batch()
        if self.is_lost:
            raise PeerLost(self.member.newest_epoch())

    # -- the state ---------------------------------------------------------------------------------------------

    def weigh(self) -> Digests:
        digests = Digests()
        digests.note("", sum(self._digests))
        return digests

    def _apart(self) -> tuple[Any, list[DTensor], tuple[Leaf, ...]]:
        return apart(super().state(), self.grid.partners)

    def _has_changed(self, tensors: Sequence[DTensor], leaves: tuple[Leaf, ...]) -> bool:
        """Whether the script has changed sharded tensors since they were copied.

        Versions tell of changes in the rows of others, too, but not of those by `torch._foreach_*` or `.data`.
        """
        held = self._committed()
        if leaves != marked_leaves(held.rest) or any(tensor._version != version for tensor, version in self._versions):
            return True
        return not torch.equal(packed(tensors), held.shards[held.own])

    def state(self) -> dict[str, Any]:
        """What all workers have, with marks in place of sharded tensors."""
        return self._apart()[0]

    def _join(self, state: Mapping[str, Any]) -> None:
        """This new worker gets its rows when it begins the next step together with the others."""
        self.member.step = state["step"]
        self.before = state["before"]
        self.place = state["place"]
        self.seed, self.script_seed = state["seed"]
        self.batches.reseed(self.data_seed)
        self.main = state["main"]
        self.together = len(self.kept.things)

    def _hold(self) -> None:
        """Copy the state after the last step, here and on neighbours; all members with the state call this."""
        rest, tensors, leaves = self._apart()
        cut = self._held.cut if self._held else 0
        self._agree(self.crew.group, rest, packed(tensors), layout(leaves, self.grid), cut)
        self._versions = [(tensor, tensor._version) for tensor in tensors]
        self.whole_tensors.receivers.clear()

    def _agree(self, group: Group, rest: Any, own: torch.Tensor, cut_as: Any, cut: int) -> None:
        """Exchange copies of a state. It counts when all have them: then some member passes the barrier."""
        kept_by = holders(self.crew.domains_of(self.crew.worker_ids), self._copies, self.grid)
        shards = copy_to_neighbours(group, own, cut_as, self.grid, kept_by)
        part = self.grid.part(group.rank)
        self._next = Held(step=self.member.step, cut=cut, layout=cut_as, own=part, rest=rest, shards=shards)
        group.barrier()
        self._held = self._next
        self._next = None

    def _committed(self) -> Held:
        assert self._held is not None
        return self._held

    def _save(self, write: Callable[[], None]) -> None:
        write()

    def start(self) -> int:
        self.checkpoints.tells = self.crew.is_first
        return super().start()

    def load(self, state: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, of any number of workers."""
        folder = self.member.checkpoints.origin
        leaves = marked_leaves(state)
        part = self.grid.part(self.crew.group.rank)
        assert folder is not None
        if not leaves:
            why = "is of a model that wasn't sharded; resume it with that script, or load its weights: elaswave export"
            raise ConfigError("checkpoint.resume", str(folder), why)
        if (partners := leaves[0].partners) != self.grid.partners:
            why = f"has layers that are divided by {partners}; use as many partners, or its weights: elaswave export"
            raise ConfigError("checkpoint.resume", str(folder), why)
        self._fill(state, leaves, read_rows(folder, layout(leaves, self.grid), part))

    def _fill(self, state: Mapping[str, Any], leaves: tuple[Leaf, ...], shard: torch.Tensor) -> None:
        """Put a state into the objects of the script."""
        device = self._cut.units[0][1].fsdp_params[0].sharded_param.device
        rows = [one.to(device) for one in unpacked(shard, leaves, self.grid, self.crew.group.rank)]
        super().load(replace_marks(state, lambda number, leaf: torch_fsdp.cut_as(rows[number], leaf, self._kinds)))

    def _as_made(self) -> Held:
        """The state with which the job begins, as the script has made it on this worker; `cut` is below 0."""
        made = torch_fsdp.grid_of(self._cut.units)
        rest, tensors, leaves = apart(super().state(), made.partners)
        part = made.part(dist.get_rank())
        own = layout(leaves, made)
        # workers of several agents may have been told different numbers of workers
        kept = {"layout": own, "own": part, "rest": rest, "shards": {part: packed(tensors)}}
        return Held(step=self.member.step, cut=-made.size, **kept)

    def begun_by(self, members: tuple[str, ...]) -> tuple[str, ...]:
        return members

    def share_new(self) -> None:
        """Give objects that were kept since the last loop the first worker's values, as far as they are not sharded."""

        def begin() -> None:
            self.crew.gather(f"begins training loop {self.index + 1}, with {len(self.kept.things)} kept objects", None)
            rest, tensors, _ = apart(self.kept.states(self.together), self.grid.partners)
            rest = states.broadcast(self.crew.group, rest if self.crew.is_first else None, 0)
            self.kept.load(replace_marks(rest, lambda number, _: tensors[number]), self.together)

        if len(self.kept.things) > self.together:
            self.crew.together(begin)

    @property
    def form(self) -> list[int]:
        """How the members share a model, as the script wishes."""
        return [self._wished.replicas, self._wished.shards, self._wished.partners]

    @form.setter
    def form(self, form: Sequence[int]) -> None:  # pyrefly: ignore [bad-override]
        self._wished = Grid(*form)

    def seated(self, workers: Sequence[str]) -> list[str]:
        """Those whose tensor-parallel partners are there, too; without them, a worker can't compute."""
        view = self.member.view
        ranks = [(view and view.rank_of(worker)) or 0 for worker in workers]
        return [*compress(workers, complete(ranks, self._wished.partners))]

    def subgroups(self, crew: tuple[str, ...]) -> dict[str, GroupSpec]:
        if len(self.seated(crew)) < len(crew):
            return {}  # these members won't compute
        self.grid = self._cut.grid = fitted(self._wished, len(crew))
        rank = self._cut.rank = crew.index(self.crew.me)
        self.shares.partners = self.grid.partners
        some = () if self.grid.shards == self.grid.size else [axes for axes in ALONG if axes != ALL]
        return {axes: GroupSpec(tuple(crew[one] for one in self.grid.along(axes, rank))) for axes in some}

    def _part_from_partners(self) -> None:
        """A worker whose tensor-parallel partner is lost makes room for a new one; the others wait until it is gone."""
        crew = self.crew
        member = self.member
        seated = self.seated(crew.worker_ids)
        if len(seated) == len(crew.worker_ids):
            return
        if crew.all_begin:
            self._wait_for_rows()
        if not seated:
            why = "of each group of tensor-parallel partners, a worker was lost"
            raise Unrecoverable(f"{why}. {member.checkpoints.advice()}")
        if crew.me not in seated:
            why = "a tensor-parallel partner of this worker was lost; a new worker takes its place"
            member.client.depart()
            member.departed = True
            member.recorder.emit(Left, step=member.step, reason=why)
            raise Fenced(why)
        raise PeerLost(member.newest_epoch() + 1)

    def recut(self, *, is_new: bool) -> None:
        if is_new or self._crew_of_cut != self.crew.worker_ids:
            self._recut()

    @property
    def lasts(self) -> bool:
        return self._held is not None and self._held.cut >= 0

    def _wait_for_rows(self) -> None:
        """A worker was lost before the first copies were complete: wait for a new one, which makes the same rows."""
        member = self.member
        settings = self.member.config.elasticity
        assert member.view is not None
        member.course.chosen = wait(member, member.view, settings.wait_for_workers_s + settings.start_timeout_s)
        if member.course.chosen is not None:
            raise PeerLost(member.course.chosen.epoch)

    def _recut(self) -> None:
        """Restore the newest state that the members have together, cut for their present number."""
        self._part_from_partners()
        crew = self.crew
        group = self.crew.group
        part = self.grid.part(self.crew.group.rank)
        if self._held is None and self.is_new:
            self._held = self._as_made()
        mine = {one.key: one for one in (self._next, self._held) if one is not None}
        is_outside = bool(self._crew_of_cut) and self.lasts and not (self.is_in_step or self.gives_up or self._ends)
        has_receivers = self.whole_tensors.receivers <= {*crew.worker_ids}
        own_rest, own_tensors, own_leaves = self._apart()
        is_stranded = self._is_stranded or not has_receivers
        row = {
            "within": self._within,
            "stranded": is_outside and (is_stranded or self._has_changed(own_tensors, own_leaves)),
            "agreed": self._held and self._held.key,
            "has": [one.row for one in mine.values()],
        }
        rows = gather_json(group, row)
        found = newest(crew.worker_ids, rows)
        if isinstance(found, ring.Lost):
            if crew.all_begin:
                self._wait_for_rows()
            why = "a worker was lost together with all that had copies of its rows"
            raise Unrecoverable(f"{why}. {self.member.checkpoints.advice()}")
        key = found.version, found.layout_epoch
        have = [[*key] in [one[:2] for one in row["has"]] for row in rows]
        held = mine.get(key)
        rest = held.rest if held else None
        if not all(have) or not key[0]:  # all begin with the values of the first worker
            rest = states.broadcast(group, rest, have.index(True))
        leaves = marked_leaves(rest)
        partners = self.grid.partners
        old = layout(leaves, Grid(1, len(found.holders) // partners, partners))
        new = layout(leaves, self.grid)
        own = torch.empty(new.size(part), dtype=torch.uint8)
        wanted = enumerate(crew.worker_ids)
        sources = {
            shard: Part(ranges=old.ranges(shard), tensors={"": one})
            for shard, one in (held.shards if held else {}).items()
        }
        moved = Remap(
            group,
            supply(old, found.holders, {worker: new.ranges(self.grid.part(rank)) for rank, worker in wanted}),
            sources,
            Part(ranges=new.ranges(part), tensors={"": own}),
        )
        moved.start().finish()
        before = self.member.step
        self.member.step = key[0]
        try:
            self._agree(group, rest, own, new, max(0, 1 + max(cut for one in rows for _, cut, *_ in one["has"])))
        except PeerLost:
            self.member.step = before
            raise
        if any(one["stranded"] for one in rows):
            raise self._stranded()
        goes_on = all(one["within"] for one in rows)
        keeps_rest = goes_on or (is_outside and before == key[0])
        self._install(leaves, own_rest if keeps_rest else rest, own_tensors if own_leaves == leaves else [])
        self.gives_up = self._is_restored = self._within and not goes_on

    def _stranded(self) -> LaunchError:
        """The script can't go on from the last step: save that, and return the error; all members call this."""
        self.checkpoints.save()
        with suppress(PeerLost):
            self.crew.group.barrier()  # the first one that ends takes the others along
        return LaunchError(
            "a worker was lost outside of the script's steps, where sharded tensors had changed, or the script "
            "communicated in a way that can't be repeated; do that within a step, as in `if step.ends_epoch:`. "
            f"{self.member.checkpoints.advice()}"
        )

    def _install(self, leaves: tuple[Leaf, ...], rest: Any, old: Sequence[DTensor]) -> None:
        """Put the rows that are held into the objects of the script, in place of `old`, with the rest of the state."""
        assert self._held is not None
        group = self.crew.group
        held = self._held
        aliases = self._unkept.aliases(old)
        rows_move = bool(self._crew_of_cut) or (dist.get_rank(), dist.get_world_size()) != (group.rank, group.size)
        torch_fsdp.make_group(JobGroup(self, group.rank, group.size))
        self._meshes.renew(self.grid, group.rank)
        torch_fsdp.recut(self._cut.units)
        self._kinds = torch_fsdp.kinds_of(self._cut.units)
        self._crew_of_cut = self.crew.worker_ids
        self.gives_up = False
        self.is_lost = False
        self._sums.restart(proven=held.step > 0)
        self._fill(rest, leaves, held.shards[held.own])
        new = self._apart()[1]
        self._unkept.renew(aliases, new, rows_move=rows_move)
        self._versions = [(tensor, tensor._version) for tensor in new]

    # -- steps -------------------------------------------------------------------------------------------------

    def _begin(self, after: int, mark: Mapping[str, Any] | None) -> None:
        begins = self.restored is not None or self.is_new or self.crew.loop < self.index
        super()._begin(after, mark)
        self.has_begun = True
        self._first_step = self.member.step + 1
        if begins:
            self.crew.together(self._hold)

    def _prepare_loop(self) -> None:
        known = {id(unit) for _, unit in self._cut.units}
        self._cut.units = torch_fsdp.units_of(self.kept.modules)
        names = self.kept.names()
        for optimizer in self.kept.optimizers:
            if not any(id(one) in names for group in optimizer.param_groups for one in group["params"]):
                why = "trains no parameter of a kept model: make it after the calls of fully_shard"
                raise ConfigError("job.keep", type(optimizer).__name__, why)
        name, meshes = torch_fsdp.others_of(self._cut.units)
        if name:
            raise ConfigError("job.keep", name, "is sharded, but not kept: call job.keep with it, too")
        now = torch_fsdp.grid_of(self._cut.units)
        self._meshes.learn(meshes, self._cut.units, now)
        if not self.has_begun:
            self._wished = now
        for module, unit in self._cut.units:
            if id(unit) not in known:
                self._take_over(module, unit)
        super()._prepare_loop()

    def offer(self, step: Step) -> Iterator[Step]:
        self.has_begun = True  # also in a replay, where torch's process group answers alone
        if not self.replay.is_on:
            self.script.note_step()
        return super().offer(step)

    def _is_open(self) -> bool:
        if self._held is not None and self._held.rest["place"] is None:  # unknown when the loop began
            self._held.rest["place"] = self.place
        return super()._is_open()

    def _take_over(self, module: Any, unit: Unit) -> None:
        """Let FSDP2 communicate by this engine."""
        reduce = Reduce(unit, self._add)
        torch_fsdp.reduce_each_batch(unit)
        module.set_custom_all_gather(Gather(self, torch_fsdp.name_of_module(module)))
        module.set_custom_reduce_scatter(reduce)
        module.set_all_reduce_hook(reduce.alone)
        module.set_gradient_divide_factor(1.0)  # float16 would be divided before it is summed
        module.set_reduce_scatter_unused_params(True)  # nothing else tells which are left out
        module.unshard()  # makes the parameters that backward fills; nothing is sent yet
        module.reshard()

    def _add(self, unit: Unit, rows: torch.Tensor) -> None:
        if (sums := self._sums.cut) is None:
            return
        sums.expect(unit, counts=self.is_live)
        if self.is_live:
            sums.add(unit, rows)

    def _before_step(self, optimizer: torch.optim.Optimizer, *more: object) -> None:
        super()._before_step(optimizer, *more)
        self._cut.by_row.begin(optimizer)

    def end(self, *, early: bool = False) -> None:
        self._ends = True
        super().end(early=early)

    def close(self) -> None:
        self._cut.by_row.close()
        super().close()

    def leave_batches(self, *, is_lost: bool = False) -> None:
        self._cut.reshard()
        if is_lost and self._sums.cut is not None:
            self._sums.cut.give_zeros()

    def evaluated(self) -> None:
        self._cut.reshard()

    def _commit(self) -> None:
        assert self._open is not None
        step, _ = opened = self._open
        self._cut.reshard()
        is_left = self._left
        self._left = False
        if step.whole and not self.gives_up:
            try:
                self.alike.commit()
                digest = self.kept.digest(self.member.mesh.read) if self.compares(step.number) else 0
                self._digests = self.crew.gather(f"has ended step {step.number}", digest)
                self.place = (step.epoch, step.batches.stop)
                self.member.step = step.number
                self._hold()
            except PeerLost:
                self.gives_up = True
        if self.gives_up:
            self._open = None
            if not self._is_restored:
                self.crew.enter()
            self.gives_up = self._is_restored = False
            if self.member.step != step.number:
                if is_left:  # the script has left its loop, and won't take the step again
                    raise self._stranded()
                self.script.end_step(again=True)
                return
            self._open = opened
        self.script.end_step(again=False)
        super()._commit()
        if (count := step.number - self._first_step + 1).bit_count() == 1:  # ever more rarely, as it takes a while
            self._unkept.watch([tensor for tensor, _ in self._versions], refuses=count == 1)
