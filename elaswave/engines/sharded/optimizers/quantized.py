"""Optimizers that quantize their state in blocks: those of bitsandbytes, and torchao's Adam in 8 and 4 bits.

Blocks span the shards of several workers, so `unsharded_steps` steps unsharded parameters, with the bits of one
process. No trial would tell that: these optimizers quantize only large parameters. Between steps the codes are sharded
like their parameter, and every worker has the scales of all blocks.

Each moment takes a sharded byte per weight, and the scales take 1/32 byte per weight, or 1/16 with 4 bits. Nothing is
paged. torchao's state resumes only with a sharded model.
"""

import sys
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.base.patches import Patch

BITSANDBYTES_SETTINGS = Patch(
    name="bitsandbytes-settings",
    replaces=("bitsandbytes.optim.optimizer:Optimizer8bit.get_config",),
    reason=(
        "Settings of single parameters, such as 32 bits for embeddings, would be lost while the optimizer steps whole "
        "copies of sharded ones. Paging is turned off."
    ),
    tested="bitsandbytes",
    switch="Only for such an optimizer of a sharded model; use one of torch.",
)

TORCHAO_STATES = Patch(
    name="torchao-states",
    reads=("torchao.optim.adam:_AdamBase._new_buffer",),
    reason="Quantized moments can't be sharded: between steps, the state has their codes and scales as plain tensors.",
    tested="torchao",
    switch="Only for such an optimizer of a sharded model; use one of torch.",
)

TORCHAO_CLASSES = ("Adam8bit", "AdamW8bit", "Adam4bit", "AdamW4bit")
MOMENTS = ("exp_avg", "exp_avg_sq", "max_exp_avg_sq")  # only the first is signed, and only AMSGrad has the last
CODES, SCALES = "_codes", "_scales"  # follow the name of a moment

UnshardedParameters = Mapping[nn.Parameter, nn.Parameter]  # that this worker steps, by sharded parameter


class Bitsandbytes:
    """An adapter for an optimizer of bitsandbytes.

    Its state has plain tensors, but it knows parameters by their identity and position.
    """

    def __init__(self, optimizer: Any) -> None:
        BITSANDBYTES_SETTINGS.check()
        self._optimizer = optimizer
        optimizer.is_paged = False  # paging would keep the unsharded state of the first step for good

    @contextmanager
    def stepping(self, unsharded_of: UnshardedParameters) -> Generator[None]:
        """Let the unsharded copies have the settings of their sharded parameters in this context.

        Enter it while the optimizer's groups still have the sharded parameters.
        """
        optimizer = self._optimizer
        if not optimizer.initialized:
            optimizer.check_overrides()
            optimizer.initialized = True
        settings = {
            unsharded_of.get(parameter, parameter): optimizer.get_config(group_index, index, group)
            for group_index, group in enumerate(optimizer.param_groups)
            for index, parameter in enumerate(group["params"])
        }
        # bitsandbytes looks settings up by position, and the copies will have other positions.
        optimizer.get_config = lambda _, index, group: settings[group["params"][index]]
        yield
        del optimizer.get_config

    def initial_state(self, unsharded: nn.Parameter, group_index: int, index: int) -> dict[str, Any]:
        """Return the initial state for `unsharded`, the parameter at `index` in the parameter group `group_index`."""
        self._optimizer.init_state(self._optimizer.param_groups[group_index], unsharded, group_index, index)
        return self._optimizer.state.pop(unsharded)


class Torchao:
    """An adapter for torchao's quantized Adam, whose moments are subclasses of tensors.

    Their codes and scales are kept as bytes, which no cast by torch changes.
    """

    def __init__(self, optimizer: Any) -> None:
        """Wrap a torchao optimizer, and keep `load_state_dict` from casting its quantized codes and scales."""
        TORCHAO_STATES.check()
        self._optimizer = optimizer
        optimizer.register_load_state_dict_post_hook(_undo_casts)
        _undo_casts(optimizer)

    @contextmanager
    def stepping(self, unsharded_of: UnshardedParameters) -> Generator[None]:
        """Build the quantized moments from their codes and scales for this context, and take them apart after it."""
        states = self._optimizer.state
        for unsharded in unsharded_of.values():
            state = states[unsharded]
            for name in [name for name in MOMENTS if name + CODES in state]:
                state[name] = self._new_moment(unsharded, name)
                _fill_moment(state[name], state.pop(name + CODES), state.pop(name + SCALES))
        yield
        states.update({unsharded: _split_moments(states[unsharded]) for unsharded in unsharded_of.values()})

    def initial_state(self, unsharded: nn.Parameter, group_index: int, _index: int) -> dict[str, Any]:
        """Return the initial state for an unsharded parameter of the group `group_index`, as plain tensors."""
        names = MOMENTS if self._optimizer.param_groups[group_index]["amsgrad"] else MOMENTS[:-1]
        return _split_moments(
            {"step": torch.tensor(0.0), **{name: self._new_moment(unsharded, name) for name in names}}
        )

    def _new_moment(self, unsharded: nn.Parameter, name: str) -> Any:
        """Return a new moment for a parameter, as torchao makes it; only Adam's first moment is signed."""
        return self._optimizer._new_buffer(unsharded, name == MOMENTS[0])


Quantizer = Bitsandbytes | Torchao


def quantizer_of(optimizer: Any) -> Quantizer | None:
    """Return the adapter for an optimizer that quantizes its state.

    Return None for all others, also for subclasses of these optimizers, and for those that round at random.
    """
    optimizer_class = type(optimizer)
    if optimizer_class.__module__.startswith("bitsandbytes.optim."):
        return Bitsandbytes(optimizer)
    is_torchao_adam = any(
        optimizer_class is getattr(sys.modules.get("torchao.optim"), name, None) for name in TORCHAO_CLASSES
    )
    return Torchao(optimizer) if is_torchao_adam and not optimizer.bf16_stochastic_round else None


def _split_moments(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with each quantized moment split into its codes and its scales.

    Codes take one byte for each element, so that those of 4 bits have the shape of their parameter, too.
    """
    plain_state = {name: value for name, value in state.items() if not hasattr(value, "codes")}
    for name in [name for name in MOMENTS if name in state and name not in plain_state]:
        moment = state[name]
        codes = moment.codes
        if codes.numel() < moment.numel():
            codes = torch.stack([codes >> 4, codes & 0xF], dim=-1)
        plain_state |= {name + CODES: codes.view(moment.shape), name + SCALES: moment.scale.view(torch.uint8)}
    return plain_state


def _fill_moment(moment: Any, codes: torch.Tensor, scales: torch.Tensor) -> None:
    """Copy codes and scales into a quantized moment; the inverse of `_split_moments`."""
    if moment.codes.numel() < moment.numel():
        high, low = codes.view(-1, 2).unbind(-1)
        codes = high << 4 | low
    moment.codes.copy_(codes)
    moment.scale.view(torch.uint8).copy_(scales)


def _undo_casts(optimizer: Any) -> None:
    """Turn codes and scales back into bytes, as `load_state_dict` gives all tensors the dtype of their parameter."""
    for state in optimizer.state.values():
        state.update({name: value.byte() for name, value in state.items() if name.endswith((CODES, SCALES))})
