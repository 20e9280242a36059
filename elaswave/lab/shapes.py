"""Profiles of the image models: the costs and parameter counts of their layers, computed without torch."""

import math
from functools import partial

from elaswave.config import Model
from elaswave.core.profile import Profile
from elaswave.errors import ConfigError


def check_image(config: Model) -> None:
    """Raise ConfigError when an image of `sequence_length` pixels is no square of patches."""
    side = math.isqrt(config.sequence_length)
    if side**2 != config.sequence_length:
        raise ConfigError("model.sequence_length", config.sequence_length, "pixels of a square image, such as 64")
    if side % config.patch:
        raise ConfigError("model.patch", config.patch, f"must divide the side of the image, {side} pixels")


def mixer(config: Model) -> Profile:
    """Return the MLP-Mixer's profile for the planner: each layer's multiplications per image, and its parameters."""
    check_image(config)
    width = config.width
    patch = config.patch**2
    patches = config.sequence_length // config.patch**2
    # A block has two norms and two MLPs: over patches (hidden size 2 * patches), and over channels (4 * width).
    mixing = 4 * width * patches**2 + 8 * patches * width**2
    costs = [config.sequence_length * width, *[mixing] * config.layers, width * (config.classes + patches)]
    over_patches = 4 * patches**2 + 3 * patches
    over_channels = 8 * width**2 + 5 * width
    block = 4 * width + over_patches + over_channels
    sizes = [patch * width + width, *[block] * config.layers, 2 * width + config.classes * (width + 1)]
    users = tuple((layer,) for layer in range(len(sizes)))
    return Profile(costs=tuple(map(float, costs)), unit_elements=tuple(sizes), users=users)


def perceptron(config: Model, *, biases: bool = True) -> Profile:
    """Return the perceptron's profile for the planner: each layer's multiplications per image, and its parameters."""
    width = config.width
    costs = [config.sequence_length * width, *[width**2] * config.layers, width * config.classes]
    outputs = [width] * (config.layers + 1) + [config.classes]
    sizes = [cost + (out if biases else 0) for cost, out in zip(costs, outputs, strict=True)]
    users = tuple((layer,) for layer in range(len(sizes)))
    return Profile(costs=tuple(map(float, costs)), unit_elements=tuple(sizes), users=users)


binary = partial(perceptron, biases=False)
