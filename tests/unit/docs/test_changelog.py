"""The changelog has an entry for each release, with its date."""

import re
from datetime import date
from pathlib import Path

import elaswave

HEADINGS = re.findall(r"^## (.+)$", (Path(__file__).parents[3] / "CHANGELOG.md").read_text(), re.MULTILINE)
ENTRIES = [re.fullmatch(r"(\d+\.\d+\.\d+) \((.+)\)", heading).groups() for heading in HEADINGS]
RELEASED = ENTRIES[1:] if ENTRIES[0][1] == "not yet released" else ENTRIES


def test_this_release_has_a_dated_entry():
    assert elaswave.__version__ in dict(RELEASED)


def test_the_entries_are_dated_and_the_newest_is_first():
    dates = [date.fromisoformat(day) for _, day in RELEASED]
    assert dates == sorted(dates, reverse=True)
