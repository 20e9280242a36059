"""The state of a loop as one value: what new workers receive, checkpoints contain, and a job continues from.

A kept dict may contain numbers, strings, tensors, arrays, lists and dicts. An object in it that can't be stored raises
an error.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch

from elaswave.base import omissions
from elaswave.base.log import worker_log
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.launch import write_sandbox
from elaswave.launch.worker import successor
from elaswave.script.variables.changes import format_paths, within, without_paths
from elaswave.script.variables.own_values import as_bytes, as_tensor, values_of
from elaswave.state.checkpoint import migrate
from elaswave.state.numerics.digests import Digests

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop

INHERITED = (
    "journal",
    "journal_index",
    "exit_line",
    "skipped_paths",
    "causes",
    "values",
    "changes",
    "next_step",
    "ranks",
    "of_first_rank",
    "lacks_variables",
    "of_main",
    "written",
)
"""The entries of a checkpoint that describe the script; older checkpoints lack some. `next_step` is a file of its own,
see `verification`."""
LACKS_VARIABLES = "the checkpoint lacks the script's own variables, so a resumed run has only what its replay makes"
RESUMES_TWICE = (
    "the script has opened {path}, which the run of this checkpoint has written. If it resumes from there and leaves "
    "out epochs, this run counts them twice, and ends too early. Move that file away, or unset checkpoint.resume"
)


def state_of(loop: "Loop") -> dict[str, Any]:
    """Return everything that a new worker or a later run needs to continue. The keys are those of checkpoints."""
    return {
        "step": loop.member.step,
        "agreed": loop.workers.agreements,
        "main": loop.status.main_id,
        "loop": loop.workers.loop_index,
        "before": loop.cursor.steps_before,
        "place": loop.cursor.next_batch,
        "seed": [loop.cursor.seed, loop.cursor.script_seed],
        **migrate.marks(),
        **loop.status.kind.marks(),
        **loop.gradients.marks(),
        **loop.kernels.marks(),
        "exponents": loop.gradients.exponents,
        "denormals": loop.member.config.training.denormals.value,
        "saved": loop.member.checkpoints.saved_step,
        "stream": loop.data.batches.stream and loop.data.batches.stream.bookmarks,
        "order": loop.data.batches.stored_order(),
        "trackers": loop.reports.trackers.run_ids,
        "beside": loop.kept.extra_state(),
        "kept": loop.kept.states(),
        "files": loop.files.state(),
        "complete": loop.ranks.steering.last_complete_step,
        **loop.carried_gradients.state(is_used=loop.has_updated_in_step),
    }


def adopt_position(loop: "Loop", state: Mapping[str, Any]) -> None:
    """Move the loop to the step, seeds and next batch of a saved state, and adopt its numerics."""
    seed, script_seed = state.get("seed", (loop.member.config.training.seed, loop.cursor.script_seed))
    loop.move_to(
        state["step"], seed=seed, script_seed=script_seed, steps_before=state["before"], next_batch=state.get("place")
    )
    adopt_marks(loop, state)
    if loop.cursor.next_batch is not None:  # before the script's values arrive, which have what that call has changed
        loop.data.batches.begin_epoch(loop.cursor.next_batch[0])


def adopt_marks(loop: "Loop", saved: Mapping[str, Any]) -> None:
    """Adopt the numerics and the attention kernel of a saved state or position, and warn if it was migrated."""
    loop.gradients.adopt_marks(saved)
    loop.kernels.adopt_marks(saved)
    if loop.workers.is_first and (warning := migrate.loop_warning(saved, loop.status.kind.world_size)):
        worker_log.warning(warning)


def load_state(loop: "Loop", state: Mapping[str, Any]) -> None:
    """Continue with what `state_of` has returned. Older checkpoints lack some keys."""
    choose_denormals(loop.member, Denormals(state["denormals"]))
    adopt_position(loop, state)
    loop.checkpointing.older_batches_per_step = state.get("per_step", 0)
    loop.kept.load_extra_state(state.get("beside"))
    loop.kept.load(state["kept"])
    loop.carried_gradients.load(state)
    loop.gradients.resume(state["exponents"])
    loop.data.batches.resume(state)
    loop.reports.trackers.resume(state.get("trackers", {}), logs=loop.is_main)
    loop.files.load(state.get("files"))
    loop.ranks.steering.last_complete_step = state.get("complete")
    loop.status.weight_digests = Digests()
    loop.engine.num_shared = len(loop.kept.objects)


# -- the script's own values -----------------------------------------------------------------------------------


def script_state_of(loop: "Loop", *, at_safe_point: bool = False) -> dict[str, Any]:
    """Return the script's part of a checkpoint, beyond `state_of`: the journal (replay log) and its variables.

    New workers get these by a replay. `at_safe_point`: the script has run on since the last snapshot of its ranks'
    variables.
    """
    with omissions.tolerated(LACKS_VARIABLES):
        return _whole_script_state(loop, at_safe_point=at_safe_point or loop.ranks.is_waiting)
    return loop.replay.stored(lambda: None) | {"lacks_variables": True}


def _whole_script_state(loop: "Loop", *, at_safe_point: bool) -> dict[str, Any]:
    """Return the checkpoint's entries about the script: its journal, its variables, and those of each rank."""
    ranks = loop.ranks
    values = loop.checkpointing.last_step.values
    if values is None:
        values = loop.script.stored()
    is_ahead = ranks.sharded.is_script_ahead
    if (at_safe_point or is_ahead) and values is not None:
        of_ranks = {*ranks.snapshots.stored_paths(), *ranks.snapshots.capture().paths}
        values = without_paths(values, of_ranks, but_for=loop.script.own_values.too_large)
    return loop.replay.stored((lambda: None) if is_ahead else loop.replayed.inspector.skip_to_here) | {
        "skipped_paths": sorted(loop.script.changes.skipped_paths),
        "causes": dict(loop.replayed.inspector.causes),
        "values": values,
        "ranks": [ranks.size or ranks.sharded.size, ranks.snapshots.for_checkpoint],
        "of_first_rank": [] if ranks.snapshots.for_checkpoint else sorted(ranks.snapshots.differing),
        "of_main": loop.script.main_values.state() if successor.setup.has_skipped else {},
        "written": write_sandbox.file_history.written_paths(),
    }


def inherit_script_state(loop: "Loop", checkpoint: Mapping[str, Any]) -> None:
    """Load the journal (replay log) of the checkpoint being resumed, and hold the script's variables for later.

    `checkpoint` has at least the entries about the script; `restore_script_state` sets the variables.
    """
    inherited = {name: checkpoint.get(name) for name in INHERITED}
    if of_ranks := migrate.variables_by_rank(checkpoint, _variables_within):
        inherited["ranks"] = loop.status.kind.world_size, of_ranks
    loop.checkpointing.inherited_script_state = inherited
    loop.script.changes.skipped_paths.update(inherited["skipped_paths"] or ())
    loop.replayed.verification.reference = inherited["next_step"]
    knows_place = loop.status.first_index or loop.data.request.after or loop.data.request.first_epoch
    if checkpoint.get("loop") and loop.workers.is_first and not (loop.member.restart.request or knows_place):
        for path in islice(filter(write_sandbox.file_history.has_read, inherited["written"] or ()), 1):
            worker_log.warning(RESUMES_TWICE.format(path=path))
    loop.replay.inherit(inherited)
    if loop.replay.has_inherited:
        loop.replayed.inspector.causes |= Counter(inherited["causes"] or {})


def _variables_within(encoded: torch.Tensor, paths: set[str]) -> torch.Tensor:
    """Return those of a rank's encoded variables that lie within some paths."""
    values = values_of(as_bytes(encoded))
    values.records = {path: values.records[path] for path in within(values.records, paths)}
    return as_tensor(values.encode())


def restore_script_state(loop: "Loop") -> None:
    """Restore the script's variables in a resumed run, once the script has reached the checkpoint's loop.

    This includes the variables of each rank. Warnings name what the checkpoint lacks.
    """
    inherited = loop.checkpointing.inherited_script_state
    loop.checkpointing.inherited_script_state = {}
    if inherited.get("causes") and loop.is_main and (loop.status.first_index or not loop.replay.has_inherited):
        causes = format_paths(inherited["causes"])
        worker_log.warning(f"the resumed run may lack what the steps that it has not replayed have made of {causes}")
    if inherited.get("lacks_variables") and loop.is_main:
        worker_log.warning(LACKS_VARIABLES)
    if values := inherited.get("values"):
        with loop.engine.restoring_variables():
            loop.script.restore(values, tells=loop.is_main)
    loop.script.restore_older(inherited.get("changes"), tells=loop.is_main)
    if of_main := inherited.get("of_main"):
        loop.script.main_values.load(of_main)
    if inherited:
        loop.ranks.follow_journal(None)  # the others have still to get the state
    if (paths := inherited.get("of_first_rank")) and loop.is_main:
        worker_log.warning(f"the checkpoint has only one rank's {format_paths(paths)}, so every rank goes on with that")
    size, of_ranks = inherited.get("ranks") or (0, {})
    if of_ranks and size in (loop.ranks.size, loop.ranks.sharded.size):
        loop.ranks.snapshots.for_checkpoint = _by_view_rank(loop, of_ranks) if size == loop.ranks.size else of_ranks
        if size == loop.ranks.size or loop.ranks.sharded.are_complete:  # otherwise when the missing ranks have come
            loop.ranks.snapshots.restore_stored()


def _by_view_rank(loop: "Loop", of_ranks: Mapping[int, Any]) -> dict[int, Any]:
    """Return per-rank values keyed by the rank in the membership view, in place of the rank that the script sees.

    After a restart, the main worker may have any rank of the view. It will swap ranks with rank 0.
    """
    view = loop.member.view
    main_rank = (view and view.rank_of(view.main)) or 0
    return {{0: main_rank, main_rank: 0}.get(rank, rank): values for rank, values in of_ranks.items()}
