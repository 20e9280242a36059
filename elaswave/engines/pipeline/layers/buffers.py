"""The dtypes of a layer's buffers.

Weights are cast to `training.precision`, also frozen ones that have become buffers. Other buffers keep float32 wherever
the layer allows it: in bfloat16, a rotary frequency would be off by radians at position 4,096. A table that is added to
the activations, however, would make them float32, and the next product fail. Nothing tells these apart but a trial.
A layer that needs a rounded buffer, and whose result depends on that rounding, is refused. Weights with the mark
`FLOAT32`, such as experts' biases, count as such buffers.
"""

from collections.abc import Callable, Container, Iterator, Sequence

import torch
from torch import nn

from elaswave.base.device import is_lack_of_memory
from elaswave.base.grouping import grouped
from elaswave.engines.pipeline.layers.spec import FLOAT32, FROZEN
from elaswave.errors import ConfigError

AMPLIFICATION_MAX = 8  # how many times a buffer's rounding error a layer's output may be off


def cast_weights(layer: nn.Module, dtype: torch.dtype) -> nn.Module:
    """Cast a layer's weights to `dtype`, and its other float buffers to float32; complex ones stay as they are."""
    tables = {id(table) for _, table in _float32_candidates(layer)}
    return layer._apply(lambda x: x.to(torch.float32 if id(x) in tables else dtype) if x.is_floating_point() else x)


def has_wider_buffers(layer: nn.Module, dtype: torch.dtype) -> bool:
    """Return whether a layer has float buffers or `FLOAT32` weights that are not in `dtype`."""
    return any(table.dtype is not dtype for _, table in _float32_candidates(layer))


def cast_where_needed(layer: nn.Module, dtype: torch.dtype, outputs: Callable[[], Sequence[torch.Tensor]]) -> None:
    """Cast those float32 buffers to `dtype` with which the layer would fail, or return other dtypes.

    `outputs` calls the layer. Buffers of one name are tried together.
    """
    by_name = grouped([(name, (table, table.data, table.to(dtype))) for name, table in _float32_candidates(layer)])

    def keep_wide(names: Container[str]) -> None:
        for name, tables in by_name.items():
            for table, wide, narrow in tables:
                table.data = wide if name in names else narrow

    def dtypes_with(names: Container[str]) -> list[torch.dtype] | None:
        keep_wide(names)
        try:
            return [tensor.dtype for tensor in outputs()]
        except (RuntimeError, ValueError, TypeError, AssertionError) as error:
            if is_lack_of_memory(error):  # free memory differs between workers, and must not decide a dtype
                raise
            return None

    with_all = dtypes_with(by_name)
    if with_all is not None and torch.float32 not in with_all:
        return
    expected = dtypes_with(())
    kept: list[str] = []
    for name in by_name:
        if expected is None or dtypes_with([*kept, name]) == expected:
            kept.append(name)
    keep_wide(kept)
    for name, tables in by_name.items():
        if name not in kept and not all(torch.equal(wide, narrow) for _, wide, narrow in tables):
            _check_rounding(name, [table for table, _, _ in tables], outputs)


def _check_rounding(name: str, tables: Sequence[torch.Tensor], outputs: Callable[[], Sequence[torch.Tensor]]) -> None:
    """Raise ConfigError if perturbing these buffers by one rounding error changes the layer's outputs far more."""
    error = torch.finfo(tables[0].dtype).eps
    rounded = [table.data for table in tables]
    expected = [tensor.clone() for tensor in outputs()]
    for table in tables:
        table.data = table.data * (1 + error)
    moved = outputs()
    for table, values in zip(tables, rounded, strict=True):
        table.data = values
    pairs = [(x.float(), y.float()) for x, y in zip(expected, moved, strict=True) if x.is_floating_point()]
    if any((x - y).norm() > AMPLIFICATION_MAX * error * x.norm() for x, y in pairs):
        why = f"its layer needs it in {tables[0].dtype}, whose rounding changes the result"
        raise ConfigError("model", f"buffer {name}", f"{why}; cast what the layer computes from it: .to(x.dtype)")


def _float32_candidates(layer: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield (name, tensor) for what may stay float32: `FLOAT32` weights, and float buffers except frozen weights."""
    for part in layer.modules():
        yield from ((name, getattr(part, name)) for name in sorted(vars(part).get(FLOAT32, ())))
        for name, buffer in part.named_buffers(recurse=False):
            if buffer.is_floating_point() and name not in vars(part).get(FROZEN, ()):
                yield name, buffer
