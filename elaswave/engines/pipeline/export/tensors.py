"""Fills a model of `transformers` from checkpoints, one tensor at a time, and checks that none is left out."""

import re
import warnings
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import torch
lazy from peft import get_peft_model_state_dict

from elaswave.base.log import log
from elaswave.engines.pipeline.export.models import Built
from elaswave.engines.pipeline.models.internals import MODELS_INTERNALS
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.tensors import read_table
from elaswave.state.checkpoint.weights import Weights, converted, read_buffer

LOSS_PREFIX = "loss."  # the parameters of a loss are stored as a further layer, which is no part of the model

type Reader = Callable[[], torch.Tensor]


def fill(built: Built, weights: Weights, dtype: torch.dtype) -> None:
    """Give a model the checkpoints' values, in `dtype`; raise ConfigError if only one of them has some weight."""
    model = built.model
    state = model.state_dict(keep_vars=True)
    readers = _readers(built, weights, state)
    filled = {id(state[name]) for name in readers}
    unfilled = [name for name, tensor in state.items() if id(tensor) not in filled and tensor.numel()]
    if unfilled and not built.has_values:
        # A config stores no buffer that has kept its initial values.
        constants = dict(model.named_buffers()) if built.original is not None else {}
        if missing := [name for name in unfilled if name not in constants]:
            why = f"lacks {missing[0]}, which the model of {built.source} has; export it without this option"
            raise ConfigError("--transformers", str(weights.folder), why)
        for name in readers:
            vars(state[name])["_is_hf_initialized"] = True  # spares them the random values
        model.initialize_weights()
    dtypes = dtypes_of(model, dtype)
    for name, read in readers.items():
        values = read()
        values = converted(name, values, dtypes[name]) if name in dtypes else values
        if values.dtype is state[name].dtype:
            state[name].detach().copy_(values)  # PEFT ties some adapters by their memory
        else:
            state[name].data = values


def _readers(built: Built, weights: Weights, state: Mapping[str, torch.Tensor]) -> dict[str, Reader]:
    """Return what reads each of the model's tensors that the checkpoints have."""
    shapes = {name: x for name, x in weights.shapes.items() if name in state or not name.startswith(LOSS_PREFIX)}
    if own := [name for name in shapes if name not in state and name not in weights.parameters]:
        log.info(f"transformers has no place for buffers such as {own[0]}; an export without --transformers has them")
        shapes = {name: shape for name, shape in shapes.items() if name not in own}
    if others := [name for name, shape in shapes.items() if name not in state or state[name].shape != shape]:
        why = f"{others[0]} does not fit the model of {built.source}"
        raise ConfigError("--transformers", str(weights.folder), why)
    readers: dict[str, Reader] = {name: partial(weights.read, name) for name in shapes}
    table = read_table(weights.folder)
    # A manifest need not list a script's buffers; the model then tells their shapes.
    unlisted = [name for name in state if name not in readers and f"buffer.{name}" in table["tensors"]]
    filled = {id(state[name]) for name in readers}
    for name in unlisted:
        if id(state[name]) not in filled:
            readers[name] = partial(read_buffer, weights.folder, table, name, state[name].shape)
    return readers


def dtypes_of(model: Any, dtype: torch.dtype) -> dict[str, torch.dtype]:
    """Return each parameter's dtype in an export: `dtype`, unless transformers loads it in float32 for any dtype."""
    MODELS_INTERNALS.check()
    patterns = model._keep_in_fp32_modules_strict or ()
    names = (name for name, _ in model.named_parameters(remove_duplicate=False))
    return {name: torch.float32 if any(re.search(x, name) for x in patterns) else dtype for name in names}


def convert(model: Any, dtype: torch.dtype, names: Iterable[str] | None = None) -> None:
    """Convert a model's parameters one at a time, or only those with these names."""
    dtypes = dtypes_of(model, dtype)
    for name in dtypes if names is None else dtypes.keys() & {*names}:
        parameter = model.get_parameter(name)
        parameter.data = converted(name, parameter.data, dtypes[name])


def left_out_by_peft(built: Built, trained: Iterable[str]) -> list[str]:
    """Return the trained weights that PEFT wouldn't save with the adapters, such as the biases of routers."""
    adapters = built.adapted.peft_config.keys()
    with warnings.catch_warnings(action="ignore"):  # PEFT gives them when it saves
        saved = [get_peft_model_state_dict(built.adapted, adapter_name=name) for name in adapters]
    addresses = {tensor.data_ptr() for tensors in saved for tensor in tensors.values()}
    state = built.model.state_dict()
    outside = (name for name in trained if name in state and adapters.isdisjoint(name.split(".")))
    return sorted(name for name in outside if state[name].data_ptr() not in addresses)
