"""Gives torchtitan's flex attention the tiles that torch has chosen for the GPU, where they can't be autotuned."""

from typing import Any

import torch
from torch.nn.attention.flex_attention import flex_attention
from torchtitan.models.common.attention import FlexAttention

from elaswave.base.patches import Patch

TORCHTITAN_FLEX_TILES = Patch(
    name="torchtitan-flex-tiles",
    replaces=("torchtitan.models.common.attention:FlexAttention.{inductor_configs, _compiled_flex_attn}",),
    reason=(
        "Flex attention is compiled without autotuning. In its deterministic mode the compiler would take the first "
        "candidate, which has the smallest tiles."
    ),
    tested="torchtitan",
    switch="`training.numerics=fast`.",
)
TUNERS = ("max_autotune", "coordinate_descent_tuning")


def use_default_tiles(config: Any) -> list[str]:
    """Turn off the autotuning of a config's flex attention, and return the changes that users must know."""
    TORCHTITAN_FLEX_TILES.check()
    is_tuned = any(map(FlexAttention.inductor_configs.get, TUNERS)) and not config.debug.deterministic
    if not (is_tuned and [*config.model_spec.model.traverse(FlexAttention.Config)]):
        return []
    options: Any = FlexAttention.inductor_configs | dict.fromkeys(TUNERS, False)
    FlexAttention.inductor_configs = options
    FlexAttention._compiled_flex_attn = torch.compile(flex_attention, options=options)
    return ["flex attention is not autotuned"]
