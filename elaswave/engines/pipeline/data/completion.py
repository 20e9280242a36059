"""Completes a config with what follows from `model.path`: the commit, the vocabulary, the tokenizer, length and rate.

The completed config is the one that workers compare, and that runs and checkpoints store.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from elaswave.config import Config, Model, from_mapping, settings_in
from elaswave.config.loading import trained_sources
from elaswave.config.training import BINARY, BYTE_VOCABULARY
from elaswave.errors import ConfigError
from elaswave.run.run_folder import CONFIG_FILE
from elaswave.run.run_folder import read_config as read_run_config
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest
from elaswave.state.checkpoint.stored_settings import (
    initial_checkpoint,
    kept_value,
    stored_settings,
    with_stored_final_rate,
)
lazy from elaswave.engines.pipeline.data.sample_length import sample_length
lazy from elaswave.engines.pipeline.models import config_file, hub, kept_files

TEXT_SOURCES = ("datasets", "stdlib", "text")
TUNING_RATE = 2e-5  # TRL's default
ADAPTER_RATE = 2e-4  # adapters begin at zero, and need about ten times as much


def complete(config: Config, run_folder: Path | None = None) -> Config:
    """Return the config with the values that follow from the model's files, the data, and the run that it resumes.

    Completing it again changes nothing.
    """
    if config.model.name == "transformers":
        config = with_rate(_with_length(_with_model_files(config, run_folder), run_folder), run_folder)
    return with_stored_final_rate(config, run_folder)


def _with_length(config: Config, run_folder: Path | None) -> Config:
    """Give a config without `model.sequence_length` the one that its training has, or that fits its data."""
    if "sequence_length" in config.model.model_fields_set:
        return config
    of_job = {} if run_folder is None else read_run_config(run_folder)  # by now, a later task may have more files
    stored = None if of_job else stored_settings(config, run_folder)
    earlier = None if stored is None else stored["model"]["sequence_length"]
    length = (
        (of_job and settings_in(of_job)["model"]["sequence_length"])
        or kept_value(config, stored, "model", "sequence_length")
        or sample_length(config, _size_of(config.model, "max_position_embeddings"), earlier)
        or config.model.sequence_length
    )
    return config.model_copy(update={"model": config.model.model_copy(update={"sequence_length": length})})


def with_rate(config: Config, run_folder: Path | None) -> Config:
    """Give a config without `optimizer.lr` the one that its training has, or one that keeps what a model has learnt."""
    model = config.model
    if "lr" in config.optimizer.model_fields_set or model.name != "transformers":
        return config
    if not (config.checkpoint.init or kept_files.has_weights(model)):
        return config
    usual = TUNING_RATE if model.lora is None else ADAPTER_RATE
    rate = kept_value(config, stored_settings(config, run_folder), "optimizer", "lr") or usual
    given = config.model_dump(exclude_unset=True, exclude={"model": {"vocabulary"}})  # a model's may be below bytes'
    with_lr = from_mapping(given | {"optimizer": given.get("optimizer", {}) | {"lr": rate}})
    return with_lr.model_copy(update={"model": model})  # which knows its kept files


def _with_model_files(config: Config, run_folder: Path | None) -> Config:
    model = config.model
    if not hub.COMMIT.fullmatch(model.revision) and model.kept_folder is None:
        commit = _earlier_commit(config, run_folder)
        # A folder that is gone by now is no name on the Hub.
        if commit is None or (model.revision and not commit):
            commit = hub.folder_of(model).name if hub.is_on_hub(model) else ""  # the cache names folders by commit
        model = model.model_copy(update={"revision": commit}) if commit else model
    needs_tokenizer = _reads_bytes(config) or config.data.tokenizer == model.path
    model = kept_files.keep(config.model_copy(update={"model": model}), run_folder, needs_tokenizer=needs_tokenizer)
    if model.vocabulary == BYTE_VOCABULARY:
        model = model.model_copy(update={"vocabulary": _size_of(model, "vocab_size")})
    data = config.data
    if _reads_bytes(config) and _takes_own_tokenizer(model, config, run_folder):
        data = data.model_copy(update={"tokenizer": model.path})
    return config.model_copy(update={"model": model, "data": data})


def _reads_bytes(config: Config) -> bool:
    """Return whether the config trains on texts without a tokenizer, so that their bytes are the tokens."""
    data = config.data
    has_texts = any(source.kind in TEXT_SOURCES for source in trained_sources(config))
    return has_texts and not data.tokenizer and data.encoding != BINARY


def _takes_own_tokenizer(model: Model, config: Config, run_folder: Path | None) -> bool:
    """Return whether texts are to be read with the model's own tokenizer.

    Raises ConfigError if the model needs a tokenizer and has none, or would leave its tokenizer unused.
    """
    has_tokenizer = (config_file.folder_of(model) / hub.TOKENIZER_FILE).is_file()
    if config.model.vocabulary == model.vocabulary:
        has_read_bytes = (
            not settings.get("data", {}).get("tokenizer") for settings in _earlier_settings(config, run_folder)
        )
        if has_tokenizer and not hub.is_on_hub(model) and (model.vocabulary != BYTE_VOCABULARY or any(has_read_bytes)):
            remedy = f"set data.tokenizer = {model.path!r} to use it, or data.encoding = {BINARY!r} to read bytes"
            raise ConfigError("model.path", model.path, f"has a tokenizer, but its vocabulary asks for bytes; {remedy}")
        return has_tokenizer
    if not has_tokenizer:
        remedy = f"name one in data.tokenizer, or set model.vocabulary = {model.vocabulary} for bytes or token ids"
        raise ConfigError("model.path", model.path, f"no {hub.TOKENIZER_FILE} was found with it; {remedy}")
    return True


def _size_of(model: Model, name: str) -> int | None:
    """Return a size in the config of a Hugging Face model, if possible without importing transformers."""
    with contextlib.suppress(ValueError, KeyError, TypeError):
        return int(str(model.config[name]))
    return getattr(config_file.read_config(model).get_text_config(), name, None)


def _earlier_commit(config: Config, run_folder: Path | None) -> str | None:
    """Find the commit with which this training began, as the Hub may have a newer one; empty for a folder."""
    with contextlib.suppress(ConfigError, OSError):  # reported when the checkpoint is loaded
        for settings in _earlier_settings(config, run_folder):
            model = settings.get("model", {})
            if model.get("path") == config.model.path:
                return model.get("revision", "")
    return None


def _earlier_settings(config: Config, run_folder: Path | None) -> Iterator[Mapping[str, Any]]:
    """Yield the settings of the running job, then those of the checkpoints to begin from, the newest first."""
    if run_folder is not None:
        with contextlib.suppress(OSError, ValueError):
            yield json.loads((run_folder / CONFIG_FILE).read_bytes())
    for checkpoint in folders.candidates(config.checkpoint.resume, config.checkpoint.folder, run_folder):
        with contextlib.suppress(ConfigError):
            yield read_manifest(checkpoint).config
    yield from (manifest.config for _, manifest in initial_checkpoint(config, run_folder))
