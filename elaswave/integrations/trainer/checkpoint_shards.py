"""Tells which of a Trainer's checkpoints are complete, and finds the folder in them with a model's shards."""

import json
import os
from collections.abc import Generator
from contextlib import contextmanager, suppress
from itertools import filterfalse
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint

from elaswave.base.log import log
from elaswave.errors import NotElastic
from elaswave.integrations.interface.updates import WRITING_MARK
from elaswave.state.checkpoint import folders, remote
from elaswave.state.checkpoint.manifests import MANIFEST_FILE

SHARDS_FOLDER = "pytorch_model_fsdp_elaswave"
"""The folder in a checkpoint that has the shards.

Its prefix makes the plain Trainer refuse the checkpoint; otherwise that would resume without the optimizer's state.
"""
FOREIGN_SHARDS = ("global_step*", "optimizer_0", "optimizer.bin")
UNFINISHED = ".step-*"  # see `folders.unfinished_path`


def shards_in(checkpoint: str | os.PathLike[str] | None) -> Path | None:
    return Path(checkpoint, SHARDS_FOLDER) if checkpoint and Path(checkpoint, SHARDS_FOLDER).is_dir() else None


def mark_as_being_written(checkpoint: Path) -> None:
    """Make a checkpoint count as unfinished, until `writing_own_files` has ended."""
    (checkpoint / WRITING_MARK).mkdir(parents=True, exist_ok=True)
    (checkpoint / TRAINER_STATE_NAME).unlink(missing_ok=True)


@contextmanager
def writing_own_files(checkpoint: Path, *, has_shards: bool) -> Generator[None]:
    """Mark a checkpoint as unfinished while the Trainer writes its own files in this context.

    The Trainer writes in place, perhaps over the files of another run. Its state is the last file.
    """
    mark_as_being_written(checkpoint)
    if not has_shards:
        folders.remove(checkpoint / SHARDS_FOLDER)
        remove_unfinished(checkpoint)
    yield
    with suppress(OSError):
        (checkpoint / WRITING_MARK).rmdir()


def mark_unfinished(checkpoint: Path, run: str) -> None:
    """Mark a checkpoint as unfinished until all its shards are complete, and remove another run's shards.

    Call this before the Trainer writes its own files.
    """
    mark = folders.unfinished_path(checkpoint, 0, "0") / "mark"  # a bucket keeps no empty folder
    if not mark.exists():
        remote.write_bytes(mark, b"")
    if folders.run_of(checkpoint / SHARDS_FOLDER) != run:  # these shards won't belong to the new files
        folders.remove(checkpoint / SHARDS_FOLDER)


def remove_interrupted(newest: Path, best: str | None) -> None:
    """Delete earlier checkpoints that never got their shards, as `save_total_limit` would count them."""
    for other in newest.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"):
        if 0 < _step_of(other) < _step_of(newest) and _lacks_shards(other) and other != Path(best or ""):
            folders.remove(other)


def remove_unfinished(checkpoint: Path) -> None:
    for attempt in checkpoint.glob(UNFINISHED):
        folders.remove(attempt)


def _is_unfinished(checkpoint: Path) -> bool:
    """Return whether a checkpoint's writing was cut short: it is empty, or lacks its shards or the Trainer's state."""
    is_empty = _step_of(checkpoint) > 0 and checkpoint.is_dir() and not any(checkpoint.iterdir())
    return is_empty or _lacks_shards(checkpoint) or ((checkpoint / WRITING_MARK).exists() and _lacks_state(checkpoint))


def _lacks_state(checkpoint: Path) -> bool:
    """Return whether a checkpoint's `trainer_state.json` is missing or truncated."""
    try:
        json.loads((checkpoint / TRAINER_STATE_NAME).read_bytes())
    except FileNotFoundError, ValueError:
        return True
    return False


def _lacks_shards(checkpoint: Path) -> bool:
    """Return whether the writing of a checkpoint's shards has begun, but was never completed."""
    return any(checkpoint.glob(UNFINISHED)) and not (checkpoint / SHARDS_FOLDER / MANIFEST_FILE).exists()


def _refuse_foreign_shards(checkpoint: Path) -> None:
    """Raise NotElastic if a checkpoint has its optimizer's state in a format of DeepSpeed or Accelerate.

    Without DeepSpeed or its own FSDP, the Trainer would skip those files, and begin with a new optimizer.
    """
    foreign = next((path for pattern in FOREIGN_SHARDS for path in checkpoint.glob(pattern)), None)
    if foreign is not None:
        reason = f"has the optimizer's state in {foreign.name}, a format of DeepSpeed or Accelerate"
        remedy = "resume it with ELASWAVE_OWN_PROCESSES=1, or load only its weights with from_pretrained"
        raise NotElastic("resume_from_checkpoint", str(checkpoint), reason, remedy)


def finished_checkpoint(wanted: Any, output_dir: str) -> Any:
    """Return `resume_from_checkpoint` as given, or the newest earlier checkpoint if that one is incomplete.

    Scripts choose the last one by its name, and a job that is restarted automatically must not fail at it for ever.
    """
    named = get_last_checkpoint(output_dir) if wanted is True and os.path.isdir(output_dir) else wanted
    if not isinstance(named, str | os.PathLike):
        return wanted
    path = Path(named)
    _refuse_foreign_shards(path)
    if not _is_unfinished(path):
        return wanted
    finished = filterfalse(_is_unfinished, path.parent.glob(f"{PREFIX_CHECKPOINT_DIR}-*"))
    earlier = max((other for other in finished if 0 < _step_of(other) < _step_of(path)), key=_step_of, default=None)
    instead = f"resuming from {earlier}" if earlier else "there is no earlier one, so the training begins with step 1"
    log.warning(f"{path} is incomplete, as a worker failed while it was written; {instead}")
    return earlier and str(earlier)


def _step_of(checkpoint: Path) -> int:
    """Return the step in a folder name such as `checkpoint-500`; 0 if it has none."""
    number = checkpoint.name.rpartition("-")[2]
    return int(number) if number.isdecimal() else 0
