"""The secret by which the processes of one job authenticate each other; never in arguments, logs or run folders.

The secret has at least 16 bytes. It comes from `ELASWAVE_SECRET`, the file `ELASWAVE_SECRET_FILE`, or
`~/.config/elaswave/secret`, which is created on first use. Without a usable `HOME`, a job on one machine generates a
secret, and passes it in its environment.
"""

import hashlib
import hmac
import os
import secrets
import stat
from pathlib import Path

from elaswave.base.files import write_file
from elaswave.errors import LaunchError

VARIABLE = "ELASWAVE_SECRET"
FILE_VARIABLE = "ELASWAVE_SECRET_FILE"
BYTES_MIN = 16
NO_FILE = "this user can't have a file with a secret"
"""The start of the one `secret_problem` that doesn't affect a job on a single machine."""
REMEDY = "run: chmod 600 {path} (a Secret of Kubernetes: defaultMode 0440, and fsGroup for the pod)"


class _NoUserFile(LaunchError):
    """The home folder is missing, read-only, or somebody else's."""

    def __init__(self, cause: str) -> None:
        super().__init__(f"{NO_FILE}: {cause}; set {VARIABLE} to a secret or {FILE_VARIABLE} to its file")


def job_secret(run_id: str) -> bytes:
    """Return the key of job `run_id`: 32 bytes, derived from the base secret with HMAC-SHA256.

    The base secret is `ELASWAVE_SECRET`, else the content of the file `ELASWAVE_SECRET_FILE`, else that of
    `~/.config/elaswave/secret`, which is created on first use.
    """
    return hmac.digest(_base_secret(), b"elaswave job " + run_id.encode(), hashlib.sha256)


def variables_on_one_machine() -> dict[str, str]:
    """Return the environment variables for a job that no other machine joins.

    They give the job a random secret if none is set and this user can't have a file with one; otherwise there are none.
    """
    if os.environ.get(VARIABLE) or os.environ.get(FILE_VARIABLE):
        return {}
    try:
        _provide_user_file()
    except _NoUserFile:
        return {VARIABLE: secrets.token_hex(32)}
    return {}


def secret_problem() -> str:
    """Return why this user has no usable secret; empty if there is one or it can be created. Creates no file."""
    try:
        if os.environ.get(VARIABLE) or os.environ.get(FILE_VARIABLE) or os.path.exists(user_file := _user_file()):
            _base_secret()
            return ""
    except LaunchError as error:
        return str(error)
    folder = next(filter(os.path.exists, user_file.parents), user_file.parent)
    return "" if os.access(folder, os.W_OK | os.X_OK) else f"{NO_FILE}: {folder} cannot be written"


def _user_file() -> Path:
    """Return the path of the secret in this user's home folder; raise if there is no home folder."""
    try:
        return Path.home() / ".config" / "elaswave" / "secret"
    except RuntimeError:
        raise _NoUserFile("HOME is not set, and the user has no home folder") from None


def _base_secret() -> bytes:
    """Return the secret from which each job's key is derived: from the environment, or from the user's file."""
    from_variable = os.environ.get(VARIABLE)
    if from_variable:
        return _long_enough(from_variable.encode(), VARIABLE)
    path = os.environ.get(FILE_VARIABLE)
    if path:
        return _read(Path(path), FILE_VARIABLE)
    return _read(_provide_user_file(), "the secret of this user")


def is_open_to_others(file_status: os.stat_result) -> bool:
    """Return whether a file's mode gives access to others than its owner. Root's files may be group-readable."""
    allowed = stat.S_IRGRP if file_status.st_uid == 0 else 0
    return bool(file_status.st_mode & (stat.S_IRWXG | stat.S_IRWXO) & ~allowed)


def _long_enough(value: bytes, source: str) -> bytes:
    """Return a secret without surrounding white space; raise LaunchError, which names its `source`, if it is short."""
    value = value.strip()
    if len(value) < BYTES_MIN:
        raise LaunchError(f"{source} has {len(value)} bytes; use at least {BYTES_MIN} random bytes")
    return value


def _read(path: Path, source: str) -> bytes:
    """Return the secret in a file; raise LaunchError if it is unreadable, too short, or open to other users.

    `source` names the secret's origin in the error.
    """
    try:
        with path.open("rb") as file:
            file_status = os.fstat(file.fileno())
            value = file.read(4096)
    except OSError as error:
        raise LaunchError(f"{source}: cannot read {path}: {error.strerror}") from error
    if is_open_to_others(file_status):
        raise LaunchError(f"{source}: other users can read {path}; {REMEDY.format(path=path)}")
    return _long_enough(value, f"{source} ({path})")


def _provide_user_file() -> Path:
    """Return the path of the user's secret file, creating it with a random secret if it is missing.

    Of several concurrent processes, one wins.
    """
    path = _user_file()
    try:
        if not os.path.exists(path):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_file(path, secrets.token_hex(32) + "\n", is_durable=True, overwrites=False, is_private=True)
        path.open("rb").close()
    except OSError as error:
        raise _NoUserFile(f"{path}: {error.strerror}") from error
    return path
