"""Computes layers again in the backward pass, for `training.activation_checkpointing`; that changes no bit."""

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from typing import Any, Self

import torch
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts, noop_context_fn

from elaswave.config.training import Training
from elaswave.engines.pipeline.execution.layer_calls import LayerCalls
from elaswave.engines.pipeline.execution.trials import Trials
from elaswave.engines.pipeline.layers.boundary import Between
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.seeding import StepAndSamples
from elaswave.errors import ConfigError

Context = AbstractContextManager[Any]

ATTENTIONS = {
    "elaswave::document_attention",  # it draws nothing itself, as it gets the seed of its dropout
    "aten::_scaled_dot_product_flash_attention",
    "aten::_scaled_dot_product_flash_attention_for_cpu",
    "aten::_scaled_dot_product_efficient_attention",
    "aten::_scaled_dot_product_cudnn_attention",
}


class Recomputation:
    """Calls layers so that only their inputs are saved, and with `training.keep_attention` the output of attention."""

    def __init__(self, training: Training, layers: Layers, calls: LayerCalls, trials: Trials) -> None:
        self._training = training
        self._names = layers.names
        self._calls = calls
        self._trials = trials
        selective = partial(create_selective_checkpoint_contexts, _keep_attention)
        self._selective_contexts = selective if training.keep_attention else noop_context_fn
        self._changes_inputs: dict[int, bool] = {}  # by layer, whether its first call has changed them in place

    def call(self, number: int, samples: StepAndSamples, x: Between) -> Between:
        """Call a layer; one that is computed again in the backward pass gets copies of inputs that it may change."""
        if not self._training.recomputes(number):
            return self._calls.call(number, samples, x)
        needs_copy = self._changes_inputs.get(number, True)  # until its first call has shown otherwise

        def call(*_: torch.Tensor) -> Between:
            given = x.copy() if needs_copy else x
            versions = [tensor._version for tensor in given.tensors]
            output = self._calls.call(number, samples, given)
            has_changed = versions != [tensor._version for tensor in given.tensors]
            self._changes_inputs.setdefault(number, has_changed)
            if has_changed and not needs_copy:
                why = "changes its input in place only for some batches, but activation_checkpointing needs it again"
                raise ConfigError("model", f"layer {self._names[number]}", f"{why}; leave out inplace=True")
            return output

        def contexts() -> tuple[Context, Context]:
            keeping, reusing = self._selective_contexts()
            return keeping, _Recomputing(partial(self._trials.uncounted, [number]), reusing)

        return checkpoint(call, *x.tensors, use_reentrant=False, preserve_rng_state=False, context_fn=contexts)


class _Recomputing(ExitStack):
    """The context of each recomputation of a call, in which the layer's writes are undone and kept outputs reused."""

    def __init__(self, undoing: Callable[[], Context], reusing: Context) -> None:
        super().__init__()
        self._undoing = undoing
        self._reusing = reusing

    def __enter__(self) -> Self:
        self.enter_context(self._undoing())  # first, as its operations were not in the forward pass
        self.enter_context(self._reusing)
        return self


def _keep_attention(_context: object, operator: Any, /, *arguments: Any, **named: Any) -> CheckpointPolicy:
    """Keep the output of attention, unless it has dropout: without its draws, the later ones would be others."""
    if operator.name() not in ATTENTIONS:
        return CheckpointPolicy.MUST_RECOMPUTE  # or torch would keep what a group's exchanges have gathered
    names = (argument.name for argument in operator._schema.arguments)
    has_dropout = (dict(zip(names, arguments, strict=False)) | named).get("dropout_p")
    return CheckpointPolicy.MUST_RECOMPUTE if has_dropout else CheckpointPolicy.MUST_SAVE
