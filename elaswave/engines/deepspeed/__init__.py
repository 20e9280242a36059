"""The engine for a stock DeepSpeed engine with ZeRO stage 1 or 2."""
