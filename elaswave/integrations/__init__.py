"""Elastic versions of what scripts import from transformers, Accelerate, Lightning and DeepSpeed.

They reach their job and the launcher through `interface/`; see docs/extending.md. `launch/unedited/` puts them into
scripts that don't import elaswave.
"""
