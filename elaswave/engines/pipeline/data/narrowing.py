"""Lets a begun source go on without the files that `exclude` names, which need not exist any more.

The data position has each file's length, and so tells where the samples of the begun epoch lie in the other files.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from itertools import compress, groupby
from os.path import basename

from elaswave.base.grouping import grouped
from elaswave.config.file_lists import is_excluded
from elaswave.config.ramp import divided_up
from elaswave.engines.pipeline.data.contents import changed_files
from elaswave.engines.pipeline.data.narrowed_order import NarrowedOrder, epochs_of, kept_before
from elaswave.engines.pipeline.data.part import Part
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import FileDigests, Narrowing, SampleRange, SourcePosition


def narrowed_sources(sources: Sequence[SourcePosition], parts: Sequence[Part]) -> dict[int, tuple[Part, list[bool]]]:
    """Return, by the number of each begun source that a part narrows, that part and which files it keeps."""
    known = {source.identity for source in sources}
    if not (new := [part for part in parts if part.exclude and part.files and part.identity not in known]):
        return {}
    present = {part.identity for part in parts}
    owners = grouped(
        (probe, number)
        for number, source in enumerate(sources)
        if source.count and source.identity not in present
        for _, probe, _ in source.files
    )
    found = dict[int, tuple[Part, list[bool]]]()
    for part in new:
        for number in owners.get(part.files[0][1], ()):
            if number not in found and (kept := _kept_files(sources[number], part)):
                found[number] = part, kept
                break
    return found


def _kept_files(source: SourcePosition, part: Part) -> list[bool]:
    """Return for each file of a source whether a part has it; nothing unless `exclude` is all that they differ by."""
    files = _without_masks(source.files, source.layout.num_masks)
    present = _without_masks(part.files, part.layout.num_masks)
    if not _probes(part.files) <= _probes(source.files):
        return []
    # Files may have moved since the checkpoint, whose paths the entries then match only by their last parts.
    for exclude in (part.exclude, [*map(basename, part.exclude)]):
        kept = [not is_excluded(name, exclude) for name, _, _ in files]
        if len(files) > len(present) == sum(kept) and not changed_files([*compress(files, kept)], present):
            return kept
    return []


def _probes(files: Sequence[FileDigests]) -> set[str]:
    return {probe for _, probe, _ in files}


def _without_masks(files: Sequence[FileDigests], num_masks: int) -> Sequence[FileDigests]:
    return files[: len(files) - num_masks]


def obstacle(source: SourcePosition, part: Part, kept: Sequence[bool]) -> str:
    """Say why the samples of a source can't be found in the files that a part keeps; empty if they can."""
    before, after = source.layout, part.layout
    if epochs_of(source).is_integer():
        return ""
    if not after.lengths:
        return "its rows are packed or partly held out, which mixes its files; exclude them where an epoch ends"
    if not before.lengths:
        return "the checkpoint lacks the lengths of its files; train one step without exclude, and resume from there"
    if before.sample_length != after.sample_length or tuple(compress(before.lengths, kept)) != after.lengths:
        return "the settings that read it have changed, too; undo that"
    return ""


def narrow(sources: Sequence[SourcePosition], parts: Sequence[Part]) -> list[SourcePosition]:
    """Return the sources, of which those that parts narrow have become these parts, or raise ConfigError."""
    result = list(sources)
    for number, (part, kept) in narrowed_sources(sources, parts).items():
        source = sources[number]
        if why := obstacle(source, part, kept):
            why = f"without the files of exclude, samples would repeat within the epoch, as {why}"
            raise ConfigError(part.setting, part.name, why)
        narrowing = _narrowing(source, part, kept)
        result[number] = replace(
            source, identity=part.identity, size=part.size, files=part.files, layout=part.layout, narrowing=narrowing
        )
    _refuse_widening(result, parts)
    return result


def _refuse_widening(sources: Collection[SourcePosition], parts: Sequence[Part]) -> None:
    """Raise ConfigError if a later task has a narrowed source with its excluded files, and so would begin it anew."""
    known = {source.identity for source in sources}
    narrowed = {source.name: source for source in sources if source.narrowing and source.files}
    for part in parts:
        source = narrowed.get(part.name)
        if source and part.identity.rstrip("+") not in known and _probes(source.files) < _probes(part.files):
            why = "has files that an earlier exclude has left out, so samples would repeat; name them in data.exclude"
            raise ConfigError(part.setting, part.name, why)


def _narrowing(source: SourcePosition, part: Part, kept: Sequence[bool]) -> Narrowing:
    """Return what is left of a source's begun epoch in the kept files."""
    epoch, share = divmod(epochs_of(source), 1)
    if not share:
        return Narrowing(epoch=epoch - 1, size=source.size, start=source.count, ranges=())
    if (begun := source.narrowing) and source.count < begun.end:
        size, ranges, position = begun.size, begun.ranges, NarrowedOrder(source).position(source.count)
    else:
        size, ranges, position = source.size, ((0, source.size, 0),), int(share * source.size)
    ranges = tuple(_ranges_within(ranges, source, part, kept))
    start = source.count - kept_before(position, source.key, epoch, size, ranges)
    return Narrowing(epoch=epoch, size=size, start=start, ranges=ranges)


def _ranges_within(
    ranges: Sequence[SampleRange], source: SourcePosition, part: Part, kept: Sequence[bool]
) -> Iterator[SampleRange]:
    """Yield those samples of some ranges that lie wholly in kept files, with their offsets in these files."""
    stride, extent = part.layout.stride, part.layout.sample_length + 1
    end = removed = 0
    for is_kept, files in groupby(zip(kept, source.layout.lengths, strict=True), lambda file: file[0]):
        start, end = end, end + sum(length for _, length in files)
        if not is_kept:
            removed += end - start
            continue
        last_offset = min(end, part.layout.trained + removed) - extent
        for first, stop, offset in ranges:
            low = max(0, divided_up(start - offset, stride))
            high = min(stop - first, (last_offset - offset) // stride + 1)
            if low < high:
                yield first + low, first + high, offset + low * stride - removed
