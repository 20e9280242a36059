"""The state of a loop as one value: what new workers receive, checkpoints contain, and a job continues from.

A kept dict may contain numbers, strings, tensors, arrays, lists and dicts. An object in it that can't be stored raises
an error.
"""

from collections.abc import Mapping
from typing import Any

from elaswave.base import omissions
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals
from elaswave.launch import write_sandbox
from elaswave.launch.worker import successor
from elaswave.script.loop.checkpoints.checkpointing import LACKS_VARIABLES
from elaswave.script.loop.checkpoints.resume import adopt_marks
from elaswave.script.loop.loop import Loop
from elaswave.script.variables.main_values import for_checkpoint
from elaswave.state.checkpoint import migrate
from elaswave.state.numerics.digests import Digests


def state_of(loop: Loop) -> dict[str, Any]:
    """Return everything that a new worker or a later run needs to continue. The keys are those of checkpoints."""
    return {
        "step": loop.member.step,
        "agreed": loop.workers.agreements,
        "main": loop.status.main_id,
        "loop": loop.workers.loop_index,
        "before": loop.cursor.steps_before,
        "place": loop.cursor.next_batch,
        "batch_size": loop.data.batches.batch_size,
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
        **loop.ranks.training_state(),
    }


def adopt_position(loop: Loop, state: Mapping[str, Any]) -> None:
    """Move the loop to the step, seeds and next batch of a saved state, and adopt its numerics."""
    seed, script_seed = state.get("seed", (loop.member.config.training.seed, loop.cursor.script_seed))
    loop.move_to(
        state["step"], seed=seed, script_seed=script_seed, steps_before=state["before"], next_batch=state.get("place")
    )
    adopt_marks(loop, state)
    if loop.cursor.next_batch is not None:  # before the script's values arrive, which have what that call has changed
        loop.data.batches.begin_epoch(loop.cursor.next_batch[0])


def load_state(loop: Loop, state: Mapping[str, Any]) -> None:
    """Continue with what `state_of` has returned. Older checkpoints lack some keys."""
    choose_denormals(loop.member, Denormals(state["denormals"]))
    adopt_position(loop, state)
    loop.checkpointing.older_batches_per_step = state.get("per_step", 0)
    loop.kept.load_extra_state(state.get("beside"))
    loop.kept.load(state["kept"])
    loop.ranks.load_training_state(state)
    loop.gradients.resume(state["exponents"])
    loop.data.batches.resume(state)
    loop.reports.trackers.resume(state.get("trackers", {}), logs=loop.is_main)
    loop.files.load(state.get("files"))
    loop.status.weight_digests = Digests()
    loop.engine.num_shared = len(loop.kept.objects)


# -- the script's own values -----------------------------------------------------------------------------------


def script_state_of(loop: Loop, *, at_safe_point: bool = False) -> dict[str, Any]:
    """Return the script's part of a checkpoint, beyond `state_of`: the journal (replay log) and its variables.

    New workers get these by a replay. `at_safe_point`: the script has run on since the last snapshot of its ranks'
    variables.
    """
    with omissions.tolerated(LACKS_VARIABLES):
        return _whole_script_state(loop, at_safe_point=at_safe_point)
    return loop.replay.stored(lambda: None) | {"lacks_variables": True}


def _whole_script_state(loop: Loop, *, at_safe_point: bool) -> dict[str, Any]:
    """Return the checkpoint's entries about the script: its journal, its variables, and those of each rank."""
    values = loop.checkpointing.values_at_end
    variables = loop.ranks.stored_variables(
        loop.script.stored() if values is None else values, at_safe_point=at_safe_point
    )
    is_ahead = loop.ranks.sharded.is_script_ahead
    return loop.replay.stored((lambda: None) if is_ahead else loop.replayed.inspector.skip_to_here) | {
        "skipped_paths": sorted(loop.script.changes.skipped_paths),
        "causes": dict(loop.replayed.inspector.causes),
        "lost": sorted(loop.script.changes.lost),
        "unfinished": list(loop.replayed.unfinished.stored or ()),
        **variables,
        "of_main": for_checkpoint(loop.script.main_values.state()) if successor.setup.has_skipped else {},
        "written": write_sandbox.file_history.written_paths(),
    }
