"""Finds the sources of a checkpoint among those of the run that resumes it, and refuses what would repeat samples.

A source is known by its contents, so its files may move, and it may have any position in a blend.
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from elaswave.base.grouping import grouped
from elaswave.engines.pipeline.data.course import Course, plan_course
from elaswave.errors import ConfigError
from elaswave.launch.command import Command, may_differ
from elaswave.state.checkpoint.manifests import RESUME_SETTING, Place

CHOOSE_SOURCES = ("data.source ", "data.path ", "data.blend ", "data.switches ")
"""The beginnings of those texts about changed data that leave the samples of each source as they were."""


def resumed_course(course: Course, place: Place, checkpoint: Path, changed: Sequence[str], *, has_data: bool) -> Course:
    """Return the course from a checkpoint's place on; raise ConfigError if a source can't go on where it was.

    Args:
        changed: the settings that differ from the checkpoint's, from `check_manifest`.
        has_data: the data as a whole are those of the checkpoint.
    """
    parts = list(chain.from_iterable(course.tasks.values()))
    present = {part.identity for part in parts}
    stored = {source.identity for source in place.sources}
    by_name = grouped((part.name, part) for part in parts if part.identity not in stored)
    # A migrated place may lack the identities. It lists the parts of all tasks, and the settings tell what has changed.
    is_by_position = has_data and not any(stored)
    of_data = [text for text in changed if text.startswith("data.")]
    keeps_samples = bool(of_data) and all(text.startswith(CHOOSE_SOURCES) for text in of_data)
    sources = list(place.sources)
    for number, source in enumerate(sources):
        namesakes = by_name.get(source.name, [])
        candidates = [part for part in parts[number : number + 1] if is_by_position or part in namesakes] or namesakes
        if source.identity in present or not candidates:
            continue
        part = candidates[0]
        is_same = has_data or (keeps_samples and not source.identity)
        if part.setting and source.count and not (is_same or may_differ("contents", os.environ)):
            cause = "the settings that read it" if of_data and not keeps_samples else "its files"
            why = (
                f"has read {source.count:,} samples of {part.name} ({part.setting}), and {cause} have changed since, "
                "so samples would be lost and repeated. Undo that, or add new data as a source of its own. "
                "A later release may also read the same files differently. "
                f"To go on anyway: {Command.of_this_job().allowing('contents')}"
            )
            raise ConfigError(RESUME_SETTING, str(checkpoint), why)
        sources[number] = replace(source, identity=part.identity)
    targets = place.targets_per_sample or course.origin.targets_per_sample
    resumed = plan_course(
        course.config, course.tasks, replace(place, sources=tuple(sources), targets_per_sample=targets)
    )
    for before, after in zip(sources, resumed.phases[-1].place.sources, strict=False):
        if before.seed != after.seed and before.count % after.size:
            why = f"would shuffle {after.name} anew within an epoch, and so repeat samples; resume with {before.seed}"
            raise ConfigError("training.seed", after.seed, why)
    return resumed


def describe_sources(course: Course) -> str:
    """Say where each source is at the start of a course, and which ones its first steps don't read."""
    phase = course.phases[0]
    read = {reader.number for reader in phase.readers}
    return "; ".join(
        f"{source.name} {'goes on after' if number in read else 'rests after'} {source.count:,} samples"
        if source.count
        else f"{source.name} begins"
        for number, source in enumerate(phase.place.sources)
        if source.count or number in read
    )
