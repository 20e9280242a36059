"""Finds the sources of a checkpoint among those of the run that resumes it, and refuses what would repeat samples.

A source is known by its contents, so its files may move, and it may have any slot in a blend.
"""

import hashlib
import os
from collections.abc import Sequence
from dataclasses import replace
from itertools import chain
from pathlib import Path

from elaswave.base.formatting import counted
from elaswave.base.grouping import grouped
from elaswave.config import settings_in
from elaswave.engines.pipeline.data.contents import changed_files
from elaswave.engines.pipeline.data.listing import SOURCES_SHOWN
from elaswave.engines.pipeline.data.narrowed_order import epochs_of
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule, schedule_samples
from elaswave.errors import ConfigError
from elaswave.launch.command import Command, may_differ
from elaswave.state.checkpoint.manifests import (
    REPORTED,
    RESUME_SETTING,
    DataPosition,
    FileLayout,
    Manifest,
    SourcePosition,
    changes_in,
)
lazy from elaswave.engines.pipeline.data.narrowing import narrowed_sources, obstacle

CHOOSE_SOURCES = ("data.source ", "data.path ", "data.files ", "data.exclude ", "data.blend ", "data.switches ")
"""The beginnings of those texts about changed data that leave the samples of each source as they were."""
EMPTY_PROBE = hashlib.sha256(b"0 ").hexdigest()[:16]  # of a file without samples, which any source may have


def resumed_schedule(
    sample_schedule: SampleSchedule, position: DataPosition, checkpoint: Path, changed: Sequence[str], *, has_data: bool
) -> SampleSchedule:
    """Return the schedule from a checkpoint's position on; raise ConfigError if a source can't go on from there.

    Args:
        changed: the settings that differ from the checkpoint's, from `check_manifest`.
        has_data: the data as a whole are those of the checkpoint.
    """
    parts = [part for part in chain.from_iterable(sample_schedule.tasks.values()) if part.size]
    present = {part.identity: part for part in parts}
    stored = {source.identity for source in position.sources}
    by_name = grouped((part.name, part) for part in parts if part.identity not in stored)
    # A migrated position may lack the identities. It lists the parts of all tasks; the settings tell the changes.
    is_by_position = has_data and not any(stored)
    of_data = [text for text in changed if text.startswith("data.")]
    keeps_samples = bool(of_data) and all(text.startswith(CHOOSE_SOURCES) for text in of_data)
    sources = list(position.sources)
    may_repeat = may_differ("contents", os.environ)
    narrowed = narrowed_sources(sources, parts) if any(part.exclude for part in parts) else {}
    for number, source in enumerate(sources):
        if number in narrowed and not (may_repeat and obstacle(source, *narrowed[number])):
            continue  # the schedule narrows it when that part is due
        namesakes = by_name.get(source.name, [])
        candidates = [part for part in parts[number : number + 1] if is_by_position or part in namesakes] or namesakes
        if (part := present.get(source.identity) or next(iter(candidates), None)) is None:
            continue
        files = changed_files(source.files, part.files)
        if source.identity in present:
            is_same = not (files and part.is_probed)
        else:
            is_same = has_data or (keeps_samples and not source.identity)
        if part.setting and source.count and not (is_same or may_repeat):
            cause = "the settings that read it" if of_data and not keeps_samples and not files else "its files"
            why = (
                f"has read {source.count:,} samples of {part.name} ({part.setting}), and {cause} have changed since"
                f"{f' ({files})' if files else ''}, so samples would be lost and repeated. "
                "Undo that, leave files out by data.exclude, or add new data as a source of its own. "
                f"{'' if files else 'A later release may also read the same files differently. '}"
                f"To go on anyway: {Command.of_this_job().allowing('contents')}"
            )
            raise ConfigError(RESUME_SETTING, str(checkpoint), why)
        narrowing = source.narrowing if source.identity == part.identity else None
        sources[number] = replace(source, identity=part.identity, files=part.files, narrowing=narrowing)
    targets = position.targets_per_sample or sample_schedule.origin.targets_per_sample
    if any(text.startswith("training.seed ") for text in changed):  # it replaces the script's
        position = replace(position, seed=None)
    resumed = schedule_samples(
        sample_schedule.config,
        sample_schedule.tasks,
        replace(position, sources=tuple(sources), targets_per_sample=targets),
    )
    for before, after in zip(sources, resumed.phases[-1].position.sources, strict=False):
        if before.seed != after.seed and epochs_of(replace(before, size=before.size or after.size)) % 1:
            why = f"would shuffle {after.name} anew within an epoch, and so repeat samples; resume with {before.seed}"
            raise ConfigError("training.seed", after.seed, why)
    # A plan that the checkpoint had, too, may share files on purpose.
    if any(text.startswith(CHOOSE_SOURCES) for text in changed) and not may_repeat:
        _refuse_shared_files(resumed, len(sources), checkpoint)
    # Newcomers are sent the origin, and have the files of the sources that are read from there on.
    read = {reader.number for reader in resumed.phases[0].readers}
    for number in read & {*range(len(sources))}:
        begun = resumed.phases[0].position.sources[number]
        sources[number] = replace(begun if begun.narrowing else sources[number], files=(), layout=FileLayout())
    return replace(resumed, origin=replace(resumed.origin, sources=tuple(sources)))


def first_schedule(schedule: SampleSchedule, identity: str, manifest: Manifest, checkpoint: Path) -> SampleSchedule:
    """Return the schedule of a stage that begins from a checkpoint; `identity` is that of the stage's data.

    If `checkpoint.init_keeps` has the data, each source goes on where it was.
    """
    config = schedule.config
    keeps = [*config.checkpoint.init_keeps]
    if "data" not in keeps:
        return schedule
    begun = {name for source in manifest.place.sources if source.count for name in (source.name, source.identity)}
    continued = [part.name for parts in schedule.tasks.values() for part in parts if {part.name, part.identity} & begun]
    if continued and (length := manifest.setting("model", "sequence_length")) != config.model.sequence_length:
        why = f"{continued[0]} was read in samples of {length}, and can't go on with another length; leave 'data' out"
        raise ConfigError("checkpoint.init_keeps", keeps, f"{why}, or give this stage other sources")
    position = replace(schedule.origin, sources=manifest.place.sources, seed=manifest.place.seed)
    changed = changes_in(settings_in(manifest.config), config.model_dump(mode="json"), REPORTED)
    return resumed_schedule(schedule, position, checkpoint, changed, has_data=manifest.has_corpus(identity, config))


def _refuse_shared_files(resumed: SampleSchedule, num_stored: int, checkpoint: Path) -> None:
    """Raise ConfigError if a new source has a file of a stored one that is within an epoch."""
    owners: dict[str, SourcePosition] = {
        probe: source
        for source in resumed.phases[0].position.sources[:num_stored]
        if epochs_of(source) % 1
        for _, probe, _ in source.files[: len(source.files) - source.layout.num_masks]
    }
    for new in resumed.phases[-1].position.sources[num_stored:]:
        for name, probe, _ in new.files:
            # A blend may list the same data twice.
            if (old := owners.get(probe)) and old.identity != new.identity.rstrip("+") and probe != EMPTY_PROBE:
                why = (
                    f"has read {old.count:,} samples of {old.name}, and {new.name} would begin anew with its file "
                    f"{name}, so samples would repeat. Keep {old.name}, leave files out by data.exclude, and add new "
                    f"ones as a source of their own. To go on anyway: {Command.of_this_job().allowing('contents')}"
                )
                raise ConfigError(RESUME_SETTING, str(checkpoint), why)


def describe_sources(sample_schedule: SampleSchedule) -> str:
    """Say where each source is at the start of a sample schedule, and which ones its first steps don't read."""
    phase = sample_schedule.phases[0]
    read = {reader.number for reader in phase.readers}
    texts = [
        f"{source.name} {'goes on after' if number in read else 'rests after'} {source.count:,} samples"
        if source.count
        else f"{source.name} begins"
        for number, source in enumerate(phase.position.sources)
        if source.count or number in read
    ]
    more = len(texts) - SOURCES_SHOWN
    return "; ".join(texts[:SOURCES_SHOWN]) + f"; and {counted(more, 'more source')}" * (more > 0)
