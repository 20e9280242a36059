"""Loads a tokenizer.json, and finds what belongs to it: its end of text and its chat template."""

import hashlib
import json
import os
from collections.abc import Callable, Mapping
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any

from elaswave.base.encoding import read_text
from elaswave.base.plugins import import_optional
from elaswave.engines.pipeline.models import hub
from elaswave.errors import ConfigError

SETTINGS_FILES = ("tokenizer_config.json", "special_tokens_map.json")


def _read_once[T](read: Callable[[str], T]) -> Callable[[str], T]:
    """Decorate a function of a tokenizer's path to cache its last result until the tokenizer's files change."""
    kept = lru_cache(1)(lambda path, _stamps: read(path))

    @wraps(read)
    def read_unless_kept(path: str) -> T:
        statuses = map(os.stat, filter(os.path.exists, [path, *files_beside(path)]))
        return kept(path, tuple((status.st_ino, status.st_size, status.st_ctime_ns) for status in statuses))

    return read_unless_kept


@_read_once
def digests_of(path: str) -> list[str]:
    """Return a digest of a tokenizer.json, and of each file that belongs to it; none without a path."""
    return [hashlib.sha256(file.read_bytes()).hexdigest() for file in [Path(path), *files_beside(path)] if path]


@_read_once
def load_tokenizer(path: str) -> Any:
    """Load a tokenizer.json with the package `tokenizers`; None without a path."""
    if not path:
        return None
    tokenizers = import_optional("tokenizers", "data.tokenizer", path)
    try:
        tokenizer = tokenizers.Tokenizer.from_str(read_text(Path(path)))
    except Exception as error:  # the package has no class of its own for errors
        raise ConfigError("data.tokenizer", path, f"cannot be read: {error}") from error
    tokenizer.no_truncation()  # transformers saves these settings of its last call; they would cut texts
    tokenizer.no_padding()
    return tokenizer


@_read_once
def load_with_settings(path: str) -> Any:
    """Load a tokenizer.json with transformers, and with the end of text and the chat template that lie beside it."""
    transformers = import_optional("transformers", "data.tokenizer", path)
    if files_beside(path):
        return transformers.AutoTokenizer.from_pretrained(Path(path).parent, trust_remote_code=False)
    return transformers.PreTrainedTokenizerFast(tokenizer_object=load_tokenizer(path))


def files_beside(path: str) -> list[Path]:
    """Return the files that transformers saves with a tokenizer.json, as far as they are there."""
    beside = [Path(path).with_name(name) for name in (*SETTINGS_FILES, "chat_template.jinja")] if path else []
    return [file for file in beside if Path(path).name == hub.TOKENIZER_FILE and file.is_file()]


def end_of_text(tokenizer: Any, path: str, model_folder: Path | None) -> int | None:
    """Return the token that ends a document: that of the tokenizer at `path`, or else the model's; None if unknown."""
    for file in files_beside(path):
        token = _settings_in(file).get("eos_token")
        text = token["content"] if isinstance(token, dict) else token
        if text and (token_id := tokenizer.token_to_id(text)) is not None:
            return token_id
    folders = [model_folder, Path(path).parent if Path(path).name == hub.TOKENIZER_FILE else None]
    for folder in filter(None, folders):
        settings = _settings_in(folder / hub.CONFIG_FILE)
        token_id = settings.get("eos_token_id", settings.get("text_config", {}).get("eos_token_id"))
        if token_id not in (None, []):
            return token_id[0] if isinstance(token_id, list) else token_id
    return None


def _settings_in(file: Path) -> Mapping[str, Any]:
    try:
        return json.loads(read_text(file)) if file.suffix == ".json" and file.is_file() else {}
    except ValueError as error:
        raise ConfigError("data.tokenizer", str(file), f"cannot be read: {error}") from error
