"""NeMo Automodel's recipe for language models, on the sharded engine; see docs/fsdp.md#nemo-automodel."""
