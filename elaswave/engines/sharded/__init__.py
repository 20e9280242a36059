"""Training loops of one's own whose model torch's FSDP2 has sharded: no worker has the whole state.

What is private in torch is used in `torch_fsdp` and `torch_patches` alone.
"""
