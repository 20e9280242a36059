"""The sharding that a DeepSpeed config asks for (pure).

Stage 0 replicates everything. Stages 1 and 2 shard master weights, gradients and optimizer state, and keep the whole
weights in a plain module, whose forward pass needs no other worker. Stage 3 also shards the weights, by FSDP2.

## Limits (frameworks that shard): ZeRO stages 1 and 2

Batch sizes, clipping, and the `params` of optimizer and scheduler must agree with a Trainer's arguments, as
transformers demands. With stages 1 and 2:

- Gradients are reduced in buckets during the backward pass. Weights are gathered after the optimizer's step.
- What all workers change in the weights between batches is kept. DeepSpeed overwrites that in its next step.
- With bf16 and AdamW, each device holds 2 bytes per parameter, and one bucket. Another 20 bytes per parameter are
  divided among the devices, where DeepSpeed divides 16.
- Frozen weights take only the 2 bytes if they are loaded in bfloat16. In float32, another 4 bytes are divided.
- The Trainer frees master weights and optimizer state when `train()` returns.

`"auto"` values are filled in as usual. Schedule-free optimizers are not elastic below stage 3.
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
