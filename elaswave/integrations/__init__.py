"""Elastic versions of what scripts import from transformers, Accelerate, Lightning and DeepSpeed.

They train with `loop`. `launched` stands between all of them and the launcher; `launch/unedited/` puts them into
scripts that don't import elaswave.
"""
