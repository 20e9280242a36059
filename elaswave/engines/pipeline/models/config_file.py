"""Reads a model's config.json, with the keys that `model.config` overrides."""

import dataclasses
import inspect
import json
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

lazy from transformers.modeling_rope_utils import RopeParameters

from elaswave.base.encoding import read_text
from elaswave.base.files import write_file
from elaswave.base.plugins import import_optional
from elaswave.base.spelling import did_you_mean
from elaswave.config import Model
from elaswave.engines.pipeline.models import hub
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import leaves_of

SETTING = "model.config"
PARTS_SHOWN = 12


def folder_of(model: Model) -> Path:
    """Return the folder with the model's config and tokenizer: the job's own copy, or else `model.path`."""
    return model.kept_folder or hub.folder_of(model)


def values_in(folder: Path, model: Model) -> dict[str, Any]:
    """Return the values in a folder's config.json; an infinite one is in the form that transformers saves."""
    try:
        values = json.loads(read_text(folder / hub.CONFIG_FILE), parse_constant=lambda name: {"__float__": name})
        return {**values}
    except (OSError, ValueError, TypeError, RecursionError) as error:
        raise ConfigError("model.path", model.path, f"cannot be read: its {hub.CONFIG_FILE}: {error}") from error


def overridden(values: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values with these overrides; a table changes only the keys that it has."""
    result = dict(values)
    for key, value in overrides.items():
        are_tables = isinstance(value, Mapping) and isinstance(values.get(key), Mapping)
        result[key] = overridden(values[key], value) if are_tables else value
    return result


def read_config(model: Model) -> Any:
    """Return transformers' config, without a wish for flash attention: a job has its own, which repeats its bits."""
    folder = folder_of(model)
    config = _parse(overridden(values_in(folder, model), model.config), model)
    config.name_or_path = str(folder)
    if "flash" in str(config._attn_implementation):
        config._attn_implementation = None
    return config


def _parse(values: Mapping[str, Any], model: Model) -> Any:
    """Let transformers read these values as it reads a file; only that way does it apply all of its conversions."""
    transformers = import_optional("transformers", "model.name", "transformers")
    with tempfile.TemporaryDirectory(prefix="elaswave-") as folder:
        write_file(Path(folder, hub.CONFIG_FILE), json.dumps(values))
        try:
            return transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        except Exception as error:  # its checks of fields have classes of their own
            why = str(error).replace(folder, model.path)
            raise ConfigError("model.path", model.path, f"cannot be read: {why}") from error


def check_overrides(values: Mapping[str, Any], model: Model) -> None:
    """Raise ConfigError for a key of `model.config` that the model doesn't know, or that would have no effect."""
    in_file = leaves_of(values)
    changed = {key: value for key, value in leaves_of(model.config).items() if in_file.get(key, ...) != value}
    if not changed:
        return
    config = _parse(overridden(values, model.config), model)
    parsed = leaves_of(json.loads(config.to_json_string(use_diff=False)))
    known = {*in_file, *leaves_of(_parse(values, model).to_dict()), *type(config).attribute_map}
    for key, value in changed.items():
        # Each type of RoPE has keys of its own.
        if not (key in known or _is_rope_key(key) or any(f"{name}.".startswith(f"{key}.") for name in known)):
            why = f"{did_you_mean(key, known)}{type(config).__name__} has no such key"
            raise ConfigError(f"{SETTING}.{key}", value, why)
        if parsed.get(key, value) != value or (key not in parsed and _is_rope_key(key) and key not in in_file):
            why = f"has no effect, as other keys of {hub.CONFIG_FILE} decide that; override those"
            raise ConfigError(f"{SETTING}.{key}", value, why)


def _is_rope_key(key: str) -> bool:
    *tables, name = key.split(".")
    return name in RopeParameters.__annotations__ and bool({"rope_parameters", "rope_scaling"} & {*tables})


def untrained_parts(model: Any, config: Any, unused_tensors: Sequence[str]) -> str:
    """Say what the files declare, and the model that transformers has made of `config` lacks; empty if nothing."""
    text = config.get_text_config()
    code = inspect.getsource(sys.modules[type(model).__module__]) + inspect.getsource(type(text))
    declared = {field.name for field in dataclasses.fields(text)}
    parts = [
        f"{key} = {value}"
        for key, value in vars(text).items()
        if type(value) in (int, float) and value and key not in declared and key not in code
    ]
    if type(model.config) is not type(config):
        parts += [key for key in config.sub_configs if getattr(config, key) not in (None, text)]
    parts += dict.fromkeys(re.sub(r"(?<=\.)(\d+|[^.]+$).*", "*", name) for name in unused_tensors)
    if not parts:
        return ""
    shown = ", ".join(parts[:PARTS_SHOWN]) + ", ..." * (len(parts) > PARTS_SHOWN)
    return f"{type(model).__name__} neither uses nor trains these parts of model.path: {shown}"
