"""What an unedited script is told when it isn't elastic: its habit, its line, and a remedy that it can follow."""

import os
import re
import traceback

from elaswave.base.user_code import is_user_code
from elaswave.errors import ConfigError

OWN_API = re.compile(r"\b(?:job\.[a-z_]+|step\.[a-z_]+|ew\.join)\b|\bstep\[|for batch in step")
CLAUSE_END = re.compile(r"(?<=[.;:]) ")
HAS_PLACE = re.compile(r"\bat \S+:\d+")
GENERAL_REMEDY = "see docs/unedited.md"


def refusal_text(error: BaseException) -> str:
    """Return the message for an unedited script that isn't elastic, with the line of the script that causes it."""
    text = without_own_api(error) if isinstance(error, ConfigError) else str(error)
    place = place_in_script(error)
    return f"{place}: {text}" if place and not HAS_PLACE.search(text) else text


def without_own_api(error: ConfigError) -> str:
    """Return an error's text without advice about ElasWave's own API, which an unedited script can't follow.

    That is its wording for frameworks if it has one; otherwise it keeps its cause, and loses that advice.
    """
    if error.for_frameworks or not OWN_API.search(str(error)):
        return error.for_frameworks or str(error)
    cause = " ".join(clause for clause in CLAUSE_END.split(error.explanation) if not OWN_API.search(clause))
    subject = error.value if OWN_API.search(error.key) else f"{error.key} = {error.value!r}"
    return f"{subject}: {cause.rstrip('.;:') or 'is not elastic'}; {GENERAL_REMEDY}"


def place_in_script(error: BaseException) -> str:
    """Return the innermost line of the user's own code in an error's traceback, as `file:line`; empty if none."""
    places = [(frame.f_code.co_filename, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    return next((f"{os.path.basename(file)}:{line}" for file, line in reversed(places) if is_user_code(file)), "")
