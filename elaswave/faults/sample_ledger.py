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
    narrowed = max((place.get("narrowed") or () for place in places), key=len)
    added = [[*source[:-1], 0] for source in longest[len(first["sources"]) :]]
    return {**first, "sources": [*first["sources"], *added], "narrowed": narrowed}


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
    narrowed = {later_start["sources"][number][0] for number, *_ in later_start["narrowed"]}
    pairs = [(source, reached[identity]) for identity, source in later.items()]
    # A source that loses files gets another digest, but keeps its index.
    for number in sorted({number for number, *_ in (*start["narrowed"], *later_start["narrowed"])}):
        if number < min(len(counts), len(later_start["sources"])):
            if (source := later_start["sources"][number])[1] not in later:
                pairs.append((source, (start["sources"][number][3], counts[number])))
            yield from _epoch_violations(start, number, counts[number], later_start)
    for (name, _, size, later_order, later_count), (order, count) in pairs:
        if later_count != count:
            yield f"resumed after step {later_start['step']}: {_difference(name, count, later_count)}"
        elif later_order != order and count % max(size, 1) and name not in narrowed:
            yield f"resumed after step {later_start['step']}: {name} is shuffled anew within an epoch"


def _epoch_violations(start: Event, number: int, count: int, later_start: Event) -> Iterator[str]:
    """Yield how a later run fails to finish a source's epoch, which may only shrink, and only by losing files."""
    step = later_start["step"]
    name, _, _, later_order, _ = later_start["sources"][number]
    identity, unread = _epoch_at(start, number, step, count)
    later_identity, later_unread = _epoch_at(later_start, number, step + 1, count)
    if later_unread > unread or (later_unread < unread and later_identity == identity):
        fate = "trained twice" if later_unread > unread else "lost"
        left = f"has {later_unread} samples left in its epoch instead of {unread}"
        yield f"resumed after step {step}: {name} {left}, so {abs(later_unread - unread)} are {fate}"
    if unread and later_order != start["sources"][number][3]:
        yield f"resumed after step {step}: {name} is shuffled anew within an epoch"


def _epoch_at(start: Event, number: int, step: int, count: int) -> tuple[str, int]:
    """Return the digest that a source has in a step of a run, and what is left of its epoch after `count` samples."""
    _, identity, size, *_ = start["sources"][number]
    states = [state for index, first_step, *state in start["narrowed"] if index == number and first_step <= step]
    identity, size, end = states[-1] if states else (identity, size, 0)
    return identity, end - count if count < end else (end - count) % max(size, 1)


def _difference(name: str, count: int, start: int) -> str:
    fate = "lost" if start > count else "trained twice"
    return f"{name} goes on after {start} samples instead of {count}, so {abs(start - count)} are {fate}"
