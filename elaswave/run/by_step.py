"""Sorts a run's events by their steps in a temporary file, so that a run of any length takes the same memory."""

import marshal
import os
import sqlite3
import weakref
from collections.abc import Iterator, Mapping
from operator import itemgetter

from elaswave.errors import ConfigError
from elaswave.run.event_reading import RawEvent


class EventsByStep(Mapping[int, list[RawEvent]]):
    """The events of each step, in the order in which they were added; steps are in ascending order."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # a private file, of which SQLite keeps 2 MB in memory
        weakref.finalize(self, self._database.close)
        self._database.executescript("CREATE TABLE events (step, event); CREATE INDEX steps ON events (step)")

    def add(self, step: int, event: RawEvent) -> None:
        try:
            self._database.execute("INSERT INTO events VALUES (?, ?)", (step, marshal.dumps(dict(event))))
        except sqlite3.OperationalError as error:
            why = f"the run's events cannot be sorted there ({error}); name a folder with as much room as they take"
            raise ConfigError("TMPDIR", os.environ.get("TMPDIR", ""), why) from error

    def __getitem__(self, step: int) -> list[RawEvent]:
        rows = self._database.execute("SELECT event FROM events WHERE step = ? ORDER BY rowid", (step,))
        if events := [marshal.loads(event) for (event,) in rows]:
            return events
        raise KeyError(step)

    def __iter__(self) -> Iterator[int]:
        return map(itemgetter(0), self._database.execute("SELECT DISTINCT step FROM events ORDER BY step"))

    def __len__(self) -> int:
        return self._database.execute("SELECT COUNT(DISTINCT step) FROM events").fetchone()[0]
