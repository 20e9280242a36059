"""Completes a config with what follows from `model.path`: the commit on the Hub, the vocabulary and the tokenizer.

The completed config is the one that workers compare, and that runs and checkpoints store.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from elaswave.config import Config, Model
from elaswave.config.loading import trained_sources
from elaswave.config.training import BINARY, BYTE_VOCABULARY
from elaswave.engines.pipeline.models import hub
from elaswave.errors import ConfigError
from elaswave.run.run_folder import CONFIG_FILE
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest
lazy from elaswave.engines.pipeline.models.huggingface import read_config  # slow to import, but reads any config

TEXT_SOURCES = ("datasets", "stdlib", "text")


def complete(config: Config, run_folder: Path | None = None) -> Config:
    """Return the config with the commit, vocabulary and tokenizer that the model's files name.

    Completing it again changes nothing.
    """
    return _with_model_files(config, run_folder) if config.model.name == "transformers" else config


def _with_model_files(config: Config, run_folder: Path | None) -> Config:
    model = config.model
    if not hub.COMMIT.fullmatch(model.revision) and (commit := _earlier_commit(config, run_folder)):
        model = model.model_copy(update={"revision": commit})
    if hub.is_on_hub(model):
        model = model.model_copy(update={"revision": hub.folder_of(model).name})  # the cache names folders by commit
    if model.vocabulary == BYTE_VOCABULARY:
        model = model.model_copy(update={"vocabulary": _vocabulary_of(model)})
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
    has_tokenizer = hub.tokenizer_of(model).is_file()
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


def _vocabulary_of(model: Model) -> int:
    """Return the vocabulary size of a Hugging Face model, if possible without importing transformers."""
    file = hub.folder_of(model) / hub.CONFIG_FILE
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return int(json.loads(file.read_bytes())["vocab_size"])
    return read_config(model).get_text_config().vocab_size


def _earlier_commit(config: Config, run_folder: Path | None) -> str:
    """Find the commit with which this training began, as the Hub may have a newer one by now."""
    with contextlib.suppress(ConfigError, OSError):  # reported when the checkpoint is loaded
        for settings in _earlier_settings(config, run_folder):
            model = settings.get("model", {})
            if model.get("path") == config.model.path:
                return model.get("revision", "")
    return ""


def _earlier_settings(config: Config, run_folder: Path | None) -> Iterator[Mapping[str, Any]]:
    """Yield the settings of the running job, then those of the checkpoints to resume from, the newest first."""
    if run_folder is not None:
        with contextlib.suppress(OSError, ValueError):
            yield json.loads((run_folder / CONFIG_FILE).read_bytes())
    for checkpoint in folders.candidates(config.checkpoint.resume, config.checkpoint.folder, run_folder):
        with contextlib.suppress(ConfigError):
            yield read_manifest(checkpoint).config
