"""Makes the optimizer that a config describes.

An optimizer may have `measures`, a function of the step's number. Where that returns true, the optimizer gets the mean
of the squared gradients per sample, as `ewc` does at the end of each task.
"""

from collections.abc import Callable, Iterator, Mapping
from collections.abc import Set as AbstractSet
from functools import partial
from typing import Any

import torch

from elaswave.base.foreign_code import signature_of
from elaswave.base.plugins import Registry, import_named
from elaswave.config import Config, Optimizer
from elaswave.config.readers import Unread
from elaswave.errors import ConfigError
from elaswave.state.zero.adamw import AdamW
from elaswave.state.zero.schema import MakeOptimizer
lazy from elaswave.state.zero.muon import Muon

OPTIMIZERS: Mapping[str, type[torch.optim.Optimizer]] = Registry("optimizer.name", {"sgd": torch.optim.SGD})
ARGUMENTS = {"beta1": "betas", "beta2": "betas", "eps": "eps", "weight_decay": "weight_decay"}
"""Settings of `[optimizer]`, each with the argument that it is to torch's optimizers."""


class ConfiguredOptimizer(partial[torch.optim.Optimizer]):
    """Makes the optimizer that a config describes. Unlike a script's own, it gets the config's default clipping."""


def optimizer_maker(config: Optimizer) -> MakeOptimizer:
    """Return a function that makes the configured optimizer for some parameters, after checking its options."""
    of_adamw = {"betas": (config.beta1, config.beta2), "eps": config.eps, "weight_decay": config.weight_decay}
    if config.name == "adamw":
        _check_options(torch.optim.AdamW, config.options, of_adamw.keys())
        adamw = torch.optim.AdamW if config.options else AdamW  # further options need torch's class
        return ConfiguredOptimizer(adamw, lr=config.lr, **of_adamw, **config.options)
    if config.name == "muon":
        _check_options(Muon, config.options, of_adamw.keys())
        return ConfiguredOptimizer(Muon, lr=config.lr, **of_adamw, **config.options)
    kind = _optimizer_class(config)
    _check_options(kind, config.options)
    return ConfiguredOptimizer(kind, lr=config.lr, **_arguments_for(kind, config) | config.options)


def _optimizer_class(config: Optimizer) -> type[torch.optim.Optimizer]:
    return OPTIMIZERS.get(config.name) or import_named("optimizer.name", config.name, ("adamw", "muon", *OPTIMIZERS))


def _given_arguments(config: Optimizer) -> list[str]:
    """Return the `ARGUMENTS` that the user has set. A stored config has all keys, so there only non-defaults count."""
    is_stored = config.model_fields_set == Optimizer.model_fields.keys()
    given = config.model_dump(exclude_unset=True, exclude_defaults=is_stored)
    return [name for name in ARGUMENTS if name in given]


def _arguments_for(kind: Callable[..., object], config: Optimizer) -> dict[str, Any]:
    """Return the keyword arguments for the optimizer class `kind`: the settings that the user gave and it takes."""
    parameters = signature_of(kind).parameters
    takes_any = any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values())
    given = {name: getattr(config, name) for name in _given_arguments(config)}
    if given.keys() & {"beta1", "beta2"}:  # the beta that isn't given keeps the class's default
        own = getattr(parameters.get("betas"), "default", None)
        beta1, beta2, *further = own if isinstance(own, tuple) else (config.beta1, config.beta2)
        given["betas"] = (given.pop("beta1", beta1), given.pop("beta2", beta2), *further)
    return {name: value for name, value in given.items() if takes_any or name in parameters}


def unread_by_optimizer(config: Optimizer) -> Iterator[Unread]:
    """Yield the given settings that the optimizer's class doesn't take, or that `optimizer.options` contradicts."""
    if config.name in ("adamw", "muon"):
        return
    arguments = _arguments_for(_optimizer_class(config), config)
    for name in _given_arguments(config):
        value, argument = getattr(config, name), ARGUMENTS[name]
        if argument not in arguments and value != Optimizer.model_fields[name].default:
            yield Unread("optimizer", name, value, f", as {config.name} has no argument {argument}; leave it out")
        elif argument in arguments and config.options.get(argument, arguments[argument]) != arguments[argument]:
            yield Unread("optimizer", name, value, f", as optimizer.options.{argument} replaces it; leave one out")


def _check_options(
    kind: Callable[..., object], options: Mapping[str, object], settings: AbstractSet[str] = frozenset()
) -> None:
    """Raise ConfigError for `optimizer.options` that the optimizer class `kind` doesn't take.

    The arguments in `settings` are refused, too, as they have config fields of their own.
    """
    parameters = signature_of(kind).parameters
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        return
    known_options = sorted(parameters.keys() - {"params", "lr"} - settings)
    for name, value in options.items():
        if name not in known_options:
            why = f"unknown option; known here: {', '.join(known_options)}"
            raise ConfigError(f"optimizer.options.{name}", value, why)


def check_squares(config: Config) -> None:
    """Raise ConfigError unless per-sample squared gradients work: micro-batches of one sample, no skipped steps."""
    config.training.refuse_skipping("this optimizer counts the steps of its tasks itself, so none can be skipped")
    size = config.training.micro_batch_size
    if size != 1:
        raise ConfigError("training.micro_batch_size", size, "squared gradients per sample need 1")
