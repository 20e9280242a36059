"""How the replacement of a rank comes to the place where the others wait for it.

It replays the script up to the safe point, see `rank_snapshots`. There it gets the weights and its rank's
variables, and runs the script for real from then on. Where the others wait, it joins, and gets the state again, as it
may have repeated changes that they had made before. If they wait within a pass, it joins before that pass, and takes
the results of their collectives from their log.

A framework's loop has a state of its own, such as counters. A replacement goes on with what its replay has
made of that, as the survivors' is of a later place, and gets theirs when it joins.

Their hooks after the safe point find what the failed worker had: its variables, the norm of the gradients, and in
Lightning's `on_train_batch_end` its batch and outputs. For a stream, that batch is another one. If a rank fails in
their evaluation, the survivors restore the script's variables, and all ranks begin it again.

The replay repeats only the steps since the last `inspection`, which are those of a few seconds, also in a loop that
calls `next`. So the wait grows only with the number of past epochs.
"""

import sys
from collections import deque
from collections.abc import Collection, Generator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum, auto
from itertools import takewhile
from typing import Any

import torch
from torch.utils._pytree import tree_leaves

from elaswave.base.log import Notices, worker_log
from elaswave.integrations.ranks.collectives.batch_collectives import BatchCollectives
from elaswave.integrations.ranks.collectives.passes import copy_of
from elaswave.integrations.ranks.own_values import OwnValues
from elaswave.integrations.ranks.rank_snapshots import Meeting, RankSnapshots, SafePoint
from elaswave.integrations.ranks.stale_tensors import StaleTensors
from elaswave.integrations.ranks.step_copies import StepCopies
from elaswave.launch import write_sandbox
from elaswave.launch.worker import successor
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.variables.capture.records import as_bytes, values_of
from elaswave.script.variables.changes import format_paths, within
from elaswave.script.variables.library_objects import has_variables_of_script
from elaswave.script.variables.objects import readable, running_frames
from elaswave.script.variables.undo import is_plain
from elaswave.state import states

LOST = "the variables of rank {rank} were lost with its neighbours, so it goes on without its own {paths}"
OTHER_VALUE = (
    "the new rank {rank} has another value for {call} than the failed worker had, as with a time. The result stays, "
    "but the script's own variables of that rank may differ"
)
UNPROVEN = (
    "the new rank {rank} takes the survivor's {paths} in step {step}, which both ranks had alike so far; "
    "see docs/replacements.md"
)
UNLIKE = (
    "the new rank {rank} has computed another {paths} in step {step} than the survivors, which never differed before. "
    "If that comes from gradients or weights, which they have changed since, what the script has made of it may be "
    "wrong. See docs/replacements.md"
)
STARTS_OVER = "{paths} starts over: only rank {rank} had it, and it is too large to be copied. See docs/replacements.md"


class CatchUpStage(IntEnum):
    """How far a rank's replacement has come. It tells the survivors at each meeting."""

    NOT_AWAITED = auto()  # also in every worker that is no replacement
    REPLAYING = auto()  # the others wait for this process, and it knows their events
    AT_SAFE_POINT = auto()  # it waits for the weights and its rank's variables
    LIVE = auto()  # it has them, and runs the script with real effects, but has not joined yet
    BEFORE_EVALUATION = auto()  # it is live, and waits for the survivors' state once more
    BEFORE_PASS = auto()  # it has joined, and has still to begin the pass in which the others wait


AWAITED_STAGES = (CatchUpStage.REPLAYING, CatchUpStage.AT_SAFE_POINT, CatchUpStage.LIVE, CatchUpStage.BEFORE_EVALUATION)
FETCHING_STAGES = (CatchUpStage.AT_SAFE_POINT, CatchUpStage.BEFORE_EVALUATION)
LIVE_STAGES = (CatchUpStage.LIVE, CatchUpStage.BEFORE_EVALUATION)


class RankCatchUp:
    """Brings a rank's replacement from its replay, by way of the safe point, to the place where the survivors wait."""

    def __init__(
        self,
        loop: Loop,
        own_values: OwnValues,
        snapshots: RankSnapshots,
        step_copies: StepCopies,
        collectives: BatchCollectives,
    ) -> None:
        """Prepare a failed rank's replacement to replay up to that rank's last snapshot, and then to rejoin."""
        self._loop = loop
        self._own_values = own_values
        self._snapshots = snapshots
        self._step_copies = step_copies
        self._collectives = collectives
        self.stage = CatchUpStage.NOT_AWAITED
        self._point: SafePoint | None = None
        self._package: Mapping[str, Any] = {}
        self._has_passed_update = False
        self._has_evaluated = False
        self._results = deque[Any]()
        self._norms: list[tuple[str, Any]] = []
        self._operand: Any = None  # of the collective at which this process joins
        self._notices = Notices()
        self.stale = StaleTensors()

    # -- the side of the first survivor ------------------------------------------------------------------------

    def announcement(self) -> list[Any]:
        """Return what a failed rank's replacement is told first: where its last snapshot is, and the events to replay.

        These are the events of the journal's unfinished line. They are left out between steps, and in batches that
        begin with their step: a replacement reaches those places by itself.
        """
        loop = self._loop
        is_between_steps = loop.status.is_between_steps or (
            loop.status.is_computing and not loop.status.kind.is_of_framework
        )
        return [
            self._snapshots.point and [*self._snapshots.point],
            "" if is_between_steps else loop.replay.unfinished_events(),
        ]

    def place_of_wait(self) -> dict[str, Any]:
        """Return what a replacement needs besides the state, to join at the place where the survivors wait."""
        loop = self._loop
        is_outside_of_batches = loop.status.present_step is not None and not loop.status.is_computing
        return {
            "is_in_pass": loop.status.is_computing,
            "log": self._collectives.log() if loop.status.is_computing else [],
            "buffers": loop.buffers.start_values() if loop.status.is_computing else None,
            "gradients": [parameter.grad for parameter in loop.kept.parameters()] if is_outside_of_batches else None,
            "copies": self._step_copies.of_safe_point(),
            "trackers": loop.reports.trackers.run_ids,
            "exponents": loop.gradients.exponents,
        }

    # -- the side of the replacement ---------------------------------------------------------------------------

    @property
    def is_past_safe_point(self) -> bool:
        """Whether this replacement runs the script with true values and real effects, but has not joined yet."""
        return self.stage in LIVE_STAGES

    @property
    def _step(self) -> int:
        step = self._loop.status.present_step
        return self._loop.member.step + 1 if step is None else step.number

    @property
    def goes_live_in_pass(self) -> bool:
        """Whether the safe point is the end of the framework's pass that this replacement replays."""
        return self._loop.status.kind.is_of_framework and self._is_safe_point(Meeting.REDUCTION)

    def _is_safe_point(self, meeting: Meeting) -> bool:
        """Return whether the replay is now at the place (`meeting`) where the ranks last snapshotted their variables.

        It is False once this replacement has passed that place, the safe point.
        """
        point = self._point
        if point is None or self.is_past_safe_point:
            return False
        return (point.meeting, *point.place) == (meeting, *self._loop.replay.place)

    def note_announcement(self, point: Sequence[Any] | None, events: str) -> None:
        """Store where the failed rank's last snapshot is and which events to replay, from a survivor's `announcement`.

        Only the first call counts.
        """
        if self.stage not in AWAITED_STAGES:
            self.stage = CatchUpStage.REPLAYING
            self._point = None if point is None else SafePoint(*point)
            if events:
                self._loop.replay.follow_unfinished(events)

    def abandon(self) -> None:
        """End the catch-up, because this process has joined or the others have gone on without its rank.

        In the second case it replays their steps like any new worker.
        """
        self.stage = CatchUpStage.NOT_AWAITED
        self._point = None
        self._step_copies.end_use()
        self.stale.stop()

    def pass_meeting(self, meeting: Meeting) -> None:
        """Fetch the weights and this rank's variables, if the meeting that the replay has reached is the safe point.

        The other workers have passed that meeting already.
        """
        if self._is_safe_point(meeting):
            self._fetch_values(CatchUpStage.AT_SAFE_POINT)

    def _fetch_values(self, stage: CatchUpStage) -> None:
        """Pause the replay, and stay at this stage until the survivors have sent the weights and variables."""
        replay = self._loop.replay
        replay.pause()
        self.stage = stage
        while self.stage is stage:
            replay.meet_others()

    def before_evaluation(self) -> None:
        """Fetch the survivors' state again before a replacement's first evaluation, if that is within a step.

        The evaluation may use what the script has updated once more since the safe point, such as averaged weights.
        """
        self.stale.stop()  # torch chooses other kernels for an evaluation while a mode is active
        if self.is_past_safe_point and not self._has_evaluated:
            self._has_evaluated = True
            if self._loop.status.is_in_step:
                self._fetch_values(CatchUpStage.BEFORE_EVALUATION)
                self._loop.replay.resume()

    def take_result(self, call: str, value: Any) -> Any:
        """Return the survivors' logged result, by rank, of a collective that this replacement repeats alone.

        `value` is what this process would give to it. With exact numerics, warns if the failed worker gave another.
        """
        loop = self._loop
        pairs = self.take_logged()
        logged = dict(pairs)[loop.ranks.own]  # None if only the reduced tensor was kept
        texts = {states.as_text(given, sys.maxsize) for given in (value, logged) if logged is not None}
        if len(texts) > 1 and loop.member.is_exact:
            self._notices.tell(call, OTHER_VALUE.format(rank=loop.ranks.own, call=call))
        return pairs

    def take_logged(self) -> Any:
        """Return the next of the survivors' logged results, if that is of no collective of the script."""
        return copy_of(self._results.popleft())

    def take_norm(self, call_site: str, computed: Any) -> Any:
        """Return the gradient norm that the survivors have logged at a call site, or else the `computed` one.

        This process may have only their present gradients, which they may have clipped since.
        """
        for index, (logged_site, norm) in enumerate(self._norms):
            if logged_site == call_site:
                del self._norms[index]
                return norm.to(computed.device, copy=True) if isinstance(computed, torch.Tensor) else norm
        return computed

    def join_here(self, operand: Any = None) -> bool:
        """Join the job if the others wait at this place of the script, and return whether this process has joined.

        The script is at a collective, to which it gives the `operand`, or at another place that calls `wait`.
        """
        loop = self._loop
        replay = loop.replay
        if not loop.ranks.are_several:
            return False
        event = replay.peek(takes_pending=True)
        if self.stage in AWAITED_STAGES and replay.is_at_pending:
            replay.pause()
            self._operand = operand
            event = replay.peek(can_join=True)
            self._operand = None
            if event is None:
                loop.entry.end_replay()
                return True
        if event is not None and event.kind == ReplayKind.SHRINKING:
            replay.take(ReplayKind.SHRINKING)
            loop.ranks.follow_journal(None)
        return False

    def paths_of_own(self, package: Mapping[str, Any]) -> set[str]:
        """Return the variables that a replacement must not copy from the survivors, who are further in the script.

        `package` is the result of `RankSnapshots.for_replacements`.
        """
        loop = self._loop
        paths = {*package["changed"], *package["differing"]}
        if loop.status.kind.is_of_framework:  # its functions within a step hold this rank's batch
            paths.update(loop.script.inner_functions())
        elif self._operand is not None:  # the framework's functions around the collective hold this rank's operands
            paths.update(dict(takewhile(lambda pair: not has_variables_of_script(pair[1]), running_frames())))
        if (stored := package["values"].get(loop.ranks.own)) is not None:
            paths.update(values_of(as_bytes(stored)).paths)
        return paths | {*(self._snapshots.capture().paths if self.is_past_safe_point else ())}

    @contextmanager
    def keeping_own_values(self) -> Generator[None]:
        """Keep this rank's variables and learning rates in a context in which a framework loads a survivor's state.

        That has the state of the survivor's callbacks, and within a pass, what later hooks have made of the rates.
        """
        loop = self._loop
        snapshots = self._snapshots
        if not (loop.status.kind.is_of_framework and self.is_past_safe_point):
            yield
            return
        values = snapshots.present_values()
        snapshots.schedules.note()
        yield
        snapshots.schedules.restore(snapshots.schedules.noted())
        if paths := snapshots.paths_unlike(values, values.paths):
            snapshots.restore(values, paths)

    def go_live(self, package: Mapping[str, Any], place: Mapping[str, Any]) -> None:
        """End a replacement's replay: restore the failed rank's variables and gradients, and leave the write sandbox.

        `package` comes from the survivors' `RankSnapshots.for_replacements`, and `place` from `place_of_wait`. Model
        and optimizer have their state already. A further call, before an evaluation, only restores the weights.
        """
        loop = self._loop
        if self.stage is CatchUpStage.BEFORE_EVALUATION:
            self.stage = CatchUpStage.LIVE
            self._step_copies.set_weights_back()
            return
        self._package = package
        self._results = deque(package["results"])
        self._norms = [*package["norms"]]
        # A framework's survivors keep no values from before the update.
        self._has_passed_update = loop.status.kind.is_of_framework
        self._has_evaluated = False
        loop.gradients.resume(place["exponents"])  # the script may write a checkpoint before it joins
        self._take_gradients(place)
        self._take_values(package)
        self._snapshots.schedules.restore(package["schedules"])
        self.stage = CatchUpStage.LIVE
        loop.replay.numbers.give(None)
        write_sandbox.end()
        if loop.ranks.own == 0 and successor.is_successor():
            write_sandbox.move_to_ends()
        loop.reports.trackers.resume(place["trackers"], logs=loop.ranks.own == 0)
        reads_gradients = loop.status.kind.reads_gradients or not loop.status.kind.is_of_framework
        if self._point is not None and self._point.meeting == Meeting.REDUCTION and reads_gradients:
            self._step_copies.take(place["copies"])
        self._mark_stale_tensors()

    def _mark_stale_tensors(self) -> None:
        """Mark what this process has in place of the failed worker's tensors that were too large to be copied."""
        loop = self._loop
        self.stale = StaleTensors(loop.ranks.own, self._step)
        if self._point is None or self._point.meeting == Meeting.BETWEEN_STEPS:
            return
        for path, tensor in self._stand_ins().items():
            self.stale.mark([tensor], readable(path))
        if self._step_copies.are_lacking:
            weights = [weight for weight in loop.kept.parameters() if weight.requires_grad]
            self.stale.mark([*weights, *(weight.grad for weight in weights)], "gradients and weights")

    def _stand_ins(self) -> dict[str, torch.Tensor]:
        """Return what the replay has left in place of the large tensors that each step makes anew, by path."""
        stored = self._package["values"].get(self._loop.ranks.own)
        left_out = () if stored is None else values_of(as_bytes(stored)).left_out
        # A framework fills the same dict in each step, so its entries only seem to last.
        refilled = [name for name, held in self._loop.script.held_by_framework.items() if type(held) is dict]
        return self._tensors_within({*left_out} - {*self._package["lasting"]} | {*within(left_out, refilled)})

    def _tensors_within(self, paths: Collection[str] | None = None) -> dict[str, torch.Tensor]:
        """Return the script's tensors at or below these paths, or all of them, by path."""
        parts = (part for holder in self._loop.script.reachable_objects() for part in holder.parts())
        tensors = {path: part for path, _, part in parts if isinstance(part, torch.Tensor)}
        return tensors if paths is None else {path: tensors[path] for path in within(tensors, paths)}

    def _note_stale_results(self, package: Mapping[str, Any]) -> None:
        """Tell of the variables, and the operand at the join, that the script has computed from stale tensors.

        A variable that has the survivors' value is right all the same.
        """
        self.stale.stop()
        self.stale.note_result("a collective's operand", self._operand)
        if tensors := {path: part for path, part in self._tensors_within().items() if self.stale.lacking_in(part)}:
            paths = self._snapshots.paths_unlike(values_of(as_bytes(package["at_wait"])), tensors)
            paths -= self._stand_ins().keys()
            self.stale.note_result(format_paths(sorted(paths)), [tensors[path] for path in paths])

    def _take_values(self, package: Mapping[str, Any]) -> None:
        """Restore this rank's variables from its snapshot; if that is lost, those that are the same on all ranks."""
        loop = self._loop
        rank = loop.ranks.own
        snapshots = self._snapshots
        loop.script.note_answer(rank == 0)  # what a new main worker takes over is older than its own values
        loop.script.changes.changed_elsewhere -= {*package["changed"]}  # these changes are not of the hidden kind
        if (stored := package["values"].get(rank)) is not None:
            values = values_of(as_bytes(stored))
            if values.left_out:
                of_survivor = values_of(as_bytes(package["of_survivor"]))
                if lost := self._own_values.drop_incomplete_modules(values, of_survivor):
                    worker_log.warning(STARTS_OVER.format(rank=rank, paths=format_paths(lost)))
                    loop.script.changes.lost.update(lost)
            snapshots.restore(values)
        elif self._point is not None:
            values = values_of(as_bytes(package["of_survivor"]))
            snapshots.restore(values, {*values.paths} - {*package["differing"]})
            if package["differing"]:
                worker_log.warning(LOST.format(rank=rank, paths=format_paths(package["differing"])))
                loop.script.changes.lost.update(package["differing"])

    def _take_gradients(self, place: Mapping[str, Any]) -> None:
        """Set the parameters' gradients to those of the survivors.

        If the survivors have dropped theirs, a process without the state keeps those of its stand-in batch.
        """
        gradients: Sequence[torch.Tensor | None] = place["gradients"] or ()
        if any(gradient is not None for gradient in gradients) or self._loop.workers.has_state:
            for parameter, gradient in zip(self._loop.kept.parameters(), gradients, strict=False):
                parameter.grad = None if gradient is None else gradient.to(parameter.device)

    def before_update(self) -> None:
        """Copy the survivors' values of the variables that are equal on all ranks, once before the optimizer's step.

        The script may have computed them from the gradients since the safe point, and the survivors had the true ones.
        """
        loop = self._loop
        if not self.is_past_safe_point or self._has_passed_update or not loop.status.is_in_step:
            return
        self._has_passed_update = True
        if self._step_copies.are_in_use and not self._package["is_shared_proven"]:
            return
        values = values_of(as_bytes(self._package["before_update"]))
        # A restored variable is another object, so it would miss what a collective is about to write in place.
        shared = {*self._package["shared"]} - self._paths_of_operand()
        self.stale.clear(self._tensors_within(shared).values())
        if not (paths := self._snapshots.paths_unlike(values, shared)):
            return
        aliases = {path for path in shared & values.records.keys() if values.records[path].is_alias}
        self._snapshots.restore(values, paths | aliases)
        if not self._package["is_shared_proven"]:
            names = format_paths(sorted(paths))
            worker_log.warning(UNPROVEN.format(rank=loop.ranks.own, paths=names, step=self._step))
            loop.script.changes.lost.update(paths)  # either that value is wrong, or the one that the script has used

    def _paths_of_operand(self) -> set[str]:
        """Return the paths of the tensors that share memory with the operand of the collective at the join."""
        addresses = {*map(_address_of, tree_leaves(self._operand))} - {0}
        return {path for path, tensor in self._tensors_within().items() if _address_of(tensor) in addresses}

    def _warn_of_new_differences(self, package: Mapping[str, Any]) -> None:
        """Warn of variables that differ from the survivors' here, though they never differed between the ranks.

        Nothing tells whether such a value is the rank's own, and it may have gone into a collective's operand.
        """
        loop = self._loop
        snapshots = self._snapshots
        alike_so_far = snapshots.changed_paths() - {*package["differing"]}
        if paths := snapshots.paths_unlike(values_of(as_bytes(package["at_wait"])), alike_so_far):
            step = loop.member.step + int(loop.status.is_in_step)
            worker_log.warning(UNLIKE.format(rank=loop.ranks.own, paths=format_paths(sorted(paths)), step=step))
            if self._step_copies.are_lacking:  # else they come from the rank's own batch, and are right
                loop.script.changes.lost.update(paths)

    def note_joined(self, package: Mapping[str, Any], place: Mapping[str, Any]) -> None:
        """Finish the catch-up once this process has joined: take the survivors' snapshots, gradients and logs.

        The arguments are as for `go_live`.
        """
        loop = self._loop
        if not self.is_past_safe_point:
            self._take_values(package)
        elif (
            self._point is not None
            and self._point.meeting != Meeting.BETWEEN_STEPS
            and not loop.status.kind.is_of_framework
        ):
            self._warn_of_new_differences(package)
            self.before_update()
        self._note_stale_results(package)
        self._snapshots.adopt(self._point, package)
        self._take_gradients(place)
        if place["is_in_pass"]:
            self._collectives.adopt_log(place["log"])
            loop.buffers.adopt(place["buffers"])
        loop.replay.continue_unfinished()
        as_successor.note_joined()
        self._package = {}
        self.abandon()
        if loop.status.kind.is_of_framework and loop.status.present_step is not None:
            loop.adapter.after_handover()
        elif place["is_in_pass"]:
            self.stage = CatchUpStage.BEFORE_PASS

    def enter_awaited_step(self) -> bool:
        """Return whether the others wait within the next step, so that this replacement begins it without a meeting."""
        if is_awaited := self.stage is CatchUpStage.BEFORE_PASS:
            self.stage = CatchUpStage.NOT_AWAITED
        return is_awaited


def _address_of(value: Any) -> int:
    """Return the address of a plain tensor's memory, or 0 for any other value."""
    is_tensor = type(value) is torch.Tensor and is_plain(value.detach())
    return value.untyped_storage().data_ptr() if is_tensor else 0
