"""Decides which checkpoints are deleted once a newer one is complete.

Milestones stay. Those of another run go only if the new checkpoint continues their training.
"""

import contextlib
from collections.abc import Callable
from pathlib import Path

from elaswave.errors import ConfigError
from elaswave.state.checkpoint import storage
from elaswave.state.checkpoint.folders import (
    AUTO,
    LAST_SUBFOLDER,
    SUBFOLDER,
    has_manifest,
    named_as_checkpoints,
    remove,
    remove_unfinished,
    run_of,
    run_order,
    step_of,
    write_file,
)
from elaswave.state.checkpoint.manifests import read_manifest

CONTINUES_FILE = "continues"  # in a run folder: names the earlier run whose checkpoints this one prunes with its own


def is_rollback_point(step: int, newest: int, every_steps: int, count: int) -> bool:
    """Return whether pruning spares the checkpoint of `step` as one of `count` older ones at doubling distances.

    They are 2 to 3 intervals of `every_steps` older than the `newest` step, 4 to 7, and so on.
    """
    number, rest = divmod(step, every_steps)
    level = min(number & -number, 1 << count)  # the largest power of two that divides its number
    return not rest and count > 0 and newest // every_steps - number < 2 * level


def take_over(origin: Path, run_folder: Path) -> None:
    """Let a run prune the checkpoints of the earlier run in which `auto` has found its `origin`, as after a requeue.

    That run must have had `auto`, too; otherwise it is no earlier start of the same job.
    """
    remove_unfinished(origin.parent)
    if read_manifest(origin).setting("checkpoint", "resume") == AUTO:
        write_file(run_folder / CONTINUES_FILE, origin.parent.parent.name)


def _taken_over(run_folder: Path) -> list[Path]:
    """Return the checkpoints of the earlier runs that a run continues; see `take_over`."""
    checkpoints = list[Path]()
    with contextlib.suppress(OSError, ValueError):
        while True:
            earlier = run_folder.with_name((run_folder / CONTINUES_FILE).read_text())
            left = [*named_as_checkpoints(earlier / SUBFOLDER), *named_as_checkpoints(earlier / LAST_SUBFOLDER)]
            if run_order(earlier.name) >= run_order(run_folder.name) or not left:
                break
            checkpoints[:0] = left
            run_folder = earlier
    return checkpoints


def prune(
    written: Path,
    keep: int,
    stays: Callable[[int, int], bool] = lambda step, newest: False,
    milestones: set[Path] | None = None,
) -> None:
    """Delete all but the newest `keep` checkpoints of the training that has just `written` one, and unfinished ones.

    Later steps always stay: the writer may have been suspended, while the job has continued without it.

    Args:
        stays: given a checkpoint's step and the newest one, spares further ones, whose manifests aren't read.
        milestones: those that earlier calls have found by their manifests; this call adds to them.
    """
    if not has_manifest(written):  # it is being replaced, or was pruned by a later one
        return
    milestones = set() if milestones is None else milestones
    parent = written.parent
    newest = step_of(written)
    renames = storage.renames(parent)
    taken_over = _taken_over(parent.parent) if parent.name in (SUBFOLDER, LAST_SUBFOLDER) else []
    older = [path for path in [*taken_over, *named_as_checkpoints(parent)] if step_of(path) < newest]
    num_newer = 1
    for old in sorted(older, key=step_of)[::-1]:
        is_spared = num_newer < keep or old in milestones or stays(step_of(old), newest)
        if is_spared and num_newer > keep:  # an earlier call has seen whether it is complete
            continue
        if has_manifest(old):
            num_newer += 1
            if not is_spared and _is_superseded(old, written, milestones):
                remove(old)
        elif not renames and old.parent == parent:  # an interrupted upload
            remove(old)
    if renames:
        remove_unfinished(parent, before=newest)


def _is_superseded(older: Path, newer: Path, milestones: set[Path]) -> bool:
    """Return whether a checkpoint is known to be no milestone, and of the same run or training as a newer one."""
    try:
        manifest = read_manifest(older)
        if manifest.is_milestone:
            milestones.add(older)
            return False
        is_own = older.parent == newer.parent and manifest.run == run_of(newer)
        return is_own or read_manifest(newer).continues(manifest)
    except ConfigError:
        return False
