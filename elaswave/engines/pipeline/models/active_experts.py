"""Finds how many experts multiply each token in a model of transformers."""

import contextlib
import copy
from typing import Any

import torch
from torch import nn
from torch._subclasses import FakeTensorMode
from torch.utils._pytree import tree_leaves

from elaswave.engines.pipeline.layers.spec import MODEL_ERRORS


class _Routed(Exception):
    """Ends a traced pass at its first experts; its argument is their number."""


def active_experts(model: Any) -> int:
    """Return the number of experts that a token goes to; 0 if the model has no stacks of them, or doesn't tell."""
    if not _holders_of_stacks(model):
        return 0
    declared = getattr(model.config.get_text_config(), "num_experts_per_tok", None)  # to which most map their own key
    return declared if isinstance(declared, int) else _traced(model)


def _holders_of_stacks(model: nn.Module) -> list[nn.Module]:
    return [
        module
        for module in model.modules()
        if not isinstance(module, nn.Conv1d)
        and any(weight.dim() == 3 and min(weight.shape) > 1 for weight in module.parameters(recurse=False))
    ]


def _traced(model: Any) -> int:
    """Pass a token through a copy without values, and count the indices that the first stack of experts gets."""

    def count(module: nn.Module, *inputs: Any) -> None:
        for value in tree_leaves(inputs):
            if isinstance(value, torch.Tensor) and value.dtype is torch.int64:
                raise _Routed(value.numel())

    with contextlib.suppress(*MODEL_ERRORS), torch.random.fork_rng(devices=[]), torch.device("meta"):
        empty = type(model)(copy.deepcopy(model.config))
        for module in _holders_of_stacks(empty):
            module.register_forward_pre_hook(count, with_kwargs=True)
        try:
            with FakeTensorMode(allow_non_fake_inputs=True):  # or transformers would read the values of masks
                empty(input_ids=torch.zeros(1, 1, dtype=torch.int64), use_cache=False)
        except _Routed as routed:
            return routed.args[0]
    return 0
