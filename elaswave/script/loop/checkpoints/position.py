"""The position of a loop, for the checkpoints that scripts and frameworks write themselves."""

from collections.abc import Mapping
from typing import Any

from elaswave.launch.unedited import start_seed
from elaswave.script.data import bookmark
from elaswave.script.loop.core import LoopCore
from elaswave.state.checkpoint import migrate
from elaswave.state.rng_resharding import key_of

Position = Mapping[str, Any]  # see `Job.position`


def position_for_framework(loop: LoopCore) -> dict[str, Any] | None:
    """Return the loop's position for the checkpoints of a framework, or None before a loop; see `go_on`."""
    return _position(loop) | start_seed.marks() if loop.member.is_in_job else None


def go_on(loop: LoopCore, loader: Any, position: Position) -> int | None:
    """Resume the next loop over this data loader from a `position` that a framework's checkpoint contains.

    Returns the argument `epoch` for `steps`: after other loops of a job, this one takes the order of the first.
    """
    if not loop.member.is_in_job:
        start_seed.follow(position)
        bookmark.resume(loader, position)
        return None
    shift = loop.member.step - position["before"]
    steps = {name: position[name] + shift for name in ("before", "step")}
    seed = key_of(position["seed"], position["loop"]) if position["loop"] else position["seed"]
    bookmark.resume(loader, {**position, **steps, "seed": seed})
    return 0


def position_for_script(loop: LoopCore) -> dict[str, Any]:
    """Return the loop's position with the scales of the gradient sums; see `Job.position`.

    The last digits of a step's gradients depend on these scales.
    """
    return _position(loop) | {"exponents": loop.gradients.exponents, "batch_size": loop.data.batches.batch_size}


def _position(loop: LoopCore) -> dict[str, Any]:
    """Return where the loop is in its steps and data, with the seed and rules needed to go on from there.

    The present step counts as done once all its batches are computed.
    """
    step = loop.status.present_step
    is_computed = step is not None and step.whole
    return {
        "loop": loop.status.index,
        "before": loop.cursor.steps_before,
        "step": step.number if step and is_computed else loop.member.step,
        "place": step._next_batch if step and is_computed else loop.cursor.next_batch,
        "seed": loop.cursor.seed,
        "stream": loop.data.batches.stream and loop.data.batches.stream.bookmarks,
        **migrate.marks(),
        **loop.status.kind.marks(),
        **loop.gradients.marks(),
        **loop.kernels.marks(),
    }
