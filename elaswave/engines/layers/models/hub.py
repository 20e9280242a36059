"""Finds the files of the model that `model.path` names, in a folder or on the Hugging Face Hub; without torch.

The files of a commit never change, so a worker whose machine has them in its cache needs no network.
"""

import json
import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from elaswave.base.bundled import FOLDER, path_or_bundled
from elaswave.config import Model
from elaswave.errors import ConfigError

CONFIG_FILE = "config.json"
TOKENIZER_FILE = "tokenizer.json"
TOKENIZER_FILES = ("tokenizer_config.json", TOKENIZER_FILE)
EXPORTED_FILES = ("generation_config.json", "special_tokens_map.json", "chat_template.jinja", *TOKENIZER_FILES)
WEIGHT_FILES = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
)
"""The forms of weights, in the order in which transformers prefers them."""
HUB_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
LISTING_TIMEOUT_S = 30.0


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


def tokenizer_of(model: Model) -> Path:
    """Return the path of the model's tokenizer.json, which doesn't exist if it has none."""
    file = folder_of(model) / TOKENIZER_FILE
    if not file.is_file():
        download_exported_files(model)
    return file


def download_exported_files(model: Model) -> None:
    """Download the small files that an export passes on, if the model is on the Hub."""
    if not is_on_hub(model):
        return
    folder = folder_of(model)
    available = _list_files(model, folder)
    for name in EXPORTED_FILES:
        if name in available:
            _download(model, folder.name, name)


def download_weights(model: Model) -> list[Path]:
    """Download the weights of a model on the Hub, in only one of their forms."""
    folder = folder_of(model)
    available = [name for name in WEIGHT_FILES if (folder / name).is_file()] or _list_files(model, folder)
    chosen = next((name for name in WEIGHT_FILES if name in available), None)
    if chosen is None:
        why = "no weights for PyTorch were found, in the cache or on the Hub; check the name and the network"
        raise ConfigError("model.path", model.path, why)
    file = _download(model, folder.name, chosen)
    if file.suffix != ".json":
        return [file]
    shards = set(json.loads(file.read_bytes())["weight_map"].values())
    return [_download(model, folder.name, name) for name in sorted(shards)]


def _list_files(model: Model, folder: Path) -> Collection[str]:
    """List the files of the commit that is cached in `folder`; without the Hub, only those that are there."""
    client = _import_client(model)
    try:
        info = client.model_info(model.path, revision=folder.name, timeout=LISTING_TIMEOUT_S)
    except Exception:  # the client passes on the errors of its HTTP library
        return [path.name for path in folder.iterdir()]
    return [file.rfilename for file in info.siblings or ()]


def _download(model: Model, revision: str, name: str) -> Path:
    client = _import_client(model)
    try:
        return Path(client.hf_hub_download(model.path, name, revision=revision or None))
    except Exception as error:  # the client passes on the errors of its HTTP library
        cause = str(error).strip().partition("\n")[0]
        of_revision = f" of revision {revision}" if revision else ""
        problem = f"is no folder, and the Hub did not give its {name}{of_revision} ({cause})"
        remedy = "check the name; a private or gated model needs `hf auth login`"
        raise ConfigError("model.path", model.path, f"{problem}; {remedy}") from error


def _import_client(model: Model) -> Any:
    try:
        import huggingface_hub
    except ImportError as error:
        why = "is no folder, and a name on the Hub needs a package: pip install '.[hf]' in ElasWave's clone"
        raise ConfigError("model.path", model.path, why) from error
    return huggingface_hub
