"""Finds the length of a config's samples, if it gives none, from its data and from what its model takes."""

from collections.abc import Sequence

from elaswave.config import Config
from elaswave.config.loading import trained_sources
from elaswave.config.training import TOKEN_SOURCES
from elaswave.engines.pipeline.data.job_files import num_present, with_tasks
from elaswave.engines.pipeline.data.sources import held_out_sources, read_source
from elaswave.engines.pipeline.data.token_cache import Rows
from elaswave.errors import ConfigError

STREAM_LENGTH = 1024  # a stream has no length of its own, and a model's longest may need more memory than any GPU has


def fitting_length(longest_row: int, streams: Sequence[tuple[int, int]], limit: int | None) -> int:
    """Return the sequence length that fits the longest row and suits all streams, capped at the model's `limit`.

    `streams` has, for each source that is split or packed into samples, (its tokens, the samples that it must yield).
    """
    room = min((min(STREAM_LENGTH, (tokens - 1) // samples) for tokens, samples in streams), default=1)
    length = max(1, room, longest_row - 1)  # the last token is only a target
    return min(length, limit or length)


def sample_length(config: Config, limit: int | None, earlier: int | None = None) -> int | None:
    """Return the `fitting_length` for a config's sources; None if they aren't tokens.

    The length of an `earlier` run stays if it fits the first task, as the batch and later tasks may have changed since.
    """
    present = with_tasks(config, 1 if earlier else num_present(config))
    data = present.data
    trained = trained_sources(present)
    later = trained_sources(config)[len(trained) :]
    if not earlier and (rows := next((source for source in later if source.kind == "datasets"), None)):
        why = "is to be made later, so the length of its rows is unknown; set model.sequence_length, or mend the path"
        raise ConfigError(rows.key, rows.path, why)
    sources = [*trained, *held_out_sources(present)]
    if any(source.kind not in TOKEN_SOURCES for source in sources):
        return None
    longest_row, streams = 0, []
    num_held_out = 0 if data.held_out_path or data.held_out_split else data.held_out
    for source in sources:
        tokens, _ = read_source(config, source)
        fills_step = source.weight is None and not source.is_held_out
        samples = num_held_out + (config.training.train_batch_size if fills_step else 1)
        if not isinstance(tokens, Rows):
            streams.append((len(tokens), samples))
            continue
        longest_row = max(longest_row, int(tokens.index[:, 1].max(initial=0)))
        if data.document_masking and not source.is_held_out:
            streams.append((int(tokens.index[:, 1].sum()), samples))
    if earlier and earlier < fitting_length(longest_row, [], limit):
        return sample_length(config, limit)
    return earlier or fitting_length(longest_row, streams, limit)
