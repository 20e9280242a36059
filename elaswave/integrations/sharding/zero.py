"""The sharding that a DeepSpeed config asks for (pure).

Stage 0 replicates everything. Stages 1 and 2 shard master weights, gradients and optimizer state, and keep the whole
weights in a plain module, whose forward pass needs no other worker. Stage 3 also shards the weights, by FSDP2.

With stages 1 and 2, gradients are reduced in buckets during the backward pass, and weights are gathered after the
optimizer's step. With bf16 and AdamW, the devices divide 20 bytes per parameter, where DeepSpeed divides 16.
"""

from collections.abc import Mapping
from typing import Any

from elaswave.engines.deepspeed.config import read_config
from elaswave.integrations.sharding.optimizers import check_sections
from elaswave.integrations.sharding.request import Sharding


def read_zero(config: Mapping[str, Any]) -> Sharding:
    """Return the sharding that a DeepSpeed config asks for; raise ConfigError for what can't be carried out."""
    zero = read_config(config, "deepspeed.")
    check_sections(zero.optimizer, zero.scheduler)
    return Sharding(
        origin=f"DeepSpeed ZeRO-{zero.stage}",
        shard_size=zero.shard_size or None,
        offload=bool(zero.offloads),
        bf16=zero.bf16,
        efficient_loading=zero.stage == 3,
        sharded_checkpoints=zero.stage == 3 and not zero.gathers_weights_on_save,
        exports_bf16=True,
        stays_whole=zero.stage < 3,
        clip_norm=zero.clip_norm,
        zero=zero,
        optimizer=zero.optimizer,
        scheduler=zero.scheduler,
        without_effect=zero.without_effect,
    )
