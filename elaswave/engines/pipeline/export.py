"""Write a checkpoint of a model of `transformers` as the folder that `save_pretrained` would write, with tokenizer."""

from collections.abc import Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
lazy from transformers.initialization import no_init_weights

from elaswave.base.bundled import path_or_bundled
from elaswave.base.files import follow_umask, write_file
from elaswave.base.log import log
from elaswave.config import Model, settings_in
from elaswave.engines.pipeline.data.chats import end_of_turn_ids
from elaswave.engines.pipeline.models import hub
from elaswave.engines.pipeline.models.adapters import UNREPEATABLE_INITS, with_lora
from elaswave.engines.pipeline.models.huggingface import import_transformers, read_config, weight_files_of
from elaswave.engines.pipeline.models.stored_weights import silenced
from elaswave.engines.pipeline.models.tokenizer import load_with_settings
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.export import read_parameters
from elaswave.state.checkpoint.manifests import Manifest, read_manifest
from elaswave.state.checkpoint.tensors import read_buffers


def export_pretrained(folder: Path, target: Path) -> Manifest:
    """Write the checkpoint in `folder` to `target` as `save_pretrained` would, and return the checkpoint's manifest.

    Raises ConfigError if the checkpoint is of another kind of model, or if the model's folder is gone.
    """
    manifest = read_manifest(folder)
    named = None
    if manifest.model:
        source = manifest.model["source"]
        model, saved = _described_model(manifest.model)
    elif manifest.setting("model", "name") == "transformers":
        named = Model(path=manifest.setting("model", "path"), revision=manifest.setting("model", "revision"))
        model = saved = _named_model(named)
        source = str(hub.folder_of(named))
        if (lora := settings_in(manifest.config)["model"]["lora"]) is not None:
            model.name_or_path = named.path if hub.is_on_hub(named) else str(Path(source).absolute())
            saved = with_lora(model, lora, named.revision)
    else:
        why = "remove it: the checkpoint is not of a model of transformers that was trained on pipeline stages"
        raise ConfigError("--transformers", str(folder), why)
    if saved is model:
        _tie_head_as_trained(model, manifest)
    state = model.state_dict(keep_vars=True)
    # The parameters of a loss are stored as a further layer, which is no part of the model.
    shapes = {name: x for name, x in manifest.whole_shapes.items() if name in state or not name.startswith("loss.")}
    if others := [name for name, shape in shapes.items() if name not in state or state[name].shape != shape]:
        raise ConfigError("--transformers", str(folder), f"{others[0]} does not fit the model of {source}")
    model.load_state_dict(read_parameters(folder), strict=False)
    if manifest.model:
        trained = {id(state[name]) for name in shapes}
        read_buffers(folder, {name: value for name, value in state.items() if id(value) not in trained})
        if _needs_merging(manifest.model["adapters"]):
            log.info("PEFT can't repeat this init_lora_weights on the original model, so the adapters are merged")
            model = saved = saved.merge_and_unload()
    target.mkdir(parents=True, exist_ok=True)
    if named is not None and saved is model:
        model = saved = _with_towers(model, named, target)
    for config in (model.config, model.config.get_text_config()):
        vars(config).pop("quantization_config", None)  # all weights are float32
    file = manifest.setting("data", "tokenizer")
    tokenizer = _tokenizer(source, "" if manifest.model or file == manifest.setting("model", "path") else file)
    original_stops = _stops_of(model)
    if tokenizer is not None:
        if not manifest.model:
            _agree_on_end_of_text(model, tokenizer)
        _stop_at_end_of_turn(model, tokenizer)
    earlier = {file: file.stat().st_ino for file in target.glob("*.safetensors")}
    saved.save_pretrained(target)
    for weights in target.glob("*.safetensors"):
        if weights.stat().st_ino != earlier.get(weights):  # safetensors has renamed a private file to it
            follow_umask(weights)
    if saved is not model and _stops_of(model) != original_stops:
        model.generation_config.save_pretrained(target)
        remedy = f"give generate the generation_config=GenerationConfig.from_pretrained({str(target)!r})"
        log.warning(f"the original model doesn't stop where the adapter does, and PEFT can't tell it to; {remedy}")
    if tokenizer is None:
        log.warning(f"no tokenizer was found with the model {source!r}; save yours into {target}")
    else:
        tokenizer.save_pretrained(target)
    return manifest


def _tie_head_as_trained(model: Any, manifest: Manifest) -> None:
    """Give a head that the config ties its own weight if the checkpoint has one, and say so in the config."""
    if not getattr(model.config, "tie_word_embeddings", False):
        return
    model.tie_weights()  # `from_pretrained` doesn't if the files have two matrices, but an earlier release did
    head = model.get_output_embeddings()
    shapes = manifest.whole_shapes
    if any(module is head and f"{name}.weight" in shapes for name, module in model.named_modules()):
        head.weight = torch.nn.Parameter(head.weight.detach().clone())
        model.config.tie_word_embeddings = False


def _with_towers(model: Any, named: Model, target: Path) -> Any:
    """Return a language model inside the larger one that it was taken from, if any, as one for images and text.

    The files of that model's processor are copied to `target`.
    """
    if type(model.config) is type(read_config(named)) or not weight_files_of(named):
        return model
    with silenced():
        whole, report = _load(import_transformers().AutoModelForMultimodalLM, named, output_loading_info=True)
    if report["missing_keys"]:  # the files have only the language model
        return model
    whole.set_decoder(model.base_model)
    whole.set_output_embeddings(model.get_output_embeddings())
    for config in (whole.config, whole.config.get_text_config()):
        config.tie_word_embeddings = model.config.tie_word_embeddings
    for name in hub.fetch_exported_files(named, hub.PROCESSOR_FILES):
        write_file(target / name, (hub.folder_of(named) / name).read_bytes())
    return whole


def _needs_merging(adapters: Mapping[str, Any]) -> bool:
    """Return whether adapters fit only the frozen weights that their own start has left."""
    return any(str(settings.get("init_lora_weights")).startswith(UNREPEATABLE_INITS) for settings in adapters.values())


def _stops_of(model: Any) -> list[int]:
    known = model.generation_config.eos_token_id
    return known if isinstance(known, list) else [] if known is None else [known]


def _stop_at_end_of_turn(model: Any, tokenizer: Any) -> None:
    """Let a model also stop at the tokens with which its chat template ends an answer."""
    stops = _stops_of(model)
    if missing := [token for token in end_of_turn_ids(tokenizer) if token not in stops]:
        model.generation_config.eos_token_id = [*stops, *missing]


def _agree_on_end_of_text(model: Any, tokenizer: Any) -> None:
    """Let a config's model stop at the token that has ended its documents, and let the tokenizer name that token."""
    stops = _stops_of(model)
    if tokenizer.eos_token_id is None:
        tokenizer.eos_token = tokenizer.convert_ids_to_tokens(stops[0]) if stops else None
    elif tokenizer.eos_token_id not in stops:
        still_special = [stop for stop in stops if stop in tokenizer.added_tokens_decoder]  # others are now text
        model.generation_config.eos_token_id = [tokenizer.eos_token_id, *still_special]
        model.config.get_text_config().eos_token_id = tokenizer.eos_token_id


def _described_model(description: Mapping[str, Any]) -> tuple[Any, Any]:
    """Build the model of a `LoadedLM.description` without values, and return it with the object to save.

    That object is the model itself, or PEFT's model around it.
    """
    transformers = import_transformers()
    config = transformers.AutoConfig.for_model(**description["config"])
    config.name_or_path = description["source"]
    model = saved = _empty_model(config)
    if description["generation"]:
        model.generation_config = transformers.GenerationConfig.from_dict(dict(description["generation"]))
    for name, settings in description["adapters"].items():
        peft = import_module("peft")
        # PiSSA and others would decompose the weights, which have no values yet.
        inits = {"init_lora_weights": True} if "init_lora_weights" in settings else {}
        adapter = peft.PeftConfig.from_peft_type(**settings | inits)
        if saved is model:
            saved = peft.get_peft_model(model, adapter, name)
        else:
            saved.add_adapter(name, adapter)
        vars(saved.peft_config[name]).update({key: settings[key] for key in inits})
    return model, saved


def _named_model(named: Model) -> Any:
    """Load the model of a config with its initial weights, if any: checkpoints of such a model lack its buffers."""
    transformers = import_transformers()
    if not named.revision and not (path_or_bundled(named.path) / hub.CONFIG_FILE).is_file():
        raise ConfigError("model.path", named.path, "has no config.json; export in the folder where the job started")
    hub.fetch_exported_files(named)
    if weight_files_of(named):
        return _load(transformers.AutoModelForCausalLM, named)
    return transformers.AutoModelForCausalLM.from_config(read_config(named)).float()


def _load(kind: Any, named: Model, **options: Any) -> Any:
    """Load a config's model in float32, as the job has read it, with one of transformers' classes `AutoModelFor...`."""
    config = read_config(named)
    if quantization := getattr(config, "quantization_config", None):
        quantization["dequantize"] = True  # which transformers does by itself only without a GPU
    return kind.from_pretrained(
        hub.folder_of(named), config=config, dtype=torch.float32, local_files_only=True, **options
    )


def _empty_model(config: Any) -> Any:
    """Build a float32 causal language model with uninitialised weights, to be filled from a checkpoint."""
    with no_init_weights():
        model = import_transformers().AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    model.tie_weights()
    return model


def _tokenizer(source: str, file: str) -> Any:
    """Load the tokenizer of `data.tokenizer`, or else the one that came with the model; None if there is neither."""
    transformers = import_transformers()
    if file and Path(file).resolve() != (Path(source) / hub.TOKENIZER_FILE).resolve():
        return load_with_settings(file) if Path(file).is_file() else None
    names = hub.fetch_exported_files(Model(path=source)) if source else ()
    return transformers.AutoTokenizer.from_pretrained(source) if set(names) & set(hub.TOKENIZER_FILES) else None
