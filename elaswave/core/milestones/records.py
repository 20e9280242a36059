"""The record of a milestone's command: a small file in a hidden folder beside the checkpoints."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from elaswave.base.files import write_file
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders, remote
from elaswave.state.checkpoint.manifests import read_manifest

RECORDS_FOLDER = ".milestones"


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """Which process runs a command, and what has become of it.

    Attributes:
        run, node_id: of the worker that has started the runner.
        namespace, pid, ticks: identify the runner; see `base.processes`.
        log: the file with the command's output; empty in a job without a run folder.
        problem: why the command has failed; empty if it has succeeded, and None until it has ended.
        is_reported: the user was told how it has ended.
    """

    run: str
    node_id: str
    namespace: str
    pid: int
    ticks: int
    log: str
    problem: str | None = None
    is_reported: bool = False


def record_file(checkpoint: Path, command: str | None = None) -> Path | None:
    """Return where the record of a checkpoint belongs; None unless it was saved as a milestone with a command.

    A step that is saved anew, as after a rollback, gets another record. With `command`, it must have had that one.
    """
    mark = checkpoint / folders.MILESTONE_FILE
    if folders.has_manifest(checkpoint):
        try:
            manifest = read_manifest(checkpoint)
        except ConfigError as error:
            raise OSError(f"{checkpoint.name}: {error.explanation}") from error
        saved_with = manifest.setting("checkpoint", "on_milestone")
        if not (manifest.is_milestone and saved_with) or command not in (None, saved_with):
            return None
        version = f"{manifest.run}-{manifest.digest}"
    elif command is None and mark.is_file():
        version = str(int(mark.stat().st_mtime))
    else:
        return None
    return checkpoint.parent / RECORDS_FOLDER / f"step-{folders.step_of(checkpoint):08d}-{version}.json"


def read_record(file: Path) -> Record | None:
    """Return the record in a file; None if there is none, or if it is damaged."""
    with remote.accessing(file):
        try:
            return Record(**json.loads(file.read_bytes()))
        except FileNotFoundError, ValueError, TypeError:
            return None


def write_record(file: Path, record: Record) -> None:
    content = json.dumps(asdict(record)).encode()
    if folders.is_remote(file):
        remote.write_bytes(file, content)
    else:
        file.parent.mkdir(exist_ok=True)
        write_file(file, content, is_durable=True)
