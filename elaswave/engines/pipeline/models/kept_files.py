"""The small files of a config's model, which the job keeps in its run folder and in each checkpoint.

They are the config, the tokenizer, the stored buffers, and a record of the original weights. With them, replacements
compute the model that the job began with, and a checkpoint needs `model.path` only for weights under an adapter.
"""

import hashlib
import json
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import chain, islice
from pathlib import Path

from pydantic import TypeAdapter

from elaswave.base.bundled import path_or_bundled
from elaswave.base.files import write_file
from elaswave.config import Config, Model, settings_in
from elaswave.engines.pipeline.models import config_file, hub
from elaswave.engines.pipeline.models.tokenizer import files_beside
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import BUFFERS_FILE, Manifest, digest_of_bytes
from elaswave.state.checkpoint.stored_settings import initial_checkpoint, origins

ORIGINAL_FILE = "original.json"
INHERITED_FILE = "inherited"  # only in a run folder: the weights and buffers come from a checkpoint
OF_WEIGHTS = (BUFFERS_FILE, ORIGINAL_FILE)
OLDER_TOKENIZER_FILES = ("added_tokens.json", "merges.txt", "tokenizer.model", "vocab.json", "vocab.txt")
OF_TOKENIZER = (*hub.TOKENIZER_FILES, "special_tokens_map.json", "chat_template.jinja", *OLDER_TOKENIZER_FILES)
NAMES = (*OF_TOKENIZER, "generation_config.json", *hub.PROCESSOR_FILES, *OF_WEIGHTS, hub.CONFIG_FILE)
"""All kept files, in the order of writing: a folder with the last one is complete."""
CHECKPOINTS_TRIED = 3  # the newest may be damaged
PROBES = 64
PROBE_BYTES = 4096

_temporary_folders = list[tempfile.TemporaryDirectory[str]]()  # each is deleted when the process ends


@dataclass(frozen=True, slots=True)
class Original:
    """The weights that a model's life began with: their digest, empty for random ones, and the names in their files."""

    digest: str
    tensors: tuple[str, ...] = ()

    def to_json(self) -> bytes:
        return json.dumps(asdict(self)).encode()


def read_original(folder: Path | None) -> Original | None:
    """Return the record in a checkpoint or in a job's copy; None if it has none."""
    with suppress(OSError, ValueError):
        if folder is not None:
            return TypeAdapter(Original).validate_json((folder / ORIGINAL_FILE).read_bytes())
    return None


def weights_digest(files: Sequence[Path]) -> str:
    """Digest files by their sizes and evenly spaced blocks, as a large model would take minutes; empty for none."""
    digest = hashlib.sha256()
    for path in sorted(files):
        with path.open("rb") as file:
            size = file.seek(0, 2)
            digest.update(f"{size} ".encode())
            for start in range(0, size, max(PROBE_BYTES, size // PROBES)):
                file.seek(start)
                digest.update(file.read(PROBE_BYTES))
    return digest.hexdigest()[:16] if files else ""


def is_inherited(model: Model) -> bool:
    """Tell whether the job takes its weights and buffers from a checkpoint, and none from `model.path`."""
    return model.kept_folder is not None and (model.kept_folder / INHERITED_FILE).exists()


def has_weights(model: Model) -> bool:
    """Tell whether the model's life began with trained weights."""
    original = read_original(model.kept_folder)
    return hub.has_weights(model) if original is None else bool(original.digest)


def keep(config: Config, run_folder: Path | None, *, needs_tokenizer: bool) -> Model:
    """Return the model's settings with all keys of its config, and with the folder that has the job's copy."""
    model = config.model
    if model.kept_folder is not None:
        return model
    key = json.dumps([model.path, model.revision, model.config, config.data.tokenizer]).encode()
    folder = run_folder / f"model-{digest_of_bytes(key)}" if run_folder and run_folder.is_dir() else None
    if folder is None or not (folder / hub.CONFIG_FILE).exists():
        files = _gather(config, run_folder, needs_tokenizer=needs_tokenizer)
        if folder is None or not _has_written(folder, files):
            values = json.loads(files[hub.CONFIG_FILE])
            if INHERITED_FILE not in files and values == config_file.values_in(hub.folder_of(model), model):
                return model.model_copy(update={"config": values})
            _temporary_folders.append(tempfile.TemporaryDirectory(prefix="elaswave-"))
            folder = Path(_temporary_folders[-1].name)
            for name, content in files.items():
                write_file(folder / name, content)
    return model.kept_in(folder, config_file.values_in(folder, model))


def files_to_save(config: Config, of_weights: Mapping[str, bytes]) -> dict[str, bytes]:
    """Return the files for the job's checkpoints, given those `OF_WEIGHTS`, which the job's copy gets, too."""
    folder = config.model.kept_folder
    if folder is None:
        return _gather(config, None, needs_tokenizer=False) | dict(of_weights)
    _has_written(folder, of_weights)
    return dict(of_weights) | _read(folder, NAMES)


def _has_written(folder: Path, files: Mapping[str, bytes]) -> bool:
    """Write files unless another worker was first; return false if the storage fails, which ends no training."""
    with suppress(OSError):
        folder.mkdir(exist_ok=True)
        for name in (INHERITED_FILE, *NAMES):
            if name in files and not (folder / name).exists():
                write_file(folder / name, files[name], overwrites=False)
        return True
    return False


def _read(folder: Path, names: Collection[str]) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in names if (folder / name).is_file()}


def _gather(config: Config, run_folder: Path | None, *, needs_tokenizer: bool) -> dict[str, bytes]:
    """Collect the files from `model.path` and `data.tokenizer`; a checkpoint supplies what these lack."""
    model = config.model
    manifest, stored = _of_checkpoint(config, run_folder)
    if manifest is not None and _replaces_path(manifest, model):
        files = dict(stored)
        values = json.loads(stored[hub.CONFIG_FILE])
    else:
        if needs_tokenizer:
            hub.tokenizer_of(model)  # raises if its download fails
        folder = hub.folder_of(model)
        values = config_file.values_in(folder, model)
        hub.fetch_exported_files(model, (*hub.EXPORTED_FILES, *hub.PROCESSOR_FILES * ("text_config" in values)))
        files = _read(folder, {*NAMES} - {*OF_WEIGHTS})
        inherited = (*OF_WEIGHTS, *OF_TOKENIZER * files.keys().isdisjoint(OF_TOKENIZER))
        files |= {name: stored[name] for name in inherited if name in stored}
    if (named := Path(config.data.tokenizer)).is_file():
        files = {name: content for name, content in files.items() if name not in OF_TOKENIZER}
        files |= {hub.TOKENIZER_FILE: named.read_bytes()} | {x.name: x.read_bytes() for x in files_beside(str(named))}
    config_file.check_overrides(values, model)
    files[hub.CONFIG_FILE] = json.dumps(config_file.overridden(values, model.config), indent=2).encode()
    return files | ({INHERITED_FILE: b"\n"} if stored else {})


def _replaces_path(manifest: Manifest, model: Model) -> bool:
    """Tell whether a checkpoint's files stand for `model.path`: the same commit, or a folder that is gone."""
    stored = settings_in(manifest.config)["model"]
    is_there = not model.revision and (path_or_bundled(model.path) / hub.CONFIG_FILE).is_file()
    return (stored["path"], stored["revision"]) == (model.path, model.revision) and not is_there


def _of_checkpoint(config: Config, run_folder: Path | None) -> tuple[Manifest | None, dict[str, bytes]]:
    """Return the checkpoint that gives the job its weights, with its kept files; none if `model.path` is to be read."""
    if config.model.lora is not None:
        return None, {}
    for folder, manifest in chain(
        islice(origins(config, run_folder), CHECKPOINTS_TRIED), initial_checkpoint(config, run_folder)
    ):
        with suppress(OSError):
            files = _read(folder, manifest.files.keys() & {*NAMES})
            is_whole = {name: digest_of_bytes(content) for name, content in files.items()} == manifest.files
            if is_whole and hub.CONFIG_FILE in files and _is_needed(manifest, config):
                return manifest, files
    return None, {}


def _is_needed(manifest: Manifest, config: Config) -> bool:
    """Tell whether a checkpoint stands in for the original weights.

    `auto` must compare those that are there, and may yet begin with them.
    """
    model, settings = config.model, config.checkpoint
    if settings.resume != folders.AUTO or settings.init:
        return True
    if manifest.setting("model", "path") != model.path:
        return False
    if _replaces_path(manifest, model):
        return bool(settings.folder) or not model.revision
    tokenizer = config.data.tokenizer
    lacks_tokenizer = tokenizer not in ("", model.path) and not Path(tokenizer).exists()
    return (manifest.first_weights != "" and not hub.has_weights(model)) or (lacks_tokenizer and bool(settings.folder))
