"""Finds the files of the model that `model.path` names, in a folder or on the Hugging Face Hub; without torch.

The files of a commit never change, so a worker whose machine has them in its cache needs no network. A file is
absent only if the Hub has said so, now or to this cache. Any other failure is told, after the client's own retries.

A training records its commit for later workers, resumed runs and the export. A node that doesn't share the run folder
asks the Hub itself, and is refused if it gets another commit.
"""

import contextlib
import json
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from importlib import import_module
from pathlib import Path
from typing import Any

from elaswave.base.bundled import FOLDER, path_or_bundled
from elaswave.base.log import log
from elaswave.base.plugins import NEEDS_HF, import_optional
from elaswave.config import Model
from elaswave.errors import ConfigError

CONFIG_FILE = "config.json"
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_FILES = ("tokenizer_config.json", TOKENIZER_FILE)
EXPORTED_FILES = ("generation_config.json", "special_tokens_map.json", "chat_template.jinja", *TOKENIZER_FILES)
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
WEIGHT_FILES = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)
"""The forms of weights, in the order in which transformers prefers them."""
WEIGHT_SUFFIXES = (".safetensors", ".bin")
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
COMMIT = re.compile(r"[0-9a-f]{40}")
REMEDIES: Mapping[int | None, str] = {
    None: "check the name, the network and the room for the cache",
    HTTPStatus.TOO_MANY_REQUESTS: "the Hub limits your requests: try again later, or with a token from `hf auth login`",
    **dict.fromkeys(
        (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND),
        "check the name and the revision; a private or gated model needs `hf auth login`",
    ),
}
"""What to do about a request that has failed with this status; None: without one."""


def is_on_hub(model: Model) -> bool:
    """Tell whether the path is a name on the Hub. A folder of that name wins, unless a revision is given."""
    if not HUB_NAME.fullmatch(model.path) or model.path.startswith(f"{FOLDER}/"):
        return False
    return bool(model.revision) or not Path(model.path).exists()


def folder_of(model: Model) -> Path:
    """Return the folder with the model's config.json. One in the Hub's cache is named after its commit."""
    if is_on_hub(model):
        return _download(model, model.revision, CONFIG_FILE).parent
    folder = path_or_bundled(model.path)
    if not (folder / CONFIG_FILE).is_file():
        why = "name a folder with the config.json of a transformers model, or a model on the Hub"
        raise ConfigError("model.path", model.path, why)
    if model.revision:
        raise ConfigError("model.revision", model.revision, f"leave it out: {model.path} is a folder")
    return folder


def has_weights(model: Model) -> bool:
    """Tell whether the model is a trained one: any on the Hub, or a folder with more than a config."""
    return is_on_hub(model) or any(file.suffix in WEIGHT_SUFFIXES for file in folder_of(model).iterdir())


def tokenizer_of(model: Model) -> Path:
    """Return the path of the model's tokenizer.json, which doesn't exist if it has none."""
    file = folder_of(model) / TOKENIZER_FILE
    if is_on_hub(model) and not file.is_file() and _download_if_any(model, file.parent.name, TOKENIZER_FILE):
        fetch_exported_files(model)
    return file


def fetch_exported_files(model: Model, names: Sequence[str] = EXPORTED_FILES) -> list[str]:
    """Return the names of the model's small files that an export passes on, after downloading those on the Hub.

    A failed download is only a warning, as the trained weights are of use without them.
    """
    folder = Path(model.path)
    try:
        if is_on_hub(model):
            folder = folder_of(model)
            for name in names:
                _download_if_any(model, folder.name, name)
    except ConfigError as error:
        log.warning(f"an export may lack the model's tokenizer, chat template or generation config: {error}")
    return [name for name in names if (folder / name).is_file()]


def download_weights(model: Model) -> list[Path]:
    """Download the weights of a model on the Hub, in only one of their forms."""
    folder = folder_of(model)
    for form in [name for name in WEIGHT_FILES if (folder / name).is_file()] or WEIGHT_FILES:
        if file := _download_if_any(model, folder.name, form):
            return [_download(model, folder.name, name) for name in files_of(file)]
    raise ConfigError("model.path", model.path, "has no weights for PyTorch on the Hub; name a model that has")


def files_of(form: Path) -> list[str]:
    """Return the names of the files with tensors for one of `WEIGHT_FILES`: itself, or those in its index."""
    return sorted(set(json.loads(form.read_bytes())["weight_map"].values())) if form.suffix == ".json" else [form.name]


def _download(model: Model, revision: str, name: str) -> Path:
    """Return the cached copy of a file that the model must have."""
    if file := _download_if_any(model, revision, name):
        return file
    raise ConfigError("model.path", model.path, f"is no folder, and the Hub has no {name} for it; check the name")


def _download_if_any(model: Model, revision: str, name: str) -> Path | None:
    """Return the cached copy of a file; None if the Hub lacks it. Raises ConfigError if that stays unknown."""
    client = import_optional("huggingface_hub", "model.path", model.path, f"is no folder, and the Hub {NEEDS_HF}")
    import_module("huggingface_hub.errors")  # the package loads it only with its first request
    if COMMIT.fullmatch(revision) and _is_cached_as_absent(client, model.path, revision, name):
        return None
    try:
        return Path(client.hf_hub_download(model.path, name, revision=revision or None))
    except Exception as error:  # the client passes on the errors of its HTTP library
        # This error only says that the cache has no copy either.
        cause = (isinstance(error, client.errors.LocalEntryNotFoundError) and error.__cause__) or error
        status = cause.response.status_code if isinstance(cause, client.errors.HfHubHTTPError) else None
        is_unknown = isinstance(cause, client.errors.RepositoryNotFoundError | client.errors.RevisionNotFoundError)
        if status == HTTPStatus.NOT_FOUND and not is_unknown:
            return None
        told = f"status {status}" if status else str(cause).strip().partition("\n")[0] or type(cause).__name__
        of_revision = f" of revision {revision}" if revision else ""
        problem = f"is no folder, and the Hub did not give its {name}{of_revision} ({told})"
        remedy = (
            "run once without HF_HUB_OFFLINE" if client.is_offline_mode() else REMEDIES.get(status, "try again later")
        )
        raise ConfigError("model.path", model.path, f"{problem}; {remedy}") from error


def _is_cached_as_absent(client: Any, repository: str, commit: str, name: str) -> bool:
    """Return whether the cache knows that a commit lacks a file, from a request for it or from a whole download."""
    with contextlib.suppress(client.errors.CachedRepoTreeNotFoundError):
        return all(file.path != name for file in client.get_cached_repo_tree(repository, revision=commit))
    # Besides a path and None, this returns a mark for a file that was not found.
    return not isinstance(client.try_to_load_from_cache(repository, name, revision=commit), str | None)
