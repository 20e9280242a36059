"""Sizes of the built-in models without torch; `pipeline.layers.Layers(model).profile()` finds the same by building."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass

from elaswave.base.plugins import Registry
from elaswave.config import Model

SMALL_SHARE = 0.02  # cost of a layer apart from its matrix products, as a share of the largest cost


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """A model of L layers, as numbers that are equal on every worker.

    Unit l < L has the parameters that only layer l uses; each further one is a weight that several layers share.
    """

    costs: tuple[float, ...]  # of the forward of each layer, at any scale, all positive
    unit_elements: tuple[int, ...]
    users: tuple[tuple[int, ...], ...]  # layers that use each unit, ascending; (l,) for l < L
    message: float = 0.0  # until a result is at another worker, in units of the costs
    limit_gib: float = 0.0  # device memory for a worker's layers, as in `planner.layers_gib`; 0 for no limit

    def __post_init__(self) -> None:
        if not self.costs or not all(math.isfinite(cost) and cost > 0 for cost in self.costs):
            raise ValueError(f"costs = {self.costs}: give a positive one for each layer")
        if len(self.users) != len(self.unit_elements) or any(size < 0 for size in self.unit_elements):
            raise ValueError(f"{len(self.unit_elements)} unit_elements and {len(self.users)} users: give both per unit")
        alone = tuple((layer,) for layer in range(self.num_layers))
        if self.users[: self.num_layers] != alone:
            raise ValueError(f"users = {self.users}: the first {self.num_layers} units are of one layer each, in order")
        for layers in self.users[self.num_layers :]:
            if not layers or list(layers) != sorted(set(layers) & set(range(self.num_layers))):
                raise ValueError(f"users = {self.users}: {layers} are not ascending layers below {self.num_layers}")

    @property
    def num_layers(self) -> int:
        return len(self.costs)


def shape_of(config: Model) -> Profile | None:
    """The profile of a built-in model; None for any other, and with adapters."""
    if config.adapter_rank:
        return None
    return SHAPES[config.name](config) if config.name in SHAPES else None


def _transformer(config: Model, *, tied: bool) -> Profile:
    """Embedding, blocks, head; the cost of a layer is the number of elements in the matrices it multiplies with."""
    width = config.width
    tokens = config.vocabulary * config.width
    matrices = 12 * width**2
    products = [0, *[matrices] * config.layers, tokens]
    small = SMALL_SHARE * max(products)
    sizes = [tokens + config.sequence_length * width, *[matrices + 13 * width] * config.layers, 2 * width + tokens]
    users: list[tuple[int, ...]] = [(layer,) for layer in range(len(sizes))]
    if tied:
        sizes = [sizes[0] - tokens, *sizes[1:-1], sizes[-1] - tokens, tokens]
        users.append((0, config.layers + 1))
    return Profile(costs=tuple(product + small for product in products), unit_elements=tuple(sizes), users=tuple(users))


SHAPES: Mapping[str, Callable[[Model], Profile]] = Registry(
    "model shape",
    {
        "encoder": lambda config: _transformer(config, tied=True),
        "gpt": lambda config: _transformer(config, tied=config.tied),
    },
)
