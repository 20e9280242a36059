"""Elastic versions of what scripts import from transformers, Accelerate, Lightning and DeepSpeed.

They train with `loop`. `launched` stands between all of them and the launcher; `elaswave/unedited/` puts them into
scripts that don't import elaswave.
"""

__all__ = ["accelerate", "launched", "lightning", "script_loop", "training_arguments", "transformers"]
