"""NeMo Automodel's recipe for language models, on the sharded engine; see docs/torchtitan.md."""
