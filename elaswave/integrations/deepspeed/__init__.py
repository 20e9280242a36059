"""Trains a stock DeepSpeed engine with ZeRO stage 1 or 2: `elastic.join` begins it, and `training` has its steps."""
