"""The engine for a script's own training loop whose model FSDP2 has sharded: no worker has the whole state.

What is private in torch is used in `fsdp` and `torch_patches` alone.
"""
