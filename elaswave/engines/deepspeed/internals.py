"""The private names of DeepSpeed that its engine in the add-on relies on; see `base/internals.py`."""

from elaswave.base.patches import Patch

DEEPSPEED_INTERNALS = Patch(
    name="deepspeed-internals",
    reads=(
        "deepspeed.runtime.engine:DeepSpeedEngine._flush_coalesced_reduction_zero12",
        "deepspeed.utils.groups:_WORLD_GROUP",
    ),
    reason="DeepSpeed's engine is built anew after a failure.",
    tested="deepspeed",
    switch="Only with ElasWave's DeepSpeed engine; run the script unedited instead.",
)
