"""Opens the sources that a config names, and checks them against its model and batch; without torch."""

import contextlib
from collections.abc import Generator, Sequence
from pathlib import Path

import numpy as np

from elaswave.base.bundled import path_or_bundled
from elaswave.base.formatting import counted
from elaswave.config import FILE_SOURCES, Config
from elaswave.config.loading import trained_sources
from elaswave.config.training import TRAIN, Source
from elaswave.engines.pipeline.data.files import Choice, Tell, files_of, ignore
from elaswave.engines.pipeline.data.listing import Listing, listing_of
from elaswave.errors import ConfigError
lazy from elaswave.engines.pipeline.data.packing import pack
lazy from elaswave.engines.pipeline.data.token_cache import Rows
lazy from elaswave.engines.pipeline.data.token_files import Shards
lazy from elaswave.engines.pipeline.data.token_folders import in_words
lazy from elaswave.engines.pipeline.data.tokens import Tokens, open_tokens
lazy from elaswave.engines.pipeline.models import config_file, hub
lazy from elaswave.engines.pipeline.models.tokenizer import end_of_text, load_tokenizer

SCAN_TOKENS = 1 << 22  # tokens to check before the run; the others are checked when they are used
SCANNED_SOURCES = 16  # a larger blend shares the tokens of so many


def uses_model_tokenizer(config: Config) -> bool:
    return config.model.name == "transformers" and config.data.tokenizer == config.model.path


def held_out_sources(config: Config) -> list[Source]:
    """Return the sources that have the held-out samples, unless those are taken from the trained ones."""
    data = config.data
    if data.held_out_path:
        return [Source("data.held_out_path", "data.source", data.source, data.held_out_path, is_held_out=True)]
    with_files = [source for source in trained_sources(config) if source.kind in FILE_SOURCES]
    by_path = {(source.path, choice_of(source)): source._replace(is_held_out=True) for source in with_files}
    return list(by_path.values()) if data.held_out_split else []


def file_sources(config: Config) -> list[Source]:
    """Return the trained and the held-out sources that read files."""
    return [source for source in (*trained_sources(config), *held_out_sources(config)) if source.kind in FILE_SOURCES]


def choice_of(source: Source) -> Choice:
    return Choice(source.files, source.exclude)


def read_source(
    config: Config,
    source: Source,
    tell: Tell = ignore,
    listing: Listing | None = None,
    lengths: list[int] | None = None,
) -> tuple[Tokens, Sequence[Path]]:
    """Return the tokens of one source, before they are fitted to the samples' length, and its files."""
    has_tokenizer = source.kind in ("text", "datasets") or (source.kind == "stdlib" and uses_model_tokenizer(config))
    data = config.data.model_copy(update={"tokenizer": tokenizer_file(config) if has_tokenizer else ""})
    path = path_or_bundled(source.path or source.kind)
    split = data.held_out_split if source.is_held_out else TRAIN
    with naming(source):
        if listing is None and source.kind in FILE_SOURCES:
            listing = listing_of(source.kind, path, split, choice=choice_of(source))
        return open_tokens(
            source.kind, path, data, listing=listing, model_folder=_folder_of(config), tell=tell, lengths=lengths
        )


def open_source(
    config: Config,
    source: Source,
    tell: Tell = ignore,
    listing: Listing | None = None,
    lengths: list[int] | None = None,
) -> Tokens:
    """Open the tokens of one source of a completed config; raise ConfigError if it can't be trained or evaluated.

    `lengths` gets the number of tokens in each file.
    """

    def tell_of_source(line: str) -> None:
        tell(f"{source.key} = {source.path or source.kind!r}: {line}")

    data = config.data
    length = config.model.sequence_length
    scan = SCAN_TOKENS * SCANNED_SOURCES // max(SCANNED_SOURCES, len(data.blend))
    tokens, files = read_source(config, source, tell_of_source, listing, lengths)
    if isinstance(tokens, Rows):
        tokens = _fitted(tokens, length, tell_of_source)
        if data.document_masking and tokens.num_samples:
            order, ends = pack(tokens.index[:, 1], length + 1)
            tokens = Rows(tokens.pairs, tokens.index[order], ends)
        elif tokens.index[:, 3].any() and config.model.name != "transformers":
            why = f"{source.path} has packed rows, by position_ids or seq_lengths; only 'transformers' keeps them apart"
            raise ConfigError("model.name", config.model.name, why)
        samples = tokens.num_samples
        check_vocabulary(tokens.pairs[:scan, 0], config.model.vocabulary)
        size = f"{len(tokens.index)} rows to train on" + f", packed into {samples} samples" * data.document_masking
    else:
        samples = num_samples(len(tokens), length)
        parts = tokens.probed() if isinstance(tokens, Shards) else [tokens]
        scanned = [part[: (SCAN_TOKENS if data.document_masking else scan) // len(parts)] for part in parts]
        for part in scanned:
            check_vocabulary(part, config.model.vocabulary)
        if data.document_masking and source.kind in ("datasets", "tokens"):  # a text has its end by construction
            _check_document_ends(config, source, scanned)
        size = f"{len(tokens)} tokens, that is {samples} samples of {length}"
    check_size(config, source, samples, size)
    if source.kind in FILE_SOURCES:
        tell_of_source(_summary(config, source, tokens, files))
    return tokens


def _summary(config: Config, source: Source, tokens: Tokens, files: Sequence[Path]) -> str:
    """Return the line that says how many tokens a source has, and in which files."""
    count = tokens.index[:, 1].sum() if isinstance(tokens, Rows) else len(tokens)
    line = f"{'holds out' if source.is_held_out else 'trains'} {count:,} tokens of {in_words(files)}"
    if isinstance(tokens, Shards) and tokens.masks:
        line += f", masked by {in_words([*tokens.masks.values()])}"
    if config.data.held_out and not (config.data.held_out_path or config.data.held_out_split):
        line += f", apart from {counted(config.data.held_out, 'held-out sample')}"
    return line


@contextlib.contextmanager
def naming(source: Source) -> Generator[None]:
    """Let the errors about files in this context name the setting that has the source's path."""
    try:
        yield
    except ConfigError as error:
        if error.key != "data.path":
            raise
        raise ConfigError(source.key, error.value, error.remedy) from error


def document_end(config: Config) -> int:
    """Return the token behind which `data.document_masking` lets a new document begin."""
    file = tokenizer_file(config)
    end = end_of_text(load_tokenizer(file), file, _folder_of(config))
    if end is None:
        why = "needs the end of text; give the model's config.json an eos_token_id"
        raise ConfigError("data.document_masking", True, why)
    return end


def _check_document_ends(config: Config, source: Source, scanned: Sequence[np.ndarray]) -> None:
    """Raise ConfigError if the first tokens of a source have no end of text, so that no document would be masked."""
    end = document_end(config)
    if not any(end in part for part in scanned):
        why = f"{source.path} has no end of text, token {end}; end each document with it, or give rows their labels"
        raise ConfigError("data.document_masking", True, why)


def _folder_of(config: Config) -> Path | None:
    return config_file.folder_of(config.model) if config.model.name == "transformers" else None


def tokenizer_file(config: Config) -> str:
    """Return the path of the tokenizer.json, or an empty one; a model's own comes with its chat template."""
    named, kept = config.data.tokenizer, config.model.kept_folder
    if uses_model_tokenizer(config):
        return str(config_file.folder_of(config.model) / hub.TOKENIZER_FILE)
    is_only_kept = named and kept and not Path(named).exists() and (kept / hub.TOKENIZER_FILE).exists()
    return str(kept / hub.TOKENIZER_FILE) if kept and is_only_kept else named


def check_untrained(config: Config) -> None:
    """Raise ConfigError if one of the files of a held-out source is trained, too."""
    held_out = {file: source for source in held_out_sources(config) for file in files_in(config, source)}
    if not held_out:
        return
    by_real_path = {file.resolve(): source for file, source in held_out.items()}
    names = {file.name for file in (*held_out, *by_real_path)}  # resolving thousands of shards would take long
    for source in trained_sources(config):
        for file in files_in(config, source):
            if file.name in names and (other := by_real_path.get(file.resolve())):
                why = f"{file} would be held out, but {source.key} trains it; name other files in one of them"
                raise ConfigError(other.key, other.path, why)


def files_in(config: Config, source: Source, split: str = "") -> list[Path]:
    if source.kind not in FILE_SOURCES:
        return []
    split = split or (config.data.held_out_split if source.is_held_out else TRAIN)
    with naming(source):
        return files_of(source.kind, path_or_bundled(source.path), split, ignore, choice_of(source))


def _fitted(rows: Rows, sequence_length: int, tell: Tell) -> Rows:
    """Return the rows cut to the sequence, without those that then have no target, and tell how many there are."""
    starts, lengths, first_targets, are_packed = rows.index.T
    longest = sequence_length + 1  # the last token is only a target
    has_target = (first_targets >= 0) & (first_targets < sequence_length)
    num_cut = int((lengths > longest).sum())
    num_left_out = int((~has_target).sum())
    if num_cut or num_left_out:
        line = f"{num_cut:,} of {len(lengths):,} rows are cut to model.sequence_length = {sequence_length}"
        tell(line + f"; {num_left_out:,} with nothing to train within it are left out" * bool(num_left_out))
    return Rows(rows.pairs, np.stack([starts, np.minimum(lengths, longest), first_targets, are_packed], 1)[has_target])


def num_samples(num_tokens: int, sequence_length: int) -> int:
    """Return the number of samples in so many tokens; each needs one more than its length, shared with the next."""
    return max(0, (num_tokens - 1) // sequence_length)


def check_vocabulary(tokens: np.ndarray, vocabulary: int) -> None:
    if len(tokens) and ((wrong := int(tokens.max())) >= vocabulary or (wrong := int(tokens.min())) < 0):
        remedy = "use the model's own tokenizer and the right data.dtype, or a model with a larger vocabulary"
        raise ConfigError("model.vocabulary", vocabulary, f"the data has token {wrong}; {remedy}")


def check_size(config: Config, source: Source, samples: int, size: str) -> None:
    """Raise ConfigError unless a source has enough samples, also for those that are held out of it.

    A task's only source must fill a step. `size` describes it.
    """
    key, value = (source.key, source.path) if source.kind in FILE_SOURCES else (source.kind_key, source.kind)
    if source.is_held_out or source.weight is not None:
        needed = 1
        remedy = "use more data or a smaller model.sequence_length"
    else:
        needed = config.training.train_batch_size
        remedy = f"one step needs training.train_batch_size = {needed}; use more data or a smaller batch"
    if samples < needed:
        raise ConfigError(key, value, f"has {size}; {remedy}")
    has_held_out_files = config.data.held_out_path or config.data.held_out_split
    if not has_held_out_files and config.data.held_out > samples - needed:
        why = f"{value} has {size}, and one step needs {needed}; hold out at most {samples - needed}"
        raise ConfigError("data.held_out", config.data.held_out, why)
