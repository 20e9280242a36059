"""Tells a recipe that asks for expert parallelism what it costs that its experts are sharded like all other weights."""

from collections.abc import Iterable
from typing import NamedTuple

from torch import nn

from elaswave.base.formatting import size
from elaswave.config import Numerics
from elaswave.engines.estimate import Experts
from elaswave.launch.launch_settings import OWN_PROCESSES


class RoutedLayer(NamedTuple):
    experts: nn.Module
    hidden_size: int
    top_k: int


def traffic_notice(layers: Iterable[RoutedLayer], numerics: Numerics, *, workers: int, degree: int, tokens: int) -> str:
    """`degree`: of the expert parallelism that was asked for; `tokens`: of a batch."""
    layers = [*layers]
    weights = [weight for layer in layers for weight in layer.experts.parameters()]
    experts = Experts(
        parameters=sum(weight.numel() for weight in weights),
        trained_parameters=sum(weight.numel() for weight in weights if weight.requires_grad),
        routed_elements=sum(layer.hidden_size * layer.top_k for layer in layers),
    )
    sharded_bytes = experts.sharded_bytes(workers, is_exact=numerics is Numerics.EXACT)
    parallel_bytes = experts.parallel_bytes(workers, min(degree, workers), tokens)
    notice = "experts are sharded like all other weights, without expert parallelism"
    if parallel_bytes:
        notice += (
            f": in a batch of {tokens:,} tokens a worker receives about {size(round(sharded_bytes))} for them in place "
            f"of {size(round(parallel_bytes))}, {sharded_bytes / parallel_bytes:,.1f} times as much"
        )
    return f"{notice}. To keep expert parallelism, set {OWN_PROCESSES}=1; then all processes restart after a failure"
