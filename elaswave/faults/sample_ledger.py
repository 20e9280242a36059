"""Audits that each source is read on without a gap or a repeat: within a run, and in all runs that it goes on from.

It follows the ballots, in which workers list what they have trained, and has one run in memory at a time.
"""

import math
from collections.abc import Iterator
from pathlib import Path

from elaswave.faults.run_record import Event, RunRecord, read_record
from elaswave.run.events import Kind


def audit_samples(record: RunRecord) -> tuple[int, list[str]]:
    """Return the number of earlier runs whose folders were there to be audited, and the violations in all."""
    if not record.all(Kind.PLACE):  # a script's own loop, or an earlier release
        return 0, []
    start = _start_of(record)
    violations = list(_read_on(record, [count for *_, count in start["sources"]], math.inf))
    num_earlier = 0
    while (earlier := _resumed_run(record.folder, start)) is not None:
        record, later_start, start = earlier, start, _start_of(earlier)
        counts = [count for *_, count in start["sources"]]
        texts = [*_read_on(record, counts, later_start["step"]), *_handed_over(start, counts, later_start)]
        violations += [f"run {record.folder.name}, {text}" for text in texts]
        num_earlier += 1
    return num_earlier, violations


def _start_of(record: RunRecord) -> Event:
    """Return a run's first `place` event, with the sources that later ones have added when their data came."""
    places = record.all(Kind.PLACE)
    first, longest = places[0], max(places, key=lambda place: len(place["sources"]))["sources"]
    added = [[*source[:-1], 0] for source in longest[len(first["sources"]) :]]
    return {**first, "sources": [*first["sources"], *added]}


def _resumed_run(folder: Path, start: Event) -> RunRecord | None:
    """Read the run that a `place` event goes on from, if it lies around its checkpoint or beside this run's folder."""
    for candidate in (*Path(start["checkpoint"]).parents, folder.resolve().parent / start["run"]):
        if candidate.name == start["run"] != "" and any(candidate.glob("events/*.jsonl")):
            record = read_record(candidate)
            return record if any(place["step"] < start["step"] for place in record.all(Kind.PLACE)[:1]) else None
    return None


def _read_on(record: RunRecord, counts: list[int], last_step: float) -> Iterator[str]:
    """Advance the `counts` of a run's sources by its steps up to `last_step`, and yield each gap and repeat."""
    sources = _start_of(record)["sources"]
    for step in record.all_commits:
        if step > last_step:
            return
        ballots = record.counted_ballots(step, max(commit["voted"] for commit in record.all_commits[step]))
        for number, start, stop in sorted(span for ballot in ballots for span in ballot.get("samples", ())):
            if number >= len(counts):
                yield f"step {step}: source {number} is none of the run's"
                continue
            if start != counts[number]:
                yield f"step {step}: {_difference(sources[number][0], counts[number], start)}"
            counts[number] = stop


def _handed_over(start: Event, counts: list[int], later_start: Event) -> Iterator[str]:
    """Yield the sources that a later run doesn't read on from the `counts` at which the run of `start` was."""
    reached = {
        identity: (order, count) for (_, identity, _, order, _), count in zip(start["sources"], counts, strict=True)
    }
    later = {source[1]: source for source in later_start["sources"] if source[1] and source[1] in reached}
    for name, identity, size, later_order, later_count in later.values():
        order, count = reached[identity]
        if later_count != count:
            yield f"resumed after step {later_start['step']}: {_difference(name, count, later_count)}"
        elif later_order != order and count % max(size, 1):
            yield f"resumed after step {later_start['step']}: {name} is shuffled anew within an epoch"


def _difference(name: str, count: int, start: int) -> str:
    fate = "lost" if start > count else "trained twice"
    return f"{name} goes on after {start} samples instead of {count}, so {abs(start - count)} are {fate}"
