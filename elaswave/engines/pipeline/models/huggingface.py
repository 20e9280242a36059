"""The causal language model of `transformers` that `model.path` names; a worker builds only its own layers."""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import nn

from elaswave.base.plugins import import_optional
from elaswave.config import Model
from elaswave.config.training import BYTE_VOCABULARY
from elaswave.engines.pipeline.models import hub
from elaswave.engines.pipeline.models.cutting import MODEL_ERRORS, ModuleLayer, find_parts, next_token_loss, shell_of
from elaswave.engines.pipeline.models.transformer import LayerSpec, use_keyed_dropouts
from elaswave.errors import ConfigError

READABLE_SUFFIXES = (".safetensors", ".bin")
UNREADABLE_SUFFIXES = (".ckpt", ".gguf", ".h5", ".msgpack", ".onnx", ".pt", ".pth")
TRAINER_FILES = ("optimizer", "scheduler", "scaler", "rng_state", "training_args")
"""Prefixes of files that transformers' Trainer leaves beside the weights."""
MAX_NAMES = 3
TIE_KEY = "token"
REMEDY = "save the whole model there with save_pretrained, or remove its weights to begin with random ones"


def find_weight_files(folder: Path) -> list[Path]:
    """Return the files with weights in a folder; if there are none, the model begins with random values."""
    files = [path for path in sorted(folder.iterdir()) if path.is_file() and not path.name.startswith(TRAINER_FILES)]
    readable = [path for path in files if path.suffix in READABLE_SUFFIXES]
    if not readable and (others := [path.name for path in files if path.suffix in UNREADABLE_SUFFIXES]):
        why = f"has its weights only as {others[0]}, which is not read; {REMEDY}"
        raise ConfigError("model.path", str(folder), why)
    return readable


class StoredWeights:
    """A model's initial values in files, which are read by name when a layer is built.

    If the files have older or merged names, transformers loads all values at once.
    """

    def __init__(self, model: Any, files: Sequence[Path]) -> None:
        """Index a pretrained model's weight files by tensor name for lazy loading; on a mismatch, load all now."""
        self._model = model
        self._files = files
        self._file_of: dict[str, Path] | None = _file_by_name(model, files)
        self._loaded: dict[str, torch.Tensor] = {}
        if self._file_of is None:
            self._load()

    def fill(self, module: nn.Module, name: str) -> None:
        """Copy the stored values into the parameters and buffers of `module`, whose path in the model is `name`."""
        tensors = {f"{name}.{key}": value for key, value in (*module.named_parameters(), *module.named_buffers())}
        with torch.no_grad():
            for key, value in self._values(tensors.keys()).items():
                tensors[key].copy_(value)

    def _values(self, names: Collection[str]) -> Mapping[str, torch.Tensor]:
        """Return the stored tensors for those of these names that the files have."""
        if self._file_of is not None:
            values = {}
            for name in names & self._file_of.keys():
                with safe_open(self._file_of[name], "pt") as stored:
                    values[name] = stored.get_tensor(name)
            return values
        if not names & self._loaded.keys():  # used before, and dropped to save memory
            self._load()
        return {name: self._loaded.pop(name) for name in names & self._loaded.keys()}

    def _load(self) -> None:
        """Load all values through transformers; raise ConfigError if some are missing, misshapen or unexpected."""
        from transformers.utils import logging

        folder = self._files[0].parent
        verbosity = logging.get_verbosity()
        had_progress_bar = logging.is_progress_bar_enabled()
        logging.set_verbosity_error()  # problems are reported once, below
        logging.disable_progress_bar()
        try:
            model, loading_info = type(self._model).from_pretrained(
                folder,
                config=self._model.config,
                dtype=torch.float32,
                local_files_only=True,
                ignore_mismatched_sizes=True,  # reported below
                output_loading_info=True,
            )
        except Exception as error:  # transformers passes on whatever its readers raise
            raise ConfigError("model.path", str(folder), f"weights cannot be read: {error}") from error
        finally:
            logging.set_verbosity(verbosity)
            if had_progress_bar:
                logging.enable_progress_bar()
        for key, problem in (
            ("missing_keys", "the files have no values for"),
            ("mismatched_keys", "the files have other shapes for"),
            ("unexpected_keys", "the model has no place for"),
        ):
            if names := sorted(str(entry[0] if isinstance(entry, tuple) else entry) for entry in loading_info[key]):
                more = f" and {len(names) - MAX_NAMES} more" if len(names) > MAX_NAMES else ""
                why = f"{problem} {', '.join(names[:MAX_NAMES])}{more}; {REMEDY}"
                raise ConfigError("model.path", str(folder), why)
        self._loaded = dict(model.state_dict())


def _file_by_name(model: nn.Module, files: Sequence[Path]) -> dict[str, Path] | None:
    """Return the file that holds each value, by name; None unless the files have the model's exact names and shapes."""
    shapes = {name: tuple(value.shape) for name, value in model.state_dict().items()}
    file_of: dict[str, Path] = {}
    for path in files:
        if path.suffix != ".safetensors":
            return None
        try:
            with safe_open(path, "pt") as stored:
                for name in stored.keys():  # noqa: SIM118  not a mapping
                    if name in file_of or shapes.get(name) != tuple(stored.get_slice(name).get_shape()):
                        return None
                    file_of[name] = path
        except SafetensorError:
            return None
    needed = {name for name, _ in model.named_parameters()}  # shared ones only once
    return file_of if not files or needed <= file_of.keys() else None


def read_config(config: Model) -> Any:
    folder = hub.folder_of(config)
    transformers = import_transformers()
    try:
        return transformers.AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    except (OSError, ValueError, KeyError) as error:
        raise ConfigError("model.path", config.path, f"cannot be read: {error}") from error


def weight_files_of(config: Model) -> list[Path]:
    return hub.download_weights(config) if hub.is_on_hub(config) else find_weight_files(hub.folder_of(config))


def from_path(config: Model, *, has_weights: bool = True) -> "CausalLM":
    """Make the model that `model.path` names; without `has_weights`, none are read or downloaded."""
    model_config = read_config(config)
    text = model_config.get_text_config()
    if config.vocabulary not in (BYTE_VOCABULARY, text.vocab_size):
        raise ConfigError("model.vocabulary", config.vocabulary, f"{config.path} has {text.vocab_size}: leave it out")
    longest = getattr(text, "max_position_embeddings", config.sequence_length)
    if config.sequence_length > longest:
        raise ConfigError("model.sequence_length", config.sequence_length, f"{config.path} goes up to {longest}")
    return CausalLM(model_config, weight_files_of(config) if has_weights else ())


class CausalLM:
    """The layers of a model that transformers' `AutoModelForCausalLM` makes.

    Its parameters have the same names, so that transformers can load what is exported.
    """

    def __init__(self, config: Any, weights: Sequence[Path] = ()) -> None:
        """Build the model of a transformers config without values, and find where to cut it into layers.

        The files in `weights` are read when a layer is built; without them, initial values are random.
        """
        transformers = import_transformers()
        make = partial(transformers.AutoModelForCausalLM.from_config, config, dtype=torch.float32)
        try:
            with torch.device("meta"):
                self._meta_model = make().train()
        except ValueError as error:
            why = f"is no causal language model: {str(error).partition('.')[0]}"
            raise ConfigError("model.path", type(config).__name__, why) from error
        except MODEL_ERRORS as error:
            why = f"transformers cannot make this model from its config.json: {type(error).__name__}: {error}"
            raise ConfigError("model.path", type(config).__name__, why) from error
        without_values = import_module("transformers.initialization").no_init_weights
        with without_values():  # memory pages that are never written take no space
            self._cpu_model = make().train()
        self._part_names = find_parts(self._cpu_model, "model.path")
        self._weights = StoredWeights(self._meta_model, weights)

    def layers(self) -> list[LayerSpec]:
        """Return the layers, which turn (batch, sequence) int64 tokens into logits (batch, sequence, vocabulary)."""
        part_names = self._part_names
        model = self._meta_model
        tied = model.get_submodule(part_names.head).weight is model.get_submodule(part_names.token).weight
        token = f"{part_names.token.removeprefix(part_names.trunk + '.')}.weight"
        trunk_ties, head_ties = ({token: TIE_KEY}, {"weight": TIE_KEY}) if tied else ({}, {})
        middle = (*part_names.blocks, *part_names.after_blocks)
        return [
            LayerSpec(partial(self._build, part_names.trunk, 0), ties=trunk_ties, name=part_names.trunk),
            *(LayerSpec(partial(self._build, name, number), name=name) for number, name in enumerate(middle, 1)),
            LayerSpec(partial(self._build, part_names.head, 0), ties=head_ties, name=part_names.head),
        ]

    loss_sum = staticmethod(next_token_loss)

    def _build(self, name: str, number: int) -> ModuleLayer:
        """Build the layer `name` with its initial weights, unless on the meta device; `number` keys its dropouts."""
        has_values = torch.get_default_device().type != "meta"
        shell = shell_of(self._cpu_model if has_values else self._meta_model, self._part_names, name)
        if has_values:
            shell.initialize_weights()
        use_keyed_dropouts(shell.get_submodule(name), number)
        part = ModuleLayer(shell, name, self._part_names)
        if has_values:
            self._weights.fill(part, name)
        return part


def import_transformers() -> Any:
    return import_optional("transformers", "model.name", "transformers")
