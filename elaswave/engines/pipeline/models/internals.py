"""The private names of transformers that a pipeline relies on; see `base/internals.py`."""

from elaswave.base.patches import Patch

MODELS_INTERNALS = Patch(
    name="models-internals",
    reads=(
        "transformers.configuration_utils:PreTrainedConfig._attn_implementation",
        "transformers.modeling_utils:PreTrainedModel._keep_in_fp32_modules_strict",
        "transformers.modeling_utils:PreTrainedModel.{_supports_flash_attn, _supports_sdpa}",
    ),
    reason="A pipeline chooses a model's attention, and keeps in float32 what transformers keeps so.",
    tested="transformers",
    switch="Only for a pipeline with a model of transformers.",
)
