"""LoRA in a config: PEFT chooses the targets in the whole model, and adapts each layer when it is built."""

import copy
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

import torch
from torch import nn
lazy from peft import inject_adapter_in_model
lazy from peft.utils.constants import DUMMY_TARGET_MODULES
lazy from peft.utils.other import ModulesToSaveWrapper, TrainableTokensWrapper

from elaswave.base.plugins import import_optional
from elaswave.base.spelling import did_you_mean
from elaswave.engines.pipeline.layers.spec import MODEL_ERRORS
from elaswave.errors import ConfigError

SETTING = "model.lora"
UNREPEATABLE_INITS = ("astra", "corda", "lora_ga", "pissa_niter")
"""Prefixes of `init_lora_weights` that change the frozen weights by data or by chance, so no loader can do it again."""
SCRIPT_OPTIONS = ("alora_invocation_tokens", "layer_replication")  # they act on the whole model, not on its layers


def with_lora(model: Any, options: Mapping[str, Any], revision: str = "") -> Any:
    """Give a model the adapters of `model.lora`, and return PEFT's model around it; ConfigError if PEFT refuses."""
    peft = import_optional("peft", SETTING, str(dict(options)), "needs pip install '.[peft]' in your clone")
    known = [field.name for field in fields(peft.LoraConfig) if field.init]
    for name, value in options.items():
        if name not in known:
            raise ConfigError(f"{SETTING}.{name}", value, f"{did_you_mean(name, known)}use an option of LoraConfig")
        if name in SCRIPT_OPTIONS or (name == "init_lora_weights" and str(value).startswith(UNREPEATABLE_INITS)):
            why = "needs the whole model; leave it out, or give PEFT's model to job.pipeline in a script"
            raise ConfigError(f"{SETTING}.{name}", value, why)
    try:
        config = peft.LoraConfig(**{"task_type": "CAUSAL_LM", **copy.deepcopy(options)})
        return peft.get_peft_model(model, config, revision=revision or None)
    except MODEL_ERRORS as error:
        raise ConfigError(SETTING, dict(options), f"PEFT refuses it: {error}") from error


class Adapters:
    """The adapters of a model whose layers are built one by one.

    Attributes:
        model: the whole model with its adapters, without values.
    """

    def __init__(self, meta_model: nn.Module, options: Mapping[str, Any]) -> None:
        with torch.device("meta"):
            adapted = with_lora(copy.deepcopy(meta_model), options)
        self.model = adapted.get_base_model()
        self._tuner = adapted.base_model
        self._config = adapted.active_peft_config
        if getattr(self._config, "target_modules_to_tie", None):
            why = "PEFT ties such adapters only by their memory, which stages don't share; leave it out"
            raise ConfigError(f"{SETTING}.ensure_weight_tying", True, why)

    def add_to(self, shell: Any, paths: Sequence[str]) -> None:
        """Freeze `shell`, a layer's copy of the model, and let PEFT add the adapters within the modules `paths`.

        These modules must have their weights already, as DoRA, PiSSA and others initialise adapters from them.
        """

        def inside(names: Iterable[str]) -> list[str]:
            return [name for name in names if f"{name}.".startswith(tuple(f"{path}." for path in paths))]

        modules = dict(pair for path in paths for pair in self.model.get_submodule(path).named_modules(prefix=path))
        tokens = {
            name: module.token_adapter.token_indices[self._tuner.active_adapters[0]]
            for name, module in modules.items()
            if isinstance(module, TrainableTokensWrapper)
        }
        config = replace(
            self._config,
            target_modules=inside(self._tuner.targeted_module_names) or DUMMY_TARGET_MODULES,
            target_parameters=inside(self._tuner.targeted_parameter_names) or None,
            modules_to_save=[name for name, module in modules.items() if isinstance(module, ModulesToSaveWrapper)],
            trainable_token_indices=tokens or None,
            exclude_modules=None,
            layers_to_transform=None,
            layers_pattern=None,
            ensure_weight_tying=False,
        )
        shell.config.tie_word_embeddings = False  # the pipeline ties weights across layers
        with warnings.catch_warnings(action="ignore"):  # PEFT has given those that hold for the whole model
            inject_adapter_in_model(config, shell)
