"""Causal language models of Hugging Face's `transformers`, cut into layers: embedding, blocks, norm, head.

Each layer is a copy of the whole model in which all other layers are replaced by modules that pass activations on. So
what the model does around its blocks (masks, rotary positions, scaled logits) remains its own code.
"""

import copy
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Self

import torch
from safetensors import SafetensorError, safe_open
from torch import nn
from torch.nn import functional

from elaswave.base.bundled import path_or_bundled
from elaswave.config import Model
from elaswave.engines.layers.models.transformer import LayerSpec, use_keyed_dropouts
from elaswave.errors import ConfigError

READABLE_SUFFIXES = (".safetensors", ".bin")
UNREADABLE_SUFFIXES = (".ckpt", ".gguf", ".h5", ".msgpack", ".onnx", ".pt", ".pth")
TRAINER_FILES = ("optimizer", "scheduler", "scaler", "rng_state", "training_args")
"""Prefixes of files that transformers' Trainer leaves beside the weights."""
MAX_NAMES = 3
REMEDY = "save the whole model there with save_pretrained, or remove its weights to begin with random ones"


def find_weight_files(folder: Path) -> list[Path]:
    """The files with weights in a folder; none: the model begins with random values."""
    files = [path for path in sorted(folder.iterdir()) if path.is_file() and not path.name.startswith(TRAINER_FILES)]
    readable = [path for path in files if path.suffix in READABLE_SUFFIXES]
    if not readable and (others := [path.name for path in files if path.suffix in UNREADABLE_SUFFIXES]):
        why = f"has its weights only as {others[0]}, which is not read; {REMEDY}"
        raise ConfigError("model.path", str(folder), why)
    return readable


class StoredWeights:
    """Initial values by name, read when a layer is built; for older or merged names, transformers loads them all."""

    def __init__(self, model: Any, files: Sequence[Path]) -> None:
        self._model = model
        self._files = files
        self._file_of: dict[str, Path] | None = _file_by_name(model, files)
        self._loaded: dict[str, torch.Tensor] = {}
        if self._file_of is None:
            self._load()

    def fill(self, module: nn.Module, name: str) -> None:
        tensors = {f"{name}.{key}": value for key, value in (*module.named_parameters(), *module.named_buffers())}
        with torch.no_grad():
            for key, value in self._values(tensors.keys()).items():
                tensors[key].copy_(value)

    def _values(self, names: Collection[str]) -> Mapping[str, torch.Tensor]:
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
    """The file of each value; None if the files don't have exactly the names and shapes of the model."""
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


ATTENTION_DROPOUTS = ("attention_dropout", "attn_pdrop", "attention_probs_dropout_prob")
"""Names of the setting for attention dropout, which models draw inside functions, out of our reach."""
ROUTER_LOSS = "output_router_logits"  # with it, a mixture of experts adds an auxiliary loss
TIE_KEY = "token"
MODEL_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors that models raise at a config or an input they don't support."""


def from_folder(config: Model) -> "CausalLM":
    """The model described by `config.json` in the folder `model.path`, with the weights there, if any."""
    folder = path_or_bundled(config.path)
    if not (folder / "config.json").is_file():
        raise ConfigError("model.path", config.path, "name a folder with the config.json of a transformers model")
    try:
        model_config = _transformers().AutoConfig.from_pretrained(folder, local_files_only=True)
    except (OSError, ValueError, KeyError) as error:
        raise ConfigError("model.path", config.path, f"cannot be read: {error}") from error
    text = model_config.get_text_config()
    if text.vocab_size != config.vocabulary:
        raise ConfigError("model.vocabulary", config.vocabulary, f"{config.path} has {text.vocab_size}: use that")
    longest = getattr(text, "max_position_embeddings", config.sequence_length)
    if config.sequence_length > longest:
        raise ConfigError("model.sequence_length", config.sequence_length, f"{config.path} goes up to {longest}")
    return CausalLM(model_config, find_weight_files(folder))


class CausalLM:
    """As transformers' `AutoModelForCausalLM`, with the same names of parameters, so that it loads what is exported."""

    def __init__(self, config: Any, weights: Sequence[Path] = ()) -> None:
        for name in ATTENTION_DROPOUTS:
            if rate := getattr(config.get_text_config(), name, 0.0):
                why = f"attention draws by call count; set {name} to 0 in the config of the model"
                raise ConfigError("model.path", f"{name} = {rate}", why)
        if getattr(config.get_text_config(), ROUTER_LOSS, False):
            why = (
                "asks for the load-balancing loss of the routers, which needs the outputs of all blocks in one place. "
                "Train the model in a loop of your own (docs/sharded.md), or without that loss: set it to false"
            )
            raise ConfigError("model.path", f"{ROUTER_LOSS} = true", why)
        transformers = _transformers()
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
        self._part_names = self._find_parts()
        self._weights = StoredWeights(self._meta_model, weights)

    def layers(self) -> list[LayerSpec]:
        """(batch, sequence) int64 -> logits (batch, sequence, vocabulary)."""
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

    def loss_sum(self, logits: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return functional.cross_entropy(logits.flatten(0, 1).float(), targets.flatten(), reduction="sum")

    def _build(self, name: str, number: int) -> "ModuleLayer":
        has_values = torch.get_default_device().type != "meta"
        shell = self._shell_of(self._cpu_model if has_values else self._meta_model, name)
        if has_values:
            shell.initialize_weights()
        use_keyed_dropouts(shell.get_submodule(name), number)
        part = ModuleLayer(shell, name, self._part_names)
        if has_values:
            self._weights.fill(part, name)
        return part

    def _find_parts(self) -> "PartNames":
        """Find the layers of the model: embedding, blocks, norm and head, or else head and all the rest."""
        try:
            self._part_names = _part_names_of(self._cpu_model)
            self._check_nothing_between_layers()
        except (*MODEL_ERRORS, InseparableBlocks):
            self._part_names = _trunk_and_head(self._cpu_model)
            self._check_head()
        return self._part_names

    def _shell_of(self, model: nn.Module, name: str) -> Any:
        """Copy the model without parameters, except for those of the module `name`."""
        part_names = self._part_names
        replacements: dict[int, Any] = {}
        if not part_names.blocks:
            if name != part_names.trunk:
                replacements[id(model.get_submodule(part_names.trunk))] = HiddenStates()
        elif name != part_names.trunk:
            replacements[id(model.get_submodule(part_names.token))] = PassThrough()
            replacements |= {id(model.get_submodule(other)): ZeroEmbedding() for other in part_names.before_blocks}
        for other in (*part_names.dropouts, *part_names.blocks, *part_names.after_blocks, part_names.head):
            if other != name and not (other in part_names.dropouts and name == part_names.trunk):
                replacements[id(model.get_submodule(other))] = PassThrough()
        with torch._C.DisableTorchFunction():  # `SkipInit` would count the copying as a read of parameters
            return copy.deepcopy(model, replacements)

    def _check_nothing_between_layers(self) -> None:
        """Check that the model without its layers returns its input."""
        x = self._test_activations()
        if not torch.equal(_hidden(self._shell_of(self._cpu_model, ""), x), x):
            raise InseparableBlocks

    def _check_head(self) -> None:
        """Check that the head needs only the output of the layer below it."""
        x = self._test_activations()
        try:
            fits = self._shell_of(self._cpu_model, "")(inputs_embeds=x, use_cache=False).logits.shape == x.shape
        except MODEL_ERRORS:
            fits = False
        if not fits:
            raise _no_layers_error(self._cpu_model)

    def _test_activations(self) -> torch.Tensor:
        width = self._cpu_model.get_output_embeddings().weight.shape[1]
        return torch.linspace(-2, 2, 3 * width).view(1, 3, -1)


class InseparableBlocks(Exception):
    """A model's blocks can't be separated."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartNames:
    """Names of a model's parts, as submodules."""

    trunk: str  # module with the list of blocks; the first layer
    token: str
    before_blocks: tuple[str, ...]  # other embeddings, which are added to that of tokens, such as positions
    dropouts: tuple[str, ...]  # dropouts between the embeddings and the first block
    blocks: tuple[str, ...]  # in order; empty where the trunk is one layer
    after_blocks: tuple[str, ...]  # norms between the last block and the head
    head: str


class PassThrough(nn.Module):
    """Replaces a module: returns its first argument."""

    def forward(self, x: torch.Tensor, *others: Any, **named: Any) -> torch.Tensor:
        return x


class ZeroEmbedding(nn.Module):
    """Replaces an embedding whose output is added."""

    def forward(self, *others: Any, **named: Any) -> torch.Tensor:
        return torch.zeros(())


class HiddenStates(nn.Module):
    """Replaces everything below the head: returns its argument in the form of that module's output."""

    def forward(self, *others: Any, inputs_embeds: torch.Tensor, **named: Any) -> Any:
        return import_module("transformers.modeling_outputs").MoeModelOutputWithPast(last_hidden_state=inputs_embeds)


class ModuleLayer(nn.Module):
    """One layer: it has the parameters of one module, under the same names, and runs it inside the cut-down model."""

    def __init__(self, shell: Any, name: str, part_names: PartNames) -> None:
        super().__init__()
        self._shell = (shell,)  # a tuple, so that it isn't registered as a submodule
        self._is_trunk = name == part_names.trunk
        self._is_head = name == part_names.head
        owner = shell.get_submodule(name)
        self._parameters = owner._parameters
        self._buffers = owner._buffers
        self._modules = owner._modules

    def train(self, mode: bool = True) -> Self:
        """Also set the mode of the model around this layer, which may have dropouts of its own."""
        for module in self._shell[0].modules():
            module.training = mode
        return super().train(mode)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Tokens (batch, sequence), or activations (batch, sequence, width) -> activations, or logits."""
        (shell,) = self._shell
        if self._is_head:
            return shell(inputs_embeds=x, use_cache=False).logits
        if self._is_trunk:
            return shell.base_model(input_ids=x, use_cache=False).last_hidden_state
        return _hidden(shell, x)


def _hidden(shell: Any, x: torch.Tensor) -> torch.Tensor:
    return shell.base_model(inputs_embeds=x, use_cache=False).last_hidden_state


def _part_names_of(model: Any) -> PartNames:
    token = model.get_input_embeddings()
    head = model.get_output_embeddings()
    names = {id(module): name for name, module in model.named_modules()}
    lists = [
        (trunk, key)
        for trunk, module in model.named_modules()
        for key, child in module.named_children()
        if isinstance(child, nn.ModuleList)
        and len(child) == model.config.num_hidden_layers
        and token in module.modules()
    ]
    if len(lists) != 1 or head is None:
        raise InseparableBlocks
    trunk, key = lists[0]
    if _has_other_weights(model, trunk, names[id(head)]):
        raise InseparableBlocks
    children = list(model.get_submodule(trunk).named_children())
    blocks_position = [name for name, _ in children].index(key)

    def names_with_parameters(part: Sequence[tuple[str, nn.Module]]) -> tuple[str, ...]:
        modules = [(name, child) for name, child in part if child is not token]
        return tuple(f"{trunk}.{name}" for name, child in modules if next(child.parameters(), None) is not None)

    return PartNames(
        trunk=trunk,
        token=names[id(token)],
        before_blocks=names_with_parameters(children[:blocks_position]),
        dropouts=tuple(f"{trunk}.{name}" for name, child in children if isinstance(child, nn.Dropout)),
        blocks=tuple(f"{trunk}.{key}.{number}" for number in range(model.config.num_hidden_layers)),
        after_blocks=names_with_parameters(children[blocks_position + 1 :]),
        head=names[id(head)],
    )


def _trunk_and_head(model: Any) -> PartNames:
    names = {id(module): name for name, module in model.named_modules()}
    trunk = model.base_model_prefix
    head = names.get(id(model.get_output_embeddings()), "")
    if not head or _has_other_weights(model, trunk, head):
        raise _no_layers_error(model)
    token = names[id(model.get_input_embeddings())]
    return PartNames(trunk=trunk, token=token, before_blocks=(), dropouts=(), blocks=(), after_blocks=(), head=head)


def _has_other_weights(model: nn.Module, trunk: str, head: str) -> bool:
    """Whether a model has weights that text doesn't use, such as those for images: they would be lost."""
    return any(not name.startswith((f"{trunk}.", f"{head}.")) for name, _ in model.named_parameters())


def _no_layers_error(model: nn.Module) -> ConfigError:
    why = "cannot be cut into layers; train it whole, in a loop of your own: see docs/loop.md"
    return ConfigError("model.path", type(model).__name__, why)


def _transformers() -> Any:
    try:
        import transformers
    except ImportError as error:
        raise ConfigError("model.name", "transformers", "needs the package: pip install 'elaswave[hf]'") from error
    return transformers
