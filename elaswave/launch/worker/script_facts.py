"""What a worker knows of its script: the agent's findings, and the copy of its text from the job's start."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

FACTS_VARIABLE = "ELASWAVE_SCRIPT_FACTS"  # for workers: `ScriptFacts` as JSON


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptFacts:
    """What an agent tells its workers about their script."""

    program: str  # its absolute path, or the name of a module
    copy_path: str  # of its text; empty for a module
    modules_path: str  # of the texts of the user's modules
    board_path: str
    is_config: bool
    needs_sandbox: bool  # it runs code of the user's
    uses_elaswave: bool
    uses_framework: bool
    creates_group: bool


def original_of(path: str, environ: Mapping[str, str]) -> Path:
    """Return the path of the text that a script had when the job began; the script's own path if it has no copy."""
    facts = facts_about(path, environ)
    return Path(path if facts is None else facts.copy_path)


def facts_about(program: str, environ: Mapping[str, str]) -> ScriptFacts | None:
    """Return what the agent has told about this program.

    That is None without an agent, and for any other program, such as one that the script has started.
    """
    if FACTS_VARIABLE not in environ:
        return None
    facts = ScriptFacts(**json.loads(environ[FACTS_VARIABLE]))
    return facts if facts.program == program else None
