"""The list of known differences, which may only shrink, and the manual's table of the intended ones."""

import json
import re
import tomllib
from pathlib import Path

PATH = Path(__file__).with_name("known.toml")
MAY_HIDE = re.compile(r"doesn't wait$")
"""On a busy machine a call may seem to wait although it doesn't, so such a group need not show in every run."""


def _sections(text):
    listed = tomllib.loads(text)
    return [*listed.pop("intended"), *listed.pop("told", ()), *listed.values()]


def _observers_in(entry):
    """Return the number of places by observer, or None where the entry names none."""
    words = (word.partition(":") for word in entry.split())
    return {observer: int(places) if places else None for observer, _, places in words}


def listed(text, observer, part):
    """Return the groups that are known for an observer, each with the most places at which it may occur."""
    entries = [entry for section in _sections(text) for entry in section.get(part, {}).items()]
    return {group: _observers_in(entry)[observer] for group, entry in entries if observer in _observers_in(entry)}


def lines_for(text, observer, part):
    """Return words of each line by which a job has to tell an observer of its differences."""
    told = tomllib.loads(text).get("told", ())
    return [kind["line"] for kind in told if observer in _observers_in(" ".join(kind.get(part, {}).values()))]


def unknown(found, allowed):
    """Return the groups that are not allowed, or occur at more places. `found` has the number of places by group."""
    return [group for group, places in found.items() if group not in allowed or places > (allowed[group] or places)]


def mended(found, known):
    """Return the known groups that have gone or shrunk, with the number of places that are left."""
    left = {group: found.get(group, 0) for group in known if not MAY_HIDE.search(group)}
    return {group: places for group, places in left.items() if places < (known[group] or 1)}


def without(text, observer, part, left):
    """Return the list after `mended` has found these groups. Nothing is ever added here."""
    lines, is_of_part = [], False
    for line in text.splitlines():
        if line.startswith("["):
            is_of_part = line.endswith(f".{part}]")
        group, entry = next(iter(tomllib.loads(line).items())) if is_of_part and line.startswith('"') else ("", "")
        if group not in left or observer not in _observers_in(entry):
            lines.append(line)
            continue
        observers = _observers_in(entry) | {observer: left[group]}
        if words := [f"{name}:{places}" if places else name for name, places in observers.items() if places != 0]:
            lines.append(f"{json.dumps(group)} = {json.dumps(' '.join(words))}")
    return "\n".join(lines) + "\n"


def table():
    rows = [f"| {kind['what']} | {kind['why']} |" for kind in tomllib.loads(PATH.read_text())["intended"]]
    return "\n".join(["| what differs | why |", "|---|---|", *rows]) + "\n"
