"""Linear modules whose three products are torchao's in float8, for `training.precision = "fp8"`.

Each tensor gets its scale from its own values at each call, so there is no state, and a repeated pass has the same
bits. Weights, activations and gradients stay bfloat16 between the products.
"""

import math
from collections.abc import Callable, Container, Iterator
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional
from torchao.float8 import Float8LinearConfig, convert_to_float8_training
from torchao.float8.float8_linear import matmul_with_hp_or_float8_args

from elaswave.base.patches import Patch
from elaswave.engines.pipeline.layers.experts import biases_of
from elaswave.engines.pipeline.layers.transforms import Wrappers

FLOAT8_PRODUCTS = Patch(
    name="float8-products",
    reads=(
        "torchao.float8.float8_linear:{matmul_with_hp_or_float8_args, Float8Linear.linear_mm_config}",
        "torch:ops.aten._unsafe_view",
    ),
    reason=(
        "A block's linear modules call torchao's float8 product themselves, as torchao's own module would lose their "
        "hooks, and takes neither frozen weights nor all sizes."
    ),
    tested="torchao",
    switch='Only with `training.precision = "fp8"`.',
)

TILE = 16  # must divide each size of a product on a GPU
WITH_KERNELS = ("cuda", "meta")  # other devices emulate them
CONVOLUTIONS = (nn.Conv1d, nn.ConvTranspose1d)  # their weights have three dimensions, as stacks of experts do
CONV1D = ("transformers.pytorch_utils", "Conv1D")  # GPT-2's linear module, whose weight is transposed


def _recipe(*, emulate: bool) -> tuple[Any, Any]:
    """Return the settings that torchao's own module passes to its product."""
    FLOAT8_PRODUCTS.check()
    linear = nn.Linear(TILE, TILE, device="meta")
    converted: Any = convert_to_float8_training(linear, config=Float8LinearConfig(emulate=emulate))
    return converted.linear_mm_config, converted.config


NATIVE, EMULATED = _recipe(emulate=False), _recipe(emulate=True)


def linear(inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None) -> torch.Tensor:
    """Compute `functional.linear` in float8, for any sizes. The result has the weight's dtype."""
    rows = inputs.reshape(-1, inputs.shape[-1]).to(weight.dtype)
    recipe = NATIVE if inputs.device.type in WITH_KERNELS else EMULATED
    product: Any = matmul_with_hp_or_float8_args.apply(_padded(rows), _padded(weight).t(), *recipe)
    if product.shape != (len(rows), len(weight)):
        product = product[: len(rows), : len(weight)].contiguous()
    # Autograd would forbid changing a plain view of this function's output in place.
    output = torch.ops.aten._unsafe_view(product, (*inputs.shape[:-1], len(weight)))
    return output if bias is None else output + bias


def _padded(matrix: torch.Tensor) -> torch.Tensor:
    """Fill a matrix up to whole tiles with zeros, which change neither its scale nor a product."""
    rows, columns = (max(1, math.ceil(size / TILE)) * TILE - size for size in matrix.shape)
    return functional.pad(matrix, (0, columns, 0, rows)) if rows or columns else matrix


class Float8Linear(nn.Linear):
    """The class that a linear module of a block's copy takes on."""

    def forward(self, input: torch.Tensor) -> torch.Tensor:
        return linear(input, self.weight, self.bias)


def _transposed_linear(module: Any, _forward: Callable[..., Any], x: torch.Tensor) -> torch.Tensor:
    return linear(x, module.weight.t(), module.bias)


def use_float8(block: nn.Module, excepted: Container[str]) -> Wrappers:
    """Let the `convertible` modules of a block compute in float8, but for those with the `excepted` paths."""
    for path, module in convertible(block):
        if path in excepted:
            continue
        if type(module) is nn.Linear:
            module.__class__ = Float8Linear
        else:
            yield module, partial(_transposed_linear, module)


def convertible(block: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield a block's linear modules with their paths, but no routers, no adapters, and none with code of its own."""
    of_routers = _router_widths(block)
    adapters = _adapters_in(block)
    for path, module in block.named_modules():
        kind = type(module)
        is_linear = kind is nn.Linear and module.out_features not in of_routers
        is_plain = (is_linear or (kind.__module__, kind.__name__) == CONV1D) and "forward" not in vars(module)
        if is_plain and module not in adapters:
            yield path, module


def _router_widths(block: nn.Module) -> set[int]:
    """Return the numbers of outputs that tell a router: one for each expert of a list or a stack, or one for a gate."""
    widths = {1, *map(len, biases_of(block))}
    for module in block.modules():
        if isinstance(module, nn.ModuleList | nn.ModuleDict):
            widths.add(len(module))
        elif not isinstance(module, CONVOLUTIONS):
            weights = (*module.parameters(recurse=False), *module.buffers(recurse=False))
            widths |= {len(weight) for weight in weights if weight.dim() == 3}
    return widths


def _adapters_in(block: nn.Module) -> set[nn.Module]:
    """Return the modules that PEFT has put beside the ones that it adapts."""
    tuners: list[Any] = [module for module in block.modules() if hasattr(module, "get_base_layer")]
    return {part for tuner in tuners for part in {*tuner.modules()} - {*tuner.get_base_layer().modules()}}
