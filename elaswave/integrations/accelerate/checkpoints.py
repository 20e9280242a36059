"""The folders that `save_state` writes. A killed writer leaves no partial checkpoint, and has deleted none.

The main process doesn't wait for the other ranks' save hooks, as a script may save there alone. So their files may
arrive after the rest.
"""

import json
import re
import shutil
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from accelerate.utils import RNG_STATE_NAME, ProjectConfiguration

from elaswave.base.files import move_file, write_file
from elaswave.errors import ConfigError
from elaswave.integrations.interface import updates
from elaswave.run.run_folder import current_run_folder
from elaswave.script.assigned import assigned
from elaswave.state.checkpoint import folders

NUMBERED = re.compile(r"checkpoint_(\d+)")
POSITION_FILE = "elaswave.json"  # the position of the training, beside the states that Accelerate saves
POSITION_FORMAT = 1


class SaveCount:
    """Corrects the next checkpoint's number in a replacement, which copies it from survivors that may be ahead.

    Attributes:
        of_rank: the count of this rank's own saves, which the job keeps per rank, apart from the script's variables.
    """

    def __init__(self) -> None:
        self.of_rank = SimpleNamespace(saves=0)

    def rewind(self, project: ProjectConfiguration, saves: int, next_number: int) -> None:
        """Lower `project.iteration` by the saves that this rank has yet to repeat, unless the script has set it."""
        if project.iteration == next_number:
            project.iteration -= saves - self.of_rank.saves


def numbered_parent(project: ProjectConfiguration) -> Path:
    return Path(project.project_dir, "checkpoints")


def final_folder(project: ProjectConfiguration, output_dir: str | None) -> Path:
    """Return the folder of the next checkpoint, as Accelerate chooses it."""
    if not project.automatic_checkpoint_naming:
        if output_dir is None:
            raise ValueError("save_state needs an output_dir, or a project with automatic_checkpoint_naming")
        return Path(output_dir)
    return numbered_parent(project) / f"checkpoint_{project.iteration}"


@contextmanager
def writing(
    project: ProjectConfiguration, final: Path, *, has_hooks: bool = False, is_repeated: bool = False
) -> Generator[Path]:
    """Yield a staging folder for Accelerate to write to, and then publish it as the checkpoint `final`.

    Checkpoints beyond `total_limit` are deleted only after that; Accelerate would delete them before it writes.
    If the script `has_hooks`, other ranks may have added their files already. A save that `is_repeated` by a
    replacement may be complete.
    """
    is_numbered = project.automatic_checkpoint_naming
    is_begun = is_repeated or updates.is_unfinished(final) or (has_hooks and not any(final.glob(f"{RNG_STATE_NAME}_*")))
    surplus = _beyond_total_limit(project, but_for=final if is_begun else None) if is_numbered else []
    if is_numbered and not is_begun and final.exists() and final not in surplus:
        raise ValueError(f"{final} already exists; set the project's iteration to the number of the next checkpoint")
    with assigned(project, automatic_checkpoint_naming=False):  # so that Accelerate writes to the given folder
        if final.exists():
            writing_folder = updates.updating(final)
        else:
            writing_folder = updates.creating(final, _staging_parents(final, is_numbered=is_numbered))
        with writing_folder as folder:
            yield folder
    for older in surplus:
        if older != final:
            shutil.rmtree(older, ignore_errors=True)


@contextmanager
def scratch_folder(final: Path) -> Generator[Path]:
    """Yield an empty folder with the name of the checkpoint `final`, and delete it afterwards."""
    with tempfile.TemporaryDirectory(prefix=".hooks-", dir=current_run_folder(), ignore_cleanup_errors=True) as parent:
        folder = Path(parent, final.resolve().name)
        folder.mkdir(exist_ok=True)
        yield folder


def add_files(source: Path, final: Path) -> None:
    """Copy the files of a folder into a checkpoint, each as a whole. Several ranks may do so at once."""
    for file in filter(Path.is_file, source.rglob("*")):
        target = final / file.relative_to(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        unfinished = target.with_name(f".{target.name}-{folders.unique_name()}")
        shutil.copyfile(file, unfinished)
        move_file(unfinished, target)


def write_position(folder: Path, state: dict[str, Any]) -> None:
    write_file(folder / POSITION_FILE, json.dumps({"format": POSITION_FORMAT, **state}))


def read_position(folder: Path) -> dict[str, Any]:
    """Read the position of the training from a checkpoint's folder; raise ConfigError for an unknown format."""
    state = json.loads((folder / POSITION_FILE).read_text())
    if (number := state.get("format", POSITION_FORMAT)) != POSITION_FORMAT:
        why = f"{POSITION_FILE} has format {number}; a newer release of elaswave reads it"
        raise ConfigError("a checkpoint", str(folder), why)
    return state


def _staging_parents(final: Path, *, is_numbered: bool) -> list[Path]:
    """Return the folders in which a checkpoint may be staged, the best first.

    The folder of checkpoints comes last: a starting script, or Accelerate, takes each entry there for a checkpoint.
    """
    parents = [current_run_folder(), final.parent.parent if is_numbered else None, final.parent]
    return [parent for parent in parents if parent is not None]


def _beyond_total_limit(project: ProjectConfiguration, but_for: Path | None) -> list[Path]:
    """Return the oldest checkpoints that `total_limit` removes to make room for one more, not counting `but_for`."""
    if project.total_limit is None:
        return []
    paths = {*numbered_parent(project).glob("*")} - {but_for}
    by_number = sorted((int(match[1]), path) for path in paths if (match := NUMBERED.fullmatch(path.name)))
    return [path for _, path in by_number[: max(0, len(by_number) + 1 - project.total_limit)]]
