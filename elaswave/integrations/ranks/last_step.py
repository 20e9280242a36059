"""An unedited script can still go back to its last step after the training, although its later lines change the state.

No replacement gets the state there. So if a collective lacks a rank, all workers restart from that step, and run those
lines again. A healthy job writes no checkpoint for that.

It keeps the script's variables as the training has left them. If a framework then loads other weights, as for
`ckpt_path="best"`, two workers also keep the trained ones in host memory.
"""

from collections.abc import Callable
from typing import Any

import torch

from elaswave.core.ending import error_after_saving
from elaswave.integrations.ranks.missing_rank import Remedy, choose_remedy
from elaswave.integrations.ranks.rank_snapshots import RankSnapshots
from elaswave.launch.worker.status import this_worker
from elaswave.script.loop.checkpoints.state import script_state_of
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.loop import Loop
from elaswave.script.variables.changes import copy_on_host
from elaswave.state import state_copies, states

RUNS_AGAIN = " (what ran between the last step and the training's end runs again)"
NUM_KEEPERS = 2  # so many of the first workers can write the last step
Weights = list[tuple[torch.nn.Module, Any]]  # models, each with a state


class LastStep:
    """Keeps what the checkpoint of a finished training needs, and writes it when a failure or an error calls for it.

    Attributes:
        script_state: the journal and the script's variables as the last step has left them; empty before the
            training's end, if a resumed run would train on, and if the weights had changed by then.
        rank_variables: the variables of this rank and its neighbours at `Checkpointing.keep_values`, by rank.
    """

    def __init__(self, loop: Loop, snapshots: RankSnapshots) -> None:
        """Prepare to retain the state after the final step, to checkpoint it if a worker fails in the code after it."""
        self.loop = loop
        self._snapshots = snapshots
        self.script_state = dict[str, Any]()
        self._digest = 0  # of the trained weights
        self._trained: Weights = []
        self._object_states = dict[int, Any]()  # by the id of a kept object
        self.rank_variables = dict[int, bytes]()
        self._schedules = dict[str, Any]()  # a record of `Schedules`, from where the script has left its loop

    def keep_variables(self) -> None:
        """Snapshot the script's variables at the end of a training, so that a checkpoint can still be written later.

        The first two workers get the variables of every rank. Collective; raises PeerLost.
        """
        loop = self.loop
        if not (this_worker.is_unedited and loop.ranks.are_several and loop.engine.has_whole_state):
            return
        if loop.member.step < loop.data.epochs.last_step and not loop.replay.has_stored_exit:
            return  # the script has stopped early, and a resumed run would train on
        group = loop.workers.group
        snapshots = self._snapshots
        snapshots.collect_through_group(at_safe_point=True, earlier=self.rank_variables)
        if group.rank < NUM_KEEPERS:
            snapshots.for_checkpoint = states.send_to(group, snapshots.for_checkpoint, 0, range(1, NUM_KEEPERS))
        self._digest = loop.kept.digest()
        if loop.status.weights_digest in ("", f"{self._digest:016x}"):
            self.script_state = script_state_of(loop, at_safe_point=True)
            self._schedules = self._schedules or snapshots.schedules.noted()

    def keep_object(self, kept_object: Any) -> None:
        """Snapshot the state of a registered object (see `Job.keep`) and the script's variables, for checkpoints.

        A framework is about to change them in its last hooks, which a resumed run calls again.
        """
        self._object_states[id(kept_object)] = self.loop.kept.state_of(kept_object)
        self.loop.checkpointing.keep_values()

    def keep_rank_variables(self) -> None:
        """Snapshot the variables of this rank and its neighbours, as a resumed run repeats the code that follows."""
        loop = self.loop
        if loop.ranks.are_several and (loop.ranks.is_live or not loop.is_catching_up):
            self.rank_variables = self._snapshots.encoded_after_step()
            self._schedules = self._snapshots.schedules.present()

    def begin_loop(self) -> None:
        """Drop the snapshots of the last loop's end."""
        self.rank_variables = {}
        self._schedules = {}
        self._object_states = {}

    def keep_weights(self) -> None:
        """Copy the trained weights to the host's memory, as a framework is about to load others."""
        workers = self.loop.workers
        if self.script_state and not self._trained and workers.own_id in workers.ids[:NUM_KEEPERS]:
            self._trained = self._copy_weights()

    def for_checkpoint(self, state: dict[str, Any], script_state: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return a checkpoint's content: the loop's present `state`, overridden by the end-of-training snapshots."""
        pairs = zip(self.loop.kept.objects, state["kept"], strict=True)
        kept = [self._object_states.get(id(kept_object), present) for kept_object, present in pairs]
        if self.script_state and self.loop.status.kind.driver is Driver.PREPARED_LOADER:
            kept = self._snapshots.schedules.in_states(self._schedules, kept)  # the script may step them after its loop
        return state | {"kept": kept} | (self.script_state or script_state())

    def save(self, save: Callable[[], None]) -> None:
        """Call `save` with the trained weights in place, unless the script has changed them since the training."""
        loop = self.loop
        present = self._copy_weights() if self._trained else []
        try:
            self._load(self._trained)
            if not self.script_state or loop.kept.digest() == self._digest:
                save()
        finally:
            self._load(present)

    def report(self) -> list[Any]:
        """Return whether all ranks are coming, whether a restart can begin from the last step, and this worker's id.

        A restart must not have to repeat an earlier training of the script.
        """
        member = self.loop.member
        are_all_coming = len(member.client.expected_ranks) >= self.loop.ranks.size and not member.client.is_leaving
        can_skip_earlier_trainings = member.checkpoints.are_on or not member.training_index
        can_restart = bool(self.script_state) and can_skip_earlier_trainings and member.restart.is_possible
        return [are_all_coming, can_restart, self.loop.workers.own_id]

    def _copy_weights(self) -> Weights:
        kept = self.loop.kept
        return [(model, state_copies.copy_state(kept.state_of(model), copy_on_host)) for model in kept.modules]

    def _load(self, weights: Weights) -> None:
        for model, state in weights:
            self.loop.kept.load_one(model, state)


def restart_from_last_step(last_step: LastStep | None, why: str, gather: Callable[[Any], list[Any]]) -> None:
    """Restart all workers from the last step of a finished training; return if that is impossible. Collective.

    Args:
        last_step: that of the training; None if the script has dropped it, or if it had no ranks.
        why: the reason, for the user.
        gather: returns a JSON value of each survivor, in the order of the training's workers.
    """
    own_report = [False, False, ""] if last_step is None else last_step.report()
    are_coming, can_restart, worker_ids = zip(*gather(own_report), strict=True)
    remedy = choose_remedy(is_coming=all(are_coming), can_wait=False, can_restart=all(can_restart), can_shrink=True)
    if last_step is None or remedy is not Remedy.RESTART:
        return
    loop = last_step.loop
    if worker_ids[0] == loop.workers.own_id:
        loop.checkpointing.late_refusal.write_checkpoint()
    gather("waits for the checkpoint")
    if all(gather(loop.member.restart.finds_last_step)):
        loop.member.restart.go_back(why + RUNS_AGAIN, error_after_saving(loop.member, why))
