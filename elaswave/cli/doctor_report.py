"""The report of `elaswave doctor`, which a user can attach to a bug report: it has no secrets."""

import json
import os
import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from torch.utils._pytree import tree_map_only

from elaswave.base.files import write_result
from elaswave.base.redaction import CREDENTIALS, secrets_of
from elaswave.base.releases import all_tested, installed
from elaswave.base.version import VERSION
from elaswave.cli.watched_job import JobRun

REPORT_FILE = "report.json"
ERROR_LINES = 60  # of a run that has failed
SECRET_LENGTH_MIN = 6  # no program reads this report, so it also loses values that may be common
ERROR_START = re.compile(r"Traceback \(most|Native stack of|Fatal Python error")


def write_report(
    path: Path, entries: Mapping[str, Any], words: Sequence[str], environment: Mapping[str, str]
) -> dict[str, Any]:
    """Write and return a report with these entries and the releases, without the secrets of a command."""
    packages = sorted(all_tested())
    releases = {"elaswave": VERSION, **{package: installed(package) for package in packages}}
    cleaned = partial(without_secrets, words=words, environment=environment)
    report = tree_map_only(str, cleaned, {**entries, "releases": releases})
    write_result(path, json.dumps(report, indent=1) + "\n")
    return report


def lines_to_report(run: JobRun) -> list[str]:
    """Return the lines of a run's output that go into the report: elaswave's own, and those around an error.

    The rest of what the script prints may be private.
    """
    lines = run.output.splitlines()
    start = next((number for number, line in enumerate(lines) if ERROR_START.search(line)), len(lines))
    error_line_numbers = {*range(start, start + ERROR_LINES)}
    if run.problem:
        error_line_numbers.update(range(len(lines) - ERROR_LINES, len(lines)))
    return [line for number, line in enumerate(lines) if "elaswave: " in line or number in error_line_numbers]


def without_secrets(text: str, words: Sequence[str], environment: Mapping[str, str]) -> str:
    """Mask the values of secret arguments and variables, credentials, and the user's home folder in a text."""
    for value in sorted(secrets_of(words, environment).values(), key=len, reverse=True):
        if len(value) >= SECRET_LENGTH_MIN:
            text = text.replace(value, "SECRET")
    text = CREDENTIALS.sub("SECRET", text)
    home = os.path.expanduser("~").rstrip("/")  # containers give an unknown user the root folder, or none
    return text.replace(f"{home}/", "~/") if home else text
