"""Sizes of the built-in models without torch; `layers.layers.Layers(model).profile()` finds the same by building."""

from collections.abc import Callable, Mapping

from elaswave.base.plugins import Registry
from elaswave.config import Model
from elaswave.core.profile import SMALL_SHARE, Profile


def shape_of(config: Model) -> Profile | None:
    """Return the profile of a built-in model; None for any other model, and with adapters."""
    if config.adapter_rank:
        return None
    return SHAPES[config.name](config) if config.name in SHAPES else None


def _transformer(config: Model, *, tied: bool) -> Profile:
    """Return the profile of a transformer with embedding, blocks and head.

    The cost of a layer is the number of elements in the matrices it multiplies with, plus a small share.
    """
    width = config.width
    token_matrix = config.vocabulary * config.width
    matrices = 12 * width**2  # of a block: 4 for attention, 8 for the feed-forward network
    products = [0, *[matrices] * config.layers, token_matrix]
    small = SMALL_SHARE * max(products)
    # A block's biases and norms have 13 * width elements, and the head's norm has 2 * width.
    sizes = [
        token_matrix + config.sequence_length * width,
        *[matrices + 13 * width] * config.layers,
        2 * width + token_matrix,
    ]
    users: list[tuple[int, ...]] = [(layer,) for layer in range(len(sizes))]
    if tied:  # the shared token matrix is a unit of its own, used by the first and the last layer
        sizes = [sizes[0] - token_matrix, *sizes[1:-1], sizes[-1] - token_matrix, token_matrix]
        users.append((0, config.layers + 1))
    return Profile(costs=tuple(product + small for product in products), unit_elements=tuple(sizes), users=tuple(users))


SHAPES: Mapping[str, Callable[[Model], Profile]] = Registry(
    "model shape",
    {
        "encoder": lambda config: _transformer(config, tied=True),
        "gpt": lambda config: _transformer(config, tied=config.tied),
    },
)
