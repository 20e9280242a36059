"""The shards ("rows") of the last committed step, and their resharding for the survivors of a failure.

They are held on this worker and on its neighbours.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

import numpy as np
import torch
import torch.distributed as dist

from elaswave.base.device import CPU, finish_reads
from elaswave.core.carrier import gather_json
from elaswave.core.checkpoints import writers_of
from elaswave.engines.sharded import torch_fsdp
from elaswave.engines.sharded.checkpoints import SHARD_READER
from elaswave.engines.sharded.frozen import FrozenShard, FrozenWeights, changed_numbers
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.headroom import Fit
from elaswave.engines.sharded.loading import filled, free_shards
from elaswave.engines.sharded.mapped_loading import read_shards_only
from elaswave.engines.sharded.process_group import JobGroup
from elaswave.engines.sharded.resharding import layout
from elaswave.engines.sharded.shards import (
    CopyRoute,
    ShardRows,
    ShardVersion,
    SplitState,
    copy_routes,
    newest,
    pack_into,
    packed,
    pieces_of,
    split_state,
    whole_digest_of,
)
from elaswave.engines.sharded.snapshots import Snapshots
from elaswave.engines.sharded.torch_patches import detaching_by_row
from elaswave.errors import ConfigError, LaunchError, PeerLost, Unrecoverable
from elaswave.links.reports import Summary, concatenation, digest_sums, exchange, sparse_rows
from elaswave.script.loop.state import adopt_position, load_state, state_of
from elaswave.state import states
from elaswave.state.numerics.digests import Digests
from elaswave.state.states import ShardedLeaf, marked_leaves
from elaswave.state.zero import ring

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


ERROR_MAX = 300  # characters of a script's error in a message
LACKS_SHARE = "a worker has failed with its share of an evaluation, outside of the steps of a sharded model"
LACKS_FIRST_SHARD = (
    "a worker has failed before its initial shard had a snapshot, so all start the script again; earlier trainings "
    "resume from their checkpoints, or are repeated"
)
LEFT_TOO_SOON = "a worker has failed while the script left its loop, before the snapshot of the last step had arrived"
FAILED_IN_RESUME = "a worker has failed before the state of the checkpoint had a snapshot"
NEEDS_FIRST_SHARDS = "no snapshot or checkpoint has the initial shards of the failed workers"
LOST_WITH_HOLDERS = "a worker has failed together with all that had snapshots of its shard"


class _StepDigests(NamedTuple):
    """Digests of this worker's shards: its part of that of all `weights`, and one for each `frozen` parameter."""

    weights: Digests
    frozen: Digests


class _Live(NamedTuple):
    """The script's sharded tensors when they last equalled a `snapshot`, of which this holds no shards."""

    snapshot: ShardVersion
    digest: int
    versions: list[tuple[torch.Tensor, int]]


class _Fetched(NamedTuple):
    """A restored state, sharded for the present grid. `digest`: what those of all shards must add up to, if known."""

    draft: ShardVersion
    own_shard: torch.Tensor
    digest: int | None


class _FrozenChanged(Exception):
    """The script has changed frozen parameters on some worker, so they need snapshots from now on."""

    def __init__(self, numbers: set[int]) -> None:
        self.numbers = numbers


def _in_files_of_all(reports: Sequence[dict[str, Any]]) -> list[int]:
    """Return the frozen parameters of which every initial worker has found its shard in a file."""
    return sorted(set.intersection(*({*report["in_files"]} for report in reports if report["in_files"] is not None)))


def _have_snapshots(reports: Sequence[dict[str, Any]]) -> bool:
    """Return whether some worker has a snapshot, beyond the initial state that its own script has made."""
    return any(cut >= 0 for report in reports for _, cut in report["agreed"])


def _whole_digest(of_shard: int, grid: Grid) -> Summary:
    """Return this worker's entry for an exchange that adds the digests of all shards up to that of the state."""
    return concatenation([of_shard], lambda digests: whole_digest_of(digests, grid))


class CommittedRows:
    """The committed shards that this worker goes back to after a failure, and the recovery that restores them.

    Attributes:
        copies: the number of snapshots of each worker's shard on other workers.
        cut_for: ids of the workers for which the script's tensors are cut now.
        is_within_batches: this worker recovers within its loop over batches, and could go on with them.
        is_restored: the worker could not go on with its batches, and has recovered already when the abandoned step
            ends.
        script_error: the error that has ended the script in a step that a failure had interrupted.
        is_stranded: a member was lost in something that can't be repeated.
        needs_all_ranks: the script is in its share of an evaluation, or in a collective behind it.
    """

    def __init__(self, engine: "ShardedEngine") -> None:
        self._engine = engine
        self._loop = engine.loop
        self._member = engine.member
        self.copies = engine.member.config.snapshot.copies
        self.cut_for: tuple[str, ...] = ()
        self.is_within_batches = False
        self.is_restored = False
        self.is_stranded = False
        self.needs_all_ranks = False
        self.script_error = ""
        self._begins_later_training = engine.loop.workers.has_state
        self.snapshots = Snapshots(engine)
        self._live: _Live | None = None
        self._is_installed = False  # no `recut` has been interrupted since the last that was complete
        self._frozen_weights = FrozenWeights(engine.kept, engine.member.checkpoints.advice)
        self._equal_to_files: list[int] = []  # frozen parameters, as this worker's script has made them
        read_shards_only()

    @property
    def _committed(self) -> ShardVersion | None:
        return self.snapshots.committed

    def committed(self) -> ShardVersion:
        assert self._committed is not None
        return self._committed

    @property
    def have_copies(self) -> bool:
        """Whether the state has a real snapshot, and not only the initial shard that this worker's script has made."""
        return self._committed is not None and self._committed.cut >= 0

    def tensors(self) -> list[torch.Tensor]:
        """Return the script's sharded tensors as of the last snapshot or restore, in the order of the flat shard."""
        return [tensor for tensor, _ in self._live.versions] if self._live else []

    @property
    def frozen(self) -> Mapping[int, FrozenShard]:
        """The parameters that are read again from their files, and have no snapshots."""
        return self._committed.frozen if self._committed else {}

    def frozen_digests(self) -> dict[torch.nn.Parameter, int]:
        return self._frozen_weights.whole_digests(self.frozen)

    def present_state(self) -> SplitState:
        """Return the script's present state, split into its sharded tensors and the rest."""
        return self._split(self.frozen, self._engine.grid)

    def _split(self, frozen: Collection[int], grid: Grid) -> SplitState:
        with detaching_by_row():
            state = state_of(self._loop)
            return split_state(state, grid.degrees, self._frozen_weights.numbers_by_memory(frozen))

    def has_changed(self, state: SplitState) -> bool:
        """Return whether the script has changed sharded tensors since their snapshot.

        Version counters also tell of changes in other workers' shards, but not of changes by `torch._foreach_*` or
        `.data`; digests find these.
        """
        if self._live is None:
            return False
        snapshot, digest, versions = self._live
        if state.leaves != snapshot.leaves or any(tensor._version != version for tensor, version in versions):
            return True
        if changed_numbers(snapshot.frozen, self._frozen_weights.start_digests(snapshot.frozen)):
            return True
        return snapshot.start_digest(snapshot.own_part, pieces_of(state.tensors)).total != digest

    def _note_live(self, tensors: Sequence[torch.Tensor]) -> None:
        """Record that the script's tensors equal the newest snapshot, for `has_changed`."""
        snapshot = self.snapshots.newest
        digest = snapshot.digests[snapshot.own_part]
        self._live = _Live(replace(snapshot, shards={}), digest, [(tensor, tensor._version) for tensor in tensors])

    # -- after a step ------------------------------------------------------------------------------------------

    def copy_state(
        self, activity: str = "begins its steps", weights: Digests | None = None, *, may_travel: bool = False
    ) -> None:
        """Copy the state after the last step, here and on neighbours; all members with the state call this.

        `activity`: where they are in their scripts; `weights`: has this worker's part of the digest of all weights.
        `may_travel`: the script may go on before the copies have arrived, see `ahead`.
        """
        digests = _StepDigests(
            weights or Digests(), self._frozen_weights.start_digests(self.frozen, self._member.mesh.read)
        )
        try:
            self._copy(self.frozen, activity, digests, may_travel=may_travel and not self.committed().is_interim)
        except _FrozenChanged as changed:
            unchanged = {number: shard for number, shard in self.frozen.items() if number not in changed.numbers}
            self._copy(unchanged, activity, digests, may_travel=False)
        self._engine.whole_tensors.receivers.clear()

    def _copy(
        self, frozen: Mapping[int, FrozenShard], activity: str, digests: _StepDigests, *, may_travel: bool
    ) -> None:
        """Digest the local shards, exchange reports, and publish the snapshot. Collective.

        Raises _FrozenChanged if some worker has changed one of the `frozen` parameters.
        """
        engine = self._engine
        snapshots = self.snapshots
        read = self._member.mesh.read
        state = self._split(frozen, engine.grid)
        last_step, last_cut = self.committed().key
        draft = self._draft(state.unsharded, state.leaves, frozen, last_cut + (last_step == self._member.step))
        snapshots.drop_interim()
        is_on_device = state.device != CPU
        pieces = pieces_of(state.tensors)
        own_shard = None if is_on_device else pack_into(snapshots.empty(draft, draft.own_part), pieces)
        of_shard = draft.start_digest(draft.own_part, pieces if own_shard is None else [own_shard], read)
        sources = of_shard, *digests, engine.neighbours, self._loop.ranks.sharded
        finish_reads([pending for source in sources for pending in source.pending_reads()], read)
        engine.confirm_results()
        draft = self._report_step(activity, draft, of_shard.total, digests)
        if own_shard is None:  # only now, as the last vote may have freed this buffer
            snapshots.publish(draft, snapshots.empty(draft, draft.own_part), pieces, may_travel=may_travel)
        else:
            snapshots.publish(draft, own_shard)
        self._note_live(state.tensors)

    def complete_copies(self) -> None:
        """Send the copies that a recovery has put off until the next commit, as members may leave before it.

        Such a snapshot is called interim. All members with the state call this.
        """
        if (interim := self._committed) is not None and interim.is_interim:
            draft = replace(interim, cut=interim.cut + 1, routes=self._routes(), is_interim=False)
            own_shard = interim.shards[interim.own_part]
            self.snapshots.publish(self._with_digests(draft, own_shard), own_shard)

    def _with_digests(self, draft: ShardVersion, own_shard: torch.Tensor) -> ShardVersion:
        """Return the draft with the digests of this worker's shard and of the whole state. Collective."""
        digest = draft.start_digest(draft.own_part, [own_shard]).total
        _, summaries = exchange(self._loop.workers.group, None, state=_whole_digest(digest, draft.grid))
        return replace(draft, digests={draft.own_part: digest}, whole_digest=summaries["state"])

    def _report_step(self, activity: str, draft: ShardVersion, of_shard: int, digests: _StepDigests) -> ShardVersion:
        """Exchange a step's digests with all workers, and return the `draft` of its snapshot with them filled in.

        `of_shard` is the digest of this worker's shard; `activity` tells where its script is. The update is refused if
        some worker's optimizer was outvoted. Raises _FrozenChanged if frozen parameters differ from their files.
        """
        workers = self._loop.workers
        neighbours = self._engine.neighbours
        ranks = self._loop.ranks.sharded
        reports, summaries = workers.exchange(
            activity,
            [changed_numbers(draft.frozen, digests.frozen), ranks.offer()],
            state=_whole_digest(of_shard, draft.grid),
            weights=digest_sums([digests.weights.total]),
            steps=sparse_rows(workers.group, neighbours.step_digests()),
        )
        changed, variables = zip(*reports, strict=True)
        ranks.receive(variables)
        if suspects := neighbours.wrong_steppers(summaries["steps"]):
            self._loop.rechecks.refuse_update(suspects, self._member.step)
        if numbers := set[int]().union(*changed):
            raise _FrozenChanged(numbers)
        (weights,) = summaries["weights"]
        return replace(
            draft, digests={draft.own_part: of_shard}, whole_digest=summaries["state"], weights_digest=weights
        )

    def remote_partners(self, members: tuple[str, ...]) -> list[int]:
        """Return the ranks on other nodes with which this worker exchanges snapshots in the group of `members`."""
        group = self._loop.workers.group
        if not self._engine.kept.units or members != group.members:
            return []
        nodes = self.snapshots.nodes()
        partners = {rank for route in self._routes() if group.rank in route for rank in route}
        return sorted(rank for rank in partners if nodes[rank] != nodes[group.rank])

    def _routes(self) -> tuple[CopyRoute, ...]:
        workers = self._loop.workers
        return copy_routes(workers.domains_of(workers.ids), self.copies, self._engine.grid)

    def _draft(
        self, unsharded: Any, leaves: tuple[ShardedLeaf, ...], frozen: Mapping[int, FrozenShard], cut: int
    ) -> ShardVersion:
        """Return a snapshot for the present grid that has no shards yet; `ShardVersion` explains the arguments."""
        grid = self._engine.grid
        return ShardVersion(
            step=self._member.step,
            cut=cut,
            writers=writers_of(self._member, cut),
            grid=grid,
            own_part=grid.part_of(self._loop.workers.group.rank),
            unsharded=unsharded,
            leaves=leaves,
            shards={},
            frozen=frozen,
            routes=self._routes(),
        )

    def note_first_batch(self) -> None:
        """Put the position of the first batch into the loop's first snapshot, which was taken before it was known."""
        if self._committed is not None and self._committed.unsharded["place"] is None:
            self._committed.unsharded["place"] = self._loop.cursor.next_batch

    # -- from a checkpoint -------------------------------------------------------------------------------------

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        """Continue from a checkpoint, of any number of workers."""
        folder = self._member.checkpoints.origin
        grid = self._engine.grid
        leaves = marked_leaves(stored)
        assert folder is not None
        if not leaves:
            why = "is of a model that wasn't sharded; resume it with that script, or load its weights: elaswave export"
            raise ConfigError("checkpoint.resume", str(folder), why)
        own_part = grid.part_of(self._loop.workers.group.rank)
        self._load(stored, leaves, stored[SHARD_READER](grid, own_part))

    def _load(self, unsharded: Mapping[str, Any], leaves: tuple[ShardedLeaf, ...], shard: torch.Tensor) -> None:
        """Put a state into the objects of the script."""
        engine = self._engine
        rank = self._loop.workers.group.rank
        load_state(self._loop, filled(engine.kept, unsharded, ShardRows(shard, leaves, engine.grid, rank)))

    # -- when members have changed -----------------------------------------------------------------------------

    def recut(self) -> None:
        """Restore the newest state that the members have together, resharded for their present number. Collective.

        This is the recovery after members have changed. It also decides whether an interrupted step goes on or is
        abandoned, and saves and restarts or ends the job where the script can do neither.
        """
        loop = self._loop
        vacancy = self._engine.vacancy
        if vacancy.lacking:
            self._keep_places()
            return
        is_inside_step = loop.is_in_step or loop.status.step_is_abandoned or loop.status.is_ending or vacancy.is_open
        is_outside_steps = bool(self.cut_for) and self.have_copies and not is_inside_step
        if all(gather_json(loop.workers.group, is_outside_steps and self._is_intact)):
            return  # only members without the state have come or gone
        self._is_installed = False
        self._engine.begin_resharding()
        if self._committed is None and (loop.status.is_founder or self._begins_later_training):
            self._equal_to_files = self._frozen_weights.equal_to_files()
            self.snapshots.committed = self._as_script_made_it(self._equal_to_files)
        own_state = self.present_state()
        frozen_before = self.frozen.keys()
        step_before = self._member.step
        reports = self._restore_snapshot(own_state, is_outside_steps=is_outside_steps)
        snapshot = self.committed()
        if snapshot.frozen.keys() != frozen_before:
            own_state = self.present_state()
        self._return_to(snapshot.step, reports)
        loop.ranks.sharded.review_interruptions([report["interruption"] for report in reports])
        if any(report["needs_all_ranks"] for report in reports):
            self.restart_for_evaluation()
        if any(report["stranded"] for report in reports):
            raise self.save_stranded()

        step_fits = self._engine.headroom.fit is Fit.STEP
        has_gone_back = loop.present_step is not None and loop.present_step.number > snapshot.step + 1
        step_goes_on = self._engine.swap.decide(reports) and step_fits and not has_gone_back
        goes_on_here = step_goes_on and self.is_within_batches
        if goes_on_here and self._has_same_place:
            torch_fsdp.end_passes(self._engine.kept.units)
            self._go_live()
        elif goes_on_here or (is_outside_steps and step_before == snapshot.step):
            self._install(own_state.unsharded, own_state)
        elif vacancy.is_open:  # the loop may have begun an epoch since
            self._install({**snapshot.unsharded, "place": loop.cursor.next_batch}, own_state)
        elif step_fits or not self.is_within_batches:  # otherwise the rest of the step needs the smaller shards
            self._install(snapshot.unsharded, own_state)
        self.is_restored = self.is_within_batches and not step_goes_on
        loop.status.step_is_abandoned = self.is_restored
        self._is_installed = True
        vacancy.close()

    def _return_to(self, step: int, reports: Sequence[dict[str, Any]]) -> None:
        """Go back to this step, whose state all workers have; restart the job if some script can't go on from there."""
        if any(report["resumes_at"] > step for report in reports):  # the snapshot has the script's initial weights
            self._restart_from_checkpoint(FAILED_IN_RESUME)
        can_go_on = self._engine.ahead.after_restoring(step, reports)
        if script_errors := [report["error"] for report in reports if report["error"]]:
            self._restart_from_snapshot(script_errors[0])
        if not can_go_on:
            self._loop.script.return_to_step()
            self.save_and_restart(LEFT_TOO_SOON)

    def _keep_places(self) -> None:
        """Agree on the state to go back to while a model-parallel group is incomplete, without resharding it.

        Where no replacement can join, that group leaves. If the job can't do without it, all restart.
        """
        engine = self._engine
        loop = self._loop
        vacancy = engine.vacancy
        self._is_installed = False
        engine.drop_interrupted_work()
        own_report = {**self._report(), **vacancy.report()}
        reports = gather_json(loop.workers.group, own_report)
        if not _have_snapshots(reports):
            self._begin_with_whole_groups()
        plan = self._choose_state(reports, LOST_WITH_HOLDERS)
        can_wait = vacancy.can_wait(plan, reports)
        if not can_wait and vacancy.can_shrink(plan):
            vacancy.leave()
        if not (can_wait or any(report["has_trained"] for report in reports)):  # the snapshot may lack a checkpoint
            self._restart_from_checkpoint(vacancy.reason)

        self.snapshots.adopt((plan.version, plan.layout_epoch))
        vacancy.open(plan)
        engine.has_lost_member = True
        if self._committed is not None and (loop.status.step_is_abandoned or self._member.step != plan.version):
            adopt_position(loop, self._committed.unsharded)
            loop.status.weight_digests = Digests()
        self._return_to(plan.version, reports)
        if can_wait or all(report["is_ending"] for report in reports):
            return
        if loop.status.step_is_abandoned:
            loop.script.return_to_step()
        why = f"{vacancy.reason} outside of the script's steps"
        if all(report["awaits_new"] for report in reports):
            self.save_and_restart(why)
        self.save_and_end(f"{why}, and no replacement is coming")

    def _begin_with_whole_groups(self) -> NoReturn:
        """Handle an incomplete group before the first snapshot: await a new worker, or let that group leave.

        Raises Unrecoverable if no group is complete.
        """
        workers = self._loop.workers
        if workers.all_begin and not self._member.restart.checkpoint:
            self._loop.waiting.await_view(NEEDS_FIRST_SHARDS)
        if not self._engine.able_to_compute(workers.ids):
            raise Unrecoverable(f"{self._engine.vacancy.reason}. {self._member.checkpoints.advice()}")
        self._engine.vacancy.leave()

    def _restore_snapshot(self, own_state: SplitState, *, is_outside_steps: bool) -> list[dict[str, Any]]:
        """Reshard the newest intact snapshot for the present members, on the host; return their reports. Collective.

        Copies that fail their digests are dropped, and others are tried. For the arguments, see `_exchange_reports`.
        """
        snapshots = self.snapshots
        workers = self._loop.workers
        why_lost = LOST_WITH_HOLDERS
        while True:
            reports = self._exchange_reports(own_state, is_outside_steps=is_outside_steps)
            decision = self._choose_state(reports, why_lost)
            snapshots.adopt((decision.version, decision.layout_epoch))
            draft, own_shard, digest = self._fetch(decision, reports)
            draft = self._with_digests(draft, own_shard)
            if digest in (None, draft.whole_digest):
                break
            why_lost = f"the snapshots of step {draft.step} don't have their digest, so a host's memory is faulty"
            if not any(gather_json(workers.group, snapshots.drop_damaged())):
                raise Unrecoverable(f"{why_lost}. {self._member.checkpoints.advice()}")
        if decision.layout_epoch >= 0:
            self._engine.headroom.decide(draft)
        if self._can_copies_wait(decision, reports):
            draft = replace(draft, routes=(), is_interim=True)
        workers.bytes_received += snapshots.publish(draft, own_shard)
        self._loop.move_to(draft.step)
        return reports

    def _can_copies_wait(self, decision: ring.RestorePlan, reports: Sequence[dict[str, Any]]) -> bool:
        """Return whether copying the resharded snapshot to other workers can wait until the next commit.

        That commit sends new copies in any case. Until then the old copies serve, if they protect as well.
        """
        workers = self._loop.workers
        domains = dict(zip(workers.ids, workers.domains_of(workers.ids), strict=True))
        are_safe = all(
            len(holders) > self.copies and len({domains[holder] for holder in holders}) > 1
            for holders in decision.holders
        )
        commit_follows = self._engine.headroom.fit is Fit.STEP and all(report["commits_next"] for report in reports)
        return are_safe and commit_follows and decision.layout_epoch >= 0 and len({*self.snapshots.nodes()}) > 1

    @property
    def _commits_next(self) -> bool:
        """Whether a commit follows this recovery: a step is repeated, or workers only join.

        A join doesn't count if a new worker's optimizer is to be checked, as that needs copies.
        """
        loop = self._loop
        if self._committed is None:
            return True
        only_joins = {*self.cut_for} < {*loop.workers.ids} and not loop.rechecks.referee.share
        return not self._committed.is_interim and (loop.is_in_step or loop.status.step_is_abandoned or only_joins)

    @property
    def _has_same_place(self) -> bool:
        """Whether this worker has the rank and world size for which the script's tensors are sharded."""
        group = self._loop.workers.group
        return (dist.get_rank(), dist.get_world_size()) == (group.rank, group.size)

    @property
    def _is_intact(self) -> bool:
        """Whether the shards and snapshots suit the present members, and no failure has interrupted the script."""
        if not self._is_installed or self._engine.has_lost_member or self.cut_for != self._loop.workers.ids:
            return False
        return (self.committed().step, self.committed().routes) == (self._member.step, self._routes())

    def _as_script_made_it(self, frozen: Collection[int]) -> ShardVersion:
        """Return the initial state that this worker's script has built as a snapshot, for the first resharding.

        `frozen`: the numbers of the parameters to leave out, as they are read from their files; see `_in_files_of_all`.
        """
        grid = torch_fsdp.grid_of(self._engine.kept.units, self._engine.script_grid.context)
        unsharded, tensors, leaves = self._split(frozen, grid)
        own_part = grid.part_of(dist.get_rank())
        shards = {own_part: packed(tensors)}
        if self._member.restart.checkpoint:
            # The rows of the worker that was left out are missing, and the checkpoint replaces all in any case.
            sizes = map(layout(leaves, grid).size, range(layout(leaves, grid).num_shards))
            shards = {part: torch.from_numpy(np.zeros(size, np.uint8)) for part, size in enumerate(sizes)} | shards
        return ShardVersion(
            step=self._member.step,
            cut=-grid.size,  # workers of several agents may have been told different numbers of workers
            writers=writers_of(self._member, -grid.size),
            grid=grid,
            own_part=own_part,
            unsharded=unsharded,
            leaves=leaves,
            shards=shards,
            frozen={},
        )

    def _report(self) -> dict[str, Any]:
        """Return this worker's report for a recovery: its snapshots, and what may keep its script from going on.

        `_choose_state` and `_return_to` read the reports of all members.
        """
        checkpoint = self._loop.checkpoint_state
        return {
            **self.snapshots.report(),
            **self._engine.ahead.report(),
            "error": self.script_error[:ERROR_MAX],
            "resumes_at": checkpoint["step"] if checkpoint is not None and self._engine.has_begun else 0,
        }

    def _exchange_reports(self, own_state: SplitState, *, is_outside_steps: bool) -> list[dict[str, Any]]:
        """Gather from all members what a recovery decides by: their snapshots, and where their scripts are.

        Args:
            own_state: the script's present state, which may have changed since its snapshot.
            is_outside_steps: the script is in no step, so nothing that it has done since will be repeated.
        """
        workers = self._loop.workers
        has_lost_receiver = not self._engine.whole_tensors.receivers <= {*workers.ids}
        own_report = {
            **self._report(),
            **self._engine.swap.report(),
            "stranded": is_outside_steps and (self.is_stranded or has_lost_receiver or self.has_changed(own_state)),
            "needs_all_ranks": is_outside_steps and self.needs_all_ranks,
            "interruption": self._loop.ranks.sharded.interruption,
            "commits_next": self._commits_next,
            "in_files": None if self.have_copies or self._committed is None else self._equal_to_files,
        }
        return gather_json(workers.group, own_report)

    def _choose_state(self, reports: Sequence[dict[str, Any]], why_lost: str) -> ring.RestorePlan:
        """Return the plan to restore the newest complete state; without one, await a worker, restart, or raise."""
        decision = newest(self._loop.workers.ids, reports)
        if isinstance(decision, ring.LostState):
            if self._loop.workers.all_begin:
                self._loop.waiting.await_view(NEEDS_FIRST_SHARDS)  # a new worker makes the same rows
            if self._member.training_index and not _have_snapshots(reports):
                # The model may depend on the results of earlier trainings, which a replay doesn't compute.
                self._member.restart.go_back(LACKS_FIRST_SHARD, LaunchError(why_lost))
            raise Unrecoverable(f"{why_lost}. {self._member.checkpoints.advice()}")
        return decision

    def _fetch(self, decision: ring.RestorePlan, reports: Sequence[dict[str, Any]]) -> _Fetched:
        """Fetch the chosen state: its unsharded part, and this worker's shard in the present grid. Collective."""
        group = self._loop.workers.group
        key = decision.version, decision.layout_epoch
        offered = [next((row for row in report["has"] if tuple(row[:2]) == key), None) for report in reports]
        snapshot = self.snapshots.held().get(key)
        of_frozen: Mapping[int, int | None] = {number: shard.whole_digest for number, shard in self.frozen.items()}
        if snapshot is not None and snapshot.cut < 0:
            of_frozen = dict.fromkeys(_in_files_of_all(reports))
            if self._equal_to_files:
                snapshot = self._as_script_made_it(of_frozen)
        common: Any = None
        if snapshot is not None:
            common = snapshot.unsharded, of_frozen, snapshot.weights_digest, snapshot.whole_digest
        if not all(offered) or decision.version == 0:  # all begin with the values of the first worker
            common = states.broadcast(group, common, [*map(bool, offered)].index(True))
        unsharded, of_frozen, weights_digest, digest = common

        leaves = snapshot.leaves if snapshot and unsharded is snapshot.unsharded else marked_leaves(unsharded)
        frozen = self._frozen_weights.verify(group, self._engine.grid, of_frozen)
        newest_cut = max(cut for report in reports for _, cut, *_ in report["has"])
        draft = self._draft(unsharded, leaves, frozen, max(0, newest_cut + 1))
        draft = replace(draft, step=decision.version, weights_digest=weights_digest)
        return _Fetched(draft, self.snapshots.reshard(snapshot, draft, decision, offered), digest)

    def save_before_end(self) -> None:
        """Write the committed snapshot, also if checkpoints are off; all members call this."""
        with suppress(PeerLost):
            self._loop.ranks.sharded.collect_before_end()
        self._loop.saver.write_last_step()
        with suppress(PeerLost):
            self._loop.saver.settle(self._loop.workers.group)
            self._loop.workers.group.barrier()  # the first one that ends takes the others along

    def save_and_end(self, why: str) -> NoReturn:
        """Save the state and raise LaunchError, as the members are too few and wait no longer. Collective."""
        engine = self._engine
        self._loop.waiting.end()
        engine.save()
        if engine.save_together is None or engine.has_vacancy:
            self.save_before_end()
        else:
            self._loop.workers.agree()  # the first one that ends takes the others along
        advice = self._loop.engine.stop_advice or self._member.checkpoints.advice()
        raise LaunchError(f"{why}. The job ends after step {self._member.step}. {advice}")

    def _restart_from_checkpoint(self, why: str) -> NoReturn:
        """Restart all workers without saving: the job has trained no step, so it has nothing to save."""
        restart = self._member.restart
        restart.go_back(why, LaunchError(f"{why}. {self._member.checkpoints.advice()}"), num_coming=restart.num_coming)

    def _restart_from_snapshot(self, script_error: str) -> NoReturn:
        """Save the last step and restart from it, as no script can go on after an error has left its loop.

        No step is lost.
        """
        self._loop.script.return_to_step()
        self.save_and_restart(f"the script has failed on the invalid values of an interrupted step ({script_error})")

    def restart_for_evaluation(self) -> NoReturn:
        """Save the last step and restart from it, after a worker has failed with its share of an evaluation.

        No survivor can run that share, and a replacement can't compute without the others.
        """
        self.save_and_restart(LACKS_SHARE, self._member.restart.num_coming)

    def save_and_restart(self, why: str, num_coming: int = 0, *, needs_all: bool = False) -> NoReturn:
        """Save the last step, and restart all workers from it.

        The new workers wait for `num_coming` replacements, and for those of a vacancy. With `needs_all` they end unless
        all come. Raises LaunchError if a restart would lose a step.
        """
        if self._engine.has_vacancy:
            num_coming = self._member.restart.num_coming
        checkpoints = self._member.checkpoints
        self.save_before_end()
        error = LaunchError(f"{why}. {checkpoints.advice()}")
        if not self._member.restart.finds_last_step:
            raise error
        self._member.restart.go_back(why, error, num_coming=num_coming, needs_all=needs_all)

    def save_stranded(self) -> LaunchError:
        """Save the last step, from which the script can't go on, and return the error; all members call this."""
        self.save_before_end()
        return LaunchError(
            "a worker has failed outside of the script's steps, where sharded tensors had changed, or the script "
            "communicated in a way that can't be repeated; do that within a step, as in `if step.ends_epoch:`. "
            f"{self._member.checkpoints.advice()}"
        )

    def install_again(self) -> None:
        """Load the committed snapshot into the script's objects once more.

        The shards were restored within a step that was abandoned, and the rest of its code has changed them since.
        """
        self._install(self.committed().unsharded, self.present_state())

    def _go_live(self) -> None:
        """Record that the script's tensors are sharded for the present members, and that the failure is over."""
        self.cut_for = self._loop.workers.ids
        self._loop.status.step_is_abandoned = False
        self._engine.has_lost_member = False
        self._engine.gradients.restart(proven=self.committed().step > 0 and not self._loop.ranks.sharded.size)

    def _install(self, unsharded: Any, old_state: SplitState) -> None:
        """Reshard the script's objects for the present members, and load the committed shard into them.

        Args:
            unsharded: the rest of the state to load, with marks in place of its sharded tensors.
            old_state: the state before the resharding; the script's aliases of its tensors follow to the new ones.
        """
        engine = self._engine
        group = self._loop.workers.group
        snapshot = self.committed()
        aliases = engine.unkept.aliases(old_state.tensors if old_state.leaves == snapshot.leaves else [])
        rows_move = bool(self.cut_for) or not self._has_same_place
        torch_fsdp.end_passes(engine.kept.units)
        device = CPU if engine.headroom.fit is Fit.NOTHING else engine.kept.device
        free_shards(engine.kept, [tensor for tensor, _ in aliases], device)
        torch_fsdp.make_group(JobGroup(engine, group.rank, group.size), engine.meshes.first_name)
        engine.meshes.renew(engine.grid, group.rank)
        torch_fsdp.recut(engine.kept.units)
        self._go_live()
        unsharded = self._frozen_weights.restore(snapshot.frozen, unsharded)
        self._load(unsharded, snapshot.leaves, snapshot.shards[snapshot.own_part])
        new_tensors = self.present_state().tensors
        engine.unkept.renew(aliases, new_tensors, rows_move=rows_move)
        self._note_live(new_tensors)
